"""Any router or node serves a caller with plain stubs, whatever the size of its mail."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable
from contextlib import AsyncExitStack

import grpc
import pytest
import pytest_asyncio

from mailraft.client.ids import request_ids
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.certs import authority
from mailraft.v1 import (
    account_pb2,
    batch_pb2,
    blob_pb2,
    change_pb2,
    common_pb2,
    delivery_pb2,
    error_pb2,
    login_pb2,
    login_pb2_grpc,
    mailbox_pb2,
    tunnel_pb2,
    tunnel_pb2_grpc,
)
from mailraft.wire import errors, limits, metadata
from mailraft.wire.server import access
from plain_caller import DEADLINE_S, PlainCaller, connect
from plain_stubs import ClusterStubs, RpcRejection, decode_rpc_error, decode_status
from waiting import wait_until

pytestmark = [pytest.mark.timeout(300), pytest.mark.asyncio(loop_scope="module")]

MIB = 1024 * 1024
ACCOUNTS = [f"user{number}" for number in range(6)]


def make_mail(size_bytes: int) -> bytes:
    """Return a message of exactly this size that cannot be compressed."""
    header = b"Subject: data\r\nContent-Type: application/octet-stream\r\n\r\n"
    return header + random.Random(size_bytes).randbytes(size_bytes - len(header))


async def expect_rejection(call: Awaitable[object]) -> RpcRejection:
    """Return the error of a call, whose reason and message must be readable without details."""
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await call
    rejection = decode_rpc_error(raised.value)
    assert raised.value.details() == rejection.message
    assert raised.value.trailing_metadata()[errors.REASON_KEY] == rejection.reason
    return rejection


async def has_name_pointers(caller: PlainCaller) -> bool:
    """Return whether the shards of all accounts have completed their round of name pointers."""
    logins = login_pb2_grpc.LoginServiceStub(caller.channel)
    requests = [login_pb2.LookUpNameRequest(account_id=each) for each in ACCOUNTS]
    responses = [await logins.LookUpName(each, timeout=DEADLINE_S) for each in requests]
    return all(each.complete for each in responses)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[LocalCluster]:
    """Yield a cluster with TLS in which each shard is missing from one node."""
    directory = tmp_path_factory.mktemp("plain") / "cluster"
    async with LocalCluster(directory, LocalOptions(nodes=4, shards=2)) as running:
        await running.wait_ready(DEADLINE_S)
        yield running


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def callers(cluster: LocalCluster) -> AsyncIterator[list[PlainCaller]]:
    """Yield a caller of the router, followed by one of each node."""
    async with AsyncExitStack() as stack:
        connected = [
            await stack.enter_async_context(connect(address, cluster.credentials("client")))
            for address in (cluster.router_address, *map(cluster.address_of, cluster.nodes))
        ]
        for account in ACCOUNTS:
            await connected[-1].create(account)
        yield connected


@pytest.mark.slow
async def test_every_server_serves_every_account(callers: list[PlainCaller]) -> None:
    """A write through any server is visible at once in the calls and streams of any other."""
    raw = make_mail(200)
    for writer, reader in zip(callers, [*callers[1:], callers[0]], strict=True):
        results = await writer.deliver(raw, *ACCOUNTS)
        assert {each.served.shard for each in results} == {1, 2}
        batch = batch_pb2.ExecuteRequest()
        for account, result in zip(ACCOUNTS, results, strict=True):
            page = await reader.list_inbox(account)
            assert page.state == result.state
            assert page.served.consistency_met == common_pb2.CONSISTENCY_LEASE
            assert await reader.download(account, result.message_id) == raw
            batch.items.add(get_blob={"account_id": account, "message_id": result.message_id})
        fetched = (await reader.batches.Execute(batch)).results
        assert [each.get_blob.content.raw for each in fetched] == [raw] * len(ACCOUNTS)
        listed = await reader.accounts.ListAccounts(account_pb2.ListAccountsRequest())
        assert {each.account_id for each in listed.accounts} >= set(ACCOUNTS)
        watch = reader.messages.Watch(timeout=DEADLINE_S)
        for account in ACCOUNTS:
            await watch.write(change_pb2.WatchRequest(account_id=account, subscribe={}))
            while (event := await watch.read()).account_id != account:
                pass
            assert event.change.subscribed
        watch.cancel()


async def test_a_routed_call_is_not_forwarded(callers: list[PlainCaller]) -> None:
    """A caller with a cluster map learns that it chose the wrong node."""
    reasons = set()
    for node in callers[1:]:
        request = account_pb2.CreateAccountRequest(
            account_id="user0", request_id=request_ids.next()
        )
        call = node.accounts.CreateAccount(request, metadata=((metadata.EPOCH_KEY, "1"),))
        reasons.add((await expect_rejection(call)).reason)
    assert reasons >= {"NOT_LEADER", "STALE_ROUTE"}


async def test_only_separate_calls_are_forwarded(callers: list[PlainCaller]) -> None:
    """A router's tunnel gets the node's own response, before and after a plain call."""
    request = mailbox_pb2.ListMailboxesRequest(account_id="user0")
    path = "/mailraft.v1.MailboxService/ListMailboxes"
    tunneled = tunnel_pb2.TunnelRequest(call_id=1, method=path, request=request.SerializeToString())
    reasons = []
    for node in callers[1:] * 2:
        tunnel = tunnel_pb2_grpc.TunnelServiceStub(node.channel).Tunnel(iter([tunneled]))
        reasons += [decode_status(each.error).reason async for each in tunnel if each.error.code]
        assert (await node.mailboxes.ListMailboxes(request)).mailboxes
    assert reasons == ["STALE_ROUTE"] * 2


@pytest.mark.usefixtures("callers")
async def test_forwarding_gives_no_rights(cluster: LocalCluster) -> None:
    """The accounts and the role of a certificate apply at every node."""
    authority.issue(cluster.certs_folder, "limited", access.Role.SERVICE, accounts=["user0"])
    claims = ((access.FORWARDED_KEY, "1"), (access.PRINCIPAL_KEY, "operator/admin"))
    for address in map(cluster.address_of, cluster.nodes):
        async with connect(address, cluster.credentials("limited")) as caller:
            results = await caller.deliver(make_mail(200), "user0", "user1")
            assert [each.reason for each in results] == [
                0,
                error_pb2.ERROR_REASON_ACCOUNT_NOT_ALLOWED,
            ]
            assert (
                await expect_rejection(caller.list_inbox("user1"))
            ).reason == "ACCOUNT_NOT_ALLOWED"
            upload = caller.blobs.UploadBlob(iter(make_upload("user1", b"text")))
            assert (await expect_rejection(upload)).reason == "ACCOUNT_NOT_ALLOWED"
            watch = caller.messages.Watch(timeout=DEADLINE_S)
            await watch.write(change_pb2.WatchRequest(account_id="user1", subscribe={}))
            assert (await watch.read()).end.reason == error_pb2.ERROR_REASON_ACCOUNT_NOT_ALLOWED
            watch.cancel()
            request = account_pb2.GetAccountRequest(account_id="user1")
            call = caller.accounts.GetAccount(request, metadata=claims)
            assert (await expect_rejection(call)).reason == "METHOD_NOT_ALLOWED"
    async with connect(address, cluster.credentials("node-1")) as node:
        for method in ("AdminService/GetSettings", "LoginService/ExportPasswords"):
            call = node.channel.unary_unary(f"/mailraft.v1.{method}")(b"", metadata=claims)
            assert (await expect_rejection(call)).reason == "METHOD_NOT_ALLOWED"


@pytest.mark.parametrize(
    "size_bytes", [5 * MIB, pytest.param(limits.UPLOAD_MAX_BYTES, marks=pytest.mark.slow)]
)
async def test_a_large_delivery_is_stored_once(callers: list[PlainCaller], size_bytes: int) -> None:
    """Each recipient has its own result, and a retry at another server stores nothing."""
    # A new cluster writes its name pointers in the background, which would add to the log below.
    await wait_until(lambda: has_name_pointers(callers[0]), DEADLINE_S)
    small = await callers[0].deliver(make_mail(200), *ACCOUNTS)
    to = list(
        {each.served.shard: name for name, each in zip(ACCOUNTS, small, strict=True)}.values()
    )
    raw, request_id = make_mail(size_bytes), request_ids.next()
    first = await callers[0].deliver(raw, *to, "nobody", request_id=request_id)
    reasons = [each.reason for each in first]
    assert reasons == [0, 0, error_pb2.ERROR_REASON_ACCOUNT_NOT_FOUND], first
    again = await callers[1].deliver(raw, *to, request_id=request_id)
    for account, one, other in zip(to, first, again, strict=False):
        assert (one.message_id, one.state) == (other.message_id, other.state)
        assert other.served.index - one.served.index < size_bytes // MIB  # No part was written.
        assert await callers[2].download(account, one.message_id) == raw
    (reused,) = await callers[0].deliver(make_mail(4 * MIB), to[0], request_id=request_id)
    assert reused.reason == error_pb2.ERROR_REASON_REQUEST_ID_REUSED
    request = blob_pb2.GetBlobRequest(account_id=to[0], message_id=first[0].message_id)
    assert (await callers[0].blobs.GetBlob(request)).truncated
    request.offset_bytes = size_bytes - MIB
    assert not (await callers[0].blobs.GetBlob(request)).truncated


async def test_a_large_append_is_stored_once(callers: list[PlainCaller]) -> None:
    """Large, equal and small messages of one append keep their order."""
    mails = [make_mail(size) for size in (200, 3 * MIB + 1, 3 * MIB + 1, 2 * MIB, 2 * MIB + 1)]
    request = delivery_pb2.AppendMessagesRequest(
        account_id="user0",
        request_id=request_ids.next(),
        messages=[{"content": {"raw": each}} for each in mails],
    )
    stored = (await callers[3].messages.AppendMessages(request)).messages
    assert (await callers[0].messages.AppendMessages(request)).messages == stored
    assert [await callers[0].download("user0", each.message_id) for each in stored] == mails


def make_upload(account: str, raw: bytes, **header: object) -> list[blob_pb2.UploadBlobRequest]:
    """Return the messages of an upload without checksums."""
    header |= {"account_id": account, "request_id": request_ids.next()}
    chunks = [{"data": raw[start : start + MIB]} for start in range(0, len(raw), MIB)]
    return [
        blob_pb2.UploadBlobRequest(header=header),
        *(blob_pb2.UploadBlobRequest(chunk=each) for each in chunks),
    ]


async def test_an_upload_needs_no_size_or_checksum(callers: list[PlainCaller]) -> None:
    """A retry returns the same blob, and a size or hash that is supplied is verified."""
    raw = make_mail(MIB + 100)
    upload = make_upload("user1", raw)
    (blob_id,) = {(await each.blobs.UploadBlob(iter(upload))).blob_id for each in callers}
    request = blob_pb2.DownloadBlobRequest(account_id="user1", blob_id=blob_id)
    assert (
        b"".join([each.chunk.data async for each in callers[0].blobs.DownloadBlob(request)]) == raw
    )
    for wrong in ({"size_bytes": 5}, {"sha256": bytes(32)}):
        call = callers[0].blobs.UploadBlob(iter(make_upload("user1", b"text", **wrong)))
        assert (await expect_rejection(call)).reason == "CONTENT_MISMATCH"


async def test_rejections_say_what_to_do(callers: list[PlainCaller]) -> None:
    """The message of each common mistake names the remedy, once."""
    for caller in callers[:2]:
        for request_id, remedy in (
            (b"", "generate"),
            (b"0" * 36, "binary"),
            (bytes(16), "version"),
        ):
            (result,) = await caller.deliver(b"text", "user0", request_id=request_id)
            assert remedy in result.message
        (result,) = await caller.deliver(b"text", "nobody")
        rejection = await expect_rejection(caller.list_inbox("nobody"))
        assert (
            result.message.count("CreateAccount") == rejection.message.count("CreateAccount") == 1
        )
        batch = batch_pb2.ExecuteRequest()
        assert "items" in (await expect_rejection(caller.batches.Execute(batch))).message
        batch.items.add().append_messages.messages.add().content.raw = bytes(5 * MIB)
        assert "AppendMessages" in (await expect_rejection(caller.batches.Execute(batch))).message
        deliver = caller.channel.unary_unary("/mailraft.v1.MessageService/DeliverMessages")
        empty_deliveries = b"\n\0" * 3 * MIB
        assert "content.raw" in (await expect_rejection(deliver(empty_deliveries))).message
    too_large = bytes(limits.UPLOAD_MAX_BYTES + 1)
    (result,) = await callers[0].deliver(too_large, "user0")
    assert result.reason == error_pb2.ERROR_REASON_MESSAGE_TOO_LARGE
    call = callers[0].blobs.UploadBlob(iter(make_upload("user0", too_large)))
    assert (await expect_rejection(call)).message == result.message


@pytest.mark.slow
async def test_many_large_deliveries_survive_a_failover(
    cluster: LocalCluster, callers: list[PlainCaller]
) -> None:
    """More large calls than a router accepts at a time all succeed, although the leader dies."""
    router, raw = callers[0], make_mail(5 * MIB)
    await router.create("busy")
    leader = await cluster.leader_of((await router.list_inbox("busy")).served.shard)
    calls = [asyncio.create_task(router.deliver(raw, "busy")) for _ in range(16)]
    await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
    cluster.kill(leader)
    assert [each.message for (each,) in await asyncio.gather(*calls)] == [""] * len(calls)
    stored = (await router.list_inbox("busy")).messages
    assert len(stored) == len(calls)
    for call in calls:
        assert await router.download("busy", call.result()[0].message_id) == raw
    cluster.start(leader)
    await cluster.wait_ready(DEADLINE_S)


@pytest.mark.slow
async def test_a_download_survives_its_node(
    cluster: LocalCluster, callers: list[PlainCaller]
) -> None:
    """A router continues a range at another replica, without a second header."""
    raw = make_mail(8 * MIB)
    (result,) = await callers[0].deliver(raw, "user2")
    request = blob_pb2.DownloadBlobRequest(
        account_id="user2", message_id=result.message_id, offset_bytes=7, length_bytes=7 * MIB
    )
    # This channel has a small window, so the node cannot send everything before it is killed.
    async with ClusterStubs(cluster) as stubs:
        stream = aiter(stubs.router.blobs.DownloadBlob(request, timeout=DEADLINE_S))
        node = int((await anext(stream)).header.served.node.removeprefix("n"))
        chunks = [(await anext(stream)).chunk.data]
        cluster.kill(node)
        chunks += [each.chunk.data async for each in stream]
    assert all(chunks)
    assert b"".join(chunks) == raw[7 : 7 + 7 * MIB]
    cluster.start(node)
    await cluster.wait_ready(DEADLINE_S)
