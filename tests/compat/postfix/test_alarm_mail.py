"""Tests the mail about alarms with a real cluster, and a Postfix that depends on that cluster."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from mailraft.cluster.local import ports
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.process.alarm_mail import ledger, mailer
from mailraft.cluster.process.gateway import GatewayProcess
from mailraft.cluster.process.settings import GatewaySettings
from mailraft.cluster.setup.host_files import postfix_settings
from mailraft.gateway.postfix import maps
from mailraft.gateway.quota import policy
from postfix_instance import find_missing_requirement, run_postfix
from waiting import wait_until

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.slow, pytest.mark.timeout(400)]

ADDRESS = "ops@example.net"


@asynccontextmanager
async def run_gateway(settings: GatewaySettings) -> AsyncIterator[None]:
    """Run a gateway in this process."""
    process = GatewayProcess(settings, "gateway", bytes(32), CollectorRegistry())
    await process.start()
    try:
        yield
    finally:
        await process.stop(0)


async def test_an_outside_address_hears_of_an_outage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Postfix relays the mail even for a gateway that has restarted while all nodes are down."""
    if reason := find_missing_requirement():
        pytest.skip(reason)
    monkeypatch.setattr(mailer, "POLL_INTERVAL_S", 0.2)
    monkeypatch.setattr(ledger, "POLLS_TO_BEGIN", 1)
    monkeypatch.setattr(maps, "_OUTSIDE_TIMEOUT_S", 0.5)
    monkeypatch.setattr(policy, "LOOKUP_TIMEOUT_S", 0.5)
    names = ("lmtp", "maps", "sasl", "policy")
    addresses = {
        name: f"127.0.0.1:{port}" for name, port in zip(names, ports.choose(4), strict=True)
    }
    main, _, _ = postfix_settings("mail.example.org", ["example.org"], **addresses)
    main = {name: value for name, value in main.items() if "_tls_" not in name}
    async with (
        LocalCluster(tmp_path / "cluster", LocalOptions(nodes=3, shards=1)) as cluster,
        run_postfix(main | {"mydestination": ""}, {"mynetworks": "127.0.0.1"}) as postfix,
    ):

        def has_mail(text: bytes) -> bool:
            return any(text in content for to, content in postfix.relayed if to == ADDRESS)

        await cluster.wait_ready()
        async with cluster.client() as client:
            await client.create_account("anna")
        settings = GatewaySettings(
            server=",".join(map(cluster.address_of, cluster.nodes)),
            certs_folder=cluster.certs_folder,
            name="mail.example.org",
            domains=["example.org"],
            audit_file=tmp_path / "audit.jsonl",
            smtp_relay=f"127.0.0.1:{postfix.submission_port}",
            alarm_address=ADDRESS,
            lmtp_address=addresses.pop("lmtp"),
            **{f"postfix_{name}_address": address for name, address in addresses.items()},
        )
        async with run_gateway(settings):
            cluster.kill(1)
            await wait_until(lambda: has_mail(b"ALARM: node-silent/1 ("), 120)
            state = tmp_path / "alarm-mail/state.json"
            await wait_until(state.exists)
            await wait_until(lambda: '"outside_domain":"example.net"' in state.read_text(), 60)
        cluster.kill_all_nodes()
        async with run_gateway(settings):
            await wait_until(lambda: has_mail(b"ALARM: no-response ("), 180)
