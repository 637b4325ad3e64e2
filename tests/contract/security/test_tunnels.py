"""Tests that each call in a tunnel is authorized, limited and audited like a separate call."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from mailraft.cluster.ops.certs import authority
from mailraft.v1 import batch_pb2, message_service_pb2, tunnel_pb2, tunnel_pb2_grpc
from mailraft.wire import errors
from mailraft.wire.credentials import Credentials, open_channel
from mailraft.wire.server.access import TABLE, Role
from mailraft.wire.server.rate_limits import CallerLimits
from two_ports import ServingPorts, methods, serve_node_and_router

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(180),
    pytest.mark.parametrize("port", ["node", "router"]),
]

GET = "/mailraft.v1.MessageService/GetMessage"
OTHER_ACCOUNT_REQUEST = message_service_pb2.GetMessageRequest(
    account_id="board-ada"
).SerializeToString()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def ports(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ServingPorts]:
    """Start a node and a router, and issue a certificate that is limited to some accounts."""
    async with serve_node_and_router(tmp_path_factory.mktemp("tunnel")) as both:
        authority.issue(both.certs, "team", Role.SERVICE, accounts=["team-*"])
        yield both


async def call_through_tunnel(
    ports: ServingPorts, port: str, name: str, *calls: tuple[str, bytes]
) -> list[Any]:
    """Send calls one at a time through one tunnel, and return each call's error class or None."""
    error_classes = []
    async with open_channel(ports.addresses[port], Credentials(ports.certs, name)) as channel:
        stub: Any = tunnel_pb2_grpc.TunnelServiceStub(channel)
        stream = stub.Tunnel()
        assert (await stream.read()).opened
        for path, request in calls:
            await stream.write(tunnel_pb2.TunnelRequest(method=path, request=request))
            error = (await stream.read()).error
            error_classes.append(type(errors.from_status(error)) if error.code else None)
    return error_classes


async def test_tunnel_carries_only_allowed_unary_calls(ports: ServingPorts, port: str) -> None:
    """A tunnel accepts only the unary public RPCs of the caller's role, which then fail at
    parsing.
    """
    expected: dict[str, Any] = dict.fromkeys(
        ("", "/mailraft.v1.No/Such"), errors.UnimplementedError
    )
    for path, method in methods():
        if method.client_streaming or method.server_streaming or "/mailraft.v1." not in path:
            expected[path] = errors.UnimplementedError
        else:
            allowed = Role.SERVICE in TABLE[path]
            expected[path] = errors.BadFieldError if allowed else errors.MethodNotAllowedError
    error_classes = await call_through_tunnel(
        ports, port, "client", *((path, b"\xff") for path in expected)
    )
    assert dict(zip(expected, error_classes, strict=True)) == expected


async def test_tunneled_calls_are_account_checked_and_audited(
    ports: ServingPorts, port: str
) -> None:
    """A denial and an operator's read in a tunnel are audited under the name of the inner
    method.
    """
    assert await call_through_tunnel(ports, port, "team", (GET, OTHER_ACCOUNT_REQUEST)) == [
        errors.AccountNotAllowedError
    ]
    await call_through_tunnel(ports, port, "admin", (GET, OTHER_ACCOUNT_REQUEST))
    lines = [
        (each["caller"], each["method"], each["outcome"]) for each in ports.read_audit_log(port)
    ]
    assert lines[-2:] == [
        ("service/team", GET[1:], "refused"),
        ("operator/admin", GET[1:], "allowed"),
    ]


async def test_tunneled_calls_are_rate_limited(tmp_path: Path, port: str) -> None:
    """A tunneled batch of 256 items uses up the caller's rate limit, so the next call is
    rejected.
    """
    batch = batch_pb2.ExecuteRequest(items=[batch_pb2.BatchItem()] * 256).SerializeToString()
    call = "/mailraft.v1.BatchService/Execute", batch
    async with serve_node_and_router(tmp_path, CallerLimits(calls_per_s=2)) as limited:
        assert await call_through_tunnel(limited, port, "client", call, call) == [
            None,
            errors.RateLimitedError,
        ]
