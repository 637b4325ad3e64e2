"""A short run of the malformed-input test in tests/system/faults/test_hostile.py."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from hostile_storm import Storm, Targets
from mailraft.client import AsyncClient
from mailraft.wire.server import interceptor
from two_ports import Ports, serving

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(120)]

CALLS = 2_000
ACCOUNTS = ("ada", "bob")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def ports(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Ports]:
    """Start a node and a router with two accounts."""
    async with serving(tmp_path_factory.mktemp("hostile")) as both:
        async with client(both) as everybody:
            for account_id in ACCOUNTS:
                await everybody.create_account(account_id)
        yield both


def client(ports: Ports) -> AsyncClient:
    """Return a well-behaved client that connects through the router."""
    return AsyncClient(ports.addresses["router"], certs=ports.certs, name="client")


def targets(ports: Ports) -> Targets:
    """Return the gRPC ports of the node and the router as the targets of the fuzzer."""
    return Targets(ports.addresses, [], ports.certs, "nobody's", ACCOUNTS)


async def test_every_malformed_call_gets_a_clear_error(
    ports: Ports, caplog: pytest.LogCaptureFixture
) -> None:
    """No handler crashes on a malformed call, and a well-behaved client is still served
    afterwards.
    """
    async with Storm(targets(ports), seed=1) as storm:
        tally = await storm.run(CALLS)
    print(tally)
    assert tally.unclear == []
    assert [each.message for each in caplog.records if "incident" in each.message] == []
    raw = b"Subject: after the storm\r\n\r\n"
    async with client(ports) as everybody:
        await everybody.create_account("calm")
        receipt = await everybody.deliver(raw, to=["calm"])
        assert await everybody.fetch_body("calm", receipt.recipients[0].message_id) == raw


async def test_handler_crash_is_detected(ports: Ports, monkeypatch: pytest.MonkeyPatch) -> None:
    """With the check for unparsable requests removed, the fuzzer reports unexpected errors."""

    def unchecked(method: Any, raw: bytes) -> Any:
        return method._deserialize(raw)

    monkeypatch.setattr(interceptor._Method, "_parsed", unchecked)
    async with Storm(targets(ports), seed=1) as storm:
        tally = await storm.run(200)
    assert tally.unclear
