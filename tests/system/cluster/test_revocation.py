"""Revokes certificates in clusters of real processes, which then restart or are restored."""

from __future__ import annotations

import asyncio
import shutil
import smtplib
from pathlib import Path

import pytest

import commands
from hostile_ports import create_tls_context
from leaked_keys import (
    DEADLINE_S,
    REVOKED,
    call,
    copy_credentials,
    read_until_error,
    wait_for_outcome,
    watch_map,
)
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.certs import authority, revocation_file
from mailraft.wire.credentials import Credentials
from mailraft.wire.server.access import Role
from meta_log import wait_for_meta_log
from peer_ports import encode_hello, greet, wait_until_cut_off, wait_until_framed

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("processes"), pytest.mark.timeout(240)]


def deliver(address: str) -> int:
    """Deliver a message over LMTP, and return the code of the deciding reply."""
    host, _, port = address.rpartition(":")
    with smtplib.LMTP(host, int(port), timeout=DEADLINE_S) as lmtp:
        try:
            lmtp.sendmail("bob@example.org", ["alice@example.org"], b"Subject: hello\r\n\r\n")
        except smtplib.SMTPRecipientsRefused as error:
            return error.recipients["alice@example.org"][0]
        except smtplib.SMTPResponseException as error:
            return error.smtp_code
    return 250


async def test_a_leaked_certificate_is_refused_everywhere(tmp_path: Path) -> None:
    """Every server refuses it, also a node that restarts alone. A revoked gateway defers mail, a
    revoked node is cut off, and both return with new certificates and without a restart.
    """
    async with LocalCluster(tmp_path / "cluster", LocalOptions(shards=1, lmtp_port=0)) as cluster:
        await cluster.wait_ready()
        await wait_until_framed(cluster)
        certs = cluster.certs_folder
        gateway_address = cluster._get_extra_address("gateway", "grpc_address")
        assert certs is not None
        options = commands.build_connection_options(cluster)
        async with cluster.client() as client:
            await client.create_account("alice@example.org")
        authority.issue(certs, "webmail", Role.SERVICE)
        leaked = Credentials(certs, "webmail")
        async with (
            watch_map(cluster.router_address, leaked) as at_router,
            watch_map(gateway_address, leaked) as at_gateway,
        ):
            result = await commands.run_json("certs", "revoke", "webmail", *options)
            assert result["unconfirmed_nodes"] == []
            for node in cluster.nodes:
                assert await call(cluster.address_of(node), leaked) == REVOKED
            for stream in (at_router, at_gateway):
                assert (await read_until_error(stream)).name == REVOKED

        assert await asyncio.to_thread(deliver, cluster.lmtp_address) == 250
        await commands.run("certs", "revoke", "gateway", *options)
        assert await asyncio.to_thread(deliver, cluster.lmtp_address) // 100 == 4
        authority.issue(certs, "gateway", Role.GATEWAY)

        node_key = copy_credentials(certs, "node-3", tmp_path / "node-key")
        # The undo must work through the very node that no longer receives the map.
        at_node = ("--server", cluster.address_of(3), "--certs", str(certs))
        await commands.run("certs", "revoke", "node-3", *at_node)
        await wait_until_cut_off(cluster, 3)
        await commands.run("certs", "revoke", "auditor", *at_node)
        assert len(await commands.run_json("certs", "revocations", *at_node)) == 4
        await commands.run("certs", "unrevoke", "node-3", *at_node)
        await wait_until_framed(cluster)
        result = await commands.run_json("certs", "revoke", "node-3", *options)
        assert result["refused_nodes"] == ["n3"]
        await wait_until_cut_off(cluster, 3)
        assert "no quorum" in await commands.run("certs", "revoke", "node-2", *options, expect=1)
        async with asyncio.timeout(DEADLINE_S):
            while await asyncio.to_thread(deliver, cluster.lmtp_address) != 250:  # noqa: ASYNC110
                await asyncio.sleep(0.2)
        authority.issue(certs, "node-3", Role.NODE)
        await wait_until_framed(cluster)
        hello = encode_hello(cluster.map.cluster_id, 3, 1)
        tls = create_tls_context(Path(node_key.directory), "node-3")
        assert "has been revoked" in await greet(cluster.peer_address(1), tls, hello)

        cluster.kill_all_nodes()
        cluster.start(1)
        assert await call(cluster.address_of(1), leaked) == REVOKED


async def test_a_restore_keeps_the_revocations(tmp_path: Path) -> None:
    """One comes from the newest backup although an older one is restored, and one only from the
    operator's directory.
    """
    store = ("--store", str(tmp_path / "store"))
    names = ("in-backup", "in-directory")
    async with LocalCluster(tmp_path / "lost", LocalOptions(nodes=1, shards=1)) as lost:
        await lost.wait_ready()
        certs = lost.certs_folder
        assert certs is not None
        options = commands.build_connection_options(lost)
        for name in names:
            authority.issue(certs, name, Role.SERVICE)
        first = await commands.run_json("backup", "create", *store, *options)
        await commands.run("certs", "revoke", "in-backup", *options)
        await commands.run("backup", "create", *store, *options)
        await commands.run("certs", "revoke", "in-directory", *options)
    revocation_file.write(certs, revocation_file.read(certs)[1:])
    shutil.copytree(certs, tmp_path / "new" / "certs")
    async with LocalCluster(tmp_path / "new", LocalOptions(nodes=1, shards=1)) as new:
        await new.wait_ready()
        options = (*commands.build_connection_options(new), "--backup", first["id"])
        assert (await commands.run_json("restore", "cluster", *store, *options))["revocations"] == 2
        for name in names:
            await wait_for_outcome(new.router_address, Credentials(certs, name), REVOKED)


async def test_a_forced_recovery_keeps_the_revocations(cluster: LocalCluster) -> None:
    """The only surviving node was down during the revocation."""
    certs = cluster.certs_folder
    assert certs is not None
    authority.issue(certs, "webmail", Role.SERVICE)
    leaked = Credentials(certs, "webmail")
    await wait_for_meta_log(cluster)
    cluster.kill(3)
    options = commands.build_connection_options(cluster)
    result = await commands.run_json("certs", "revoke", "webmail", *options)
    assert result["unconfirmed_nodes"] == ["n3"]
    cluster.kill(1)
    cluster.kill(2)
    cluster.start(3)
    assert await call(cluster.address_of(3), leaked) == "OK"
    options = ("--server", cluster.address_of(3), "--certs", str(certs))
    await commands.run("unsafe", "recover", *options, stdin="give up n1 n2\n")
    await wait_for_outcome(cluster.address_of(3), leaked, REVOKED)
