"""The ListChanges and ListMailboxChanges RPCs, which list changes since a client's state."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeAlias

from mailraft.internal.v1 import record_pb2
from mailraft.node.mailstore import uid_sets
from mailraft.node.mailstore.queries import changes, changes_mailbox
from mailraft.node.services import read_levels, validate
from mailraft.node.services.base import Call
from mailraft.v1 import change_pb2 as pb
from mailraft.v1 import common_pb2
from mailraft.wire import tokens

Type: TypeAlias = common_pb2.ObjectType.ValueType

TYPES: dict[changes.Kind, Type] = {
    record_pb2.OBJECT_KIND_ACCOUNT: common_pb2.OBJECT_TYPE_ACCOUNT,
    record_pb2.OBJECT_KIND_MAILBOX: common_pb2.OBJECT_TYPE_MAILBOX,
    record_pb2.OBJECT_KIND_MESSAGE: common_pb2.OBJECT_TYPE_MESSAGE,
    changes.THREAD: common_pb2.OBJECT_TYPE_THREAD,
}
_KINDS = {shown: kind for kind, shown in TYPES.items()}


async def ListChanges(request: pb.ListChangesRequest, call: Call) -> pb.ListChangesResponse:
    """Return a page of the objects that changed in an account since `since_state`.

    If one command changed more objects than fit in a page, `new_state` points into that command.
    """
    validate.account_id(request.account_id)
    since = validate.state(request.since_state, "since_state")
    kinds = kinds_of(request.types, "types")
    options = at_least(request.read_options, since)
    at = await read_levels.read(request.account_id, options, call)
    found = changes.changes(
        at.view,
        request.account_id,
        place_of(since),
        kinds,
        validate.page_size(request.page_size),
    )
    name = _names(request.account_id)
    response = pb.ListChangesResponse(
        state=at.state,
        served=at.served,
        new_state=token_at(since, found.place),
        more=found.more,
    )
    for kind in sorted(found.kinds):
        each = found.kinds[kind]
        response.changes.add(
            type=TYPES[kind],
            created=map(name[kind], each.created),
            updated=map(name[kind], each.updated),
            destroyed=map(name[kind], each.destroyed),
            only_counts=each.only_counts,
        )
    return response


async def ListMailboxChanges(
    request: pb.ListMailboxChangesRequest, call: Call
) -> pb.ListMailboxChangesResponse:
    """Return a page of a mailbox's changes since a MODSEQ (QRESYNC, RFC 7162 section 3.2.5)."""
    validate.account_id(request.account_id)
    if not request.uid_validity:
        raise validate.bad("uid_validity", "must not be 0")
    known = validate.uid_ranges(request.known_ranges, "known_ranges")
    number = validate.mailbox_id(request.mailbox_id)
    at = await read_levels.read(request.account_id, request.read_options, call)
    found = changes_mailbox.mailbox_changes(
        at.view,
        request.account_id,
        number,
        request.uid_validity,
        request.since_modseq,
        validate.page_size(request.page_size),
    )
    response = pb.ListMailboxChangesResponse(
        state=at.state,
        served=at.served,
        vanished_ranges=uid_sets.to_range_list(uid_sets.filter_by_ranges(found.vanished, known)),
        new_modseq=found.modseq,
        more=found.more,
        highest_modseq=found.mailbox.highest_modseq,
        uid_next=found.mailbox.uid_next,
    )
    for each in found.changed:
        response.changed.add(
            uid=each.uid,
            message_id=tokens.message_id(each.message),
            modseq=each.modseq,
            keywords=each.keywords,
            deleted=each.deleted,
        )
    return response


def place_of(since: tokens.State) -> changes.Place:
    return changes.Place(since.modseq, since.position)


def token_at(since: tokens.State, place: changes.Place) -> str:
    """Return the state token for a change position in the account incarnation of `since`."""
    return tokens.encode_state(tokens.State(*since.incarnation, *place))


def at_least(options: common_pb2.ReadOptions, since: tokens.State) -> common_pb2.ReadOptions:
    """Return a copy of the read options whose `min_state` is at least the state `since`.

    A replica that has not reached that state then waits or reports that it lags, and a replica with
    a different incarnation of the account raises STATE_TOO_OLD.
    """
    wanted = tokens.State(*since.incarnation, place_of(since).reached_modseq)
    if options.min_state:
        seen = validate.state(options.min_state, "read_options.min_state")
        if seen.incarnation > since.incarnation:  # The client has already seen a later incarnation.
            raise read_levels.too_old()
        wanted = max(wanted, seen)
    # A later incarnation would satisfy a read, but has none of the requested changes.
    if wanted.ended:
        wanted = wanted._replace(modseq=wanted.modseq - 1)
    raised = common_pb2.ReadOptions()
    raised.CopyFrom(options)
    raised.min_state = tokens.encode_state(wanted)
    return raised


def kinds_of(types: Iterable[Type], field: str) -> frozenset[changes.Kind] | None:
    """Convert the requested object types to object kinds. Returns None, meaning all, if empty."""
    asked = set(types)
    if not asked:
        return None
    if not asked <= set(common_pb2.ObjectType.values()) - {common_pb2.OBJECT_TYPE_UNSPECIFIED}:
        raise validate.bad(field, "must contain only valid object types")
    return frozenset(_KINDS[each] for each in asked)


def _names(account_id: str) -> dict[changes.Kind, Callable[[int], str]]:
    return {
        record_pb2.OBJECT_KIND_ACCOUNT: lambda _: account_id,
        record_pb2.OBJECT_KIND_MAILBOX: tokens.mailbox_id,
        record_pb2.OBJECT_KIND_MESSAGE: tokens.message_id,
        changes.THREAD: tokens.thread_id,
    }
