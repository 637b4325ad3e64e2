"""A short run of the malformed-input test in tests/system/faults/test_hostile.py."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from hostile_storm import FuzzTargets, RpcFuzzer
from mailraft.client import AsyncClient
from mailraft.wire.server import interceptor
from two_ports import ServingPorts, serve_node_and_router

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(120)]

CALLS = 2_000
ACCOUNTS = ("ada", "bob")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def ports(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ServingPorts]:
    """Start a node and a router with two accounts."""
    async with serve_node_and_router(tmp_path_factory.mktemp("hostile")) as servers:
        async with connect(servers) as normal_client:
            for account_id in ACCOUNTS:
                await normal_client.create_account(account_id)
        yield servers


def connect(ports: ServingPorts) -> AsyncClient:
    """Return a well-behaved client that connects through the router."""
    return AsyncClient(ports.addresses["router"], certs=ports.certs, name="client")


def build_targets(ports: ServingPorts) -> FuzzTargets:
    """Return the gRPC ports of the node and the router as the targets of the fuzzer."""
    return FuzzTargets(ports.addresses, [], ports.certs, "nobody's", ACCOUNTS)


@pytest.mark.slow
async def test_every_malformed_call_gets_a_clear_error(
    ports: ServingPorts, caplog: pytest.LogCaptureFixture
) -> None:
    """No handler crashes on a malformed call, and a well-behaved client is still served
    afterwards.
    """
    async with RpcFuzzer(build_targets(ports), seed=1) as fuzzer:
        tally = await fuzzer.run(CALLS)
    print(tally)
    assert tally.unexpected == []
    assert [each.message for each in caplog.records if "incident" in each.message] == []
    raw = b"Subject: after the storm\r\n\r\n"
    async with connect(ports) as normal_client:
        await normal_client.create_account("calm")
        receipt = await normal_client.deliver(raw, to=["calm"])
        assert await normal_client.fetch_body("calm", receipt.recipients[0].message_id) == raw


@pytest.mark.slow
async def test_handler_crash_is_detected(
    ports: ServingPorts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the check for unparsable requests removed, the fuzzer reports unexpected errors."""

    def unchecked(method: Any, raw: bytes) -> Any:
        return method._deserialize(raw)

    monkeypatch.setattr(interceptor._InterceptedMethod, "_parse", unchecked)
    async with RpcFuzzer(build_targets(ports), seed=1) as fuzzer:
        tally = await fuzzer.run(200)
    assert tally.unexpected
