"""Tests that each protocol refuses work temporarily while memory is short, and then recovers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock

import grpc
import pytest

from grpc_servers import IMPLEMENTATIONS, use_implementation
from imap_client import ImapTestClient
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.client import AsyncClient
from mailraft.client.ids import RequestIdGenerator
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.spool import SpoolBudget
from mailraft.gateway.listeners.group import ListenerGroup
from mailraft.gateway.lmtp.server import Lmtp
from mailraft.v1 import account_pb2, blob_pb2, delivery_pb2, login_pb2, login_pb2_grpc
from mailraft.wire import limits
from mailraft.wire.credentials import Credentials, open_channel
from mailraft.wire.memory import MIB, process_budget
from mailraft.wire.server.admission import Admission, MethodAdmission
from mailraft.wire.server.rate_limits import CallerLimiter, CallerLimits
from memory_pressure import limit_memory
from plain_stubs import ProcessStubs, decode_rpc_error
from two_ports import serve_node_and_router
from web_site import run_web_site


@pytest.fixture(params=IMPLEMENTATIONS)
async def stubs(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[ProcessStubs]:
    """Yield plain stubs for a node, and check that its calls release all that they reserve."""
    reserved_bytes = process_budget.reserved_bytes
    with use_implementation(request.param):
        async with serve_node_and_router(tmp_path) as ports:
            address = ports.addresses["node"]
            async with AsyncClient(address, certs=ports.certs) as client:
                await client.create_account("alice")
            options = [("grpc.max_send_message_length", -1)]
            async with open_channel(
                address, Credentials(ports.certs, "client"), options
            ) as channel:
                yield ProcessStubs(channel)
    assert process_budget.reserved_bytes <= reserved_bytes


async def deliver(stubs: ProcessStubs, size_bytes: int = 100) -> None:
    """Deliver a message to alice in one call."""
    request = delivery_pb2.DeliverMessagesRequest()
    delivery = request.deliveries.add(request_id=RequestIdGenerator().next())
    delivery.recipients.add(account_id="alice")
    delivery.content.raw = b"Subject: a\r\n\r\n" + b"x" * size_bytes
    response = await stubs.messages.DeliverMessages(request)
    assert response.results[0].recipients[0].message_id


async def upload(stubs: ProcessStubs, chunks: int = 1) -> None:
    """Upload a blob whose size is not declared."""
    header = blob_pb2.UploadHeader(account_id="alice", request_id=RequestIdGenerator().next())
    chunk = blob_pb2.UploadBlobRequest(chunk={"data": b"x" * limits.CHUNK_BYTES})
    requests = [blob_pb2.UploadBlobRequest(header=header), *[chunk] * chunks]
    response = await stubs.blobs.UploadBlob(iter(requests))
    assert response.size_bytes == chunks * limits.CHUNK_BYTES


async def check_password(stubs: ProcessStubs) -> None:
    """Make the node compute a password hash."""
    request = login_pb2.CheckPasswordRequest(account_id="alice", password="x" * 8)
    await login_pb2_grpc.LoginServiceStub(stubs.channel).CheckPassword(request)


async def test_calls_are_refused_but_not_administration(stubs: ProcessStubs) -> None:
    """Calls get OVERLOADED during the shortage, in which an account can still be created."""
    with limit_memory("requests", "uploads", "password_hashing"):
        for call in (deliver, upload, check_password):
            with pytest.raises(grpc.aio.AioRpcError) as refusal:
                await call(stubs)
            assert decode_rpc_error(refusal.value).reason == "OVERLOADED"
        request = account_pb2.CreateAccountRequest(
            account_id="bob", request_id=RequestIdGenerator().next()
        )
        await stubs.accounts.CreateAccount(request)
    await deliver(stubs)
    await upload(stubs)
    with pytest.raises(grpc.aio.AioRpcError, match="the password is wrong"):
        await check_password(stubs)
    usage = process_budget.measure_usage()
    assert usage["memtables"] > 0
    assert usage["raft_log_cache"] > 0


async def test_an_unread_request_gets_its_error(stubs: ProcessStubs) -> None:
    """A sender that flow control has blocked still learns why it was refused."""
    with limit_memory("waiting_requests"):
        ends = await asyncio.gather(
            *(deliver(stubs, 5 * MIB) for _ in range(4)), return_exceptions=True
        )
    refusals = [each for each in ends if isinstance(each, grpc.aio.AioRpcError)]
    assert {decode_rpc_error(each).reason for each in refusals} == {"OVERLOADED"}


async def test_a_large_request_is_reserved_until_its_call_ends() -> None:
    """The reservation has the size of the request, and not the largest possible one."""
    pool = process_budget.pools["large_requests"]
    used_bytes = pool.used_bytes
    request = delivery_pb2.DeliverMessagesRequest()
    request.deliveries.add().content.raw = bytes(5 * MIB)
    context = AsyncMock(invocation_metadata=tuple)
    context.read.return_value = request.SerializeToString()
    server = Admission(CallerLimiter(CallerLimits()), None)
    method = MethodAdmission(server, "/mailraft.v1.MessageService/DeliverMessages", streaming=False)
    with closing(server.callers.open(None, None, streaming=False)) as open_call:
        await method.receive(open_call, context, None)
        assert pool.used_bytes == used_bytes + request.ByteSize()
    assert pool.used_bytes == used_bytes


@pytest.mark.slow
async def test_large_messages_complete_without_headroom(stubs: ProcessStubs) -> None:
    """They take turns, even if they fill the pool of a node that forwards them to itself."""
    with limit_memory():
        await asyncio.gather(*(deliver(stubs, 5 * MIB) for _ in range(3)))
        await asyncio.gather(*(upload(stubs, 8) for _ in range(4)))


async def test_imap_refuses_only_bulk_commands(imap_client: ImapTestClient) -> None:
    """The session survives the shortage."""
    await imap_client.ok("SELECT INBOX")
    with limit_memory("imap_commands"):
        assert "NO [UNAVAILABLE]" in (await imap_client("SEARCH ALL"))[-1]
        await imap_client.ok("NOOP")
    await imap_client.ok("SEARCH ALL")


async def start_transaction(address: str) -> bytes:
    """Return the last reply of an LMTP session that ends after MAIL."""
    reader, writer = await asyncio.open_connection(*address.split(":"))
    with closing(writer):
        greeting = await reader.readline()
        if not greeting.startswith(b"220"):
            return greeting
        writer.write(b"LHLO mx\r\nMAIL FROM:<>\r\nQUIT\r\n")
        return (await reader.read()).splitlines()[-2]


async def test_lmtp_defers_connections_and_transactions(node: str) -> None:
    """Both replies are temporary, and an abandoned transaction releases its memory."""
    pool = process_budget.pools["lmtp_transactions"]
    used_bytes = pool.used_bytes
    async with AsyncClient(node, insecure=True) as client:
        lmtp = Lmtp(client, AddressResolver(client), "mx.example.org", SpoolBudget())
        group = ListenerGroup({"mta": 10}, GatewayMetrics(), None)
        address = (await group.open({"lmtp": ("127.0.0.1:0", lmtp.serve)}))["lmtp"]
        with limit_memory("mta_connections"):
            assert (await start_transaction(address)).startswith(b"421 ")
        with limit_memory("lmtp_transactions"):
            assert (await start_transaction(address)).startswith(b"452 4.3.1")
        assert (await start_transaction(address)).startswith(b"250 2.1.0")
        await group.close(10)
    assert pool.used_bytes == used_bytes


@pytest.mark.slow
async def test_the_web_process_responds_with_503(tmp_path: Path) -> None:
    """A page is served again after the shortage."""
    async with run_web_site(tmp_path) as site:
        visitor = site.visit()
        with limit_memory("web_requests"):
            assert (await visitor.get("/login")).status == 503
        assert (await visitor.get("/login")).status == 200
