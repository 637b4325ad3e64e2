"""Tests of encrypted backups in the bucket of a real server. The nodes run in this process."""

from __future__ import annotations

import asyncio
import json
import random
import shutil
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

import commands
from backed_up_shard import CLUSTER, BackedUpShard, take_backup
from churned_store import ChurnedStore
from mailraft.client import AsyncClient
from mailraft.client.options import Consistency
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.manifest import list_backups
from mailraft.cluster.backup.format.store import StoreUnavailableError
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.prune import prune
from mailraft.cluster.backup.restoring.restore import (
    RestoreTarget,
    restore_account,
    restore_cluster,
)
from mailraft.cluster.backup.stores import lease
from mailraft.cluster.backup.stores.key_file import create_key_file
from mailraft.cluster.backup.stores.opening import open_backup_store
from mailraft.cluster.backup.stream import LogArchiver
from mailraft.cluster.backup.verify import verify
from mailraft.cluster.cli.backup.backup import app
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.objects import s3 as object_storage
from mailraft.wire.credentials import Insecure
from s3_providers import S3Server, run_s3_server
from seaweedfs import BUCKET
from three_nodes import run_three_nodes

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(400)]

URL, ACCOUNT, SUBJECT = f"s3://{BUCKET}/mail/site-1", "alice-confidential", b"quarterly figures"


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Server]:
    """Yield a running S3 server with an empty bucket."""
    with run_s3_server(tmp_path / "s3", monkeypatch) as running:
        yield running


@pytest.fixture
def key_file(tmp_path: Path) -> Path:
    """Return a new key file."""
    create_key_file(tmp_path / "backup.key")
    return tmp_path / "backup.key"


def build_message(number: int, size_bytes: int = 2_000) -> bytes:
    """Return a message whose body cannot be compressed, so it would be visible in plaintext."""
    return b"Subject: %s %d\r\n\r\n" % (SUBJECT, number) + random.Random(number).randbytes(
        size_bytes
    )


async def read_messages(client: AsyncClient, account: str) -> list[bytes]:
    """Return the messages of an account, sorted."""
    messages = client.iter_messages(account, consistency=Consistency.LINEARIZABLE)
    return sorted([await client.fetch_body(account, each.id) async for each in messages])


async def run_command(*arguments: str | Path) -> Result:
    """Run a `mailraft backup` command that needs no cluster in this process."""
    return await asyncio.to_thread(CliRunner().invoke, app, [*map(str, arguments), "-o", "json"])


async def test_a_destroyed_cluster_is_restored_from_the_bucket(
    server: S3Server, key_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The bucket and the key suffice for a restore, and the bucket alone reveals no mail."""
    messages = [build_message(number) for number in range(3)]
    options = ("--store", URL, "--key-file", key_file)
    store = open_backup_store(URL, key_file, create=True)
    async with (
        run_three_nodes(tmp_path / "old") as old,
        old.client() as client,
        BackupNodeClient(old.map, Insecure()) as nodes,
    ):
        await client.create_account(ACCOUNT)
        await client.deliver(messages[0], to=[ACCOUNT])
        archiver = LogArchiver(nodes, store, lambda: create(nodes, store), segment_s=0)
        await archiver.begin()
        await client.deliver(messages[1], to=[ACCOUNT])
        await archiver.step()
        await create(nodes, store)
        await client.deliver(messages[2], to=[ACCOUNT])
        await archiver.step()
        cluster_id = old.map.cluster_id
        await restore_account(store, cluster_id, RestoreTarget(client, nodes), ACCOUNT, into="copy")
        assert await read_messages(client, "copy") == sorted(messages)
    shutil.rmtree(tmp_path / "old")

    pruned = await run_command("prune", "--keep", "1", *options)
    assert len(json.loads(pruned.stdout)["backups"]) == 1
    verified = json.loads((await run_command("verify", *options)).stdout)
    assert (verified["backups"], verified["problems"]) == (1, [])
    bucket = server.open("mail/site-1")
    stored = b"".join(name.encode() + bucket.get(name).data for name, _ in bucket.list(""))
    hashes = [each.sha256.encode() for each in list_backups(store)[0].chunks()]
    secrets = [ACCOUNT.encode(), SUBJECT, b"mailraft-backup", *hashes]
    assert [each for each in secrets + [raw[-40:] for raw in messages] if each in stored] == []

    async with run_three_nodes(tmp_path / "new") as new, new.client() as client:
        async with BackupNodeClient(new.map, Insecure()) as nodes:
            reopened = open_backup_store(URL, key_file)
            await restore_cluster(reopened, cluster_id, RestoreTarget(client, nodes))
        assert await read_messages(client, ACCOUNT) == sorted(messages)

    assert "BACKUP_KEY" in (await run_command("verify", "--store", URL)).stderr
    assert "NO_BACKUP_STORE" in (await run_command("list", "--store", "s3://typo")).stderr
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    assert "SignatureDoesNotMatch" in (await run_command("list", *options)).stderr


@pytest.mark.usefixtures("server")
async def test_every_command_accepts_a_bucket(key_file: Path, tmp_path: Path) -> None:
    """Real processes back up to a bucket, and restore an account and a destroyed cluster."""
    messages = [build_message(number) for number in range(2)]
    store = ("--store", URL, "--key-file", str(key_file))
    async with LocalCluster(tmp_path / "old", LocalOptions(nodes=1, shards=2)) as old:
        await old.wait_ready()
        options = (*commands.build_connection_options(old), *store)
        async with old.client(deadline_s=30) as client:
            await client.create_account(ACCOUNT)
            await client.deliver(messages[0], to=[ACCOUNT])
            assert "all bodies" in await commands.run("backup", "create", "--dry-run", *options)
            await commands.run("backup", "create", *options)
            await client.deliver(messages[1], to=[ACCOUNT])
            await commands.run("backup", "stream", "--for", "5", *options)
            await commands.run("restore", "account", ACCOUNT, "--into", "copy", *options)
            assert await read_messages(client, "copy") == sorted(messages)
    shutil.rmtree(tmp_path / "old")
    async with LocalCluster(tmp_path / "new", LocalOptions(nodes=1, shards=1)) as new:
        await new.wait_ready()
        await commands.run("restore", "cluster", *commands.build_connection_options(new), *store)
        async with new.client(deadline_s=30) as client:
            assert await read_messages(client, ACCOUNT) == sorted(messages)


async def test_the_bucket_is_killed_during_a_backup(
    server: S3Server, key_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A backup outlasts a short outage. After a long one it fails, and leaves no partial backup."""
    store = open_backup_store(URL, key_file, create=True)
    killed = asyncio.Event()

    def kill_once(_: int) -> None:
        if not killed.is_set():
            server.kill()
            killed.set()

    async with (
        run_three_nodes(tmp_path / "nodes") as cluster,
        cluster.client() as client,
        BackupNodeClient(cluster.map, Insecure()) as nodes,
    ):
        await client.create_account(ACCOUNT)
        for number in range(12):
            await client.deliver(build_message(number, 500_000), to=[ACCOUNT])
        backup = asyncio.create_task(create(nodes, store, on_progress=kill_once))
        await killed.wait()
        await asyncio.to_thread(server.start)
        first = await backup

        killed.clear()
        with monkeypatch.context() as patch:
            patch.setattr(object_storage, "RETRY_S_MAX", 0)
            patch.setattr(lease, "LEASE_S", 0.001)
            with pytest.raises(StoreUnavailableError):
                await create(nodes, store, full=True, on_progress=kill_once)
        await asyncio.to_thread(server.start)
        assert list_backups(store) == [first]
        await create(nodes, store)
    prune(store, first.cluster_id, 1)
    result = verify(store, first.cluster_id)
    assert (result.backups, result.problems) == (2, [])  # The failed backup reserves its parent.


@pytest.mark.usefixtures("server")
def test_requests_per_thousand_mails(
    key_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A backup needs one request per chunk and a fixed number of others, not one per message."""
    requests = Counter[str]()
    retry = object_storage.S3Bucket._retry

    def count(self: Any, request: Callable[[], Any]) -> Any:
        requests[phase] += 1
        return retry(self, request)

    phase = "opening a new store"
    monkeypatch.setattr(object_storage.S3Bucket, "_retry", count)
    store = open_backup_store(URL, key_file, create=True)
    with closing(BackedUpShard(tmp_path / "engine")) as shard:
        shard.create(ACCOUNT)
        for start, phase in ((0, "full backup"), (1000, "incremental backup")):
            for number in range(start, start + 1000):
                shard.deliver(ACCOUNT, build_message(number, 20_000))
            print(f"\n{phase}: {take_backup(shard, store).new_bytes} new bytes")
        phase = "backup without new mail"
        take_backup(shard, store)
    phase = "prune"
    prune(store, CLUSTER, 1)
    print(dict(requests))
    assert max(requests.values()) < 100


@pytest.mark.usefixtures("server")
def test_a_prune_compacts_the_chunks_in_a_bucket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server accepts the conditional writes that switch both backups to the new chunk."""
    with closing(ChurnedStore(tmp_path, monkeypatch, "bucket")) as site:
        site.store = open_backup_store(URL, site.key_file, create=True)
        site.deliver(10)
        site.back_up()
        for number in (1, 2):
            site.delete([number])
            site.back_up()
        assert site.prune(2).compacted_chunks == 1
        assert site.search_files() == set(range(2, 11))
        assert verify(site.store, CLUSTER, scratch_directory=tmp_path).problems == []
