"""Fake nodes for router tests: real grpc.aio servers on loopback, without a store."""

from __future__ import annotations

import asyncio
import inspect
import itertools
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import grpc

from mailraft.router.aio.dispatch import Dispatcher
from mailraft.router.core.methods import METHODS, ApiMethod, get_batched_method
from mailraft.router.core.ring import divide_slots
from mailraft.v1 import (
    batch_pb2,
    blob_pb2,
    cluster_pb2,
    common_pb2,
    delivery_pb2,
    error_pb2,
    message_pb2,
    message_service_pb2,
)
from mailraft.wire import credentials as wire_credentials
from mailraft.wire import errors
from mailraft.wire.slots import SLOTS, compute_slot

INSECURE = wire_credentials.Insecure()
Hook = Callable[[Any], Awaitable[Any]]


def find_method(name: str) -> ApiMethod:
    """Return the API method with the given name."""
    return next(each for each in METHODS.values() if each.name == name)


def make_delivery(*accounts: str, request_id: bytes | None = None) -> delivery_pb2.Delivery:
    """Return a delivery of a small message. With request_id=b"", it has no request id."""
    return delivery_pb2.Delivery(
        request_id=uuid.uuid4().bytes if request_id is None else request_id,
        content=delivery_pb2.Content(raw=b"Subject: hello\r\n\r\nbody"),
        recipients=[delivery_pb2.Recipient(account_id=account) for account in accounts],
    )


class FakeNode:
    """A fake node, which serves writes only for the shards that its cluster says it leads.

    `hooks` maps method names to functions that receive the request. A hook returns a response,
    returns None to continue with the default behaviour, or raises a MailraftError.
    """

    def __init__(self, cluster: FakeCluster, number: int) -> None:
        self.cluster, self.number = cluster, number
        self.calls: Counter[str] = Counter()
        self.deliveries_per_call: list[int] = []
        self.in_flight = self.most_in_flight = 0
        self.hooks: dict[str, Hook] = {}
        self.deadlines_s: list[float] = []
        self.maps: asyncio.Queue[cluster_pb2.ClusterMap] = asyncio.Queue()
        self.metadata: list[dict[str, Any]] = []
        self.address = ""
        self._server: grpc.aio.Server | None = None
        self._stopping: list[asyncio.Future[None]] = []

    @property
    def replica_id(self) -> int:
        """The node's replica id, which is the same in all shards."""
        return self.number << 32 | 1

    async def start(self) -> None:
        """Start listening. A restarted node uses the same port as before."""
        await asyncio.gather(*self._stopping)
        server = grpc.aio.server(options=list(wire_credentials.SERVER_OPTIONS))
        by_service: dict[str, dict[str, Any]] = {}
        for each in METHODS.values():
            by_service.setdefault(each.service, {})[each.name] = self._handler(each)
        server.add_generic_rpc_handlers(
            tuple(grpc.method_handlers_generic_handler(*each) for each in by_service.items())
        )
        address = self.address or "127.0.0.1:0"
        port = wire_credentials.add_port(server, address, INSECURE)
        self.address = f"127.0.0.1:{port}"
        await server.start()
        self._server = server

    async def stop(self) -> None:
        """Stop the server abruptly, which breaks its connections."""
        server, self._server = self._server, None
        if server is not None:
            self._stopping = [asyncio.ensure_future(server.stop(None))]
        await asyncio.gather(*self._stopping)

    def _handler(self, each: ApiMethod) -> Any:
        if each.client_streaming:
            make = (
                grpc.stream_stream_rpc_method_handler
                if each.server_streaming
                else grpc.stream_unary_rpc_method_handler
            )
        elif each.server_streaming:
            make = grpc.unary_stream_rpc_method_handler
        else:
            make = grpc.unary_unary_rpc_method_handler
        behaviour: Any = self._unary(each)
        if each.client_streaming:
            behaviour = self._watch if each.server_streaming else self._upload
        elif each.name == "WatchClusterMap":
            behaviour = self._watch_map
        elif each.server_streaming:
            behaviour = self._stream(each)
        return make(
            behaviour,
            request_deserializer=each.request.FromString,
            response_serializer=each.response.SerializeToString,
        )

    def _unary(self, each: ApiMethod) -> Any:
        async def call(request: Any, context: Any) -> Any:
            self._record_call(each, context)
            self.in_flight += 1
            self.most_in_flight = max(self.most_in_flight, self.in_flight)
            try:
                return await self._respond(each, request)
            except errors.MailraftError as error:
                await errors.abort(context, error)
            finally:
                self.in_flight -= 1

        return call

    def _record_call(self, each: ApiMethod, context: Any) -> None:
        self.calls[each.name] += 1
        if each.name != "GetClusterMap":  # A router checks its readiness with this call.
            self.deadlines_s.append(context.time_remaining() or 0.0)
        self.metadata.append(dict(context.invocation_metadata()))

    async def _respond(self, each: ApiMethod, request: Any) -> Any:
        hook = self.hooks.get(each.name)
        if hook is not None:
            response = await hook(request)
            if response is not None:
                return response
        if isinstance(request, delivery_pb2.DeliverMessagesRequest):
            return self._deliver(request)
        if isinstance(request, batch_pb2.ExecuteRequest):
            return batch_pb2.ExecuteResponse(
                results=[await self._batched(item) for item in request.items]
            )
        if isinstance(request, message_service_pb2.GetMessageRequest):
            return self._get_message(request)
        if isinstance(request, cluster_pb2.GetClusterMapRequest):
            return cluster_pb2.GetClusterMapResponse(map=self.cluster.map())
        if each.mutation and hasattr(request, "account_id"):
            self._check_leader(request.account_id)
        return each.response()

    async def _batched(self, item: batch_pb2.BatchItem) -> batch_pb2.BatchResult:
        field = item.WhichOneof("request")
        assert field is not None
        result = batch_pb2.BatchResult()
        try:
            response = await self._respond(get_batched_method(field), getattr(item, field))
            getattr(result, field).CopyFrom(response)
        except errors.MailraftError as error:
            result.error.CopyFrom(error.to_status())
        return result

    def _deliver(
        self, request: delivery_pb2.DeliverMessagesRequest
    ) -> delivery_pb2.DeliverMessagesResponse:
        self.deliveries_per_call.append(len(request.deliveries))
        return delivery_pb2.DeliverMessagesResponse(
            results=[
                delivery_pb2.DeliveryResult(
                    recipients=[
                        self._recipient(delivery.request_id, recipient.account_id)
                        for recipient in delivery.recipients
                    ]
                )
                for delivery in request.deliveries
            ]
        )

    def _recipient(self, request_id: bytes, account_id: str) -> delivery_pb2.RecipientResult:
        try:
            self._check_leader(account_id)
        except errors.MailraftError as error:
            return delivery_pb2.RecipientResult(
                code=error.code.value[0], reason=error.reason, message=error.message
            )
        done = self.cluster.delivered
        message_id = done.setdefault((request_id, account_id), f"M{len(done)}")
        return delivery_pb2.RecipientResult(message_id=message_id)

    def _get_message(
        self, request: message_service_pb2.GetMessageRequest
    ) -> message_service_pb2.GetMessageResponse:
        if request.read_options.consistency == common_pb2.CONSISTENCY_LINEARIZABLE:
            self._check_leader(request.account_id)
        return message_service_pb2.GetMessageResponse(
            message=message_pb2.Message(id=request.message_id),
            served=common_pb2.Served(replica_id=self.replica_id, map_epoch=self.cluster.epoch),
        )

    def _check_leader(self, account_id: str) -> None:
        shard = self.cluster.find_shard(account_id)
        leader = self.cluster.leaders.get(shard, 0)
        if leader == self.number:
            return
        if not leader:
            raise errors.NoLeaderError
        detail = error_pb2.NotLeader(
            shard=shard,
            term=self.cluster.term,
            leader_node_id=leader if self.cluster.reveals_leader else 0,
            leader_replica_id=leader << 32 | 1 if self.cluster.reveals_leader else 0,
        )
        raise errors.NotLeaderError(detail=detail)

    def _stream(self, each: ApiMethod) -> Any:
        async def call(request: Any, context: Any) -> AsyncIterator[Any]:
            self._record_call(each, context)
            try:
                hook = self.hooks.get(each.name)
                responses = await hook(request) if hook else [each.response()]
                for response in responses:
                    if isinstance(response, errors.MailraftError):
                        raise response
                    yield await response if inspect.isawaitable(response) else response
            except errors.MailraftError as error:
                await errors.abort(context, error)

        return call

    async def _watch_map(
        self, _: cluster_pb2.WatchClusterMapRequest, __: Any
    ) -> AsyncIterator[cluster_pb2.WatchClusterMapResponse]:
        """Yield only the maps passed to `publish_map`, so that tests can keep routes out of
        date.
        """
        while True:
            yield cluster_pb2.WatchClusterMapResponse(map=await self.maps.get())

    def publish_map(self, cluster_map: cluster_pb2.ClusterMap) -> None:
        """Send a cluster map to the client that watches the map at this node."""
        self.maps.put_nowait(cluster_map)

    async def _upload(self, requests: AsyncIterator[Any], context: Any) -> Any:
        self._record_call(find_method("UploadBlob"), context)
        received = b""
        try:
            async for request in requests:
                if request.WhichOneof("part") == "header":
                    self._check_leader(request.header.account_id)
                else:
                    received += request.chunk.data
        except errors.MailraftError as error:
            await errors.abort(context, error)
        return blob_pb2.UploadBlobResponse(blob_id="B1-0", size_bytes=len(received))

    async def _watch(self, requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        self._record_call(find_method("Watch"), context)
        respond = find_method("Watch").response
        async for request in requests:
            response: Any = respond(account_id=request.account_id)
            response.change.subscribed = True
            response.change.state = f"node-{self.number}"
            yield response


class FakeCluster:
    """A cluster of fake nodes 1 to n, which all hold all shards. `leaders` maps shards to nodes."""

    def __init__(self, nodes: int, shards: int) -> None:
        self.shards = shards
        self.nodes = {number: FakeNode(self, number) for number in range(1, nodes + 1)}
        self.leaders = {shard: shard % nodes + 1 for shard in range(shards)}
        self.term = self.epoch = 1
        self.reveals_leader = True
        self.delivered: dict[tuple[bytes, str], str] = {}

    def find_shard(self, account_id: str) -> int:
        """Return the shard of an account according to the cluster map."""
        slot = compute_slot(account_id)
        ranges = enumerate(divide_slots(self.shards))
        return next(shard for shard, (first, last) in ranges if first <= slot <= last)

    def find_account_in(self, shard: int, number: int = 0) -> str:
        """Return the id of the `number`-th test account that belongs to a shard."""
        names = (f"user{index}" for index in itertools.count())
        matches = (name for name in names if self.find_shard(name) == shard)
        return next(itertools.islice(matches, number, None))

    def find_leader(self, account_id: str) -> FakeNode:
        """Return the node that leads the shard of an account."""
        return self.nodes[self.leaders[self.find_shard(account_id)]]

    def elect(self, shard: int, number: int) -> None:
        """Make node `number` the leader of a shard in a new term."""
        self.term += 1
        self.leaders[shard] = number

    def count_calls(self, name: str) -> int:
        """Return the number of calls to a method, summed over all nodes."""
        return sum(node.calls[name] for node in self.nodes.values())

    def map(self, *, hints: bool = True) -> cluster_pb2.ClusterMap:
        """Return the cluster map that GetClusterMap responds with."""
        shards = []
        for shard in range(self.shards):
            replicas = [
                cluster_pb2.Replica(
                    replica_id=node.replica_id,
                    node_id=node.number,
                    role=cluster_pb2.REPLICA_ROLE_VOTER,
                )
                for node in self.nodes.values()
            ]
            entry = cluster_pb2.Shard(id=shard, replicas=replicas)
            leader = self.leaders.get(shard, 0)
            if hints and leader:
                entry.leader.CopyFrom(
                    cluster_pb2.LeaderHint(
                        shard=shard, node_id=leader, replica_id=leader << 32 | 1, term=self.term
                    )
                )
            shards.append(entry)
        return cluster_pb2.ClusterMap(
            cluster_id="fake",
            epoch=self.epoch,
            slot_count=SLOTS,
            slots=[
                cluster_pb2.SlotRange(first_slot=first, last_slot=last, shard=shard)
                for shard, (first, last) in enumerate(divide_slots(self.shards))
            ],
            shards=shards,
            nodes=[
                cluster_pb2.Node(id=node.number, name=f"node-{node.number}", address=node.address)
                for node in self.nodes.values()
            ],
        )


@asynccontextmanager
async def fake_cluster(nodes: int = 3, shards: int = 4) -> AsyncIterator[FakeCluster]:
    """Yield a running cluster of fake nodes."""
    cluster = FakeCluster(nodes, shards)
    try:
        for node in cluster.nodes.values():
            await node.start()
        yield cluster
    finally:
        await asyncio.gather(*(node.stop() for node in cluster.nodes.values()))


@asynccontextmanager
async def open_dispatcher(
    cluster: FakeCluster, *, hints: bool = True, **options: Any
) -> AsyncIterator[Dispatcher]:
    """Yield a dispatcher that is connected to a fake cluster."""
    dispatcher = Dispatcher(cluster.map(hints=hints), INSECURE, **options)
    try:
        yield dispatcher
    finally:
        await dispatcher.close()
