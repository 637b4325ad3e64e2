"""Tests of the limits that protect nodes and routers from abusive callers.

A caller that exceeds a limit is rejected or disconnected, while other callers are still served.
"""

from __future__ import annotations

import asyncio
import itertools
import ssl
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import google_crc32c
import grpc
import pytest
import pytest_asyncio

from grpc_servers import each_grpc_server  # noqa: F401 - a fixture
from hostile_ports import HTTP2_PREFACE, create_tls_context
from mailraft.client import AsyncClient
from mailraft.client.ids import request_ids
from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.ops.certs import authority
from mailraft.v1 import account_pb2, batch_pb2, blob_pb2, change_pb2, delivery_pb2
from mailraft.wire import credentials, errors, limits
from mailraft.wire.credentials import Credentials, open_channel
from mailraft.wire.server import incoming
from mailraft.wire.server.access import Role
from mailraft.wire.server.rate_limits import CallerLimits, TokenBucket
from two_ports import ServingPorts, serve_node_and_router

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(180)]

BOTH_PORTS = pytest.mark.parametrize("port", ["node", "router"])
LOW_LIMITS = CallerLimits(
    calls_per_s=40, recipients_per_s=200, bytes_per_s=8 * 1024 * 1024, calls_max=8, streams_max=4
)
MAP, GET = "/mailraft.v1.ClusterService/GetClusterMap", "/mailraft.v1.AccountService/GetAccount"
WATCH, UPLOAD = "/mailraft.v1.MessageService/Watch", "/mailraft.v1.BlobService/UploadBlob"
EXECUTE = "/mailraft.v1.BatchService/Execute"
DELIVER = "/mailraft.v1.MessageService/DeliverMessages"
ACCOUNT = "ada"
_numbers = itertools.count()
DEADLINE_S = 20.0


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def ports(
    tmp_path_factory: pytest.TempPathFactory,
    each_grpc_server: None,  # noqa: ARG001, F811 - the fixture selects the server
) -> AsyncIterator[ServingPorts]:
    """Start a node and a router with low per-caller limits."""
    async with serve_node_and_router(
        tmp_path_factory.mktemp("limits"), LOW_LIMITS, connections_max=32
    ) as both:
        async with AsyncClient(both.addresses["router"], certs=both.certs, name="admin") as admin:
            await admin.create_account(ACCOUNT)
        yield both


def open_caller_channel(ports: ServingPorts, port: str, name: str = "") -> Any:
    """Open a channel with its own connection and, unless `name` is given, a new caller identity.

    The result is untyped because gRPC's type stubs do not allow raw bytes as requests.
    """
    if not name:
        name = f"caller-{next(_numbers)}"
        authority.issue(ports.certs, name, Role.SERVICE)
    own = (("grpc.use_local_subchannel_pool", 1),)
    return open_channel(ports.addresses[port], Credentials(ports.certs, name), own)


async def expect_error(call: Any) -> errors.MailraftError:
    """Await a call that must fail, and return its error."""
    with pytest.raises(grpc.aio.AioRpcError) as rejection:
        await call
    return errors.from_rpc_error(rejection.value)


async def assert_others_are_served(ports: ServingPorts, port: str) -> None:
    """Assert that a caller with a different certificate is still served."""
    async with open_caller_channel(ports, port, "admin") as channel:
        assert await channel.unary_unary(MAP)(b"", timeout=DEADLINE_S)


async def repeat_until_rejected(call: Any, times: int) -> tuple[int, errors.MailraftError | None]:
    """Repeat a call until it fails, and return the number of successes and the error, if any."""
    for passed in range(times):
        try:
            await call()
        except grpc.aio.AioRpcError as error:
            return passed, errors.from_rpc_error(error)
    return times, None


# ---- Rate limits ---------------------------------------------------------------------------------


@BOTH_PORTS
async def test_call_rate_is_limited(ports: ServingPorts, port: str) -> None:
    """After a burst, calls fail with RATE_LIMITED, and succeed again after the retry delay."""
    async with open_caller_channel(ports, port) as channel:
        passed, rejection = await repeat_until_rejected(
            lambda: channel.unary_unary(MAP)(b"", timeout=DEADLINE_S), 5_000
        )
        assert isinstance(rejection, errors.RateLimitedError)
        assert passed >= LOW_LIMITS.calls_per_s
        await assert_others_are_served(ports, port)
        assert rejection.retry_after_ms
        await asyncio.sleep(rejection.retry_after_ms / 1000)
        assert await channel.unary_unary(MAP)(b"", timeout=DEADLINE_S)


@BOTH_PORTS
async def test_batch_items_count_as_calls(ports: ServingPorts, port: str) -> None:
    """Each item of a batch counts toward the call rate, so batching does not bypass the limit."""
    item = batch_pb2.BatchItem(get_account=account_pb2.GetAccountRequest(account_id=ACCOUNT))
    batch = batch_pb2.ExecuteRequest(items=[item] * 64).SerializeToString()
    async with open_caller_channel(ports, port) as channel:
        passed, rejection = await repeat_until_rejected(
            lambda: channel.unary_unary(EXECUTE)(batch, timeout=DEADLINE_S), 50
        )
        assert isinstance(rejection, errors.RateLimitedError)
        assert 1 <= passed <= 8
        await assert_others_are_served(ports, port)


@BOTH_PORTS
async def test_recipient_rate_is_limited(ports: ServingPorts, port: str) -> None:
    """The number of recipients per second is limited, even if they arrive in few calls."""
    recipients = [delivery_pb2.Recipient(account_id=f"nobody-{each}") for each in range(300)]
    request = delivery_pb2.DeliverMessagesRequest(
        deliveries=[
            delivery_pb2.Delivery(
                request_id=request_ids.next(),
                content=delivery_pb2.Content(raw=b"Subject: x\r\n\r\n"),
                recipients=recipients,
            )
        ]
    ).SerializeToString()
    async with open_caller_channel(ports, port) as channel:
        passed, rejection = await repeat_until_rejected(
            lambda: channel.unary_unary(DELIVER)(request, timeout=DEADLINE_S), 20
        )
        assert isinstance(rejection, errors.RateLimitedError)
        assert "recipients" in rejection.message
        assert 1 <= passed <= 8
        await assert_others_are_served(ports, port)


@BOTH_PORTS
async def test_byte_rate_is_limited(
    ports: ServingPorts, port: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Request bytes are counted before parsing, so invalid requests also use up the byte rate."""
    real, started_s = TokenBucket.refill, time.monotonic()

    def refill_with_frozen_clock(bucket: TokenBucket, now_s: float) -> float:
        return real(bucket, started_s if bucket.per_s == LOW_LIMITS.bytes_per_s else now_s)

    monkeypatch.setattr(TokenBucket, "refill", refill_with_frozen_clock)
    request = b"\xff" * (3 * 1024 * 1024)
    async with open_caller_channel(ports, port) as channel:
        rejections = [
            await expect_error(channel.unary_unary(GET)(request, timeout=DEADLINE_S))
            for _ in range(12)
        ]
        # The sixth request empties the bucket, which holds the bytes of two seconds.
        assert [*map(type, rejections)] == [errors.BadFieldError] * 6 + [
            errors.RateLimitedError
        ] * 6
        await assert_others_are_served(ports, port)


# ---- Concurrency limits --------------------------------------------------------------------------


@BOTH_PORTS
async def test_concurrent_calls_are_limited(ports: ServingPorts, port: str) -> None:
    """Open calls count toward the concurrency limit even before their request has arrived."""
    async with open_caller_channel(ports, port) as channel:
        silent = [
            channel.stream_unary(GET)(timeout=DEADLINE_S) for _ in range(LOW_LIMITS.calls_max)
        ]
        await asyncio.gather(*(each.wait_for_connection() for each in silent))
        await asyncio.sleep(0.5)
        rejection = await expect_error(channel.unary_unary(GET)(b"", timeout=DEADLINE_S))
        assert isinstance(rejection, errors.OverloadedError)
        assert rejection.retry_after_ms
        assert await channel.unary_unary(MAP)(b"", timeout=DEADLINE_S)  # The map has a reserve.
        await assert_others_are_served(ports, port)
        for each in silent:
            each.cancel()
        await asyncio.sleep(0.5)
        # The request is empty, so its validation shows that the call was admitted.
        rejection = await expect_error(channel.unary_unary(GET)(b"", timeout=DEADLINE_S))
        assert isinstance(rejection, errors.InvalidArgumentError)


@BOTH_PORTS
async def test_concurrent_streams_are_limited(ports: ServingPorts, port: str) -> None:
    """Open streams have their own limit, and reaching it does not block unary calls."""
    request = change_pb2.WatchRequest(account_id=ACCOUNT, subscribe=change_pb2.WatchSubscribe())
    async with open_caller_channel(ports, port) as channel:
        streams = [
            channel.stream_stream(WATCH)(timeout=DEADLINE_S) for _ in range(LOW_LIMITS.streams_max)
        ]
        for each in streams:
            await each.write(request.SerializeToString())
            assert await each.read()
        one_more = channel.unary_stream(WATCH)(request.SerializeToString(), timeout=5.0)
        rejection = await expect_error(one_more.read())
        assert isinstance(rejection, errors.OverloadedError)
        assert await channel.unary_unary(MAP)(b"", timeout=DEADLINE_S)
        await assert_others_are_served(ports, port)
        for each in streams:
            each.cancel()


# ---- Size limits ---------------------------------------------------------------------------------


@BOTH_PORTS
async def test_message_and_metadata_sizes_are_limited(ports: ServingPorts, port: str) -> None:
    """An oversized request or oversized metadata is rejected, and the connection stays usable."""
    large = b"x" * (limits.RPC_MAX_BYTES + credentials.MESSAGE_OVERHEAD_BYTES + 1)
    own = (("grpc.max_send_message_length", -1), ("grpc.max_metadata_size", 1 << 20))
    credentials_used = Credentials(ports.certs, "client")
    async with open_channel(ports.addresses[port], credentials_used, own) as channel:
        untyped: Any = channel
        calls = {
            "message": untyped.unary_unary(GET)(large, timeout=DEADLINE_S),
            "metadata": untyped.unary_unary(MAP)(
                b"", metadata=(("x-large", "x" * 20_000),), timeout=DEADLINE_S
            ),
        }
        for label, call in calls.items():
            rejection = await expect_error(call)
            assert rejection.code is grpc.StatusCode.RESOURCE_EXHAUSTED, (label, rejection)
        assert await untyped.unary_unary(MAP)(b"", timeout=DEADLINE_S)


# ---- Slow senders --------------------------------------------------------------------------------


@BOTH_PORTS
async def test_missing_request_times_out(
    ports: ServingPorts, port: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server ends a call whose request does not arrive, regardless of the caller's deadline."""
    monkeypatch.setattr(incoming, "RECEIVE_TIMEOUT_S", 0.5)
    async with open_caller_channel(ports, port) as channel:
        rejection = await expect_error(channel.stream_unary(GET)(timeout=DEADLINE_S))
        assert isinstance(rejection, errors.DeadlineExceededError)
        assert "the request was not received" in rejection.message


@BOTH_PORTS
async def test_slow_upload_times_out(
    ports: ServingPorts, port: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client cannot keep an upload open by sending one byte at a time."""
    monkeypatch.setattr(incoming, "UPLOAD_GRACE_S", 1.2)
    header = blob_pb2.UploadHeader(
        account_id=ACCOUNT,
        request_id=request_ids.next(),
        size_bytes=1_000_000,
        sha256=b"x" * 32,
    )
    byte = blob_pb2.BlobChunk(data=b"x", crc32c=google_crc32c.value(b"x"))
    chunk = blob_pb2.UploadBlobRequest(chunk=byte)
    async with open_caller_channel(ports, port) as channel:
        call = channel.stream_unary(UPLOAD)(timeout=DEADLINE_S)
        await call.write(blob_pb2.UploadBlobRequest(header=header).SerializeToString())
        sent = 0
        while not call.done() and sent < 100:
            try:
                await call.write(chunk.SerializeToString())
            except grpc.aio.AioRpcError, asyncio.InvalidStateError:
                break
            sent += 1
            # grpc.aio hides a status that arrives during a write, so pause longer than the drain.
            await asyncio.sleep(3.5 * incoming.DRAIN_IDLE_S)
        rejection = await expect_error(call)
        assert isinstance(rejection, errors.DeadlineExceededError), rejection
        assert 3 <= sent < 20
    async with AsyncClient(ports.addresses[port], certs=ports.certs, name="admin") as admin:
        await admin.append(ACCOUNT, [b"Subject: large\r\n\r\n".ljust(1_500_000, b"x")])


@pytest.mark.slow
# This test waits for ten seconds, on a timer in the core that both servers share.
@pytest.mark.parametrize("each_grpc_server", ["polled"], indirect=True)
async def test_incomplete_handshake_times_out(ports: ServingPorts) -> None:
    """The server closes a connection that completes neither the TLS nor the HTTP/2 handshake."""

    async def silent(address: str, data: bytes, session: ssl.SSLContext | None) -> None:
        host, number = split_address(address)
        name = "mailraft" if session is not None else None
        reader, writer = await asyncio.open_connection(
            host, number, ssl=session, server_hostname=name
        )
        writer.write(data)
        async with asyncio.timeout(3 * credentials.HANDSHAKE_MAX_MS / 1000):
            while await reader.read(4096):
                pass
        writer.transport.abort()

    session = create_tls_context(ports.certs, "client")
    await asyncio.gather(
        *(
            silent(address, data, kind)
            for address in ports.addresses.values()
            for data, kind in ((b"", None), (b"\x16\x03\x01", None), (b"PRI", session))
        ),
    )


# ---- Connections ---------------------------------------------------------------------------------


@BOTH_PORTS
async def test_connections_are_limited(ports: ServingPorts, port: str) -> None:
    """Connections beyond the limit are closed, open ones keep working, and closing one frees a
    slot.
    """
    async with open_caller_channel(ports, port) as channel:
        assert await channel.unary_unary(MAP)(b"", timeout=DEADLINE_S)
        host, number = split_address(ports.addresses[port])
        held = []
        try:
            rejection = None
            for _ in range(10):
                # A connection of an earlier test may close late, so each attempt fills the slots.
                held += [await asyncio.open_connection(host, number) for _ in range(40)]
                async with open_caller_channel(ports, port) as late:
                    _, rejection = await repeat_until_rejected(
                        lambda late=late: late.unary_unary(MAP)(b"", timeout=1.0), 1
                    )
                if rejection is not None:
                    break
            assert rejection is not None
            assert rejection.code.name in {"UNAVAILABLE", "DEADLINE_EXCEEDED"}
            assert await channel.unary_unary(MAP)(b"", timeout=DEADLINE_S)
        finally:
            for _, writer in held:
                writer.transport.abort()
        async with open_caller_channel(ports, port) as late:
            assert await late.unary_unary(MAP)(b"", timeout=DEADLINE_S, wait_for_ready=True)


def parse_frames(raw: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and payload of each HTTP/2 frame in a byte string (RFC 9113 section 4.1)."""
    while len(raw) >= 9:
        size_bytes = int.from_bytes(raw[:3])
        yield raw[3], raw[9 : 9 + size_bytes]
        raw = raw[9 + size_bytes :]


async def exchange_frames(
    address: str, directory: Path, data: bytes, within_s: float
) -> list[tuple[int, bytes]]:
    """Send bytes on a new HTTP/2 connection, and return the frames received until close or
    timeout.
    """
    host, number = split_address(address)
    reader, writer = await asyncio.open_connection(
        host, number, ssl=create_tls_context(directory, "client"), server_hostname="mailraft"
    )
    writer.write(HTTP2_PREFACE + b"\x00\x00\x00\x04\x00\x00\x00\x00\x00" + data)
    received = b""
    try:
        async with asyncio.timeout(within_s):
            while more := await reader.read(65536):
                received += more
    except TimeoutError, OSError:
        pass
    writer.transport.abort()
    return list(parse_frames(received))


@BOTH_PORTS
async def test_settings_frame_announces_limits(ports: ServingPorts, port: str) -> None:
    """The server's SETTINGS frame announces the stream limit (ID 3) and the header limit (ID 6)."""
    received = await exchange_frames(ports.addresses[port], ports.certs, b"", 1.0)
    settings = next(payload for kind, payload in received if kind == 4)
    announced = {
        int.from_bytes(settings[at : at + 2]): int.from_bytes(settings[at + 2 : at + 6])
        for at in range(0, len(settings), 6)
    }
    assert announced[3] == credentials.CONCURRENT_STREAMS_MAX
    assert announced[6] == credentials.METADATA_MAX_BYTES


@BOTH_PORTS
async def test_ping_flood_is_disconnected(ports: ServingPorts, port: str) -> None:
    """A client that pings continuously is disconnected with GOAWAY and ENHANCE_YOUR_CALM."""
    ping = b"\x00\x00\x08\x06\x00\x00\x00\x00\x00" + b"abcdefgh"
    received = await exchange_frames(ports.addresses[port], ports.certs, ping * 200, 5.0)
    assert [payload[4:8] for kind, payload in received if kind == 7] == [b"\x00\x00\x00\x0b"]
