"""Adapters that connect the real client and backup code to the services without a network."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import nullcontext
from typing import Any, NoReturn, cast
from unittest import mock

import grpc
from google.protobuf import message_factory
from google.protobuf.descriptor import MethodDescriptor
from tests.sim.disasters.cluster import SimulatedCluster
from tests.sim.disasters.nodes import SimulatedNode

from mailraft.client import AsyncClient
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.node.admin.store_tokens import StoreTokens
from mailraft.node.services.base import Handler, HandlerCall, to_error
from mailraft.node.services.register import create_services
from mailraft.passwords import hashes as passwords
from mailraft.v1 import cluster_pb2, common_pb2, delivery_pb2
from mailraft.wire import bodies, feature_levels
from mailraft.wire.credentials import Insecure

_END: Any = object()
# a hook that is awaited before each call and may raise
BeforeCallHook = Callable[[], Awaitable[None]]


async def no_op_hook() -> None:
    """Do nothing. This is the default hook before each call."""


class SimulatedClient(AsyncClient):
    """A client of the simulated cluster, without routing, retries or batching.

    By default, whatever the cluster does not complete immediately has timed out.
    """

    def __init__(
        self, cluster: SimulatedCluster, before: BeforeCallHook = no_op_hook, wait_s: float = 0.0
    ) -> None:
        super().__init__("127.0.0.1:1", insecure=True)
        self._transport = cast("Any", _Transport(cluster, before, wait_s))


class _Transport:
    dictionary = bodies.NO_DICTIONARY
    feature_level = feature_levels.LEVEL
    abort_on_close = trace = nullcontext

    def __init__(self, cluster: SimulatedCluster, before: BeforeCallHook, wait_s: float) -> None:
        self.dispatcher = self
        self._shards, self._before, self._wait_s = cluster, before, wait_s
        # No history logs in, and the decoy hash for unknown accounts takes a sixth of its time.
        with mock.patch.object(passwords, "hash_password", return_value=""):
            services = create_services(
                cast("Any", cluster), cast("Any", None), "simulated", asyncio.Event()
            )
        self._methods: dict[str, tuple[MethodDescriptor, Handler]] = {
            method.input_type.full_name: (method, service.handlers[method.name])
            for service in services
            for method in service.descriptor.methods
            if not (method.client_streaming or method.server_streaming)
        }

    async def unary(self, _method: object, request: Any, _deadline_s: float) -> Any:
        await self._before()
        method, handle = self._methods[request.DESCRIPTOR.full_name]
        call = HandlerCall(cast("Any", self._shards), self._shards.now_s() + self._wait_s)
        try:
            reply = await handle(request, call)
        except Exception as error:  # noqa: BLE001 - as behind gRPC
            raise to_error(error, method.full_name) from None
        response = message_factory.GetMessageClass(method.output_type)
        return response.FromString(reply.SerializeToString())

    async def deliver(
        self,
        delivery: delivery_pb2.Delivery,
        write_options: common_pb2.WriteOptions,
        deadline_s: float,
    ) -> delivery_pb2.DeliveryResult:
        request = delivery_pb2.DeliverMessagesRequest(
            deliveries=[delivery], write_options=write_options
        )
        reply: delivery_pb2.DeliverMessagesResponse = await self.unary(None, request, deadline_s)
        return reply.results[0]


class BackupNodes(BackupNodeClient):
    """The backup code's access to a simulated cluster: the BackupService of each running node."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        async def fetch_map() -> cluster_pb2.ClusterMap:
            return cluster.map()

        super().__init__(cluster.map(), Insecure(), fetch_map)
        self._cluster = cluster

    async def renew_store_token(self, request: pb.RenewStoreTokenRequest) -> dict[int, Any]:
        """Let the running nodes renew their tokens, so that a false conflict fails a history."""
        running = {number: node for number, node in self._cluster.nodes.items() if node.up}
        return {n: StoreTokens(node.directory).renew(request) for n, node in running.items()}

    def _get_stub(self, node: int) -> Any:
        return _Stub(self._cluster, node)


class _Stub:
    """A stub of the BackupService and the PackService that calls a simulated node directly."""

    def __init__(self, cluster: SimulatedCluster, number: int) -> None:
        self._cluster, self._number = cluster, number

    def ReadShard(self, request: pb.ReadShardRequest, timeout: float) -> _ResponseStream:
        responses = self._node().backup.ReadShard(request, make_context())
        return _ResponseStream(cast("AsyncGenerator[Any, None]", responses))

    def ReadLog(self, request: pb.ReadLogRequest, timeout: float) -> _ResponseStream:
        responses = self._node().backup.ReadLog(request, make_context())
        return _ResponseStream(cast("AsyncGenerator[Any, None]", responses))

    def ReadContents(self, request: pb.ReadContentsRequest, timeout: float) -> AsyncIterator[Any]:
        return self._node().backup.ReadContents(request, make_context())

    async def ReadDivergencePoints(self, request: Any, timeout: float) -> Any:
        return await self._node().backup.ReadDivergencePoints(request, make_context())

    async def RepairBodies(self, request: pb.RepairBodiesRequest, timeout: float) -> Any:
        return await self._node().backup.RepairBodies(request, make_context())

    async def CreateRestored(self, request: pb.CreateRestoredRequest, timeout: float) -> Any:
        return await self._node().backup.CreateRestored(request, make_context())

    def CheckPacks(self, request: Any, timeout: float) -> AsyncIterator[Any]:
        return self._node().packs.CheckPacks(request, make_context())

    async def SalvagePacks(self, request: Any, timeout: float) -> Any:
        return await self._node().packs.SalvagePacks(request, make_context())

    async def RestoreBodies(self, request: Any, timeout: float) -> Any:
        return await self._node().packs.RestoreBodies(request, make_context())

    async def MoveMessages(self, request: Any, timeout: float) -> Any:
        return await self._node().packs.MoveMessages(request, make_context())

    async def DropUnknownPacks(self, request: Any, timeout: float) -> Any:
        return await self._node().packs.DropUnknownPacks(request, make_context())

    def _node(self) -> SimulatedNode:
        node = self._cluster.nodes.get(self._number)
        if node is None or not node.up:
            raise _make_rpc_error(grpc.StatusCode.UNAVAILABLE, f"n{self._number} is down")
        return node


class _ResponseStream:
    """A fake server-streaming call whose responses are read one at a time."""

    def __init__(self, responses: AsyncGenerator[Any, None]) -> None:
        self._responses = responses

    async def read(self) -> Any:
        return await anext(self._responses, _END)

    async def code(self) -> grpc.StatusCode:
        return grpc.StatusCode.OK  # on failure, read() raises instead

    async def details(self) -> str:
        return "the stream ended early"

    def cancel(self) -> None:
        """Cancel the call. The server side is closed asynchronously, as with gRPC."""
        self._close_task = asyncio.ensure_future(self._responses.aclose())


class _Context:
    async def abort(self, code: grpc.StatusCode, details: str = "", trailing: Any = ()) -> NoReturn:
        raise _make_rpc_error(code, details, trailing)


def make_context() -> Any:
    """Return a fake gRPC servicer context."""
    return _Context()


def _make_rpc_error(
    code: grpc.StatusCode, details: str, trailing: Any = ()
) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(
        code, grpc.aio.Metadata(), grpc.aio.Metadata(*trailing), details, debug_error_string=""
    )
