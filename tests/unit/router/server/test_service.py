"""The router process forwards every service, tested with real connections on both sides."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest
from google.protobuf import any_pb2
from google.rpc import error_details_pb2, status_pb2
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc
from tests.unit.router.fakes import INSECURE, FakeCluster, fake_cluster, find_method, make_delivery

from grpc_servers import each_grpc_server  # noqa: F401 - a fixture
from mailraft.router.core.methods import SERVICES
from mailraft.router.server.service import RouterServer, serve
from mailraft.v1 import (
    account_pb2,
    admin_pb2,
    blob_pb2,
    change_pb2,
    cluster_pb2,
    delivery_pb2,
    mailbox_pb2,
    message_service_pb2,
)
from mailraft.wire import errors
from mailraft.wire.credentials import open_channel
from mailraft.wire.metadata import ACCOUNT_KEY


@asynccontextmanager
async def run_router(
    nodes: int = 3, shards: int = 4, **options: Any
) -> AsyncIterator[tuple[FakeCluster, RouterServer, grpc.aio.Channel]]:
    """Yield a fake cluster, a router in front of it, and a channel to the router."""
    async with fake_cluster(nodes, shards) as cluster:
        router = await serve(cluster.map(), INSECURE, "127.0.0.1:0", **options)
        try:
            async with open_channel(f"127.0.0.1:{router.port}", INSECURE) as channel:
                yield cluster, router, channel
        finally:
            await router.stop(drain_s=0, grace_s=0)


async def call(channel: grpc.aio.Channel, request: Any, **options: Any) -> Any:
    """Send a unary request to the method that its type names, and return the response."""
    name = type(request).__name__.removesuffix("Request")
    each = find_method(name)
    stub = channel.unary_unary(
        each.path,
        request_serializer=each.request.SerializeToString,
        response_deserializer=each.response.FromString,
    )
    return await stub(request, **options)


async def test_calls_reach_the_nodes() -> None:
    """The router forwards deliveries, reads, mutations and administrative calls to the nodes."""
    async with run_router() as (cluster, _, channel):
        accounts = [cluster.find_account_in(shard) for shard in range(4)]
        request = delivery_pb2.DeliverMessagesRequest(
            deliveries=[make_delivery(*accounts), make_delivery(accounts[0])]
        )
        response = await call(channel, request)
        assert [len(result.recipients) for result in response.results] == [4, 1]
        read = message_service_pb2.GetMessageRequest(account_id="alice", message_id="M5")
        assert (await call(channel, read)).message.id == "M5"
        await call(channel, mailbox_pb2.CreateMailboxRequest(account_id="alice", request_id=b"1"))
        await call(channel, admin_pb2.GetSettingsRequest())
        assert cluster.count_calls("CreateMailbox") == 1
        assert cluster.count_calls("GetSettings") == 1


async def test_the_account_in_the_metadata_must_match_the_request() -> None:
    """The router rejects a request whose account differs from the metadata, so proxies can trust
    it.
    """
    async with run_router() as (cluster, _, channel):
        read = message_service_pb2.GetMessageRequest(account_id="alïce", message_id="M5")
        await call(channel, read, metadata=((ACCOUNT_KEY, "al%C3%AFce"),))
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await call(channel, read, metadata=((ACCOUNT_KEY, "bob"),))
        error = errors.from_rpc_error(caught.value)
        assert isinstance(error, errors.BadFieldError)
        assert "account_id" in error.fields
        assert cluster.count_calls("GetMessage") == 1


async def test_an_error_of_a_node_is_forwarded_unchanged() -> None:
    """A node's error keeps its reason, message and details, even if the router does not know
    them.
    """
    async with run_router(nodes=1, shards=1) as (cluster, _, channel):
        info = error_details_pb2.ErrorInfo(domain="mailraft", reason="FROM_THE_FUTURE")
        status = status_pb2.Status(code=9, message="not yet")
        detail = any_pb2.Any()
        detail.Pack(info)
        status.details.append(detail)

        async def reject(_: Any) -> None:
            raise errors.from_status(status)

        cluster.nodes[1].hooks["CreateMailbox"] = reject
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await call(channel, mailbox_pb2.CreateMailboxRequest(account_id="a", request_id=b"1"))
        assert caught.value.code() is grpc.StatusCode.FAILED_PRECONDITION
        assert errors.from_rpc_error(caught.value).to_status() == status


async def test_a_router_follows_the_map() -> None:
    """The router installs a newer map without any failed call, and ignores older or foreign
    maps.
    """
    async with run_router(nodes=1, shards=1) as (cluster, server, _):
        table = server.dispatcher.table
        known = table.epoch
        for epoch, cluster_id in ((known + 7, ""), (known + 3, ""), (known + 9, "another")):
            update = cluster.map()
            update.epoch, update.cluster_id = epoch, cluster_id or update.cluster_id
            cluster.nodes[1].publish_map(update)
        async with asyncio.timeout(5):
            while not cluster.nodes[1].maps.empty() or table.epoch == known:
                await server.dispatcher.nodes.wait_for_change(table.version, 0.1)
        assert table.epoch == known + 7


@pytest.mark.usefixtures("each_grpc_server")
async def test_the_deadline_is_passed_on() -> None:
    """A node gets the remaining time of the caller's deadline, limited to the attempt timeout."""
    async with run_router(nodes=1, shards=1) as (cluster, _, channel):
        request = mailbox_pb2.CreateMailboxRequest(account_id="a", request_id=b"1")
        await call(channel, request, timeout=0.8)
        await call(channel, request)
        first, second = cluster.nodes[1].deadlines_s
        assert 0.4 < first < 0.85
        assert 4.5 < second < 5.5  # This is half of the default deadline, with a margin.


@pytest.mark.usefixtures("each_grpc_server")
async def test_streams_pass_through() -> None:
    """The router forwards download and upload streams, and serves the stream of cluster maps."""
    async with run_router() as (cluster, _, channel):
        account = cluster.find_account_in(2)
        parts = [blob_pb2.DownloadBlobResponse(chunk=blob_pb2.BlobChunk(data=b"x"))] * 2

        async def download(_: Any) -> list[Any]:
            return parts

        for node in cluster.nodes.values():
            node.hooks["DownloadBlob"] = download
        each = find_method("DownloadBlob")
        stream = channel.unary_stream(
            each.path,
            request_serializer=each.request.SerializeToString,
            response_deserializer=each.response.FromString,
        )(blob_pb2.DownloadBlobRequest(account_id=account, blob_id="B1-0"))
        assert [part async for part in stream] == parts

        async def upload() -> AsyncIterator[blob_pb2.UploadBlobRequest]:
            header = blob_pb2.UploadHeader(
                account_id=account,
                request_id=b"1" * 16,
                size_bytes=2 * 1024 * 1024,
                sha256=bytes(32),
            )
            yield blob_pb2.UploadBlobRequest(header=header)
            for _ in range(8):
                data = bytes(256 * 1024)
                yield blob_pb2.UploadBlobRequest(chunk=blob_pb2.BlobChunk(data=data))

        each = find_method("UploadBlob")
        response = await channel.stream_unary(
            each.path,
            request_serializer=each.request.SerializeToString,
            response_deserializer=each.response.FromString,
        )(upload())
        assert response.size_bytes == 2 * 1024 * 1024
        each = find_method("WatchClusterMap")
        watching = channel.unary_stream(
            each.path,
            request_serializer=each.request.SerializeToString,
            response_deserializer=each.response.FromString,
        )(cluster_pb2.WatchClusterMapRequest())
        first: Any = await watching.read()
        assert first.map.epoch == 1
        assert len(first.leaders) == 4
        watching.cancel()


async def test_a_watch_follows_accounts_of_several_nodes() -> None:
    """One watch covers accounts on several nodes, and can resubscribe after a node has failed."""
    async with run_router() as (cluster, _, channel):
        each = find_method("Watch")
        stub: Any = channel.stream_stream(
            each.path,
            request_serializer=each.request.SerializeToString,
            response_deserializer=each.response.FromString,
        )
        watch = stub()
        accounts = [cluster.find_account_in(shard) for shard in range(3)]
        states = {}
        for account in accounts:
            await watch.write(
                change_pb2.WatchRequest(
                    account_id=account, subscribe=change_pb2.WatchSubscribe(since_state="1")
                )
            )
            event = await watch.read()
            states[event.account_id] = event.change.state
        assert set(states) == set(accounts)
        assert len(set(states.values())) == 3
        gone = states[accounts[0]]
        await cluster.nodes[int(gone.removeprefix("node-"))].stop()
        event = await watch.read()
        assert event.account_id == accounts[0]
        assert event.end.code == grpc.StatusCode.UNAVAILABLE.value[0]
        again = change_pb2.WatchRequest(
            account_id=accounts[0], subscribe=change_pb2.WatchSubscribe(since_state="1")
        )
        await watch.write(again)
        event = await watch.read()
        assert event.change.subscribed
        assert event.change.state != gone
        await watch.done_writing()


async def test_accounts_of_all_shards_are_listed_in_pages() -> None:
    """ListAccounts returns each account once, and names unreadable shards if the caller allows
    it.
    """
    async with run_router(nodes=1, shards=4) as (cluster, _, channel):

        async def accounts(request: Any) -> account_pb2.ListAccountsResponse:
            (shard,) = request.shards
            if shard == 2:
                raise errors.NoLeaderError
            start = int(request.page_token or 0)
            names = [f"s{shard}a{i}" for i in range(5)][start : start + request.page_size]
            after = start + len(names)
            return account_pb2.ListAccountsResponse(
                accounts=[account_pb2.Account(account_id=name) for name in names],
                next_page_token=str(after) if after < 5 else "",
            )

        cluster.nodes[1].hooks["ListAccounts"] = accounts
        request = account_pb2.ListAccountsRequest(page_size=3, return_partial_success=True)
        seen: list[str] = []
        unreachable: list[int] = []
        while True:
            page = await call(channel, request, timeout=3)
            seen.extend(account.account_id for account in page.accounts)
            unreachable.extend(page.unreachable)
            if not page.next_page_token:
                break
            request.page_token = page.next_page_token
        assert seen == [f"s{shard}a{i}" for shard in (0, 1, 3) for i in range(5)]
        assert unreachable == [2]
        request.shards.append(1)
        request.page_token = "1AAAA"  # noqa: S105 - not a secret
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await call(channel, request)
        assert isinstance(errors.from_rpc_error(caught.value), errors.BadPageTokenError)


@pytest.mark.usefixtures("each_grpc_server")
async def test_a_stalled_health_watcher_does_not_block_the_shutdown() -> None:
    """A Watch whose client accepts no data keeps neither other watchers nor `stop` waiting."""
    writing = asyncio.Event()

    class StalledContext:
        async def write(self, _response: object) -> None:
            writing.set()
            await asyncio.Event().wait()

    async with run_router() as (_, router, channel), asyncio.timeout(20):
        request = health_pb2.HealthCheckRequest()
        watching = health_pb2_grpc.HealthStub(channel).Watch(request)
        assert (await watching.read()).status == health_pb2.HealthCheckResponse.SERVING
        stalled = asyncio.create_task(router._health.Watch(request, StalledContext()))
        try:
            await writing.wait()
            await router.stop(drain_s=0, grace_s=5)
        finally:
            stalled.cancel()
        assert (await watching.read()).status == health_pb2.HealthCheckResponse.NOT_SERVING
        assert await watching.read() is grpc.aio.EOF


@pytest.mark.usefixtures("each_grpc_server")
async def test_health_and_reflection_name_every_service() -> None:
    """Every service reports SERVING until the router stops, which notifies watchers and ends
    streams.
    """
    async with run_router() as (_, router, channel):
        health: Any = health_pb2_grpc.HealthStub(channel)
        for service in ("", *SERVICES):
            status = await health.Check(health_pb2.HealthCheckRequest(service=service))
            assert status.status == health_pb2.HealthCheckResponse.SERVING
        with pytest.raises(grpc.aio.AioRpcError):
            await health.Check(health_pb2.HealthCheckRequest(service="nothing"))
        reflect: Any = reflection_pb2_grpc.ServerReflectionStub(channel)
        requests = [reflection_pb2.ServerReflectionRequest(list_services="")]
        async for response in reflect.ServerReflectionInfo(iter(requests)):
            names = {each.name for each in response.list_services_response.service}
            assert names >= set(SERVICES)
        watching = health.Watch(health_pb2.HealthCheckRequest())
        assert (await watching.read()).status == health_pb2.HealthCheckResponse.SERVING
        each = find_method("WatchClusterMap")
        maps = channel.unary_stream(
            each.path,
            request_serializer=each.request.SerializeToString,
            response_deserializer=each.response.FromString,
        )(cluster_pb2.WatchClusterMapRequest())
        await maps.read()
        stopping = asyncio.create_task(router.stop(drain_s=0.1, grace_s=5))
        assert (await watching.read()).status == health_pb2.HealthCheckResponse.NOT_SERVING
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await maps.read()
        assert isinstance(errors.from_rpc_error(caught.value), errors.ShuttingDownError)
        async with asyncio.timeout(3):
            await stopping


async def test_capabilities_come_from_a_node_or_from_the_routers_arguments() -> None:
    """The router returns the capabilities that it was started with, or otherwise asks a node."""
    async with run_router() as (cluster, _, channel):
        await call(channel, cluster_pb2.GetCapabilitiesRequest())
        assert cluster.count_calls("GetCapabilities") == 1
    given = cluster_pb2.GetCapabilitiesResponse(cluster_id="fake", version="9")
    async with run_router(capabilities=given) as (cluster, _, channel):
        response = await call(channel, cluster_pb2.GetCapabilitiesRequest())
        assert response.version == "9"
        assert response.time_ms
        assert not cluster.count_calls("GetCapabilities")
