"""The nodes of a cluster as threads and greenlets reach them: carries out what a Call says
(mailraft.router.core.call).
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

import grpc

from mailraft.client.settings import CLOSED, Settings
from mailraft.router.core.attempts import Target
from mailraft.router.core.balancer import Balancer
from mailraft.router.core.call import (
    ASK_TIMEOUT_S,
    REST_FIRST_S,
    Ask,
    Call,
    FetchMap,
    Wait,
    silence,
)
from mailraft.router.core.loads import Loads
from mailraft.router.core.methods import METHODS, Method
from mailraft.router.core.stand_in import stand_in_map
from mailraft.router.core.table import WrongClusterError
from mailraft.v1 import cluster_pb2
from mailraft.wire import bodies, credentials, errors, feature_levels, tracing
from mailraft.wire.greeting import greet_all
from mailraft.wire.metadata import EPOCH_KEY

MAP_TRY_TIMEOUT_S = 1.0
_GET_MAP = METHODS["/mailraft.v1.ClusterService/GetClusterMap"]
_GET_CAPABILITIES = METHODS["/mailraft.v1.ClusterService/GetCapabilities"]

Answer = TypeVar("Answer")


class Nodes:
    """Usable from several threads. Without `settings.direct` only the targets are known."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._loads = Loads(time.monotonic)
        self._lock = threading.Lock()
        self._map_lock = threading.Lock()
        self._channels: dict[tuple[str, bool], grpc.Channel] = {}
        self._callables: dict[tuple[str, str], Any] = {}
        self._balancer: Balancer | None = None
        self._asked_s: dict[tuple[int, str], float] = {}  # who leads in place of a silent leader
        self._closed = False

    @property
    def balancer(self) -> Balancer:
        """With the cluster map, fetched when it is first asked for; without `direct` made up."""
        if self._balancer is None:
            with self._map_lock:
                if self._balancer is None:
                    cluster_map = self._first_map()
                    self._balancer = Balancer(cluster_map, self._loads, zone=self._settings.zone)
        return self._balancer

    @property
    def dictionary(self) -> int:
        """What all servers can open; none before the first call."""
        if self._balancer is None:
            return bodies.NO_DICTIONARY
        return self._balancer.table.topology.dictionary

    @property
    def feature_level(self) -> int:
        """The cluster's feature level; the first one while the cluster map is not known."""
        if self._balancer is None:
            return feature_levels.FIRST
        return self._balancer.table.topology.feature_level

    def run(self, call: Call, send: Callable[[Ask], Answer]) -> Answer:
        """The answer to a call, after as many tries as it takes. `send` is one try."""
        while True:
            match call.next():
                case Ask() as ask:
                    try:
                        answer = send(ask)
                    except errors.MailraftError as error:
                        call.failed(error)
                    else:
                        call.answered()
                        return answer
                case Wait(pause_s):
                    time.sleep(pause_s)
                case FetchMap():
                    self._refresh()

    def unary(self, call: Call, ask: Ask, method: Method, request: Any) -> Any:
        """One try of a unary call: its reply. Raises MailraftError."""
        if ask.patience_s is None:
            sampled = call.hedged is not None
            with self._loads.measured(ask.place.address, sampled=sampled):
                return self._ask(ask.place.address, method, request, ask.timeout_s)
        if call.goal.target is Target.LEADER:
            return self._ask_leader(call.goal.shard, ask, method, request)
        return self._ask_two(call, ask, method, request)

    def open(self, address: str, method: Method, request: Any, timeout_s: float | None) -> Any:
        """The stream of a call's parts, which raises grpc.RpcError; or the reply to a stream. A
        request of many parts is an iterator of them.
        """
        return self._callable(address, method)(
            request, timeout=timeout_s, metadata=self._metadata()
        )

    def failure(self, address: str, error: grpc.RpcError) -> errors.MailraftError:
        """What a failed try means."""
        if self._closed:
            return errors.FailedPreconditionError(CLOSED)
        return self._loads.failure(address, errors.from_rpc_error(error))

    def close(self) -> None:
        """Ends all calls and connections."""
        with self._lock:
            self._closed = True
            channels = list(self._channels.values())
            self._channels.clear()
            self._callables.clear()
        for channel in channels:
            channel.close()

    # ---- while an answer is waited for -----------------------------------------------------------

    def _ask(self, address: str, method: Method, request: Any, timeout_s: float) -> Any:
        try:
            reply = self.open(address, method, request, timeout_s)
        except grpc.RpcError as error:
            raise self.failure(address, error) from None
        self._loads.answered(address)
        return reply

    def _begin(self, address: str, method: Method, request: Any, timeout_s: float) -> Any:
        """A unary call as a grpc.Future, which may be left before it ends."""
        return self._callable(address, method).future(
            request, timeout=timeout_s, metadata=self._metadata()
        )

    def _reply(self, address: str, call: Any, timeout_s: float | None = None) -> Any:
        """The reply to what was begun; raises grpc.FutureTimeoutError, MailraftError."""
        try:
            reply = call.result(timeout=timeout_s)
        except grpc.RpcError as error:
            raise self.failure(address, error) from None
        self._loads.answered(address)
        return reply

    def _ask_leader(self, shard: int, ask: Ask, method: Method, request: Any) -> Any:
        """The reply of a leader; NoAnswerError once it is silent and another node leads."""
        address, patience_s = ask.place.address, ask.patience_s
        call = self._begin(address, method, request, ask.timeout_s)
        try:
            while True:
                try:
                    return self._reply(address, call, patience_s)
                except grpc.FutureTimeoutError:
                    patience_s = REST_FIRST_S
                if self._is_replaced(shard, address):
                    self._loads.lost(address)
                    raise silence(address)
        finally:
            call.cancel()

    def _is_replaced(self, shard: int, leader: str) -> bool:
        """Asks who leads, once for all threads that wait for the same."""
        table, now_s = self.balancer.table, time.monotonic()
        with self._lock:
            ours = now_s >= self._asked_s.get((shard, leader), 0.0)
            if ours:
                self._asked_s[shard, leader] = now_s + ASK_TIMEOUT_S
        if ours:
            request = cluster_pb2.GetClusterMapRequest(known_epoch=table.epoch)
            asked = [
                self._begin(address, _GET_MAP, request, ASK_TIMEOUT_S)
                for address in table.peers(shard, leader)
            ]
            for each in asked:
                try:
                    self._install(each.result().map)
                except (grpc.RpcError, grpc.FutureCancelledError):
                    continue  # another may know
        return table.replaced(shard, leader)

    def _ask_two(self, call: Call, first: Ask, method: Method, request: Any) -> Any:
        """The first reply of a replica or, once it takes long, of a second one as well. Raises the
        error of the first when both have failed.
        """
        one_is_done = threading.Event()
        asked: list[_Asked] = []

        def begin(ask: Ask) -> None:
            address = ask.place.address
            begun = self._begin(address, method, request, ask.timeout_s)
            asked.append(_Asked(address, begun, self._loads.began(address)))
            begun.add_done_callback(lambda _: one_is_done.set())

        try:
            begin(first)
            if not one_is_done.wait(first.patience_s):
                second = call.second()
                if second is not None:
                    begin(second)
            waiting = list(asked)
            while waiting:
                one_is_done.wait()  # each has its deadline
                one_is_done.clear()
                for each in [each for each in waiting if each.call.done()]:
                    waiting.remove(each)
                    try:
                        reply = self._reply(each.address, each.call)
                    except errors.MailraftError as error:
                        each.error = error
                    else:
                        each.answered = True
                        self.balancer.hedging.won += each is not asked[0]
                        return reply
            assert asked[0].error is not None
            raise asked[0].error
        finally:
            for each in asked:
                each.call.cancel()
                self._loads.ended(
                    each.address,
                    each.began_s,
                    sampled=True,
                    error=each.error,
                    answered=each.answered,
                )

    # ---- channels and the map --------------------------------------------------------------------

    def _callable(self, address: str, method: Method) -> Any:
        with self._lock:
            if self._closed:
                raise errors.FailedPreconditionError(CLOSED)
            found = self._callables.get((address, method.path))
            if found is None:
                # Streams have a connection of their own, as in mailraft.router.aio.pool.
                streams = method.kind != "unary_unary"
                channel = self._channels.get((address, streams))
                if channel is None:
                    options = credentials.OWN_CONNECTION if streams else ()
                    secrets = self._settings.credentials
                    channel = credentials.open_sync_channel(address, secrets, options)
                    self._channels[address, streams] = channel
                found = self._callables[address, method.path] = getattr(channel, method.kind)(
                    method.path,
                    request_serializer=method.request.SerializeToString,
                    response_deserializer=method.response.FromString,
                )
            return found

    def _metadata(self) -> Sequence[tuple[str, str]]:
        balancer = self._balancer
        epoch = 0 if balancer is None else balancer.table.epoch
        return (*(((EPOCH_KEY, str(epoch)),) if epoch else ()), *tracing.metadata())

    def _install(self, cluster_map: cluster_pb2.ClusterMap) -> None:
        """Take a map if it is newer, and its leader hints; one of another cluster never."""
        with self._map_lock:
            try:
                self.balancer.install(cluster_map)
            except (WrongClusterError, ValueError):
                return

    def _refresh(self) -> None:
        if not self._settings.direct:
            return
        table = self.balancer.table
        known = [place.address for place in table.topology.cluster_places]
        addresses = dict.fromkeys((*known, *self._settings.targets))
        try:
            self._install(self._fetch_map(addresses, table.epoch))
        except errors.UnavailableError:
            return  # the old one is all there is

    def _first_map(self) -> cluster_pb2.ClusterMap:
        targets = self._settings.targets
        try:
            if self._settings.direct:
                return self._fetch_map(targets)
            return stand_in_map(targets, self._fetch_capabilities(targets))
        except errors.UnavailableError:
            greet_all(targets, self._settings.credentials)
            raise

    def _fetch_capabilities(
        self, addresses: Iterable[str]
    ) -> cluster_pb2.GetCapabilitiesResponse | None:
        """As mailraft.router.aio.nodes.fetch_capabilities."""
        failed = "no address"
        for address in addresses:
            request = cluster_pb2.GetCapabilitiesRequest()
            try:
                reply = self._ask(address, _GET_CAPABILITIES, request, MAP_TRY_TIMEOUT_S)
            except errors.FailedPreconditionError:
                raise  # closed
            except errors.UnavailableError as error:
                failed = error.message
            except errors.MailraftError:
                return None
            else:
                assert isinstance(reply, cluster_pb2.GetCapabilitiesResponse)
                return reply
        raise errors.UnavailableError(f"no server answers: {failed}")

    def _fetch_map(self, addresses: Iterable[str], known_epoch: int = 0) -> cluster_pb2.ClusterMap:
        """As mailraft.router.aio.nodes.fetch_map."""
        newest: cluster_pb2.ClusterMap | None = None
        failed = "no address"
        for address in addresses:
            request = cluster_pb2.GetClusterMapRequest()
            try:
                reply = self._ask(address, _GET_MAP, request, MAP_TRY_TIMEOUT_S)
            except errors.FailedPreconditionError:
                raise  # closed
            except errors.MailraftError as error:
                failed = error.message
            else:
                assert isinstance(reply, cluster_pb2.GetClusterMapResponse)
                if reply.map.epoch > known_epoch:
                    return reply.map
                newest = newest or reply.map
        if newest is not None:
            return newest
        raise errors.UnavailableError(f"no server answers with the cluster map: {failed}")


@dataclass(slots=True)
class _Asked:
    address: str
    call: Any
    began_s: float
    answered: bool = False
    error: errors.MailraftError | None = None
