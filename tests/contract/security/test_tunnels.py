"""Each call in a tunnel is checked, limited and audited as one that came alone."""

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
from mailraft.wire.server.callers import CallerLimits
from two_ports import Ports, methods, serving

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(180),
    pytest.mark.parametrize("port", ["node", "router"]),
]

GET = "/mailraft.v1.MessageService/GetMessage"
OF_ANOTHER = message_service_pb2.GetMessageRequest(account_id="board-ada").SerializeToString()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def ports(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Ports]:
    """A node and a router, and a certificate for some accounts."""
    async with serving(tmp_path_factory.mktemp("tunnel")) as both:
        authority.issue(both.certs, "team", Role.SERVICE, accounts=["team-*"])
        yield both


async def carried(ports: Ports, port: str, name: str, *calls: tuple[str, bytes]) -> list[Any]:
    """The kind of error of each call, one after the other in one tunnel; None: it has none."""
    found = []
    async with open_channel(ports.addresses[port], Credentials(ports.certs, name)) as channel:
        stub: Any = tunnel_pb2_grpc.TunnelServiceStub(channel)
        stream = stub.Tunnel()
        assert (await stream.read()).opened
        for path, request in calls:
            await stream.write(tunnel_pb2.TunnelRequest(method=path, request=request))
            error = (await stream.read()).error
            found.append(type(errors.from_status(error)) if error.code else None)
    return found


async def test_only_unary_calls_of_the_own_role(ports: Ports, port: str) -> None:
    """Of all that there are. Those get as far as their request, which is none."""
    expected: dict[str, Any] = dict.fromkeys(
        ("", "/mailraft.v1.No/Such"), errors.UnimplementedError
    )
    for path, method in methods():
        if method.client_streaming or method.server_streaming or "/mailraft.v1." not in path:
            expected[path] = errors.UnimplementedError
        else:
            allowed = Role.SERVICE in TABLE[path]
            expected[path] = errors.BadFieldError if allowed else errors.MethodNotAllowedError
    found = await carried(ports, port, "client", *((path, b"\xff") for path in expected))
    assert dict(zip(expected, found, strict=True)) == expected


async def test_only_the_own_accounts_and_all_is_audited(ports: Ports, port: str) -> None:
    """A refusal, and an operator who reads mail, under the name of the call itself."""
    assert await carried(ports, port, "team", (GET, OF_ANOTHER)) == [errors.AccountNotAllowedError]
    await carried(ports, port, "admin", (GET, OF_ANOTHER))
    lines = [(each["caller"], each["method"], each["outcome"]) for each in ports.audited(port)]
    assert lines[-2:] == [
        ("service/team", GET[1:], "refused"),
        ("operator/admin", GET[1:], "allowed"),
    ]


async def test_its_calls_count_against_the_caller(tmp_path: Path, port: str) -> None:
    """A batch of 256 uses up the calls of minutes."""
    batch = batch_pb2.ExecuteRequest(items=[batch_pb2.BatchItem()] * 256).SerializeToString()
    call = "/mailraft.v1.BatchService/Execute", batch
    async with serving(tmp_path, CallerLimits(calls_per_s=2)) as limited:
        assert await carried(limited, port, "client", call, call) == [None, errors.RateLimitedError]
