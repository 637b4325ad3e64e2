"""The handlers of QueryService (RFC 8620 sections 5.5 and 5.6)."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

import numpy as np
from google.protobuf.internal.containers import RepeatedCompositeFieldContainer

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.queries import queries
from mailraft.node.mailstore.queries.search import KEYWORD_SORTS, check_sort
from mailraft.node.mailstore.queries.threads import ThreadReader
from mailraft.node.query_index import list_changes, threads
from mailraft.node.query_index.arrays import Rows
from mailraft.node.query_index.partial_index import PartialIndex
from mailraft.node.query_index.result_list import ListDefinition, ResultList
from mailraft.node.query_index.steps import Steps
from mailraft.node.query_index.table import find_sender
from mailraft.node.query_index.table_filter import parse_numbers
from mailraft.node.services import convert, read_levels, validate
from mailraft.node.services.base import HandlerCall, ResponseBudget
from mailraft.node.services.reading import search, snippets
from mailraft.node.services.reading.query_runner import QueryRunner, QueryTurn
from mailraft.node.services.reading.search_box import SearchExpander
from mailraft.node.services.rights import states
from mailraft.node.services.time_slicing import ReadScheduler
from mailraft.node.services.watching.changes import open_visible_changes, with_min_state
from mailraft.v1 import common_pb2, message_pb2
from mailraft.v1 import query_pb2 as pb
from mailraft.wire import errors, feature_levels, limits, tokens

LIMIT_DEFAULT = 50
CHANGES_MAX = 2_000
_CHUNK_ROWS = 25
_CHUNK_IDS = 500

_Request = pb.QueryMessagesRequest | pb.ListQueryChangesRequest


class QueryHandler:
    def __init__(self, scheduler: ReadScheduler, runner: QueryRunner) -> None:
        self._scheduler, self._runner = scheduler, runner

    async def QueryMessages(
        self, request: pb.QueryMessagesRequest, call: HandlerCall
    ) -> pb.QueryMessagesResponse:
        if request.ids_only:
            feature_levels.require(feature_levels.JMAP, call.node.cluster.feature_level)
            if request.include_snippets:
                raise validate.bad_field_error("include_snippets", "cannot be used with ids_only")
        snapshot = await self._read_account(request, call)
        expander = SearchExpander(request.account_id, snapshot, call)
        request = expander.expand(request)
        definition = _define_list(snapshot.view, request)
        read = partial(_read_page, request, expander)
        page = await self._runner.read_list(request.account_id, snapshot, definition, read, call)
        if request.include_snippets:
            count = await snippets.add_row_snippets(request, page.rows, snapshot, call)
            if count < len(page.rows):
                del page.rows[count:]
                page.limit = count
        return page

    async def ListQueryChanges(
        self, request: pb.ListQueryChangesRequest, call: HandlerCall
    ) -> pb.ListQueryChangesResponse:
        since = validate.parse_state(request.since_state, "since_state")
        if since.position:
            raise validate.bad_field_error(
                "since_state", "must be a state from QueryMessages or ListQueryChanges"
            )
        min_state = with_min_state(request.read_options, since).min_state
        snapshot = await self._read_account(request, call, min_state)
        states.check_same_rights(request.since_state, snapshot.delegate, call)
        expander = SearchExpander(request.account_id, snapshot, call)
        request = expander.expand(request)
        expander.check_unchanged_since(since.modseq)
        definition = _define_list(snapshot.view, request)
        read = partial(_read_changes, request, expander, since.modseq)
        changes = await self._runner.read_list(request.account_id, snapshot, definition, read, call)
        if request.include_snippets:
            count = await snippets.add_row_snippets(request, changes.added, snapshot, call)
            if count < len(changes.added):
                raise errors.LimitReachedError(
                    "the list has too many added rows for snippets; call QueryMessages instead",
                    metadata={"limit": "include_snippets", "max": str(count)},
                )
        return changes

    async def _read_account(
        self, request: _Request, call: HandlerCall, min_state: str = ""
    ) -> read_levels.AccountReadView:
        validate.check_account_id(request.account_id)
        validate.resolve_view(request.view)
        if any(each.property in KEYWORD_SORTS for each in request.query.sort):
            feature_levels.require(feature_levels.JMAP, call.node.cluster.feature_level)
        await self._scheduler.wait_for_slice(call)
        return await read_levels.read_account(
            request.account_id, request.read_options, call, min_state=min_state
        )


def _define_list(view: View, request: _Request) -> ListDefinition:
    """Validate the query of a request, and return the definition of its list."""
    account_id, query = request.account_id, request.query
    record, sort = _find_mailbox(view, request), search.parse_sort(query.sort)
    named = record.mailbox if record is not None else 0
    message_filter = query.filter if query.HasField("filter") else None
    search.compile_filter(view, account_id, named, message_filter, ThreadReader(view, account_id))
    mailbox = named or search.find_required_mailbox(view, account_id, message_filter)
    check_sort(sort, mailbox)
    serialized = query.filter.SerializeToString(deterministic=True)
    keywords = tuple(
        validate.normalize_keywords([each.keyword], "sort.keyword")[0]
        for each in query.sort
        if each.property in KEYWORD_SORTS
    )
    return ListDefinition(
        mailbox,
        named,
        serialized,
        tuple(sort),
        query.collapse_threads,
        keywords,
        query.hide_deleted,
    )


def _find_mailbox(view: View, request: _Request) -> record_pb2.MailboxRecord | None:
    query = request.query
    if query.HasField("mailbox_role"):
        role = validate.check_role(query.mailbox_role, "query.mailbox_role")
        return queries.get_mailbox_by_role(view, request.account_id, role)
    if query.HasField("mailbox_id"):
        number = validate.parse_mailbox_id(query.mailbox_id)
        return queries.get_mailbox(view, request.account_id, number)
    return None


def _confirm_mailbox(
    request: _Request, turn: QueryTurn, results: ResultList
) -> record_pb2.MailboxRecord | None:
    """Return the mailbox of a request, which may have changed while the list was built."""
    record = _find_mailbox(turn.view, request)
    if record is not None and record.mailbox != results.definition.named_mailbox:
        raise errors.OverloadedError("the role moved to another mailbox during the call; retry")
    return record


def _read_page(
    request: pb.QueryMessagesRequest, expander: SearchExpander, turn: QueryTurn, results: ResultList
) -> Steps[pb.QueryMessagesResponse]:
    expander.confirm(turn.snapshot)
    _confirm_mailbox(request, turn, results)
    total = len(results.order)
    start = request.position + (total if request.position < 0 else 0)
    if request.anchor:
        anchor = request.anchor
        for thread in parse_numbers(tokens.parse_thread_id, [anchor]):
            anchor = tokens.format_thread_id(turn.index.follow_merges(turn.account, thread)[-1])
        found = yield from turn.index.compute(partial(_locate_anchor, results, anchor))
        if not len(found):
            raise errors.MessageNotFoundError(
                "the anchor is not in the list; use another anchor, or a position"
            )
        start = int(found[0]) + request.anchor_offset
    start = max(0, start)
    limit_max = limits.IDS_PAGE_SIZE_MAX if request.ids_only else limits.PAGE_SIZE_MAX
    limit = min(request.limit, limit_max) if request.HasField("limit") else LIMIT_DEFAULT
    snapshot, positions = turn.snapshot, np.arange(start, min(start + limit, total))
    response = pb.QueryMessagesResponse(
        state=snapshot.state, served=snapshot.served, position=start, total=total, limit=limit
    )
    if request.ids_only:
        yield from _add_ids(turn, results, positions, response)
        return response
    yield from _add_rows(request, turn, results, positions, response.rows)
    if len(response.rows) < len(positions):
        response.limit = len(response.rows)
    return response


def _locate_anchor(results: ResultList, anchor: str) -> Rows:
    """Return the position of a message or thread as an array of at most one item."""
    table, thread = results.table, parse_numbers(tokens.parse_thread_id, [anchor])
    if thread and results.definition.collapse:
        rows = table.find_members(thread)
    else:
        rows = table.find_rows(parse_numbers(tokens.parse_message_id, [anchor]))
    return results.locate(rows[results.listed[rows]])


def _read_changes(
    request: pb.ListQueryChangesRequest,
    expander: SearchExpander,
    since: int,
    turn: QueryTurn,
    results: ResultList,
) -> Steps[pb.ListQueryChangesResponse]:
    expander.confirm(turn.snapshot)
    record = _confirm_mailbox(request, turn, results)
    is_role_movable = request.query.mailbox_role not in (0, common_pb2.MAILBOX_ROLE_INBOX)
    if record is not None and is_role_movable and record.object_modseq > since:
        raise errors.StateTooOldError(
            "another mailbox may have had this role at that state; call QueryMessages instead"
        )
    turn.view.pin()
    visible = open_visible_changes(turn.snapshot, turn.account_id)
    changed = yield from list_changes.read_changed_messages(
        turn.account, since, results, visible, turn.should_pause
    )
    if isinstance(turn.index, PartialIndex):
        compare = partial(list_changes.compare_partial, turn.index, results, changed)
    else:
        compare = partial(list_changes.compare, results, changed)
    removed, added = yield from turn.index.compute(compare)
    changes_max = validate.resolve_page_size(request.max_changes, CHANGES_MAX, CHANGES_MAX)
    if len(removed) + len(added) <= changes_max:
        response = pb.ListQueryChangesResponse(
            state=turn.snapshot.state,
            served=turn.snapshot.served,
            removed_ids=map(tokens.format_message_id, removed.tolist()),
            total=len(results.order),
        )
        if request.include_threads:
            former = list_changes.list_former_threads(results, changed, removed)
            response.removed_thread_ids.extend(map(tokens.format_thread_id, former))
        yield from _add_rows(request, turn, results, added, response.added)
        if len(response.added) == len(added):
            return response
    raise errors.LimitReachedError(
        f"the list has {len(removed) + len(added)} changes, which exceed max_changes or the size "
        "of a response; call QueryMessages instead",
        metadata={"limit": "max_changes", "max": str(changes_max)},
    )


def _add_ids(
    turn: QueryTurn, results: ResultList, positions: Rows, response: pb.QueryMessagesResponse
) -> Steps[None]:
    """Add the IDs at some positions of a list to a response, without reading any record."""
    table = results.table
    for start in range(0, len(positions), _CHUNK_IDS):
        if turn.should_pause():
            yield None
        rows = results.order[positions[start : start + _CHUNK_IDS]]
        response.message_ids.extend(map(tokens.format_message_id, table["number"][rows].tolist()))
        response.thread_ids.extend(map(tokens.format_thread_id, table["thread"][rows].tolist()))


def _add_rows(
    request: _Request,
    turn: QueryTurn,
    results: ResultList,
    positions: Rows,
    into: RepeatedCompositeFieldContainer[pb.QueryRow],
) -> Steps[None]:
    """Add the rows at some positions of a list to a response, as far as they fit."""
    table, rows = results.table, results.order[positions]
    totals: dict[int, threads.ThreadTotals] = {}
    if results.definition.collapse and len(rows):
        summarize = partial(
            threads.summarize,
            table,
            table["thread"][rows],
            results.matches,
            results.definition.mailbox,
            threads.find_trash(turn.account),
        )
        totals = yield from turn.index.compute(summarize)
    creation_index = turn.account.record.creation_index
    converter = convert.MessageConverter(
        turn.view, turn.account_id, creation_index, request.view or convert.FULL
    )
    budget = ResponseBudget()
    for start in range(0, len(rows), _CHUNK_ROWS):
        if turn.should_pause():
            yield None
        chunk = slice(start, start + _CHUNK_ROWS)
        numbers = table["number"][rows[chunk]].tolist()
        needed = set(numbers)
        for thread in table["thread"][rows[chunk]].tolist() if totals else ():
            needed.update([totals[thread].newest], totals[thread].sender_messages)
        records = {each.message: each for each in turn.read_records(sorted(needed))}
        for position, number in zip(positions[chunk].tolist(), numbers, strict=True):
            record = records[number]
            row = into.add()
            row.position = position
            message = row.message
            converter.fill(message, record)
            if totals:
                summary = row.thread
                summary.id = message.thread_id
                thread_totals = totals[record.thread]
                # The row usually shows the newest message, which need not be parsed again.
                if thread_totals.newest == number and converter.message_view == convert.FULL:
                    newest_derived = message.derived
                else:
                    newest_derived = _parse_derived(records[thread_totals.newest])
                _fill_summary(summary, thread_totals, records, newest_derived)
            if not budget.take(row.ByteSize()):
                del into[-1]
                return


def _parse_derived(record: record_pb2.MessageRecord) -> message_pb2.Derived:
    return message_pb2.Derived.FromString(record.derived)


def _fill_summary(
    summary: pb.ThreadSummary,
    totals: threads.ThreadTotals,
    records: Mapping[int, record_pb2.MessageRecord],
    newest_derived: message_pb2.Derived,
) -> None:
    summary.total_messages, summary.unread_messages = totals.messages, totals.unread
    summary.matching_messages = totals.matching
    summary.matching_unread_messages = totals.matching_unread
    summary.flagged, summary.has_attachment = totals.is_flagged, totals.has_attachment
    summary.draft_messages = totals.drafts
    summary.newest_is_draft = totals.newest_is_draft
    summary.total_participants = totals.senders
    newest = records[totals.newest]
    summary.newest_message_id = tokens.format_message_id(newest.message)
    summary.newest_time_ms = newest.internal_time_ms
    summary.preview = newest_derived.preview
    for number in totals.sender_messages:
        derived = newest_derived
        if number != totals.newest:
            derived = _parse_derived(records[number])
        sender = find_sender(derived)
        if sender is not None:
            summary.participants.append(sender)
