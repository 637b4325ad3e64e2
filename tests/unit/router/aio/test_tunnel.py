"""A call through a tunnel has the same outcome as an ordinary RPC to a server with an
Interceptor.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import grpc
import pytest
from tests.unit.router.fakes import INSECURE, find_method

from mailraft.router.aio import tunnel
from mailraft.router.aio.pool import ConnectionPool
from mailraft.router.core.failures import AttemptTimeoutError, LostError
from mailraft.v1 import error_pb2, tunnel_pb2, tunnel_pb2_grpc
from mailraft.v1.message_service_pb2 import GetMessageRequest, GetMessageResponse
from mailraft.wire import errors, limits
from mailraft.wire.credentials import SERVER_OPTIONS, add_port, open_channel
from mailraft.wire.server import tunnel as served_tunnel
from mailraft.wire.server.call_stats import ServedCall
from mailraft.wire.server.interceptor import Interceptor
from mailraft.wire.server.rate_limits import AdmissionControl, CallerLimiter, CallerLimits

GET = find_method("GetMessage")
LONG_TIMEOUT_S = 50.0
TUNNELLED, DIRECT = "carried", "alone"


class TunnelFixture:
    """A server and a pool.

    GetMessage acts on its message id and reports whether it used a tunnel.
    """

    def __init__(self, *, tunnels: bool) -> None:
        self.stopping, self.gate = asyncio.Event(), asyncio.Event()
        self.waiting: asyncio.Queue[Any] = asyncio.Queue()  # These calls wait at the gate.
        # Status codes by method.
        self.ended: dict[str, asyncio.Queue[str]] = defaultdict(asyncio.Queue)
        self.admission = AdmissionControl(1_000, 1_000)
        interceptor = Interceptor(
            lambda _: None,
            CallerLimiter(CallerLimits()),
            [self._ended],
            admission=self.admission,
        )
        self.server = grpc.aio.server(options=list(SERVER_OPTIONS), interceptors=[interceptor])
        handler = grpc.unary_unary_rpc_method_handler(
            self._get, GetMessageRequest.FromString, GetMessageResponse.SerializeToString
        )
        generic = grpc.method_handlers_generic_handler(GET.service, {GET.name: handler})
        self.server.add_generic_rpc_handlers((generic,))
        if tunnels:
            self.server.add_generic_rpc_handlers(
                (served_tunnel.create_handler([generic], self.stopping),)
            )
        self.address = f"127.0.0.1:{add_port(self.server, '127.0.0.1:0', INSECURE)}"
        self.pool = ConnectionPool(INSECURE)
        self.node = self.pool.get_connection(self.address)

    def _ended(self, call: ServedCall) -> None:
        self.ended[call.method.partition("/")[2]].put_nowait(call.code)

    async def _get(self, request: GetMessageRequest, context: Any) -> GetMessageResponse:
        match request.message_id:
            case "wait":
                self.waiting.put_nowait(context)
                await self.gate.wait()
            case "refuse":
                raise errors.NotLeaderError(detail=error_pb2.NotLeader(term=7))
            case "large":
                return GetMessageResponse(state="x" * 3_000_000)
        carried = isinstance(context, served_tunnel.TunneledCall)
        return GetMessageResponse(state=TUNNELLED if carried else DIRECT)

    async def get(self, message_id: str = "", timeout_s: float = LONG_TIMEOUT_S) -> str:
        request, metadata = GetMessageRequest(message_id=message_id), [("traceparent", "ours")]
        response: Any = await self.node.unary(
            GET, request, timeout_s, metadata, len(message_id), frequent=True
        )
        return str(response.state)

    async def wait_until_open(self) -> None:
        while await self.get() != TUNNELLED:
            pass

    async def start_held_call(self) -> asyncio.Task[str]:
        """Start a call that the server holds at the gate, and return its task."""
        task = asyncio.create_task(self.get("wait"))
        await self.waiting.get()
        return task


@asynccontextmanager
async def run_server(*, tunnels: bool = True) -> AsyncIterator[TunnelFixture]:
    """Yield a running server and pool, with an open tunnel if the server supports tunnels."""
    fixture = TunnelFixture(tunnels=tunnels)
    await fixture.server.start()
    try:
        async with asyncio.timeout(LONG_TIMEOUT_S):
            await fixture.node._channel.channel_ready()
            for _ in range(tunnel.OPEN_AFTER_CALLS):
                assert await fixture.get() == DIRECT
            if tunnels:
                await fixture.wait_until_open()
            yield fixture
    finally:
        await fixture.pool.close()
        await fixture.server.stop(None)


@asynccontextmanager
async def open_raw_tunnel(fixture: TunnelFixture) -> AsyncIterator[Any]:
    """Yield an open tunnel stream that uses the generated gRPC stub directly."""
    async with open_channel(fixture.address, INSECURE) as channel:
        stub: Any = tunnel_pb2_grpc.TunnelServiceStub(channel)
        stream = stub.Tunnel()
        assert (await stream.read()).opened
        yield stream


def make_request(
    message_id: str, call_id: int = 1, timeout_ms: int = 50_000
) -> tunnel_pb2.TunnelRequest:
    """Return a TunnelRequest for a GetMessage call with the given message id."""
    request = GetMessageRequest(message_id=message_id).SerializeToString()
    return tunnel_pb2.TunnelRequest(
        call_id=call_id, method=GET.path, request=request, timeout_ms=timeout_ms
    )


async def test_a_server_without_tunnels_is_called_directly() -> None:
    """Without tunnel support, each call is sent once and the server is not marked as suspect."""
    async with run_server(tunnels=False) as fixture:
        assert fixture.node._tunnel is not None
        await fixture.node._tunnel.task
        assert not fixture.pool.loads.has_suspects()
        assert [await fixture.get() for _ in range(3)] == [DIRECT] * 3
        assert fixture.ended["GetMessage"].qsize() == tunnel.OPEN_AFTER_CALLS + 3


async def test_a_slow_call_does_not_delay_others() -> None:
    """A slow tunnelled call keeps its deadline and trace, counts as open, and blocks no other
    call.
    """
    async with run_server() as fixture:
        slow = asyncio.create_task(fixture.get("wait"))
        context = await fixture.waiting.get()
        assert limits.DEADLINE_DEFAULT_MS / 1000 < context.time_remaining() <= LONG_TIMEOUT_S
        assert dict(context.invocation_metadata())["traceparent"] == "ours"
        assert await fixture.get() == TUNNELLED
        assert fixture.admission.calls == 1
        fixture.gate.set()
        assert await slow == TUNNELLED


async def test_an_error_affects_only_its_own_call() -> None:
    """An error in a tunnel keeps its detail, is counted for its method, and leaves the tunnel
    open.
    """
    async with run_server() as fixture:
        fixture.ended.clear()
        with pytest.raises(errors.NotLeaderError) as raised:
            await fixture.get("refuse")
        assert raised.value.detail == error_pb2.NotLeader(term=7)
        assert await fixture.ended["GetMessage"].get() == raised.value.code.name
        assert await fixture.get() == TUNNELLED


async def test_calls_that_do_not_fit_bypass_the_tunnel() -> None:
    """A large request, or a call beyond the tunnel's limit, is sent as an ordinary RPC."""
    async with run_server() as fixture:
        assert await fixture.get("x" * (tunnel.REQUEST_MAX_BYTES + 1)) == DIRECT
        held = [await fixture.start_held_call() for _ in range(limits.TUNNEL_CALLS_MAX)]
        assert await fixture.get() == DIRECT
        fixture.gate.set()
        assert set(await asyncio.gather(*held)) == {TUNNELLED}


async def test_an_abandoned_call_does_not_affect_others() -> None:
    """A tunnelled call that is cancelled or times out does not affect the other calls."""
    async with run_server() as fixture:
        long_running, cancelled = await fixture.start_held_call(), await fixture.start_held_call()
        cancelled.cancel()
        with pytest.raises(AttemptTimeoutError):
            await fixture.get("wait", 0.01)
        fixture.gate.set()
        assert await long_running == TUNNELLED


async def test_a_server_that_dies_ends_the_calls() -> None:
    """If the server dies, tunnelled calls raise LostError and the server becomes suspect."""
    async with run_server() as fixture:
        held = await fixture.start_held_call()
        await fixture.server.stop(None)
        with pytest.raises(LostError) as raised:
            await held
        assert type(raised.value) is LostError
        assert fixture.pool.loads.is_suspect(fixture.address)


async def test_a_stopping_server_finishes_the_calls_it_has_started() -> None:
    """A stopping server finishes running calls, rejects new ones, and then ends the tunnel."""
    async with run_server() as fixture:
        held = await fixture.start_held_call()
        fixture.stopping.set()
        with pytest.raises(errors.ShuttingDownError):
            await fixture.get()
        fixture.gate.set()
        assert await held == TUNNELLED
        assert await fixture.ended["Tunnel"].get() == "OK"


async def test_a_retired_tunnel_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    """A retired tunnel is replaced by a new one and ends after its pending calls have finished."""
    monkeypatch.setattr(tunnel, "REOPEN_DELAY_S", 0.0)
    async with run_server() as fixture:
        held, old = await fixture.start_held_call(), fixture.node._tunnel
        assert old is not None
        old.retire()
        await fixture.wait_until_open()
        fixture.gate.set()
        assert await held == TUNNELLED
        await old.task
        assert await fixture.ended["Tunnel"].get() == "OK"


async def test_closing_the_pool_leaves_nothing_running() -> None:
    """Closing the pool ends tunnelled calls in the client and cancels them at the server."""
    async with run_server() as fixture:
        held = await fixture.start_held_call()
        fixture.ended.clear()
        await fixture.pool.close()
        with pytest.raises(LostError):
            await held
        assert await fixture.ended["GetMessage"].get() == "CANCELLED"
        await fixture.ended["Tunnel"].get()
        assert (fixture.admission.calls, fixture.admission.streams) == (0, 0)


async def test_a_server_reads_no_calls_beyond_its_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """At its limit, the server starts the next tunnelled call only after another one has ended."""
    monkeypatch.setattr(limits, "TUNNEL_CALLS_MAX", 1)
    async with run_server() as fixture, open_raw_tunnel(fixture) as stream:
        await stream.write(make_request("wait", 1, timeout_ms=100))
        await stream.write(make_request("", 2))
        await stream.done_writing()
        late, answered, last = [await stream.read() for _ in range(3)]
        assert (late.call_id, answered.call_id, last.closed) == (1, 2, True)
        assert type(errors.from_status(late.error)) is errors.TimedOutError


async def test_the_tunnel_of_a_caller_that_reads_nothing_ends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If the client reads no responses, the server cancels its calls and ends the tunnel."""
    async with run_server() as fixture, open_raw_tunnel(fixture) as stream:
        await stream.write(make_request("wait", 1))
        await fixture.waiting.get()
        fixture.ended.clear()
        monkeypatch.setattr(served_tunnel, "SLOW_READER_TIMEOUT_S", 0.05)
        await stream.write(make_request("large", 2))
        assert [await fixture.ended["GetMessage"].get() for _ in range(2)] == ["OK", "CANCELLED"]
        with suppress(grpc.aio.AioRpcError):
            await stream.read()
        assert await stream.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
