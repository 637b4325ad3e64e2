"""Real processes announce the certificates that they and their clients use."""

from __future__ import annotations

import datetime as dt
from pathlib import Path

import pytest

from mailraft.client import AsyncClient
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.ops.operator import AdminClient
from mailraft.wire.server.access import Role
from waiting import wait_until

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.slow, pytest.mark.timeout(300)]


async def test_every_process_and_a_service_raise_alarms(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reports of followers, routers and gateways reach the leader of the meta group."""
    async with LocalCluster(tmp_path, LocalOptions(nodes=3, shards=1, grpc=True)) as cluster:
        await cluster.wait_ready()
        certs = cluster.certs_folder
        names = {f"node-{number}": Role.NODE for number in (1, 2, 3)}
        names |= {"router": Role.ROUTER, "gateway": Role.GATEWAY, "billing": Role.SERVICE}
        monkeypatch.setattr(authority, "BACKDATE", dt.timedelta(days=300))
        for name, role in names.items():
            (certs / f"{name}.pem").unlink(missing_ok=True)
            authority.issue(certs, name, role, lasts=dt.timedelta(days=20))
        async with AsyncClient(
            cluster.router_address, certs=certs, name="billing", direct=False
        ) as mail:
            await mail.create_account("anna")
        async with AdminClient(cluster.router_address, cluster.credentials()) as admin:

            async def are_all_named() -> bool:
                text = " ".join(each.message for each in (await admin.status()).alarms)
                return all(f"certificate {name} " in text for name in names)

            await wait_until(are_all_named, 120, poll_s=1)
            assert [each.id for each in (await admin.status()).alarms] == [
                "certificate-expiring/cluster",
                "certificate-expiring/client",
            ]
