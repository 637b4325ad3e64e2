"""Microbenchmarks of the client, router and RPC layers, with nodes that respond at once."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
from google.protobuf.message import Message
from prometheus_client import CollectorRegistry

from bench.micro.inputs import BATCH, account, requests, sample_messages
from mailraft.client import AsyncClient
from mailraft.cluster.control.topology import mapfile
from mailraft.router.aio.dispatch import Dispatcher
from mailraft.router.core.methods import METHODS
from mailraft.router.server.service import make_handlers
from mailraft.v1 import cluster_pb2, common_pb2, delivery_pb2
from mailraft.wire import tokens
from mailraft.wire.credentials import SERVER_OPTIONS, Insecure, add_port, open_channel
from mailraft.wire.server.interceptor import Interceptor
from mailraft.wire.server.rate_limits import AdmissionControl, CallerLimiter, CallerLimits
from mailraft.wire.server.rpc_metrics import RpcMetrics
from mailraft.wire.server.slow_log import SlowLog

NODES = (1, 2, 3)


class _FakeConnection:
    """A fake node connection that responds immediately."""

    address = "127.0.0.1:1"
    calls_in_flight = streams = 0

    async def unary(self, method: object, request: Message, *_: object, **__: object) -> Message:
        if isinstance(request, cluster_pb2.GetClusterMapRequest):
            return cluster_pb2.GetClusterMapResponse(map=cluster_map())
        assert isinstance(request, delivery_pb2.DeliverMessagesRequest)
        return build_response(request)

    async def close(self, grace_s: float | None = None) -> None:
        """Do nothing, because the fake has no connection."""


def build_response(
    request: delivery_pb2.DeliverMessagesRequest,
) -> delivery_pb2.DeliverMessagesResponse:
    """Build a response that reports success for every recipient."""
    response = delivery_pb2.DeliverMessagesResponse()
    for number, delivery in enumerate(request.deliveries):
        results = response.results.add().recipients
        for _ in delivery.recipients:
            results.add(
                message_id=tokens.format_message_id(number),
                state=tokens.encode_state(tokens.StateToken(0, 7, number + 1)),
                blob_id=tokens.format_blob_id(number, 1),
                thread_id=tokens.format_thread_id(number),
                served=common_pb2.Served(shard=1, index=number, committed=True),
            )
    return response


def cluster_map() -> cluster_pb2.ClusterMap:
    """Return a cluster map with three nodes and one shard."""
    nodes = [
        cluster_pb2.Node(id=each, name=f"n{each}", address=f"127.0.0.1:{each}", weight_milli=1000)
        for each in NODES
    ]
    return mapfile.make(nodes, 1)


def _use_fake_nodes(dispatcher: Dispatcher) -> Dispatcher:
    node: Any = _FakeConnection()
    pool: Any = dispatcher.nodes.pool
    pool.get_connection = lambda _address, **_kind: node
    return dispatcher


class ClientLayer:
    """Measures concurrent AsyncClient.deliver calls, including compression and batching."""

    def __init__(self) -> None:
        self._messages = sample_messages()
        self._client = AsyncClient("127.0.0.1:1", insecure=True)
        self._client._transport.dispatcher = _use_fake_nodes(Dispatcher(cluster_map(), Insecure()))

    async def run(self) -> int:
        deliveries = (
            self._client.deliver(next(self._messages), to=[account(number)])
            for number in range(BATCH)
        )
        await asyncio.gather(*deliveries)
        return BATCH


class RouterHop:
    """Measures how the router splits a delivery request by shard and batches its items."""

    def __init__(self) -> None:
        self._requests = requests()
        dispatcher = _use_fake_nodes(Dispatcher(cluster_map(), Insecure()))
        path = "/mailraft.v1.MessageService/DeliverMessages"
        details: Any = _CallDetails(path)
        found = [each.service(details) for each in make_handlers(dispatcher, asyncio.Event())]
        found_one: Any = next(each for each in found if each is not None)
        self._handler = found_one.unary_unary
        self._method = METHODS[path]

    async def run(self) -> int:
        received = self._method.request.FromString(next(self._requests))
        response = await self._handler(received, _Context())
        assert response.results[0].recipients[0].message_id
        self._method.response.SerializeToString(response)
        return BATCH


class _CallDetails:
    def __init__(self, method: str) -> None:
        self.method, self.invocation_metadata = method, ()


class _Context:
    """A fake of the parts of grpc.aio.ServicerContext that the handlers use."""

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        return ()

    def time_remaining(self) -> float:
        return 10.0

    def auth_context(self) -> dict[str, list[bytes]]:
        return {}


class RpcLayer:
    """Measures a loopback gRPC call through the server interceptor, with both ends in one
    process.
    """

    def __init__(self, port: int, size: int) -> None:
        self._port, self._requests, self._size = port, requests(size), size
        self._channel: Any = open_channel(f"127.0.0.1:{port}", Insecure())
        self._call = self._channel.unary_unary(
            "/mailraft.v1.MessageService/DeliverMessages",
            request_serializer=bytes,
            response_deserializer=delivery_pb2.DeliverMessagesResponse.FromString,
        )

    async def run(self) -> int:
        await self._call(next(self._requests), timeout=10.0)
        return self._size

    async def close(self) -> None:
        await self._channel.close()


@asynccontextmanager
async def rpc(size: int) -> AsyncIterator[RpcLayer]:
    """Start a gRPC server, and yield a layer that sends it `size` deliveries per call."""

    async def deliver(
        request: delivery_pb2.DeliverMessagesRequest, _: object
    ) -> delivery_pb2.DeliverMessagesResponse:
        return build_response(request)

    calls = RpcMetrics(CollectorRegistry())
    interceptor = Interceptor(
        lambda _: None,
        CallerLimiter(CallerLimits()),
        (calls.on_call_end, SlowLog(1_000, "handler").on_call_end),
        (calls.on_stream_start,),
        admission=AdmissionControl(1_000, 1_000),
    )
    server = grpc.aio.server(options=list(SERVER_OPTIONS), interceptors=[interceptor])
    handler = grpc.unary_unary_rpc_method_handler(
        deliver,
        delivery_pb2.DeliverMessagesRequest.FromString,
        delivery_pb2.DeliverMessagesResponse.SerializeToString,
    )
    named = {"DeliverMessages": handler}
    server.add_generic_rpc_handlers(
        (grpc.method_handlers_generic_handler("mailraft.v1.MessageService", named),)
    )
    port = add_port(server, "127.0.0.1:0", Insecure())
    await server.start()
    layer = RpcLayer(port, size)
    try:
        yield layer
    finally:
        await layer.close()
        await server.stop(None)
