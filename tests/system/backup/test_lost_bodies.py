"""Tests the backup service, with its own role, on real nodes that all lose the same bodies."""

from __future__ import annotations

import asyncio
import json
import random
from pathlib import Path

import pytest
from tests.system.runbooks.conftest import RunbookSite, start_site

import commands
from mailraft.cluster.backup.format.manifest import list_backups
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions


def make_message(subject: str) -> bytes:
    """Return a message that cannot be compressed, so that its bytes appear in a blob file."""
    return f"Subject: {subject}\r\n\r\n".encode() + random.Random(subject).randbytes(20_000)


async def damage_everywhere(cluster: LocalCluster, messages: list[bytes]) -> None:
    """Restart all nodes, and flip a bit in each stored copy of the messages meanwhile."""
    for node in cluster.nodes:
        cluster.terminate(node)
    for node in cluster.nodes:
        assert await cluster.stopped(node)
        flipped = 0
        for path in cluster.data_folder(node).glob("db/*.blob"):
            data = bytearray(path.read_bytes())
            for message in messages:
                if (offset := data.find(message[10_000:10_100])) >= 0:
                    data[offset] ^= 1
                    flipped += 1
            path.write_bytes(data)
        assert flipped == len(messages)
    for node in cluster.nodes:
        cluster.start(node)
    await cluster.wait_ready()


async def list_lost_subjects(site: RunbookSite) -> list[str]:
    """Run `check repair`, which must fail, and return the subjects that it names."""
    [lost] = json.loads(await site.mailraft("check", "repair", "-o", "json", expect=1))["lost"]
    return [each["subject"] for each in lost["references"]]


@pytest.mark.timeout(400)
async def test_the_service_restores_what_it_has(tmp_path: Path) -> None:
    """One body returns from the store. The other was never archived, and does not stop backups."""
    saved = make_message("saved")
    unsaved = make_message("unsaved")
    async with start_site(tmp_path, LocalOptions(nodes=3, shards=1)) as site:
        cluster = site.cluster
        certs = site.operator_directory / "certs"
        for role in ("backup", "auditor"):
            await commands.run("certs", "issue", f"{role}-1", "--role", role, "--dir", str(certs))

        def connect_as(role: str) -> tuple[str, ...]:
            return ("--server", cluster.router_address, "--certs", str(certs / f"{role}-1.pem"))

        backup_options = ("--store", str(site.store), *connect_as("backup"))
        async with cluster.client(deadline_s=30) as client:
            await client.create_account("alice")
            [stored] = (await client.deliver(saved, to=["alice"])).recipients
            await commands.run("backup", "create", *backup_options)
            await client.deliver(unsaved, to=["alice"])
        await site.mailraft("check", "hash")  # Every replica now has both messages.
        await damage_everywhere(cluster, [saved, unsaved])
        assert await list_lost_subjects(site) == ["saved", "unsaved"]
        await site.wait_for_alarm("damaged/")
        assert "n1 has lost 2 message bodies of s1" in await site.mailraft(
            "cluster", "status", expect=3
        )
        audited = await commands.run(
            "check", "repair", "--dry-run", *connect_as("auditor"), expect=1
        )
        assert "only the role operator may list them" in audited
        assert "alice" not in audited
        service = commands.BackgroundCommand(
            tmp_path / "stream.log", "backup", "stream", *backup_options
        )
        try:
            while "omitted=1" not in service.log.read_text():
                assert service.running, service.log.read_text()
                await asyncio.sleep(0.2)
        finally:
            service.kill()
        assert await list_lost_subjects(site) == ["unsaved"]
        assert list_backups(DirectoryStore(site.store))[-1].omitted_bodies == 1
        async with cluster.client(deadline_s=30) as client:
            assert await client.fetch_body("alice", stored.message_id) == saved
