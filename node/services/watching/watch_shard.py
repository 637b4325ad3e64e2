"""WatchShard: sends an indexer everything that changes in a shard, at any replica of it.

As Watch, it remembers which accounts changed and not what: their change records are read when the
stream can take more. The cursor is a time of the shard's clock up to which everything was sent, so
every replica understands it; changes of that very millisecond may be sent twice. It also names the
history of the shard: after a majority was lost for good, what was sent before is not known.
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
# Accounts that changed and were not sent yet; past it all of the shard are looked through.
TOUCHED_MAX = 100_000
ACCOUNTS_AT_ONCE = 50
CHANGES_PER_RESPONSE_MAX = 1_000

_CURSOR = struct.Struct(">Q")  # the history in what a time leaves free: none, until one is lost
_TIME_BITS = 48


class WatchShard:
    def __init__(self, stopping: asyncio.Event) -> None:
        self._stopping = stopping

    async def WatchShard(
        self, request: pb.WatchShardRequest, call: Call
    ) -> AsyncIterator[pb.WatchShardResponse]:
        """Raises SHARD_NOT_FOUND, STATE_TOO_OLD; SHUTTING_DOWN when this replica ends."""
        if request.read_options.min_state:
            raise validate.bad("read_options.min_state", "must be empty: it is of one account")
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
                raise errors.ShuttingDownError("this replica stops")
            if replica.view is not view:  # it began anew with a snapshot
                view = replica.view
                touched.everything = True
            if not touched.due:
                if call.node.now_s() - said_s >= HEARTBEAT_S:
                    yield since.response()
                    said_s = call.node.now_s()
                await touched.wait(CHECK_S)
                continue
            # What comes from here on is of the next round, and not older than this.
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
    """Up to where changes were sent."""

    shard: int
    history: int
    time_ms: int

    def response(self, changes: Iterable[pb.ShardChange] = ()) -> pb.WatchShardResponse:
        position = _CURSOR.pack(self.history << _TIME_BITS | self.time_ms)
        cursor = tokens.page_token(("WatchShard", self.shard), position)
        return pb.WatchShardResponse(cursor=cursor, changes=changes)


class _Touched:
    """Accounts that changed since they were asked for last."""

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
        """The accounts of a new round; None: all there are."""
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
    """Raises BAD_FIELD, and STATE_TOO_OLD for a cursor of another history."""
    try:
        position = tokens.open_page_token(request.cursor, ("WatchShard", request.shard))
        (packed,) = _CURSOR.unpack(position)
    except (errors.BadPageTokenError, struct.error):
        raise validate.bad("cursor", "of a response about this shard") from None
    found = _Cursor(request.shard, packed >> _TIME_BITS, packed & (1 << _TIME_BITS) - 1)
    if found.history != history:
        raise errors.StateTooOldError(
            "the shard lost its majority for good, and changes that were sent may be lost"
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
