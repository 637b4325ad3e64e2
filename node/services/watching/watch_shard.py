"""The WatchShard RPC, which streams all changes of a shard to an indexer from any replica.

Like Watch, it queues only the ids of changed accounts, and reads their change records when the
stream can send more. The cursor is a time on the shard's clock up to which all changes were sent,
so it is valid on every replica. Changes in exactly that millisecond are sent again after a resume.
The cursor also identifies the cluster and the shard's history, because changes that were already
sent may be lost by a restore or a forced recovery. Finally, it records the slots that it covers, so
that a split ends the stream with one cursor for each side.
"""

from __future__ import annotations

import asyncio
import struct
from collections import OrderedDict
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from itertools import islice
from typing import NamedTuple

import xxhash

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import Delete, Effect, Put, View
from mailraft.node.consensus import forcing
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts import tombstones
from mailraft.node.mailstore.clock import jumps
from mailraft.node.mailstore.queries import changes_shard, queries
from mailraft.node.replica.shard import Replica
from mailraft.node.services import convert, read_levels, stale_routes, staleness, validate
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.watching.changes import TYPES_BY_KIND
from mailraft.node.services.watching.shard_streams import check_running, wait_for_wakeup
from mailraft.v1 import change_pb2 as pb
from mailraft.wire import errors, feature_levels, tokens
from mailraft.wire.caches import SMALL_ENTRY_BYTES
from mailraft.wire.heartbeats import HEARTBEAT_S
from mailraft.wire.memory import process_budget
from mailraft.wire.server import access
from mailraft.wire.slots import SLOTS, compute_slot

CHECK_INTERVAL_S = 1.0
# If more accounts than this have unsent changes, all accounts of the shard are scanned instead.
CHANGED_ACCOUNTS_MAX = 100_000
REMEMBERED_ACCOUNTS_MAX = 50_000
SCAN_CHUNK_ACCOUNTS = 50
CHANGES_PER_RESPONSE_MAX = 1_000

# The history number is in the bits above the time. It is 0 until a forced recovery.
_CURSOR = struct.Struct(">Q")
_TIME_BITS = 48
# The end of the covered slots follows only after a split, because older nodes cannot parse it.
_END_SLOT = struct.Struct(">H")
# For the same reason, the number of rewinds follows only after a rewind of the shard's clock.
_REWINDS = struct.Struct(">I")
# From feature level 6 on, both are always present, and a hash of the cluster ID follows them.
_CLUSTER_OFFSET = _END_SLOT.size + _REWINDS.size


class WatchShardHandler:
    def __init__(self, stopping: asyncio.Event) -> None:
        self._stopping = stopping

    async def WatchShard(
        self, request: pb.WatchShardRequest, call: HandlerCall
    ) -> AsyncIterator[pb.WatchShardResponse]:
        """Stream the changes of a shard after the request's cursor, or from now if it has none.

        Raises SHARD_NOT_FOUND, STATE_TOO_OLD, SHUTTING_DOWN when the local replica stops, or
        REPLICA_LAGGING when it is stale.
        """
        if request.read_options.min_state:
            raise validate.bad_field_error(
                "read_options.min_state",
                "must be empty because a state token applies to a single account",
            )
        level = read_levels.resolve_read_level(request.read_options, call)
        replica = read_levels.find_shard_replica(
            request.shard, request.read_options.require_replica, call
        )
        await staleness.require_current(replica, call.node)
        point = await read_levels.wait_for_level(replica, level, call)
        since = _ShardCursor(
            request.shard,
            forcing.history_number(point.index),
            jumps.read_clock_ms(point.view),
            stale_routes.read_shard_slots(replica, call.node.cluster).stop,
            changes_shard.count_rewinds(point.view),
        )
        cluster_digest = xxhash.xxh32_digest(call.node.cluster.cluster_id.encode())
        if request.cursor:
            since = _parse_cursor(request, since.history, cluster_digest)
        if call.node.cluster.feature_level >= feature_levels.FEED:
            since = since._replace(cluster_digest=cluster_digest)
        changes_shard.check_time(point.view, since.translate_time_ms(point.view))
        _check_slots(replica, since, call)
        changed_accounts = _ChangedAccounts(scan_all=bool(request.cursor))
        stop_listening = replica.listen(changed_accounts.on_applied)
        try:
            yield since.make_response()
            async for response in self._stream_changes(
                replica, since, changed_accounts, call, include_documents=request.include_documents
            ):
                yield response
        finally:
            stop_listening()

    async def _stream_changes(
        self,
        replica: Replica,
        since: _ShardCursor,
        changed_accounts: _ChangedAccounts,
        call: HandlerCall,
        *,
        include_documents: bool,
    ) -> AsyncGenerator[pb.WatchShardResponse]:
        view, last_sent_s = replica.view, call.node.now_s()
        sent = _SentStates()
        while True:
            await staleness.require_current(replica, call.node)
            check_running(replica, self._stopping)
            if replica.view is not view:  # The replica has installed a snapshot.
                view = replica.view
                changed_accounts.scan_all = True
            slots = _check_slots(replica, since, call)
            if not changed_accounts.has_changes:
                if call.node.now_s() - last_sent_s >= HEARTBEAT_S:
                    yield since.make_response()
                    last_sent_s = call.node.now_s()
                await changed_accounts.wait(CHECK_INTERVAL_S)
                continue
            # Later changes belong to the next round, and their times are at least this value.
            until_ms = jumps.read_clock_ms(view)
            rewinds = changes_shard.count_rewinds(view)
            async for name in _iterate_accounts(replica, changed_accounts, slots, since):
                # A long scan that finds no changes must not look like a frozen node.
                if call.node.now_s() - last_sent_s >= HEARTBEAT_S:
                    await staleness.require_current(replica, call.node)
                    yield since.make_response()
                    last_sent_s = call.node.now_s()
                if name not in access.get_scope():
                    continue
                after = 0
                while True:
                    _check_slots(replica, since, call)
                    changes, after = changes_shard.list_changes_since(
                        replica.view, name, since.translate_time_ms(replica.view), after
                    )
                    changes = sent.take_unsent(name, changes)
                    if not include_documents:
                        changes = [each for each in changes if not each.change.name]
                    for start in range(0, len(changes), CHANGES_PER_RESPONSE_MAX):
                        part = changes[start : start + CHANGES_PER_RESPONSE_MAX]
                        yield since.make_response(_to_shard_change(name, each) for each in part)
                    if not after:
                        break
            _check_slots(replica, since, call)  # The scan may have missed pruned accounts.
            since = since._replace(time_ms=until_ms, rewinds=rewinds)
            yield since.make_response()
            last_sent_s = call.node.now_s()


class _ShardCursor(NamedTuple):
    """The position in a shard's history up to which changes have been sent."""

    shard: int
    history: int
    time_ms: int
    end_slot: int
    rewinds: int = 0
    cluster_digest: bytes = b""

    def translate_time_ms(self, view: View) -> int:
        return changes_shard.translate_time_ms(view, self.time_ms, self.rewinds)

    def encode(self) -> str:
        position = _CURSOR.pack(self.history << _TIME_BITS | self.time_ms)
        if self.end_slot < SLOTS or self.rewinds or self.cluster_digest:
            position += _END_SLOT.pack(self.end_slot)
        if self.rewinds or self.cluster_digest:
            position += _REWINDS.pack(self.rewinds) + self.cluster_digest
        return tokens.encode_page_token(("WatchShard", self.shard), position)

    def make_response(self, changes: Iterable[pb.ShardChange] = ()) -> pb.WatchShardResponse:
        return pb.WatchShardResponse(cursor=self.encode(), changes=changes)


def _check_slots(replica: Replica, cursor: _ShardCursor, call: HandlerCall) -> range:
    """Return the slots of a cursor, or raise STATE_TOO_OLD for the first split that follows it."""
    cluster = call.node.cluster
    slots = stale_routes.read_shard_slots(replica, cluster)
    if cursor.end_slot <= slots.stop:
        return range(slots.start, cursor.end_slot)
    children = cluster.list_children(replica.group).items()
    later = [(slot, child) for child, slot in children if slot < cursor.end_slot]
    if not later:
        raise stale_routes.make_error(cluster, replica.group, "has a child that the map lacks")
    slot, child = max(later)
    raise errors.StateTooOldError(
        f"shard {child} was split off shard {replica.group}; watch both with the cursors in the "
        "metadata of this error, or resynchronize both in full",
        metadata={
            "cursor": cursor._replace(end_slot=slot).encode(),
            "child_shard": str(child),
            "child_cursor": cursor._replace(shard=child).encode(),
        },
    )


class _ChangedAccounts:
    """The set of accounts that have changed since the last round of a WatchShard stream."""

    def __init__(self, *, scan_all: bool) -> None:
        self.scan_all = scan_all
        self._names: dict[bytes, None] = {}
        self._wakeup = asyncio.Event()

    @property
    def has_changes(self) -> bool:
        return self.scan_all or bool(self._names)

    def on_applied(self, effects: tuple[Effect, ...]) -> None:
        for effect in effects:
            match effect:
                case Put(key) | Delete(key) if keys.is_account_record(key):
                    self._names[keys.parse_account(key)] = None
        if len(self._names) > CHANGED_ACCOUNTS_MAX:
            self.scan_all = True
            self._names.clear()
        if self.has_changes:
            self._wakeup.set()

    def take(self) -> list[str] | None:
        """Return and reset the ids of the changed accounts. None means that all must be scanned."""
        names, self._names = self._names, {}
        if self.scan_all:
            self.scan_all = False
            return None
        return [name.decode() for name in names]

    async def wait(self, timeout_s: float) -> None:
        await wait_for_wakeup(self._wakeup, timeout_s)


class _SentStates:
    """The last state that a stream has sent of each recently changed account.

    A round must include the last millisecond of the previous one, which can have further changes.
    """

    def __init__(self) -> None:
        self._states: OrderedDict[str, tokens.StateToken] = OrderedDict()
        # The limit does not shrink with the budget, because forgotten changes are sent again.
        process_budget.register(
            "feed_states", self, lambda self: len(self._states) * SMALL_ENTRY_BYTES
        )

    def take_unsent(
        self, account_id: str, changes: list[changes_shard.ShardFeedChange]
    ) -> list[changes_shard.ShardFeedChange]:
        """Return those of an account's changes that are new, and remember them as sent."""
        last = self._states.get(account_id)
        unsent = [each for each in changes if last is None or _get_order(each) > last]
        if unsent:
            self._states[account_id] = _get_order(unsent[-1])
            self._states.move_to_end(account_id)
            if len(self._states) > REMEMBERED_ACCOUNTS_MAX:
                self._states.popitem(last=False)
        return unsent


def _get_order(feed_change: changes_shard.ShardFeedChange) -> tokens.StateToken:
    """Return the key that orders an account's changes. Its deletion has no MODSEQ of its own."""
    change = feed_change.change
    state = convert.to_state(feed_change.state)
    is_account = change.object == record_pb2.OBJECT_KIND_ACCOUNT
    return state.end if is_account and change.change == record_pb2.CHANGE_KIND_DESTROYED else state


async def _iterate_accounts(
    replica: Replica, changed_accounts: _ChangedAccounts, slots: range, since: _ShardCursor
) -> AsyncGenerator[str]:
    names, after = changed_accounts.take(), ""
    if names is not None:
        for name in names:
            if compute_slot(name) in slots:
                yield name
        return
    while True:
        page = [
            name
            for name, _ in islice(
                queries.scan_account_names(replica.view, after, slots), SCAN_CHUNK_ACCOUNTS
            )
        ]
        for name in page:
            yield name
        if not page:
            break
        after = page[-1]
        await asyncio.sleep(0)
    # These come last, because a tombstone can be archived during the scan of the accounts.
    start = keys.recent_deletion(since.translate_time_ms(replica.view))
    while start:
        prefixes, start = tombstones.read_recent(replica.view, start, SCAN_CHUNK_ACCOUNTS)
        for prefix in prefixes:
            if keys.parse_slot(prefix) in slots:
                yield keys.parse_account(prefix).decode()
        await asyncio.sleep(0)


def _parse_cursor(
    request: pb.WatchShardRequest, history: int, cluster_digest: bytes
) -> _ShardCursor:
    """Decode the cursor of a WatchShard request.

    Raises BAD_FIELD if it is malformed, and STATE_TOO_OLD if it predates a restore or a recovery.
    """
    try:
        position = tokens.decode_page_token(request.cursor, ("WatchShard", request.shard))
        (encoded,) = _CURSOR.unpack_from(position)
        suffix = position[_CURSOR.size :]
        (end_slot,) = _END_SLOT.unpack(suffix[: _END_SLOT.size] or _END_SLOT.pack(SLOTS))
        (rewinds,) = _REWINDS.unpack(suffix[_END_SLOT.size : _CLUSTER_OFFSET] or _REWINDS.pack(0))
    except errors.BadPageTokenError, struct.error:
        raise validate.bad_field_error(
            "cursor", "must be a cursor from a WatchShard response for this shard"
        ) from None
    cursor = _ShardCursor(
        request.shard,
        encoded >> _TIME_BITS,
        encoded & (1 << _TIME_BITS) - 1,
        min(end_slot, SLOTS),
        rewinds,
    )
    if suffix[_CLUSTER_OFFSET:] not in {b"", cluster_digest}:
        raise errors.StateTooOldError(
            "the cursor belongs to another cluster, or precedes a restore of this one; "
            "resynchronize in full"
        )
    if cursor.history != history:
        raise errors.StateTooOldError(
            "the shard was force-recovered after losing its majority, so changes that were "
            "already sent may be lost; resynchronize in full"
        )
    return cursor


def _to_shard_change(account_id: str, feed_change: changes_shard.ShardFeedChange) -> pb.ShardChange:
    change = feed_change.change
    match change.object:
        case record_pb2.OBJECT_KIND_MAILBOX:
            object_id = tokens.format_mailbox_id(change.number)
        case record_pb2.OBJECT_KIND_MESSAGE:
            object_id = tokens.format_message_id(change.number)
        case record_pb2.OBJECT_KIND_DOCUMENT:
            object_id = change.name
        case _:
            object_id = account_id
    return pb.ShardChange(
        account_id=account_id,
        type=TYPES_BY_KIND[change.object],
        id=object_id,
        kind=pb.ChangeKind.ValueType(change.change),
        state=convert.to_state_token(feed_change.state),
    )
