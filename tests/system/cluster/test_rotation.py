"""No call fails while the certificates and the CA of a real cluster are rotated under load."""

from __future__ import annotations

import asyncio

import pytest

from hostile_ports import create_tls_context
from mailraft.client import AsyncClient, errors
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.ops.certs.authority import Step
from peer_ports import encode_hello, greet, wait_until_framed

BETWEEN_S = 2.5  # Every process reloads its certificate files within this time.
DEADLINE_S = 20.0
ACCOUNT = "rotated"


@pytest.mark.slow
@pytest.mark.timeout(120)
async def test_no_call_fails_while_certificates_rotate(cluster: LocalCluster) -> None:
    """Calls succeed during certificate and three-step CA rotation, and the old CA is then
    rejected. Nodes that were not restarted use the new certificates on their peer ports.
    """
    directory = cluster.certs_folder
    assert directory is not None
    old = directory.parent / "old-certs"
    old.mkdir()
    for file in ("ca.pem", "client.pem", "client.key", "node-2.pem", "node-2.key"):
        (old / file).write_bytes((directory / file).read_bytes())
    calls, before, ended = 0, 0, False

    async def call(client: AsyncClient) -> None:
        nonlocal calls
        while not ended:
            await client.get_account(ACCOUNT)
            calls += 1
            await asyncio.sleep(0.02)

    target = cluster.router_address
    async with (
        AsyncClient(target, certs=directory, deadline_s=DEADLINE_S, direct=False) as through_router,
        AsyncClient(target, certs=directory, deadline_s=DEADLINE_S, direct=True) as direct,
        asyncio.TaskGroup() as group,
    ):
        await direct.create_account(ACCOUNT)
        group.create_task(call(through_router))
        group.create_task(call(direct))
        await asyncio.sleep(BETWEEN_S)
        assert "node-1" in authority.rotate(directory)
        for step in (Step.TRUST, Step.SIGN, Step.FORGET):
            await asyncio.sleep(BETWEEN_S)
            before = calls
            authority.roll(directory, step)
        await asyncio.sleep(BETWEEN_S)
        assert calls > before  # The calls continued during the last step.
        ended = True
    print(f"{calls} calls, none failed")
    async with AsyncClient(target, certs=old, deadline_s=2.0, direct=False) as outdated_client:
        with pytest.raises(errors.UnavailableError, match="belongs to a different cluster"):
            await outdated_client.get_account(ACCOUNT)
    (old / "ca.pem").write_bytes((directory / "ca.pem").read_bytes())
    hello = encode_hello(cluster.map.cluster_id, 2, 1)
    for certs, expected in ((old, "disconnected"), (directory, "accepted")):
        tls = create_tls_context(certs, "node-2")
        assert await greet(cluster.peer_address(1), tls, hello) == expected
    cluster.kill(3)  # The other nodes must now open new streams, and accept new ones.
    cluster.start(3)
    await wait_until_framed(cluster)
