"""The ListChanges and ListMailboxChanges RPCs, which list changes since a client's state."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from mailraft.internal.v1 import record_pb2
from mailraft.node.mailstore import uid_sets
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import changes, changes_mailbox
from mailraft.node.mailstore.rights.visible_changes import VisibleChanges
from mailraft.node.query_index.arrays import Column
from mailraft.node.query_index.steps import Steps
from mailraft.node.query_index.threads import group_live_members
from mailraft.node.services import read_levels, validate
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.reading.query_runner import QueryRunner, QueryTurn
from mailraft.node.services.rights import states
from mailraft.v1 import change_pb2 as pb
from mailraft.v1 import common_pb2
from mailraft.wire import feature_levels, rights, tokens

type ApiObjectType = common_pb2.ObjectType.ValueType

TYPES_BY_KIND: dict[changes.ObjectKind, ApiObjectType] = {
    record_pb2.OBJECT_KIND_ACCOUNT: common_pb2.OBJECT_TYPE_ACCOUNT,
    record_pb2.OBJECT_KIND_MAILBOX: common_pb2.OBJECT_TYPE_MAILBOX,
    record_pb2.OBJECT_KIND_MESSAGE: common_pb2.OBJECT_TYPE_MESSAGE,
    changes.THREAD: common_pb2.OBJECT_TYPE_THREAD,
    record_pb2.OBJECT_KIND_DOCUMENT: common_pb2.OBJECT_TYPE_DOCUMENT,
}
# Clients older than 0.5.0 do not know documents, so those are reported only on request.
_DEFAULT_KINDS = frozenset(TYPES_BY_KIND) - {record_pb2.OBJECT_KIND_DOCUMENT}
_KINDS_BY_TYPE = {object_type: kind for kind, object_type in TYPES_BY_KIND.items()}


class ChangeListHandler:
    def __init__(self, runner: QueryRunner) -> None:
        self._runner = runner

    async def ListChanges(
        self, request: pb.ListChangesRequest, call: HandlerCall
    ) -> pb.ListChangesResponse:
        """Return a page of the objects that changed in an account since `since_state`.

        If a command changed more objects than fit in a page, `new_state` points into that command.
        """
        account_id = request.account_id
        validate.check_account_id(account_id)
        since = validate.parse_state(request.since_state, "since_state")
        kinds = parse_kinds(request.types, "types")
        page_size = validate.resolve_page_size(request.page_size)
        if request.hide_deleted:
            feature_levels.require(feature_levels.JMAP, call.node.cluster.feature_level)

        def scan(snapshot: read_levels.AccountReadView) -> changes.ChangeCollector:
            visible = open_visible_changes(snapshot, account_id)
            translate = None if visible is None else visible.translate_for_paging
            collector = changes.ChangeCollector(
                snapshot.view, account_id, to_position(since), kinds, page_size
            )
            collector.scan(translate, hides_deleted=request.hide_deleted)
            return collector

        def read_with_index(turn: QueryTurn) -> Steps[pb.ListChangesResponse]:
            collector = scan(turn.snapshot)
            list_members = partial(_list_members, turn, list(collector.threads))
            members = yield from turn.index.compute(list_members)
            page = collector.finish(
                members.__getitem__, lists_transient_threads=request.include_threads
            )
            return _format_page(request, since, page, turn.snapshot, call)

        options = request.read_options
        snapshot = await read_levels.read_account(
            account_id, options, call, min_state=with_min_state(options, since).min_state
        )
        states.check_same_rights(request.since_state, snapshot.delegate, call)
        if request.hide_deleted and changes.THREAD in kinds:
            # Without the index, the call would read every marked message of the changed threads.
            return await self._runner.read_table(
                account_id, snapshot, read_with_index, call, hides_deleted=True
            )
        page = scan(snapshot).finish(lists_transient_threads=request.include_threads)
        return _format_page(request, since, page, snapshot, call)


def _list_members(turn: QueryTurn, threads: list[int]) -> dict[int, Column]:
    table = turn.index.table
    members = group_live_members(table, threads)
    return {thread: table["number"][rows] for thread, rows in members.items()}


def _format_page(
    request: pb.ListChangesRequest,
    since: tokens.StateToken,
    page: changes.AccountChanges,
    snapshot: read_levels.AccountReadView,
    call: HandlerCall,
) -> pb.ListChangesResponse:
    formatters = _make_id_formatters(request.account_id)
    response = pb.ListChangesResponse(
        state=snapshot.state,
        served=snapshot.served,
        new_state=states.bind(make_state_token(since, page.position), snapshot.delegate, call),
        more=page.more,
    )
    for kind in sorted(page.kinds):
        each = page.kinds[kind]
        response.changes.add(
            type=TYPES_BY_KIND[kind],
            created=map(formatters[kind], each.created),
            updated=map(formatters[kind], each.updated),
            destroyed=map(formatters[kind], each.destroyed),
            only_counts=each.only_counts,
        )
    if request.include_threads:
        for number, old, new in changes.list_message_threads(
            snapshot.view, request.account_id, page
        ):
            response.message_threads.add(
                message_id=tokens.format_message_id(number),
                old_thread_id=tokens.format_thread_id(old) if old else "",
                new_thread_id=tokens.format_thread_id(new) if new else "",
            )
    return response


async def ListMailboxChanges(
    request: pb.ListMailboxChangesRequest, call: HandlerCall
) -> pb.ListMailboxChangesResponse:
    """Return a page of a mailbox's changes since a MODSEQ (QRESYNC, RFC 7162 section 3.2.5)."""
    validate.check_account_id(request.account_id)
    if not request.uid_validity:
        raise validate.bad_field_error("uid_validity", "must not be 0")
    known_ranges = validate.parse_uid_ranges(request.known_ranges, "known_ranges")
    number = validate.parse_mailbox_id(request.mailbox_id)
    snapshot = await read_levels.read_account(request.account_id, request.read_options, call)
    page = changes_mailbox.list_mailbox_changes(
        snapshot.view,
        request.account_id,
        number,
        request.uid_validity,
        request.since_modseq,
        validate.resolve_page_size(request.page_size),
    )
    response = pb.ListMailboxChangesResponse(
        state=snapshot.state,
        served=snapshot.served,
        vanished_ranges=uid_sets.to_range_list(
            uid_sets.filter_by_ranges(page.vanished, known_ranges)
        ),
        new_modseq=page.modseq,
        more=page.more,
        highest_modseq=page.mailbox.highest_modseq,
        uid_next=page.mailbox.uid_next,
    )
    if snapshot.delegate is not None:
        response.my_rights = rights.format_letters(snapshot.delegate.get_rights(number))
    for each in page.changed:
        response.changed.add(
            uid=each.uid,
            message_id=tokens.format_message_id(each.message),
            modseq=each.modseq,
            keywords=each.keywords,
            deleted=each.deleted,
        )
    return response


def open_visible_changes(
    snapshot: read_levels.AccountReadView, account_id: str
) -> VisibleChanges | None:
    """Return the filter for the changes that a caller may see, or None if it may see all."""
    delegate = snapshot.delegate
    if delegate is None or delegate.reads_everything:
        return None
    return VisibleChanges(snapshot.view, account_key_prefix(account_id), delegate)


def to_position(since: tokens.StateToken) -> changes.ChangePosition:
    return changes.ChangePosition(since.modseq, since.position)


def make_state_token(since: tokens.StateToken, position: changes.ChangePosition) -> str:
    """Return the state token for a change position in the account incarnation of `since`."""
    return tokens.encode_state(tokens.StateToken(*since.incarnation, *position))


def with_min_state(
    options: common_pb2.ReadOptions, since: tokens.StateToken
) -> common_pb2.ReadOptions:
    """Return a copy of the read options whose `min_state` is at least the state `since`.

    A replica that has not reached that state then waits or reports that it lags, and a replica with
    a different incarnation of the account raises STATE_TOO_OLD.
    """
    required = tokens.StateToken(*since.incarnation, to_position(since).reached_modseq)
    if options.min_state:
        seen = validate.parse_state(options.min_state, "read_options.min_state")
        if seen.incarnation > since.incarnation:  # The client has already seen a later incarnation.
            raise read_levels.state_too_old_error()
        required = max(required, seen)
    # A later incarnation would satisfy a read, but has none of the requested changes.
    if required.is_end:
        required = required._replace(modseq=required.modseq - 1)
    raised = common_pb2.ReadOptions()
    raised.CopyFrom(options)
    raised.min_state = tokens.encode_state(required)
    return raised


def parse_kinds(types: Iterable[ApiObjectType], field: str) -> frozenset[changes.ObjectKind]:
    """Convert the requested object types to object kinds. No types mean all except documents."""
    requested = set(types)
    if not requested:
        return _DEFAULT_KINDS
    if common_pb2.OBJECT_TYPE_SUBMISSION in requested:
        raise validate.bad_field_error(field, "only WatchFeed reports submissions")
    if not requested.issubset(_KINDS_BY_TYPE):
        raise validate.bad_field_error(field, "must contain only valid object types")
    return frozenset(_KINDS_BY_TYPE[each] for each in requested)


def _make_id_formatters(account_id: str) -> dict[changes.ObjectKind, Callable[[Any], str]]:
    return {
        record_pb2.OBJECT_KIND_ACCOUNT: lambda _: account_id,
        record_pb2.OBJECT_KIND_MAILBOX: tokens.format_mailbox_id,
        record_pb2.OBJECT_KIND_MESSAGE: tokens.format_message_id,
        changes.THREAD: tokens.format_thread_id,
        record_pb2.OBJECT_KIND_DOCUMENT: str,
    }
