"""The blocking dispatcher, which routes and retries the calls of threads and gevent greenlets.

The asyncio dispatcher needs an event loop, which cannot run beside the loop of a thread that gevent
has patched. This dispatcher follows the same rules (mailraft.router.core) but does not batch calls.
All deadlines are absolute values of time.monotonic().
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Generator, Iterable
from functools import partial
from typing import Any

import grpc

from mailraft.router.blocking.nodes import BlockingClusterView
from mailraft.router.blocking.silence import TimedStream
from mailraft.router.core import cold_reads, silence
from mailraft.router.core.attempts import Destination, ReplicaTarget
from mailraft.router.core.call import AttemptPlan, Backoff, FetchMap, RoutedCall
from mailraft.router.core.compatibility import replace_unsupported_level
from mailraft.router.core.destinations import (
    encode_request_level,
    find_delivery_destination,
    find_destination,
    find_router_destination,
    get_routed_account,
    is_hedgeable,
    make_upload_destination,
)
from mailraft.router.core.listing import AccountListing
from mailraft.router.core.methods import METHODS, ApiMethod, Route
from mailraft.router.core.recipients import ShardDelivery, split_by_shard
from mailraft.router.core.table import CLUSTER
from mailraft.v1 import blob_pb2, common_pb2, delivery_pb2
from mailraft.wire import credentials as wire_credentials
from mailraft.wire import errors, tracing

_DELIVER = METHODS["/mailraft.v1.MessageService/DeliverMessages"]
_UPLOAD = METHODS["/mailraft.v1.BlobService/UploadBlob"]


class BlockingDispatcher:
    """A thread-safe dispatcher that sends each request to the right node and retries when safe.

    `targets` are the servers to fetch the cluster map from on first use. If `direct` is False, they
    are routers, and every call goes through them. Reads prefer the replicas in `zone`.
    """

    def __init__(
        self,
        targets: Iterable[str],
        credentials: wire_credentials.AnyCredentials,
        *,
        zone: str = "",
        direct: bool = True,
    ) -> None:
        self.nodes = BlockingClusterView(tuple(targets), credentials, zone=zone, direct=direct)
        self._direct = direct

    def unary(self, method: ApiMethod, request: Any, end_s: float) -> Any:
        """Send a unary request and return its response, retrying until the deadline `end_s`."""
        if cold_reads.may_defer(request):
            if not cold_reads.is_bulk_read(request):
                with cold_reads.DeferredColdRead(request):
                    return self._call_shard(method, request, end_s)
            return self._call_shard(method, request, end_s, is_cold=True)
        if method.route is not Route.EVERY_SHARD or not self._direct:
            return self._call_shard(method, request, end_s)
        listing = AccountListing(self.nodes.balancer.table, request, end_s)
        while shard_request := listing.next_request():
            try:
                listing.record_success(self._call_shard(method, *shard_request))
            except errors.MailraftError as error:
                listing.record_failure(error)
        return listing.page

    def stream(
        self, method: ApiMethod, request: Any, end_s: float, start_timeout_s: float | None = None
    ) -> Generator[Any]:
        """Yield the responses of a server-streaming call, retrying only before the first one.

        `start_timeout_s` limits the wait for the first response, over all attempts.
        """
        nodes = self.nodes
        start_end_s = end_s
        if start_timeout_s is not None:
            start_end_s = min(end_s, time.monotonic() + start_timeout_s)

        def start(attempt: AttemptPlan) -> tuple[str, TimedStream, Any]:
            address, remaining_s = attempt.endpoint.address, max(0.001, end_s - time.monotonic())
            responses = TimedStream(nodes.invoke(address, method, request, remaining_s))
            limit_s = silence.get_start_limit_s(nodes.balancer, method, request)
            if start_timeout_s is not None:
                limit_s = min(limit_s or start_timeout_s, start_end_s - time.monotonic())
            check = nodes.monitor_node(address) if call.is_movable_read else None
            if call.destination.target is ReplicaTarget.LEADER:
                check = nodes.monitor_leader(address, call.destination.shard)
            try:
                return address, responses, responses.read(limit_s, check)
            except TimeoutError:
                raise silence.abandon_node(nodes.balancer, address) from None
            except grpc.RpcError as error:
                raise nodes.classify_failure(address, error) from None

        destination = self._prepare(method, request)
        get_account = partial(get_routed_account, method, request)
        call = RoutedCall(nodes.balancer, destination, start_end_s, get_account=get_account)
        address, responses, response = self.run(call, start)
        is_probed = call.is_movable_read and silence.is_download(method)
        check = nodes.monitor_node(address) if is_probed else None
        try:
            while response is not None:
                yield response
                response = responses.read(silence.get_limit_s(nodes.balancer, method), check)
        except TimeoutError:
            raise silence.abandon_node(nodes.balancer, address) from None
        except grpc.RpcError as error:
            failure = nodes.classify_failure(address, error)
            if isinstance(failure, errors.ReplicaLaggingError):
                # A node that can send but not receive would leave the next stream unanswered.
                nodes.balancer.loads.mark_suspect(address)
            raise failure from None
        finally:
            responses.close()

    def upload(
        self,
        header: blob_pb2.UploadBlobRequest,
        read_chunks: Callable[[], Iterable[blob_pb2.UploadBlobRequest]],
        end_s: float,
    ) -> blob_pb2.UploadBlobResponse:
        """Stream a blob to the leader of its account. `read_chunks` is called for each attempt."""
        nodes = self.nodes

        def send(attempt: AttemptPlan) -> blob_pb2.UploadBlobResponse:
            address, remaining_s = attempt.endpoint.address, max(0.001, end_s - time.monotonic())
            requests = itertools.chain((header,), read_chunks())
            try:
                response = nodes.invoke(address, _UPLOAD, requests, remaining_s)
            except grpc.RpcError as error:
                raise nodes.classify_failure(address, error) from None
            assert isinstance(response, blob_pb2.UploadBlobResponse)
            return response

        destination = find_router_destination(nodes.balancer.table.topology, _UPLOAD, header.header)
        if self._direct:
            shard = self.find_shard(header.header.account_id)
            destination = make_upload_destination(shard, idempotent=destination.idempotent)
        account_id = header.header.account_id
        call = RoutedCall(
            nodes.balancer, destination, end_s, stream=True, get_account=lambda: account_id
        )
        return self.run(call, send)

    def deliver(
        self,
        delivery: delivery_pb2.Delivery,
        write_options: common_pb2.WriteOptions,
        end_s: float,
    ) -> delivery_pb2.DeliveryResult:
        """Deliver a message, one shard after another, and return one result per recipient."""
        balancer = self.nodes.balancer
        with tracing.client_span("deliver"):
            delivery.traceparent = tracing.traceparent()
            parts, results = split_by_shard(delivery, self.find_shard)
            timed_out: list[tuple[ShardDelivery, RoutedCall]] = []
            for index, part in enumerate(parts):
                # A failing shard must not use up the time of the shards that follow it.
                share_s = (end_s - time.monotonic()) / (len(parts) - index)
                destination = find_delivery_destination(
                    balancer.table.topology, part.shard, write_options, idempotent=part.idempotent
                )
                if not self._direct:
                    destination = destination._replace(target=ReplicaTarget.ANY)
                call = RoutedCall(
                    balancer,
                    destination,
                    time.monotonic() + share_s,
                    get_account=part.get_next_account,
                )
                self._deliver_to_shard(part, call, write_options)
                if part.pending and time.monotonic() >= call.end_s:
                    timed_out.append((part, call))
            for part, call in timed_out:  # These get the time that the other shards did not use.
                if time.monotonic() < end_s:
                    call.end_s = end_s
                    self._deliver_to_shard(part, call, write_options)
            for each in results:
                self._observe_shard(each.served, end_s)
            return delivery_pb2.DeliveryResult(recipients=results)

    def run[Result](self, call: RoutedCall, send: Callable[[AttemptPlan], Result]) -> Result:
        """Execute the steps of `call` until it succeeds or fails. `send` makes one attempt."""
        while True:
            match call.next_step():
                case AttemptPlan() as attempt:
                    try:
                        result = send(attempt)
                    except errors.MailraftError as error:
                        call.record_failure(error)
                    else:
                        call.record_success()
                        return result
                case Backoff(pause_s):
                    time.sleep(pause_s)
                case FetchMap(timeout_s):
                    self.nodes.refresh_map(timeout_s)

    def find_shard(self, account_id: str) -> int:
        """Return the shard of an account, or CLUSTER if calls go through routers."""
        return (
            self.nodes.balancer.table.topology.find_shard(account_id) if self._direct else CLUSTER
        )

    def _call_shard(
        self, method: ApiMethod, request: Any, end_s: float, *, is_cold: bool = False
    ) -> Any:
        nodes, destination = self.nodes, self._prepare(method, request)
        hedge_key = (
            (method.name, encode_request_level(request))
            if is_hedgeable(destination, method)
            else None
        )
        if is_cold:
            destination, hedge_key = cold_reads.to_cold_destination(destination), None
        get_account = partial(get_routed_account, method, request)
        call = RoutedCall(
            nodes.balancer, destination, end_s, hedge_key=hedge_key, get_account=get_account
        )
        response = self.run(call, lambda plan: nodes.send_attempt(call, plan, method, request))
        self._observe_shard(getattr(response, "served", None), end_s)
        return response

    def _observe_shard(self, served: object, end_s: float) -> None:
        """Refresh the map if a new shard has served a call, whose leader would stay unknown."""
        topology = self.nodes.balancer.table.topology
        if (
            self._direct
            and isinstance(served, common_pb2.Served)
            and served.map_epoch > topology.epoch
            and served.shard not in topology.shards
        ):
            self.nodes.refresh_map(max(0.0, end_s - time.monotonic()))

    def _deliver_to_shard(
        self, part: ShardDelivery, call: RoutedCall, write_options: common_pb2.WriteOptions
    ) -> None:
        def send(attempt: AttemptPlan) -> None:
            request = delivery_pb2.DeliverMessagesRequest(
                deliveries=[part.build_request()], write_options=write_options
            )
            response = self.nodes.send_attempt(call, attempt, _DELIVER, request)
            part.record_results(response.results[0].recipients)

        try:
            self.run(call, send)
        except errors.MailraftError as error:
            part.record_failure(error)

    def _prepare(self, method: ApiMethod, request: Any) -> Destination:
        """Adapt a request to the cluster's feature level, and return its destination."""
        topology = self.nodes.balancer.table.topology
        replace_unsupported_level(request, topology, self.nodes.capabilities)
        if self._direct:
            return find_destination(topology, method, request)
        return find_router_destination(topology, method, request)
