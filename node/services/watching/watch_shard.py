"""The WatchShard RPC, which streams all changes of a shard to an indexer from any replica.

Like Watch, it queues only the ids of changed accounts, and reads their change records when the
stream can send more. The cursor is a time on the shard's clock up to which all changes were sent,
so it is valid on every replica. Changes in exactly that millisecond may be sent twice. The cursor
also identifies the shard's history, because changes that were already sent may be lost after a
forced recovery from the loss of a majority.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from itertools import islice
from typing import NamedTuple

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import Delete, Effect, Put
from mailraft.node.consensus import forcing
from mailraft.node.engine import keys
from mailraft.node.mailstore.queries import changes_shard, queries
from mailraft.node.replica.shard import Replica
from mailraft.node.services import convert, read_levels, validate
from mailraft.node.services.base import Call
from mailraft.node.services.watching.changes import TYPES
from mailraft.v1 import change_pb2 as pb
from mailraft.wire import errors, tokens

HEARTBEAT_S = 15.0
CHECK_S = 1.0
# If more accounts than this have unsent changes, all accounts of the shard are scanned instead.
TOUCHED_MAX = 100_000
ACCOUNTS_AT_ONCE = 50
CHANGES_PER_RESPONSE_MAX = 1_000

# The history number is in the bits above the time. It is 0 until a forced recovery.
_CURSOR = struct.Struct(">Q")
_TIME_BITS = 48


class WatchShard:
    def __init__(self, stopping: asyncio.Event) -> None:
        self._stopping = stopping

    async def WatchShard(
        self, request: pb.WatchShardRequest, call: Call
    ) -> AsyncIterator[pb.WatchShardResponse]:
        """Stream the changes of a shard after the request's cursor, or from now if it has none.

        Raises SHARD_NOT_FOUND, STATE_TOO_OLD, or SHUTTING_DOWN when the local replica stops.
        """
        if request.read_options.min_state:
            raise validate.bad(
                "read_options.min_state",
                "must be empty because a state token applies to a single account",
            )
        level = read_levels.level_of(request.read_options, call)
        replica = read_levels.of_shard(request.shard, request.read_options.require_replica, call)
        point = await read_levels.at(replica, level, call)
        since = _Cursor(
            request.shard, forcing.history_of(point.index), changes_shard.clock_ms(point.view)
        )
        if request.cursor:
            since = _opened(request, since.history)
        changes_shard.check_time(point.view, since.time_ms)
        touched = _Touched(everything=bool(request.cursor))
        end = replica.listen(touched.applied)
        try:
            yield since.response()
            async for response in self._changes(replica, since, touched, call):
                yield response
        finally:
            end()

    async def _changes(
        self, replica: Replica, since: _Cursor, touched: _Touched, call: Call
    ) -> AsyncGenerator[pb.WatchShardResponse, None]:
        view, said_s = replica.view, call.node.now_s()
        while True:
            if self._stopping.is_set() or replica.stopped:
                raise errors.ShuttingDownError("this replica is shutting down")
            if replica.view is not view:  # The replica has installed a snapshot.
                view = replica.view
                touched.everything = True
            if not touched.due:
                if call.node.now_s() - said_s >= HEARTBEAT_S:
                    yield since.response()
                    said_s = call.node.now_s()
                await touched.wait(CHECK_S)
                continue
            # Later changes belong to the next round, and their times are at least this value.
            until_ms = changes_shard.clock_ms(view)
            async for name in _names(replica, touched):
                after = 0
                while True:
                    found, after = changes_shard.changes_since(
                        replica.view, name, since.time_ms, after
                    )
                    for start in range(0, len(found), CHANGES_PER_RESPONSE_MAX):
                        part = found[start : start + CHANGES_PER_RESPONSE_MAX]
                        yield since.response(_shown(name, each) for each in part)
                    if not after:
                        break
            since = since._replace(time_ms=until_ms)
            yield since.response()
            said_s = call.node.now_s()


class _Cursor(NamedTuple):
    """The position in a shard's history up to which changes have been sent."""

    shard: int
    history: int
    time_ms: int

    def response(self, changes: Iterable[pb.ShardChange] = ()) -> pb.WatchShardResponse:
        position = _CURSOR.pack(self.history << _TIME_BITS | self.time_ms)
        cursor = tokens.page_token(("WatchShard", self.shard), position)
        return pb.WatchShardResponse(cursor=cursor, changes=changes)


class _Touched:
    """The set of accounts that have changed since the last round of a WatchShard stream."""

    def __init__(self, *, everything: bool) -> None:
        self.everything = everything
        self._names: dict[bytes, None] = {}
        self._due = asyncio.Event()

    @property
    def due(self) -> bool:
        return self.everything or bool(self._names)

    def applied(self, effects: tuple[Effect, ...]) -> None:
        for effect in effects:
            match effect:
                case Put(key) | Delete(key) if keys.is_account_record(key):
                    self._names[keys.account_of(key)] = None
        if len(self._names) > TOUCHED_MAX:
            self.everything = True
            self._names.clear()
        if self.due:
            self._due.set()

    def take(self) -> list[str] | None:
        """Return and reset the ids of the changed accounts. None means that all must be scanned."""
        names, self._names = self._names, {}
        if self.everything:
            self.everything = False
            return None
        return [name.decode() for name in names]

    async def wait(self, timeout_s: float) -> None:
        self._due.clear()
        try:
            async with asyncio.timeout(timeout_s):
                await self._due.wait()
        except TimeoutError:
            pass


async def _names(replica: Replica, touched: _Touched) -> AsyncGenerator[str, None]:
    names, after = touched.take(), ""
    if names is not None:
        for name in names:
            yield name
        return
    while True:
        page = [name for name, _ in islice(queries.names(replica.view, after), ACCOUNTS_AT_ONCE)]
        for name in page:
            yield name
        if not page:
            return
        after = page[-1]
        await asyncio.sleep(0)


def _opened(request: pb.WatchShardRequest, history: int) -> _Cursor:
    """Decode the cursor of a WatchShard request.

    Raises BAD_FIELD if it is malformed, and STATE_TOO_OLD if it predates a forced recovery.
    """
    try:
        position = tokens.open_page_token(request.cursor, ("WatchShard", request.shard))
        (packed,) = _CURSOR.unpack(position)
    except (errors.BadPageTokenError, struct.error):
        raise validate.bad(
            "cursor", "must be a cursor from a WatchShard response for this shard"
        ) from None
    found = _Cursor(request.shard, packed >> _TIME_BITS, packed & (1 << _TIME_BITS) - 1)
    if found.history != history:
        raise errors.StateTooOldError(
            "the shard was force-recovered after losing its majority, so changes that were "
            "already sent may be lost; resynchronize in full"
        )
    return found


def _shown(account_id: str, found: changes_shard.AccountChange) -> pb.ShardChange:
    change = found.change
    match change.object:
        case record_pb2.OBJECT_KIND_MAILBOX:
            object_id = tokens.mailbox_id(change.number)
        case record_pb2.OBJECT_KIND_MESSAGE:
            object_id = tokens.message_id(change.number)
        case _:
            object_id = account_id
    return pb.ShardChange(
        account_id=account_id,
        type=TYPES[change.object],
        id=object_id,
        kind=pb.ChangeKind.ValueType(change.change),
        state=convert.state_token(found.state),
    )
