"""The Watch RPC, in which one stream reports the changes of many accounts from local replicas.

Only the ids of changed accounts are queued. An event is built when the stream can send it, from the
last reported state and the current state. A slow reader therefore gets fewer, coalesced events but
misses no change, and a stream's memory use is proportional to its subscriptions. A stream whose
client reads nothing for base.SLOW_READER_TIMEOUT_S ends with OVERLOADED.

New mail is reported at once. Other changes that closely follow an event are merged, so that a burst
of flag changes does not cost one event each.

A stale replica (staleness.py) ends its subscriptions. If no replica of the node is current, the
whole stream ends, because the client needs another node.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from dataclasses import dataclass
from functools import partial

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import CommitFork, Delete, DeleteRange, Effect, Put
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix, to_account_state
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import changes, queries
from mailraft.node.mailstore.splits import ownership
from mailraft.node.replica.shard import Replica
from mailraft.node.services import convert, read_levels, stale_routes, staleness, validate
from mailraft.node.services.base import HandlerCall, NodeBackend, to_error
from mailraft.node.services.rights import grantees
from mailraft.node.services.rights.watches import WatchFilter
from mailraft.node.services.watching.changes import (
    TYPES_BY_KIND,
    make_state_token,
    parse_kinds,
    to_position,
    with_min_state,
)
from mailraft.v1 import change_pb2 as pb
from mailraft.v1 import common_pb2
from mailraft.wire import errors, feature_levels, heartbeats, tokens
from mailraft.wire.metadata import is_routed
from mailraft.wire.server import access

ACCOUNTS_PER_STREAM_MAX = 10_000
# When this many responses to subscription requests are unsent, no further requests are read.
PENDING_RESPONSES_MAX = 1_000
# The maximum number of subscription requests that one stream processes concurrently.
SUBSCRIBING_MAX = 100
HEARTBEAT_S = heartbeats.SLOW_HEARTBEAT_S
# A node counts as isolated if each of its replicas has been unconfirmed for this long.
ISOLATED_AFTER_S = 0.9
# The interval at which a stream checks for replicas that stopped, are stale or have a new snapshot.
CHECK_INTERVAL_S = 1.0
SUBSCRIBE_DEADLINE_S = 5.0
# For this time after an event, the changes of that account are merged until one adds a message.
MERGE_INTERVAL_S = 0.05
# A stream lets other tasks run after it has examined this many accounts without finding an event.
SILENT_ACCOUNTS_MAX = 10
# If one log entry has more change records of an account, the stream examines them, not the hub.
SKIPPED_RECORDS_MAX = 16

_MAIL_KINDS = frozenset(
    {record_pb2.OBJECT_KIND_MAILBOX, record_pb2.OBJECT_KIND_MESSAGE, changes.THREAD}
)


@dataclass(slots=True)
class _AccountSubscription:
    replica: Replica
    prefix: bytes  # The prefix of the account's storage keys.
    since: tokens.StateToken  # This identifies the incarnation that is being watched.
    position: changes.ChangePosition  # Changes up to this position have been sent.
    kinds: frozenset[changes.ObjectKind]
    view: object  # The replica's view at the last read. Installing a snapshot replaces the view.
    filter: WatchFilter | None = None  # Only a delegate has one.
    started_s: float = 0.0
    next_message: int = 0  # The account's next message number at the last event.
    merge_until_s: float = -math.inf
    merge_timer: asyncio.TimerHandle | None = None

    @property
    def key(self) -> bytes:
        """The storage key of the account's record."""
        return keys.account_record(self.prefix)

    def skip_unrequested(self, account: record_pb2.AccountRecord) -> bool:
        """Advance the position to that of the account, if no requested kind of object has changed.

        Return whether it was advanced. Gateways watch the logins of all their sessions, so this
        runs for most writes, and it is much cheaper than waking the stream.
        """
        if self.filter is not None or not self.kinds.isdisjoint(_MAIL_KINDS):
            return False
        if (account.restore_epoch, account.creation_index) != self.since.incarnation:
            return False
        if not 0 < account.modseq - self.position.modseq <= SKIPPED_RECORDS_MAX:
            return False
        for modseq in range(self.position.modseq + 1, account.modseq + 1):
            stored = self.replica.view.get(keys.change(self.prefix, modseq))
            if stored is None:
                return False
            for change in record_pb2.ChangeRecord.FromString(stored).changes:
                if change.object in self.kinds:
                    return False
        self.position = changes.ChangePosition(account.modseq)
        return True

    def cancel_merge_timer(self) -> None:
        if self.merge_timer is not None:
            self.merge_timer.cancel()
            self.merge_timer = None


class WatchHandler:
    def __init__(self, node: NodeBackend, stopping: asyncio.Event) -> None:
        self._node, self._stopping = node, stopping
        self._hub = _WatchHub()

    async def Watch(
        self, requests: AsyncIterator[pb.WatchRequest], call: HandlerCall
    ) -> AsyncGenerator[pb.WatchResponse]:
        """Stream changes of the subscribed accounts until the client closes its side.

        Raises SHUTTING_DOWN when this node stops, and UNAVAILABLE when it is isolated.
        """
        has_map = is_routed(call.metadata)
        # Routers and clients share a few streams, whereas plain stubs may have one for each user.
        heartbeat_s = heartbeats.HEARTBEAT_S if has_map else HEARTBEAT_S
        stream = _AccountWatchStream(self._node, self._hub, caller_has_map=has_map)
        reading = asyncio.ensure_future(stream.read(requests))
        stop = asyncio.ensure_future(self._stopping.wait())
        tasks = (reading, stop)
        for task in tasks:
            task.add_done_callback(lambda _: stream.wake())
        last_sent_s = self._node.now_s()
        try:
            while not stop.done():
                response = stream.next_response()
                if response is None and self._node.now_s() - last_sent_s >= heartbeat_s:
                    heartbeat = pb.WatchHeartbeat(time_ms=self._node.wall_ms())
                    response = pb.WatchResponse(heartbeat=heartbeat)
                if response is None and stream.has_changed_accounts:
                    await asyncio.sleep(0)
                    continue
                if response is None and reading.done():
                    reading.result()  # This propagates an exception from reading the requests.
                    return
                if response is None:
                    await stream.wait(stream.next_check_s - self._node.now_s())
                    continue
                yield response
                last_sent_s = self._node.now_s()
            raise errors.ShuttingDownError("this node is shutting down")
        finally:
            for task in tasks:
                task.cancel()
            stream.close()


class _WatchHub:
    """Notifies watch streams when the accounts that they subscribe to change.

    It listens only to the replicas that have watched accounts.
    """

    def __init__(self) -> None:
        # Keyed by the storage key of the account's record.
        self._streams: dict[bytes, dict[_AccountWatchStream, str]] = {}
        self._listening: dict[Replica, tuple[Callable[[], None], int]] = {}
        self._is_isolated = False
        self._isolation_checked_s = -math.inf

    def is_isolated(self, node: NodeBackend) -> bool:
        """Return whether no replica of the node is current. All streams share a recent result."""
        if node.now_s() - self._isolation_checked_s >= CHECK_INTERVAL_S / 2:
            self._isolation_checked_s = node.now_s()
            times_s = [each.measure_unconfirmed_s() for each in node.replicas() if not each.stopped]
            self._is_isolated = min(times_s, default=0.0) >= ISOLATED_AFTER_S
        return self._is_isolated

    def add(
        self, stream: _AccountWatchStream, account_id: str, subscription: _AccountSubscription
    ) -> None:
        self._streams.setdefault(subscription.key, {})[stream] = account_id
        stop_listening, count = self._listening.get(subscription.replica, (None, 0))
        if stop_listening is None:
            stop_listening = subscription.replica.listen(
                partial(self._on_applied, subscription.replica)
            )
        self._listening[subscription.replica] = stop_listening, count + 1

    def remove(self, stream: _AccountWatchStream, subscription: _AccountSubscription) -> None:
        streams = self._streams[subscription.key]
        del streams[stream]
        if not streams:
            del self._streams[subscription.key]
        stop_listening, count = self._listening.pop(subscription.replica)
        if count > 1:
            self._listening[subscription.replica] = stop_listening, count - 1
        else:
            stop_listening()

    def _on_applied(self, replica: Replica, effects: tuple[Effect, ...]) -> None:
        for effect in effects:
            match effect:
                case Put(key, value):
                    if key in self._streams:
                        account = record_pb2.AccountRecord.FromString(value)
                        for stream, account_id in self._streams[key].items():
                            stream.on_account_written(account_id, account)
                case Delete(key):
                    self._notify_streams(key)
                case CommitFork():
                    record = ownership.read_split(replica.view)
                    for key in self._streams:
                        if record.last_slot < keys.parse_slot(key) <= record.retained_last_slot:
                            self._notify_streams(key)
                case DeleteRange(start, end) if start < keys.SHARD_ROWS:
                    for key in [key for key in self._streams if start <= key < end]:
                        self._notify_streams(key)

    def _notify_streams(self, key: bytes) -> None:
        for stream, account_id in self._streams.get(key, {}).items():
            stream.mark_changed(account_id)


class _AccountWatchStream:
    """The subscriptions and the pending responses of one Watch stream."""

    def __init__(self, node: NodeBackend, hub: _WatchHub, *, caller_has_map: bool = False) -> None:
        self._node, self._hub = node, hub
        self._caller_has_map = caller_has_map
        self._is_isolated = False
        self._subscriptions: dict[str, _AccountSubscription] = {}
        self._responses: deque[pb.WatchResponse] = deque()
        self._changed_accounts: dict[
            str, None
        ] = {}  # Changed accounts, in the order of their first change.
        # The task that processes the latest request for each account.
        self._request_tasks: dict[str, asyncio.Task[None]] = {}
        self._wakeup, self._has_capacity = asyncio.Event(), asyncio.Event()
        self.next_check_s = node.now_s() + CHECK_INTERVAL_S

    def wake(self) -> None:
        self._wakeup.set()

    @property
    def has_changed_accounts(self) -> bool:
        """Whether any account has yet to be examined for an event."""
        return bool(self._changed_accounts)

    def on_account_written(self, account_id: str, account: record_pb2.AccountRecord) -> None:
        """Mark an account as changed, now or at the end of its merge interval, if it needs that."""
        subscription = self._subscriptions[account_id]
        if account_id in self._changed_accounts or subscription.skip_unrequested(account):
            return
        delay_s = subscription.merge_until_s - self._node.now_s()
        if delay_s <= 0 or account.next_message != subscription.next_message:
            self.mark_changed(account_id)
        elif subscription.merge_timer is None:
            loop = asyncio.get_running_loop()
            subscription.merge_timer = loop.call_later(delay_s, self.mark_changed, account_id)

    def mark_changed(self, account_id: str) -> None:
        self._subscriptions[account_id].cancel_merge_timer()
        self._changed_accounts[account_id] = None
        self._wakeup.set()

    async def wait(self, timeout_s: float) -> None:
        """Wait until the stream may have a response to send, or until the timeout expires."""
        self._wakeup.clear()
        try:
            async with asyncio.timeout(timeout_s):
                await self._wakeup.wait()
        except TimeoutError:
            pass

    def close(self) -> None:
        for task in self._request_tasks.values():
            task.cancel()
        for account_id in list(self._subscriptions):
            self._drop(account_id)

    # ---- Requests from the client ----------------------------------------------------------------

    async def read(self, requests: AsyncIterator[pb.WatchRequest]) -> None:
        """Process the client's subscribe and unsubscribe requests until its stream ends.

        Requests for one account are processed in order. Different accounts are processed
        concurrently, because many callers may share a stream and one account's replica may be
        lagging.
        """
        async for request in requests:
            while len(self._responses) >= PENDING_RESPONSES_MAX:
                self._has_capacity.clear()
                await self._has_capacity.wait()
            if previous := self._request_tasks.get(request.account_id):
                await asyncio.wait((previous,))
            while len(self._request_tasks) >= SUBSCRIBING_MAX:
                await asyncio.wait(
                    self._request_tasks.values(), return_when=asyncio.FIRST_COMPLETED
                )
                self._request_tasks = {
                    name: task for name, task in self._request_tasks.items() if not task.done()
                }
            self._request_tasks[request.account_id] = asyncio.ensure_future(
                self._handle_request(request)
            )
        if self._request_tasks:
            await asyncio.wait(self._request_tasks.values())

    async def _handle_request(self, request: pb.WatchRequest) -> None:
        try:
            match request.WhichOneof("action"):
                case "subscribe":
                    access.check_stream_request(request)
                    await self._subscribe(request.account_id, request.subscribe)
                case "unsubscribe":
                    self._end(request.account_id, None)
                case _:
                    raise validate.bad_field_error(
                        "action", "either subscribe or unsubscribe must be set"
                    )
        except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
            self._end(request.account_id, to_error(error, "a Watch subscription"))

    async def _subscribe(self, account_id: str, subscribe: pb.WatchSubscribe) -> None:
        validate.check_account_id(account_id)
        options, grantee_ids = self._parse_principal(account_id, subscribe)
        kinds = parse_kinds(subscribe.types, "types")
        since = (
            validate.parse_state(subscribe.since_state, "since_state")
            if subscribe.since_state
            else None
        )
        call = HandlerCall(self._node, self._node.now_s() + SUBSCRIBE_DEADLINE_S)
        replica = self._node.replica_for_account(account_id)
        await self._refuse_if_isolated(replica)
        with stale_routes.owning(replica, account_id, call):
            snapshot = await self._read_account(account_id, since, options, call)
        # Nothing below awaits, so no change can be missed before the subscription is registered.
        visible = WatchFilter(snapshot.view, account_id, grantee_ids) if grantee_ids else None
        is_subscribed = account_id in self._subscriptions
        if not is_subscribed and len(self._subscriptions) >= ACCOUNTS_PER_STREAM_MAX:
            metadata = {"limit": "watched_accounts_per_stream", "max": str(ACCOUNTS_PER_STREAM_MAX)}
            raise errors.LimitReachedError(
                f"one stream can watch at most {ACCOUNTS_PER_STREAM_MAX} accounts",
                metadata=metadata,
            )
        if since is None:
            since = tokens.decode_state(snapshot.state)
        position = to_position(since)
        changes.check_retained(snapshot.view, account_id, position)
        self._drop(account_id)
        prefix = account_key_prefix(account_id)
        subscription = _AccountSubscription(
            snapshot.replica, prefix, since, position, kinds, snapshot.replica.view, visible
        )
        subscription.started_s = self._node.now_s()
        self._subscriptions[account_id] = subscription
        self._hub.add(self, account_id, subscription)
        change = pb.WatchChange(state=make_state_token(since, position), subscribed=True)
        self._enqueue(pb.WatchResponse(account_id=account_id, change=change))
        self.mark_changed(account_id)

    async def _refuse_if_isolated(self, replica: Replica) -> None:
        if staleness.is_stale(replica, self._node) and self._hub.is_isolated(self._node):
            try:
                await staleness.require_current(replica, self._node)
            except errors.ReplicaLaggingError:
                self._is_isolated = True
                raise

    def _parse_principal(
        self, account_id: str, subscribe: pb.WatchSubscribe
    ) -> tuple[common_pb2.ReadOptions, list[bytes]]:
        """Return the options of a subscription's first read, and its grantees for a delegate."""
        options = common_pb2.ReadOptions(consistency=common_pb2.CONSISTENCY_SESSION)
        if not subscribe.HasField("principal"):
            return options, []
        feature_levels.require(feature_levels.SHARING, self._node.cluster.feature_level)
        grantee_ids = grantees.list_grantee_ids(subscribe.principal, account_id)
        if subscribe.principal.account_id == account_id:
            options.incarnation = subscribe.principal.incarnation
            return options, []
        # A lagging replica would end the subscription for good if it lacked a new grant.
        options.consistency = common_pb2.CONSISTENCY_LINEARIZABLE
        return options, grantee_ids

    async def _read_account(
        self,
        account_id: str,
        since: tokens.StateToken | None,
        options: common_pb2.ReadOptions,
        call: HandlerCall,
    ) -> read_levels.AccountReadView:
        if since is not None:
            return await read_levels.read_account(account_id, with_min_state(options, since), call)
        try:
            return await read_levels.read_account(account_id, options, call)
        except errors.AccountNotFoundError, MailstoreError:
            # This replica may not have applied the creation of the account yet.
            options.consistency = common_pb2.CONSISTENCY_LINEARIZABLE
            return await read_levels.read_account(account_id, options, call)

    def _end(self, account_id: str, error: errors.MailraftError | None) -> None:
        self._drop(account_id)
        end = pb.WatchEnd()
        if error is not None:
            end.code, end.reason, end.message = error.code.value[0], error.reason, error.message
        self._enqueue(pb.WatchResponse(account_id=account_id, end=end))

    def _drop(self, account_id: str) -> None:
        subscription = self._subscriptions.pop(account_id, None)
        if subscription is not None:
            subscription.cancel_merge_timer()
            self._hub.remove(self, subscription)
        self._changed_accounts.pop(account_id, None)

    def _enqueue(self, response: pb.WatchResponse) -> None:
        self._responses.append(response)
        self._wakeup.set()

    # ---- Responses to the client -----------------------------------------------------------------

    def next_response(self) -> pb.WatchResponse | None:
        """Return the next response to send, or None if none was found.

        After None, call this again as long as `has_changed_accounts` is true. Raises UNAVAILABLE
        if the node is isolated.
        """
        now_s = self._node.now_s()
        if now_s >= self.next_check_s:
            self.next_check_s = now_s + CHECK_INTERVAL_S
            self._check_replicas()
            self._check_staleness()
        if self._is_isolated:
            message = f"{self._node.node_name} is isolated: {staleness.STALE_REASON}"
            if self._caller_has_map:
                # Routers and clients of every release avoid a node after an error without a reason.
                raise errors.UnavailableError(message)
            raise errors.ReplicaLaggingError(message)
        silent_accounts = 0
        while self._responses or self._changed_accounts:
            if self._responses:
                response = self._responses.popleft()
                self._has_capacity.set()
                return response
            # After a failover, thousands of subscriptions resume behind changes of other types.
            if silent_accounts >= SILENT_ACCOUNTS_MAX:
                break
            account_id = next(iter(self._changed_accounts))
            del self._changed_accounts[account_id]
            try:
                change = self._build_change(account_id)
            except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
                self._end(account_id, to_error(error, "Watch"))
                continue
            if change is not None:
                return pb.WatchResponse(account_id=account_id, change=change)
            silent_accounts += 1
        return None

    def _check_replicas(self) -> None:
        """End the subscriptions whose replica has stopped or been removed.

        Accounts whose replica installed a snapshot are marked as changed.
        """
        local_replicas = set(self._node.replicas())
        seen = {(each.replica, id(each.view)) for each in self._subscriptions.values()}
        if all(r in local_replicas and not r.stopped and view == id(r.view) for r, view in seen):
            return
        for account_id, subscription in list(self._subscriptions.items()):
            replica = subscription.replica
            if replica.stopped or replica not in local_replicas:
                self._end(
                    account_id,
                    errors.ShuttingDownError("the account's replica on this node has stopped"),
                )
            elif subscription.view is not replica.view:
                self.mark_changed(account_id)

    def _check_staleness(self) -> None:
        """End the subscriptions whose replica is stale, or note that the node is isolated."""
        replicas = {each.replica for each in self._subscriptions.values()}
        if max((each.measure_unconfirmed_s() for each in replicas), default=0) < ISOLATED_AFTER_S:
            return
        # This comes early, so that replicas without streams have time to seek their evidence.
        is_isolated = self._hub.is_isolated(self._node)
        stale = {each for each in replicas if staleness.is_stale(each, self._node)}
        if stale and is_isolated:
            self._is_isolated = True
            return
        # Clients before 1.0.0 renew all their subscriptions when one ends. Without a minimum
        # lifetime, one shard without a majority would deprive them of the events of all others.
        cutoff_s = self._node.now_s() - staleness.UNCONFIRMED_MAX_S
        for account_id, subscription in list(self._subscriptions.items()):
            if subscription.replica in stale and subscription.started_s <= cutoff_s:
                error = subscription.replica.lagging_error(staleness.STALE_REASON)
                if self._caller_has_map:
                    # This reason makes the caller look up the current leader.
                    error = errors.StaleRouteError(error.message)
                self._end(account_id, error)

    def _build_change(self, account_id: str) -> pb.WatchChange | None:
        subscription = self._subscriptions[account_id]
        view = subscription.view = subscription.replica.view
        ownership.check_owned(view, account_id)
        account = queries.get_account(view, account_id)
        current = convert.to_state(to_account_state(account))
        if current.incarnation != subscription.since.incarnation:
            raise errors.StateTooOldError(
                "the account was deleted and created again, or restored; resynchronize in full"
            )
        if current.modseq <= subscription.position.modseq:
            return None
        changed = changes.summarize_changes(view, account_id, subscription.position)
        if subscription.filter is not None:
            changed = subscription.filter.apply(view, changed, subscription.position.modseq)
        subscription.position = changes.ChangePosition(changed.modseq)
        kinds = subscription.kinds if changed.kinds is None else subscription.kinds & changed.kinds
        if not kinds:
            return None
        subscription.next_message = account.next_message
        subscription.merge_until_s = self._node.now_s() + MERGE_INTERVAL_S
        change = pb.WatchChange(
            state=make_state_token(subscription.since, subscription.position),
            types=sorted(TYPES_BY_KIND[kind] for kind in kinds),
        )
        if common_pb2.OBJECT_TYPE_MAILBOX in change.types and changed.mailboxes is not None:
            for number in sorted(changed.mailboxes):
                change.mailboxes.add(
                    mailbox_id=tokens.format_mailbox_id(number),
                    highest_modseq=changed.mailboxes[number],
                )
        return change
