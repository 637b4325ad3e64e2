"""Tests what real clients experience when a destroyed cluster is restored from its backup."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from tests.compat.mail_clients.caching_clients import (
    ACCOUNT,
    JMAP_JAM,
    PASSWORD,
    Getmail,
    JmapJam,
    Mbsync,
    StubService,
    make_message,
)
from tests.system.backup.test_backup import wait_until_archived

import commands
from mailraft.client.ids import RequestIdGenerator
from mailraft.cluster.backup.format.manifest import find_only_cluster
from mailraft.cluster.backup.format.outage_mark import ends_with_outage
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.local import ports
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.passwords import hashes as passwords
from recorded_account import now_ms
from waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not shutil.which("mbsync"), reason="mbsync is not installed"),
]
# The lost messages are so few beside these that a new UIDVALIDITY alone does not stop mbsync.
OLD_MAIL = [f"old-{number:02}" for number in range(30)]


class RestoredSite:
    """Clusters of three nodes that follow each other at the same addresses, and their backup."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._store = directory / "store"
        imap, lmtp, pop3, jmap = ports.choose(4)
        self._options = LocalOptions(
            nodes=3, insecure=True, imap_port=imap, lmtp_port=lmtp, pop3_port=pop3, jmap_port=jmap
        )

    @asynccontextmanager
    async def run_original(self) -> AsyncIterator[LocalCluster]:
        """Yield a cluster whose account has OLD_MAIL, and then destroy it with all its disks."""
        async with LocalCluster(self._directory / "original", self._options) as cluster:
            await cluster.wait_ready()
            async with cluster.client() as client:
                await client.create_account(ACCOUNT)
                await client.set_password(ACCOUNT, passwords.hash_password(PASSWORD))
                # A copy of the mail would close the gap that this message leaves in the IDs.
                [spam] = await client.append(ACCOUNT, [make_message("spam")])
                await client.expunge_messages(ACCOUNT, [spam.message_id])
            await deliver(cluster, *OLD_MAIL)
            yield cluster
            cluster.kill_all_nodes()
        shutil.rmtree(cluster.folder)

    async def create_backup(self, cluster: LocalCluster) -> None:
        """Take a base backup."""
        await commands.run("backup", "create", *self._list_options(cluster))

    @asynccontextmanager
    async def stream_backup(
        self, cluster: LocalCluster, *, outlives_cluster: bool = False
    ) -> AsyncIterator[None]:
        """Run `backup stream`, and kill it once it has archived the writes of the block."""
        log = self._directory / "stream.log"
        stream = commands.BackgroundCommand(log, "backup", "stream", *self._list_options(cluster))
        try:
            await wait_until_archived(self._store, now_ms())
            yield
            await wait_until_archived(self._store, now_ms())
            if outlives_cluster:
                cluster.kill_all_nodes()
                store = DirectoryStore(self._store)
                await wait_until(lambda: ends_with_outage(store, find_only_cluster(store)), 60)
            assert stream.running, log.read_text()
        finally:
            stream.kill()

    @asynccontextmanager
    async def run_restored(self) -> AsyncIterator[LocalCluster]:
        """Yield a new cluster into which the backup has been restored."""
        async with LocalCluster(self._directory / "restored", self._options) as cluster:
            await cluster.wait_ready()
            print(await commands.run("restore", "cluster", *self._list_options(cluster)))
            yield cluster

    def _list_options(self, cluster: LocalCluster) -> list[str]:
        return ["--server", cluster.router_address, "--insecure", "--store", str(self._store)]


async def deliver(cluster: LocalCluster, *subjects: str) -> None:
    """Deliver a message for each subject."""
    async with cluster.client(deadline_s=60) as client:
        for subject in subjects:
            await client.deliver(make_message(subject), [ACCOUNT])


@pytest.mark.skipif(not shutil.which("getmail"), reason="getmail is not installed")
@pytest.mark.skipif(not JMAP_JAM.exists(), reason="`make mail-clients` installs jmap-jam with npm")
async def test_clients_continue_and_download_nothing_again(tmp_path: Path) -> None:
    """After the restore, mbsync, getmail, a JMAP client and a gRPC service fetch only new mail.

    The service's saved IDs name the same messages, and its retried delivery is stored once.
    """
    site = RestoredSite(tmp_path)
    mbsync = Mbsync(tmp_path / "mbsync")
    service = StubService()
    clients = {
        "mbsync": mbsync,
        "getmail over IMAP": Getmail(tmp_path / "getmail-imap", "IMAP"),
        "getmail over POP3": Getmail(tmp_path / "getmail-pop3", "POP3"),
        "jmap-jam": JmapJam(tmp_path / "jmap"),
        "gRPC stub": service,
    }

    async def expect_downloads(cluster: LocalCluster, *subjects: str) -> None:
        downloads = {name: await each.synchronize(cluster) for name, each in clients.items()}
        assert downloads == {name: list(subjects) for name in clients}

    request_id = RequestIdGenerator().next()
    async with site.run_original() as cluster, site.stream_backup(cluster, outlives_cluster=True):
        await expect_downloads(cluster, *OLD_MAIL)
        # Only the archived log has this message.
        retried_id = await service.deliver(cluster, "retried", request_id)
        await expect_downloads(cluster, "retried")
    async with site.run_restored() as cluster:
        await expect_downloads(cluster)
        for message_id, subject in service.subjects.items():
            assert await service.fetch_subject(cluster, message_id) == subject
        assert await service.deliver(cluster, "retried", request_id) == retried_id
        await deliver(cluster, "new")
        await expect_downloads(cluster, "new")
    assert sorted(mbsync.read_maildir().values()) == ["new", *OLD_MAIL, "retried"]


@pytest.mark.parametrize("has_log", [False, True], ids=["base backup", "interrupted stream"])
async def test_mbsync_keeps_the_mail_that_the_backup_lacks(tmp_path: Path, has_log: bool) -> None:
    """An mbsync that has the last copy of a message stops, and one without lost mail continues."""
    site = RestoredSite(tmp_path)
    ahead = Mbsync(tmp_path / "ahead")
    behind = Mbsync(tmp_path / "behind")
    async with site.run_original() as cluster:
        if has_log:
            async with site.stream_backup(cluster):
                assert await behind.synchronize(cluster) == OLD_MAIL
        else:
            await site.create_backup(cluster)
            assert await behind.synchronize(cluster) == OLD_MAIL
        await deliver(cluster, "lost-1", "lost-2")
        assert await ahead.synchronize(cluster) == ["lost-1", "lost-2", *OLD_MAIL]
    before = ahead.read_maildir()
    async with site.run_restored() as cluster:
        # The new messages must not make the client believe that its lost ones were expunged.
        for subjects in ([], ["new-1"], ["new-2", "new-3"]):
            await deliver(cluster, *subjects)
            assert await behind.synchronize(cluster) == subjects
            process = await ahead.run(cluster)
            assert ahead.read_maildir() == before
            assert process.returncode != 0
            assert "UID FETCH" in process.stderr, process.stderr
