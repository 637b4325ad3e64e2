"""The blocking client's connections to the nodes, and its copy of the cluster map."""

from __future__ import annotations

import math
import queue
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from weakref import WeakValueDictionary

import grpc

from mailraft.router.blocking.silence import NodeCheck
from mailraft.router.core import node_probe
from mailraft.router.core.attempts import ReplicaTarget
from mailraft.router.core.balancer import Balancer
from mailraft.router.core.call import LEADER_SILENT_S, AttemptPlan, RoutedCall
from mailraft.router.core.failures import CLIENT_CLOSED, convert_rpc_error
from mailraft.router.core.leader_probe import PROBE_PAUSE_FIRST_S, PROBE_TIMEOUT_S, LeaderProbe
from mailraft.router.core.loads import NodeLoads
from mailraft.router.core.map_refresh import (
    FETCH_ATTEMPT_TIMEOUT_S,
    GET_MAP,
    REFRESH_TIMEOUT_S,
    CapabilitiesQuery,
    MapQuery,
    MapRefresh,
    ServerQuery,
)
from mailraft.router.core.methods import ApiMethod, Route
from mailraft.router.core.placeholder_map import make_placeholder_map
from mailraft.router.core.silence_probe import SilenceProbe
from mailraft.router.core.table import ClusterTopology, WrongClusterError
from mailraft.v1 import cluster_pb2
from mailraft.wire import callees, errors, limits, tracing
from mailraft.wire import credentials as wire_credentials
from mailraft.wire.channels import CALLS_END_S
from mailraft.wire.metadata import EPOCH_KEY, SMALL_REQUEST_METADATA
from mailraft.wire.probe import probe_servers

CERTIFICATE_CHECK_INTERVAL_S = 1.0


class BlockingClusterView:
    """The gRPC channels and the cluster map of one blocking client. This class is thread-safe.

    If `direct` is False, the client knows only `targets`, which are routers that forward its calls.
    """

    def __init__(
        self,
        targets: tuple[str, ...],
        credentials: wire_credentials.AnyCredentials,
        *,
        zone: str = "",
        direct: bool = True,
    ) -> None:
        self._targets, self._credentials = targets, credentials
        self._zone, self._direct = zone, direct
        self._loads = NodeLoads(time.monotonic)
        self._lock = threading.Lock()
        self._map_lock = threading.Lock()
        self._refresh_lock = threading.Lock()
        self._channels: dict[tuple[str, bool], grpc.Channel] = {}
        self._callables: dict[tuple[str, str], Any] = {}
        self._file_version = credentials.file_version()
        self._certificates_checked_s = -math.inf
        # These channels have been replaced. The value is the time at which to close one.
        self._retired: dict[grpc.Channel, float] = {}
        self._redials = callees.RedialLimiter()
        self._balancer: Balancer | None = None
        self._map_refresh: MapRefresh | None = None
        # The key is a shard and its leader's address. A probe lives while a call waits for it.
        self._probes: WeakValueDictionary[tuple[int, str], LeaderProbe] = WeakValueDictionary()
        self._silence_probes: WeakValueDictionary[str, SilenceProbe] = WeakValueDictionary()
        self._closed = False
        # The routers' response to GetCapabilities, which is requested only if `direct` is False.
        self.capabilities: cluster_pb2.GetCapabilitiesResponse | None = None

    @property
    def balancer(self) -> Balancer:
        """The load balancer. The first access fetches the cluster map."""
        if self._balancer is None:
            with self._map_lock:
                if self._balancer is None:
                    balancer = Balancer(self._fetch_first_map(), self._loads, zone=self._zone)
                    if self._direct:
                        self._map_refresh = MapRefresh(balancer, self._targets)
                    self._balancer = balancer
        return self._balancer

    @property
    def known_topology(self) -> ClusterTopology | None:
        """The current topology, or None if the cluster map has not been fetched yet."""
        return None if self._balancer is None else self._balancer.table.topology

    def send_attempt(
        self, call: RoutedCall, attempt: AttemptPlan, method: ApiMethod, request: Any
    ) -> Any:
        """Send one attempt of a unary call and return the response, or raise MailraftError."""
        address = attempt.endpoint.address
        if attempt.slow_after_s is None:
            with self._loads.measure_attempt(address, sampled=call.hedge_key is not None):
                if call.needs_silence_probe(attempt):
                    return self._send_checked(attempt, method, request, self.monitor_node(address))
                return self._call_unary(address, method, request, attempt.timeout_s)
        if call.destination.target is ReplicaTarget.LEADER:
            check = self.monitor_leader(address, call.destination.shard)
            return self._send_checked(attempt, method, request, check)
        return self._send_hedged(call, attempt, method, request)

    def monitor_leader(self, address: str, shard: int) -> NodeCheck:
        """Return the check that ends a wait for a silent leader once it has been replaced."""
        probe: LeaderProbe | None = None  # This reference keeps the shared probe alive.

        def check(_waiting_since_s: float) -> errors.MailraftError | None:
            nonlocal probe
            probe = self._probe_leader(shard, address)
            return probe.abandon_attempt() if probe.is_replaced else None

        return check

    def monitor_node(self, address: str) -> NodeCheck:
        """Return the check that ends a long read if its node is silent while others respond."""
        probe: SilenceProbe | None = None  # This reference keeps the shared probe alive.

        def check(waiting_since_s: float) -> errors.MailraftError | None:
            nonlocal probe
            probe = self._probe_node(address)
            return probe.abandon_attempt() if probe.should_abandon(waiting_since_s) else None

        return check

    def invoke(self, address: str, method: ApiMethod, request: Any, timeout_s: float | None) -> Any:
        """Invoke a gRPC method and return its response, or the iterator of a response stream.

        For a client-streaming method, `request` is an iterator. Failures raise grpc.RpcError.
        """
        return self._get_callable(address, method)(
            request, timeout=timeout_s, metadata=self._make_metadata(address)
        )

    def classify_failure(self, address: str, error: grpc.RpcError) -> errors.MailraftError:
        """Convert the gRPC error of an attempt to a MailraftError and update the node's health."""
        if self._closed:
            return errors.FailedPreconditionError(CLIENT_CLOSED)
        if callees.is_refusal(error):
            self._redial(address)
        return self._loads.record_failure(address, convert_rpc_error(address, error))

    def refresh_map(self, timeout_s: float = REFRESH_TIMEOUT_S) -> None:
        """Install a newer cluster map if a server has one; otherwise keep the current map.

        A thread that calls this during another thread's refresh waits for that refresh.
        """
        refresh, timeout_s = self._map_refresh, min(timeout_s, REFRESH_TIMEOUT_S)
        end_s = time.monotonic() + timeout_s
        if refresh is None or not self._refresh_lock.acquire(timeout=timeout_s):
            return
        try:
            if refresh.try_start():
                with suppress(errors.UnavailableError):
                    self._install(self._run_query(refresh.make_query(), end_s))
        finally:
            self._refresh_lock.release()

    def reaches_node(self, timeout_s: float) -> bool:
        """Return whether a node responds at its address in the map that the targets send.

        No other call may be running. Raises MailraftError if no target responds.
        """
        if self._balancer is not None:
            self._install(self._run_query(MapQuery(self._targets)))
        probe = node_probe.NodeProbe(self.balancer.table.topology, self._targets)
        if not probe.is_needed:
            return True
        finished: queue.Queue[Any] = queue.Queue()
        futures = [
            self._start_unary(address, GET_MAP, probe.request, timeout_s)
            for address in probe.addresses
        ]
        try:
            for future in futures:
                future.add_done_callback(finished.put)
            for _ in futures:
                with suppress(grpc.RpcError, grpc.FutureCancelledError):
                    # No timeout is needed, because each call has a deadline.
                    if probe.is_from_node(finished.get().result()):
                        return True
        finally:
            for future in futures:
                future.cancel()
        self._close_channels()  # They would try to connect twice a second.
        return False

    def close(self) -> None:
        """Cancel all calls and close all connections."""
        self._closed = True
        self._close_channels()

    # ---- waiting for a response ------------------------------------------------------------------

    def _call_unary(
        self,
        address: str,
        method: ApiMethod,
        request: Any,
        timeout_s: float,
        *,
        names_callee: bool = True,
    ) -> Any:
        stub = self._get_callable(address, method)
        metadata = self._make_metadata(address if names_callee else "")
        metadata = (*metadata, *_declare_size(method, request))
        try:
            response = stub(request, timeout=timeout_s, metadata=metadata)
        except grpc.RpcError as error:
            raise self.classify_failure(address, error) from None
        self._loads.record_response(address)
        return response

    def _start_unary(self, address: str, method: ApiMethod, request: Any, timeout_s: float) -> Any:
        """Start a unary call and return its grpc.Future, which the caller can cancel."""
        metadata = (*self._make_metadata(address), *_declare_size(method, request))
        stub = self._get_callable(address, method)
        return stub.future(request, timeout=timeout_s, metadata=metadata)

    def _wait_for_response(self, address: str, future: Any, timeout_s: float | None = None) -> Any:
        """Return the response of a started call, or raise FutureTimeoutError or MailraftError."""
        try:
            response = future.result(timeout=timeout_s)
        except grpc.RpcError as error:
            raise self.classify_failure(address, error) from None
        self._loads.record_response(address)
        return response

    def _send_checked(
        self, attempt: AttemptPlan, method: ApiMethod, request: Any, check: NodeCheck
    ) -> Any:
        """Return the response to an attempt, or raise the error with which `check` ends it."""
        address = attempt.endpoint.address
        started_s = time.monotonic()
        wait_s = LEADER_SILENT_S if attempt.slow_after_s is None else attempt.slow_after_s
        future = self._start_unary(address, method, request, attempt.timeout_s)
        try:
            while True:
                try:
                    return self._wait_for_response(address, future, wait_s)
                except grpc.FutureTimeoutError:
                    wait_s = PROBE_PAUSE_FIRST_S
                if error := check(started_s):
                    raise error
        finally:
            future.cancel()

    def _probe_node(self, address: str) -> SilenceProbe:
        """Return the probe of a slow read's node, after running its next round if that is due."""
        with self._lock:
            probe = self._silence_probes.setdefault(address, SilenceProbe(self.balancer, address))
            if not probe.is_round_due:
                return probe
            probe.start_round()
        try:
            self._ping([address], probe)
            self._ping(probe.choose_others(), probe)
        finally:
            probe.finish_round()
        return probe

    def _ping(self, addresses: Sequence[str], probe: SilenceProbe) -> None:
        """Send a probe's request to some nodes, and record their responses in the loads."""
        futures = {
            each: self._start_unary(each, GET_MAP, probe.request, probe.timeout_s)
            for each in addresses
        }
        for address, future in futures.items():
            with suppress(errors.MailraftError, grpc.FutureCancelledError):
                self._wait_for_response(address, future)

    def _probe_leader(self, shard: int, address: str) -> LeaderProbe:
        """Return the probe of a silent leader, after running its next round if that is due."""
        with self._lock:
            probe = self._probes.setdefault(
                (shard, address), LeaderProbe(self.balancer, shard, address)
            )
            if not probe.is_round_due:
                return probe
            peers, request = probe.start_round()
        try:
            futures = [self._start_unary(peer, GET_MAP, request, PROBE_TIMEOUT_S) for peer in peers]
            for future in futures:
                # If this voter fails, another voter may still know the new leader.
                with suppress(grpc.RpcError, grpc.FutureCancelledError):
                    self._install(future.result().map)
        finally:
            probe.finish_round()
        return probe

    def _send_hedged(
        self, call: RoutedCall, first: AttemptPlan, method: ApiMethod, request: Any
    ) -> Any:
        """Send a read, send it to a second replica if it is slow, and return the first response.

        If both replicas fail, the error of the first replica is raised.
        """
        any_done = threading.Event()
        reads: list[_HedgedRead] = []

        def start(attempt: AttemptPlan) -> None:
            address = attempt.endpoint.address
            future = self._start_unary(address, method, request, attempt.timeout_s)
            reads.append(_HedgedRead(address, future, self._loads.start_attempt(address)))
            future.add_done_callback(lambda _: any_done.set())

        try:
            start(first)
            if not any_done.wait(first.slow_after_s):
                second = call.plan_hedge()
                if second is not None:
                    start(second)
            pending = list(reads)
            while pending:
                any_done.wait()  # No timeout is needed, because each read has a deadline.
                any_done.clear()
                for read in [read for read in pending if read.future.done()]:
                    pending.remove(read)
                    try:
                        response = self._wait_for_response(read.address, read.future)
                    except errors.MailraftError as error:
                        read.error = error
                    else:
                        read.succeeded = True
                        self.balancer.hedging.won += read is not reads[0]
                        return response
            assert reads[0].error is not None
            raise reads[0].error
        finally:
            for read in reads:
                read.future.cancel()
                self._loads.finish_attempt(
                    read.address,
                    read.started_s,
                    sampled=True,
                    error=read.error,
                    succeeded=read.succeeded,
                )

    # ---- channels and the cluster map ------------------------------------------------------------

    def _close_channels(self) -> None:
        with self._lock:
            channels = [*self._channels.values(), *self._retired]
            self._channels.clear()
            self._retired.clear()
            self._callables.clear()
        for channel in channels:
            channel.close()

    def _redial(self, address: str) -> None:
        """Replace the channels to an address, so that its host name is resolved again."""
        with self._lock:
            if self._redials.try_redial(address):
                self._retire([key for key in self._channels if key[0] == address])

    def _retire(self, keys: Sequence[tuple[str, bool]]) -> None:
        """Send no further calls over some channels. The caller holds the lock."""
        for key in keys:
            self._retired[self._channels.pop(key)] = time.monotonic() + CALLS_END_S
        self._callables.clear()

    def _reload_certificates(self) -> None:
        """Use new channels if the certificates have changed. Running calls keep the old ones."""
        now_s = time.monotonic()
        if now_s < self._certificates_checked_s + CERTIFICATE_CHECK_INTERVAL_S:
            return
        with self._lock:
            self._certificates_checked_s = now_s
            file_version = self._credentials.file_version()
            if file_version and file_version != self._file_version:
                self._file_version = file_version
                self._retire(list(self._channels))
            expired = [channel for channel, end_s in self._retired.items() if end_s <= now_s]
            for channel in expired:
                del self._retired[channel]
        for channel in expired:
            channel.close()

    def _get_callable(self, address: str, method: ApiMethod) -> Any:
        self._reload_certificates()
        with self._lock:
            if self._closed:
                raise errors.FailedPreconditionError(CLIENT_CLOSED)
            stub = self._callables.get((address, method.path))
            if stub is None:
                # Streams and requests that may be large use a separate connection.
                streams = method.kind != "unary_unary" or method.route is Route.GATEWAY
                channel = self._channels.get((address, streams))
                if channel is None:
                    options = wire_credentials.BULK_CONNECTION if streams else ()
                    channel = wire_credentials.open_sync_channel(
                        address, self._credentials, options
                    )
                    self._channels[address, streams] = channel
                stub = self._callables[address, method.path] = getattr(channel, method.kind)(
                    method.path,
                    request_serializer=method.request.SerializeToString,
                    response_deserializer=method.response.FromString,
                )
            return stub

    def _make_metadata(self, address: str) -> Sequence[tuple[str, str]]:
        """Return the metadata of a call to the node at an address, or to any server for ""."""
        topology = self.known_topology
        if topology is None or not topology.epoch:
            return tracing.build_metadata()
        callee = callees.build_metadata(topology.callees.get(address, ""))
        return ((EPOCH_KEY, str(topology.epoch)), *callee, *tracing.build_metadata())

    def _install(self, cluster_map: cluster_pb2.ClusterMap) -> None:
        """Install a newer map or a successor's, and any leader hints. Ignore any other map."""
        is_successor = self._map_refresh is not None and self._map_refresh.is_successor(cluster_map)
        with self._map_lock, suppress(WrongClusterError, ValueError):
            self.balancer.install(cluster_map, is_successor=is_successor)

    def _fetch_first_map(self) -> cluster_pb2.ClusterMap:
        try:
            if self._direct:
                return self._run_query(MapQuery(self._targets))
            if self.capabilities is None:
                self.capabilities = self._run_query(CapabilitiesQuery(self._targets))
            return make_placeholder_map(self._targets, self.capabilities)
        except errors.UnavailableError:
            probe_servers(self._targets, self._credentials)
            raise

    def _run_query[Result](self, query: ServerQuery[Result], end_s: float | None = None) -> Result:
        """Query one server after another. No further server is queried after `end_s`."""
        for address in query.addresses:
            try:
                # A router that has taken over the address of a node knows where that node is now.
                outcome = self._call_unary(
                    address,
                    query.method,
                    query.request,
                    FETCH_ATTEMPT_TIMEOUT_S,
                    names_callee=False,
                )
            except errors.FailedPreconditionError:
                raise  # The client is closed.
            except errors.MailraftError as error:
                outcome = error
            if query.record(outcome) or (end_s is not None and time.monotonic() >= end_s):
                break
        return query.result()


def _declare_size(method: ApiMethod, request: Any) -> Sequence[tuple[str, str]]:
    """Return the metadata that keeps a small request from waiting behind large ones."""
    is_small = method.may_carry_mail and request.ByteSize() <= limits.RPC_MAX_BYTES
    return SMALL_REQUEST_METADATA if is_small else ()


@dataclass(slots=True)
class _HedgedRead:
    """One of the two concurrent attempts of a hedged read."""

    address: str
    future: Any
    started_s: float
    succeeded: bool = False
    error: errors.MailraftError | None = None
