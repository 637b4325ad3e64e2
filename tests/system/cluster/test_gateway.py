"""A gateway process accepts messages over LMTP and serves them over IMAP despite a node kill."""

from __future__ import annotations

import asyncio
import imaplib
import json
import smtplib
import ssl
from pathlib import Path

import pytest

from mailraft.client import AsyncClient, errors
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.local import ports
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.operator import AdminClient
from mailraft.passwords import hashes as passwords
from mailraft.v1.cluster_pb2 import Node

MESSAGES = 60
DEADLINE_S = 30


def _deliver(address: str, cluster: LocalCluster) -> None:
    host, _, port = address.rpartition(":")
    for number in range(MESSAGES):
        if number == MESSAGES // 3:
            cluster.kill(2)
        with smtplib.LMTP(host, int(port), timeout=DEADLINE_S) as server:
            message = f"Subject: mail {number}\r\n\r\nhello\r\n"
            assert server.sendmail("bob@example.com", ["alice@example.org"], message) == {}


def _read(address: str, certs: Path) -> list[bytes]:
    host, _, port = address.rpartition(":")
    session = ssl.create_default_context(cafile=certs / "ca.pem")
    with imaplib.IMAP4(host, int(port), timeout=DEADLINE_S) as imap:
        imap.starttls(session)
        imap.login("alice", "geheim")
        imap.select("INBOX")
        _, responses = imap.fetch("1:*", "(BODY.PEEK[HEADER.FIELDS (SUBJECT)])")
        return [each[1].split()[-1] for each in responses if isinstance(each, tuple)]


@pytest.mark.timeout(180)
async def test_lmtp_deliveries_are_readable_over_imap(tmp_path: Path) -> None:
    """Every message is stored exactly once, and the login is audited without its password."""
    options = LocalOptions(nodes=3, shards=1, imap_port=0, lmtp_port=0)
    async with LocalCluster(tmp_path / "cluster", options) as cluster:
        await cluster.wait_ready()
        async with cluster.client() as mail:
            await mail.create_account("alice")
            await mail.set_password("alice", passwords.hash_password("geheim"))
        await asyncio.to_thread(_deliver, cluster.lmtp_address, cluster)
        assert cluster.certs_folder is not None
        numbers = await asyncio.to_thread(_read, cluster.imap_address, cluster.certs_folder)
        assert numbers == [b"%d" % number for number in range(MESSAGES)]
        login = json.loads((cluster.folder / "gateway/audit.jsonl").read_text("utf-8"))
        assert (login["outcome"], login["caller"], login["peer"]) == (
            "allowed",
            "alice",
            "127.0.0.1",
        )
        assert "geheim" not in "".join(
            each.read_text("utf-8") for each in cluster.logs_folder.iterdir()
        )


@pytest.mark.timeout(180)
async def test_the_router_finds_the_gateway_without_a_quorum(tmp_path: Path) -> None:
    """A gateway without mail ports serves at once, and is found again by a single node."""
    options = LocalOptions(nodes=3, shards=1, insecure=True, grpc=True)
    async with LocalCluster(tmp_path / "cluster", options) as cluster:
        await cluster.wait_ready()
        async with AsyncClient(cluster.router_address, insecure=True, direct=False) as mail:
            await mail.provision_account("alice", "correct horse battery")
            response = await mail.log_in("Alice", "correct horse battery")
            assert response.user.principal.account_id == "alice"
            cluster.kill(1)
            cluster.kill(2)
            await cluster.restart_router()
            with pytest.raises(errors.BadFieldError):  # Only a gateway validates the request.
                await mail.deliver_to_addresses(b"Subject: lost\r\n\r\n", [])


@pytest.mark.timeout(180)
async def test_a_finalized_directory_serves_after_a_restart(tmp_path: Path) -> None:
    """The router does not keep the feature level that map.json had before the upgrade."""
    options = LocalOptions(nodes=1, insecure=True, grpc=True)
    node = Node(id=1, name="n1", address=f"127.0.0.1:{ports.choose(1)[0]}", weight_milli=1000)
    old_map = mapfile.make([node], 1)
    old_map.feature_level = 5
    mapfile.save(tmp_path / "map.json", old_map)
    (tmp_path / "n1/data").mkdir(parents=True)
    async with LocalCluster(tmp_path, options) as cluster:
        await cluster.wait_ready()
        async with AdminClient(cluster.router_address, cluster.credentials()) as operator:
            await operator.finalize()
    async with LocalCluster(tmp_path, options) as cluster:
        await cluster.wait_ready()
        async with AsyncClient(cluster.router_address, insecure=True, direct=False) as mail:
            await mail.provision_account("alice")
            assert (await mail.resolve_user("alice")).principal.account_id == "alice"
