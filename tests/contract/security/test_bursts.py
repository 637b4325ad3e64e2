"""Tests that gRPC's own limits refuse no call of a burst that is within the documented limits."""

import asyncio
from collections import Counter

import grpc
import pytest

from grpc_servers import each_grpc_server  # noqa: F401 - a fixture
from mailraft.client import AsyncClient
from mailraft.v1 import account_pb2
from mailraft.wire import credentials, limits
from mailraft.wire.server.rate_limits import CallerLimits
from two_ports import serve_node_and_router

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("each_grpc_server")]

GET = "/mailraft.v1.AccountService/GetAccount"
REQUEST = account_pb2.GetAccountRequest(account_id="ada").SerializeToString()
DEADLINE_S = 120.0


def open_blocking_channel(ports):
    """Open a channel whose calls start without the event loop."""
    files = [(ports.certs / each).read_bytes() for each in ("ca.pem", "client.key", "client.pem")]
    # A transparent retry would hide the first refusal.
    options = [("grpc.enable_retries", 0), ("grpc.enable_http_proxy", 0)]
    certificates = grpc.ssl_channel_credentials(*files)
    return grpc.secure_channel(ports.addresses["router"], certificates, options)


def count_codes(calls):
    """Wait for the calls, and count them by status."""
    return Counter(each.code().name for each in calls)


async def test_burst_on_one_connection_is_served_after_a_pause_of_the_server(tmp_path):
    """Nearly as many calls as a certificate may have arrive while the event loop is blocked."""
    count = CallerLimits().calls_max - 100
    async with serve_node_and_router(tmp_path) as ports:
        async with AsyncClient(ports.addresses["router"], certs=ports.certs, name="admin") as admin:
            await admin.create_account("ada")
        with open_blocking_channel(ports) as channel:
            get_account = channel.unary_unary(GET)
            await asyncio.to_thread(get_account, REQUEST, timeout=DEADLINE_S)
            # This loop blocks the event loop of the server, so all calls wait in gRPC's core.
            calls = [get_account.future(REQUEST, timeout=DEADLINE_S) for _ in range(count)]
            assert await asyncio.to_thread(count_codes, calls) == {"OK": count}


def test_one_connection_cannot_make_grpc_cancel_the_calls_of_others():
    """All streams of a connection fit into the queue of calls that have not been accepted."""
    options = dict(credentials.SERVER_OPTIONS)
    assert options["grpc.server.max_pending_requests"] > options["grpc.max_concurrent_streams"]


def test_grpc_does_not_cancel_a_waiting_call_before_its_deadline():
    """A busy server can take longer than gRPC's default of 30 seconds to accept a call."""
    wait_max_s = dict(credentials.SERVER_OPTIONS)["grpc.server_max_unrequested_time_in_server"]
    assert wait_max_s * 1000 > limits.DEADLINE_MAX_MS
