"""The Watch RPC, in which one stream reports the changes of many accounts from local replicas.

Only the ids of changed accounts are queued. An event is built when the stream can send it, from the
last reported state and the current state. A slow reader therefore gets fewer, coalesced events but
misses no change, and a stream's memory use is proportional to its subscriptions. A stream whose
client reads nothing for base.SLOW_READER_S ends with OVERLOADED.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from dataclasses import dataclass

from mailraft.node.common.interfaces import Delete, DeleteRange, Effect, Put
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import prefix_of
from mailraft.node.mailstore.errors import Refused
from mailraft.node.mailstore.queries import changes, queries
from mailraft.node.replica.shard import Replica
from mailraft.node.services import convert, read_levels, validate
from mailraft.node.services.base import Call, Node, to_error
from mailraft.node.services.watching.changes import (
    TYPES,
    at_least,
    kinds_of,
    place_of,
    token_at,
)
from mailraft.v1 import change_pb2 as pb
from mailraft.v1 import common_pb2
from mailraft.wire import errors, tokens
from mailraft.wire.server import access

ACCOUNTS_PER_STREAM_MAX = 10_000
# When this many responses to subscription requests are unsent, no further requests are read.
ANSWERS_WAITING_MAX = 1_000
# The maximum number of subscription requests that one stream processes concurrently.
SUBSCRIBING_MAX = 100
HEARTBEAT_S = 15.0
# The interval at which a stream checks whether its replicas stopped or installed a snapshot.
CHECK_S = 1.0
SUBSCRIBE_DEADLINE_S = 5.0


@dataclass(slots=True)
class _Subscription:
    replica: Replica
    key: bytes  # The storage key of the account's record.
    since: tokens.State  # This identifies the incarnation that is being watched.
    place: changes.Place  # Changes up to this position have been sent.
    kinds: frozenset[changes.Kind] | None
    view: object  # The replica's view at the last read. Installing a snapshot replaces the view.


class Watch:
    def __init__(self, node: Node, stopping: asyncio.Event) -> None:
        self._node, self._stopping = node, stopping
        self._hub = _Hub()

    async def Watch(
        self, requests: AsyncIterator[pb.WatchRequest], _: Call
    ) -> AsyncGenerator[pb.WatchResponse, None]:
        """Stream changes of the subscribed accounts until the client closes its side.

        Raises SHUTTING_DOWN when this node stops.
        """
        stream = _Stream(self._node, self._hub)
        reading = asyncio.ensure_future(stream.read(requests))
        stop = asyncio.ensure_future(self._stopping.wait())
        ends = (reading, stop)
        for end in ends:
            end.add_done_callback(lambda _: stream.wake())
        said_s = self._node.now_s()
        try:
            while not stop.done():
                response = stream.next()
                if response is None and reading.done():
                    reading.result()  # This propagates an exception from reading the requests.
                    return
                if response is None and self._node.now_s() - said_s >= HEARTBEAT_S:
                    heartbeat = pb.WatchHeartbeat(time_ms=self._node.wall_ms())
                    response = pb.WatchResponse(heartbeat=heartbeat)
                if response is None:
                    await stream.wait(CHECK_S)
                    continue
                yield response
                said_s = self._node.now_s()
            raise errors.ShuttingDownError("this node is shutting down")
        finally:
            for end in ends:
                end.cancel()
            stream.close()


class _Hub:
    """Notifies watch streams when the accounts that they subscribe to change.

    It listens only to the replicas that have watched accounts.
    """

    def __init__(self) -> None:
        # Keyed by the storage key of the account's record.
        self._streams: dict[bytes, dict[_Stream, str]] = {}
        self._listening: dict[Replica, tuple[Callable[[], None], int]] = {}

    def add(self, stream: _Stream, account_id: str, subscription: _Subscription) -> None:
        self._streams.setdefault(subscription.key, {})[stream] = account_id
        end, count = self._listening.get(subscription.replica, (None, 0))
        if end is None:
            end = subscription.replica.listen(self._applied)
        self._listening[subscription.replica] = end, count + 1

    def remove(self, stream: _Stream, subscription: _Subscription) -> None:
        streams = self._streams[subscription.key]
        del streams[stream]
        if not streams:
            del self._streams[subscription.key]
        end, count = self._listening.pop(subscription.replica)
        if count > 1:
            self._listening[subscription.replica] = end, count - 1
        else:
            end()

    def _applied(self, effects: tuple[Effect, ...]) -> None:
        for effect in effects:
            match effect:
                case Put(key) | Delete(key):
                    if keys.is_account_record(key):
                        self._touch(key)
                case DeleteRange(start, end) if start < keys.SHARD_ROWS:
                    for key in [key for key in self._streams if start <= key < end]:
                        self._touch(key)

    def _touch(self, key: bytes) -> None:
        for stream, account_id in self._streams.get(key, {}).items():
            stream.touch(account_id)


class _Stream:
    """The subscriptions and the pending responses of one Watch stream."""

    def __init__(self, node: Node, hub: _Hub) -> None:
        self._node, self._hub = node, hub
        self._subscriptions: dict[str, _Subscription] = {}
        self._answers: deque[pb.WatchResponse] = deque()
        self._touched: dict[str, None] = {}  # Changed accounts, in the order of their first change.
        # The task that processes the latest request for each account.
        self._doing: dict[str, asyncio.Task[None]] = {}
        self._due, self._room = asyncio.Event(), asyncio.Event()
        self._checked_s = node.now_s()

    def wake(self) -> None:
        self._due.set()

    def touch(self, account_id: str) -> None:
        self._touched[account_id] = None
        self._due.set()

    async def wait(self, timeout_s: float) -> None:
        """Wait until the stream may have a response to send, or until the timeout expires."""
        self._due.clear()
        try:
            async with asyncio.timeout(timeout_s):
                await self._due.wait()
        except TimeoutError:
            pass

    def close(self) -> None:
        for task in self._doing.values():
            task.cancel()
        for subscription in self._subscriptions.values():
            self._hub.remove(self, subscription)
        self._subscriptions.clear()

    # ---- Requests from the client ----------------------------------------------------------------

    async def read(self, requests: AsyncIterator[pb.WatchRequest]) -> None:
        """Process the client's subscribe and unsubscribe requests until its stream ends.

        Requests for one account are processed in order. Different accounts are processed
        concurrently, because many callers may share a stream and one account's replica may be
        lagging.
        """
        async for request in requests:
            while len(self._answers) >= ANSWERS_WAITING_MAX:
                self._room.clear()
                await self._room.wait()
            if before := self._doing.get(request.account_id):
                await asyncio.wait((before,))
            while len(self._doing) >= SUBSCRIBING_MAX:
                await asyncio.wait(self._doing.values(), return_when=asyncio.FIRST_COMPLETED)
                self._doing = {name: it for name, it in self._doing.items() if not it.done()}
            self._doing[request.account_id] = asyncio.ensure_future(self._carry_out(request))
        if self._doing:
            await asyncio.wait(self._doing.values())

    async def _carry_out(self, request: pb.WatchRequest) -> None:
        try:
            match request.WhichOneof("action"):
                case "subscribe":
                    await self._subscribe(request.account_id, request.subscribe)
                case "unsubscribe":
                    self._end(request.account_id, None)
                case _:
                    raise validate.bad("action", "either subscribe or unsubscribe must be set")
        except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
            self._end(request.account_id, to_error(error, "a Watch subscription"))

    async def _subscribe(self, account_id: str, asked: pb.WatchSubscribe) -> None:
        validate.account_id(account_id)
        access.check_account(account_id)
        kinds = kinds_of(asked.types, "types")
        since = validate.state(asked.since_state, "since_state") if asked.since_state else None
        at = await self._reading(account_id, since)
        # Nothing below awaits, so no change can be missed before the subscription is registered.
        known = account_id in self._subscriptions
        if not known and len(self._subscriptions) >= ACCOUNTS_PER_STREAM_MAX:
            metadata = {"limit": "watched_accounts_per_stream", "max": str(ACCOUNTS_PER_STREAM_MAX)}
            raise errors.LimitReachedError(
                f"one stream can watch at most {ACCOUNTS_PER_STREAM_MAX} accounts",
                metadata=metadata,
            )
        if since is None:
            since = tokens.decode_state(at.state)
        place = place_of(since)
        changes.check_held(at.view, account_id, place)
        self._drop(account_id)
        key = keys.account_record(prefix_of(account_id))
        subscription = _Subscription(at.replica, key, since, place, kinds, at.replica.view)
        self._subscriptions[account_id] = subscription
        self._hub.add(self, account_id, subscription)
        change = pb.WatchChange(state=token_at(since, place), subscribed=True)
        self._answer(pb.WatchResponse(account_id=account_id, change=change))
        self.touch(account_id)

    async def _reading(self, account_id: str, since: tokens.State | None) -> read_levels.Reading:
        call = Call(self._node, self._node.now_s() + SUBSCRIBE_DEADLINE_S)
        options = common_pb2.ReadOptions(consistency=common_pb2.CONSISTENCY_SESSION)
        if since is not None:
            return await read_levels.read(account_id, at_least(options, since), call)
        try:
            return await read_levels.read(account_id, options, call)
        except (errors.AccountNotFoundError, Refused):
            # This replica may not have applied the creation of the account yet.
            options.consistency = common_pb2.CONSISTENCY_LINEARIZABLE
            return await read_levels.read(account_id, options, call)

    def _end(self, account_id: str, error: errors.MailraftError | None) -> None:
        self._drop(account_id)
        end = pb.WatchEnd()
        if error is not None:
            end.code, end.reason, end.message = error.code.value[0], error.reason, error.message
        self._answer(pb.WatchResponse(account_id=account_id, end=end))

    def _drop(self, account_id: str) -> None:
        subscription = self._subscriptions.pop(account_id, None)
        if subscription is not None:
            self._hub.remove(self, subscription)
        self._touched.pop(account_id, None)

    def _answer(self, response: pb.WatchResponse) -> None:
        self._answers.append(response)
        self._due.set()

    # ---- Responses to the client -----------------------------------------------------------------

    def next(self) -> pb.WatchResponse | None:
        """Return the next response to send, or None if there is nothing to send."""
        now_s = self._node.now_s()
        if now_s - self._checked_s >= CHECK_S:
            self._checked_s = now_s
            self._check()
        while self._answers or self._touched:
            if self._answers:
                response = self._answers.popleft()
                self._room.set()
                return response
            account_id = next(iter(self._touched))
            del self._touched[account_id]
            try:
                change = self._change(account_id)
            except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
                self._end(account_id, to_error(error, "Watch"))
                continue
            if change is not None:
                return pb.WatchResponse(account_id=account_id, change=change)
        return None

    def _check(self) -> None:
        """End the subscriptions whose replica has stopped or been removed.

        Accounts whose replica installed a snapshot are marked as changed.
        """
        here = set(self._node.replicas())
        seen = {(each.replica, id(each.view)) for each in self._subscriptions.values()}
        if all(r in here and not r.stopped and view == id(r.view) for r, view in seen):
            return
        for account_id, subscription in list(self._subscriptions.items()):
            replica = subscription.replica
            if replica.stopped or replica not in here:
                self._end(
                    account_id,
                    errors.ShuttingDownError("the account's replica on this node has stopped"),
                )
            elif subscription.view is not replica.view:
                self.touch(account_id)

    def _change(self, account_id: str) -> pb.WatchChange | None:
        subscription = self._subscriptions[account_id]
        view = subscription.view = subscription.replica.view
        now = convert.state_of(queries.account_state(view, account_id))
        if now.incarnation != subscription.since.incarnation:
            raise errors.StateTooOldError(
                "the account was deleted and created again, or restored; resynchronize in full"
            )
        if now.modseq <= subscription.place.modseq:
            return None
        changed = changes.summary(view, account_id, subscription.place)
        subscription.place = changes.Place(changed.modseq)
        kinds = frozenset(TYPES) if changed.kinds is None else changed.kinds
        if subscription.kinds is not None:
            kinds &= subscription.kinds
        if not kinds:
            return None
        change = pb.WatchChange(
            state=token_at(subscription.since, subscription.place),
            types=sorted(TYPES[kind] for kind in kinds),
        )
        if common_pb2.OBJECT_TYPE_MAILBOX in change.types and changed.mailboxes is not None:
            for number in sorted(changed.mailboxes):
                change.mailboxes.add(
                    mailbox_id=tokens.mailbox_id(number), highest_modseq=changed.mailboxes[number]
                )
        return change
