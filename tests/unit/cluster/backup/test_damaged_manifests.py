"""Tests that the intact backups of a store remain usable if a manifest is damaged."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import pytest
from typer.testing import CliRunner

from backed_up_shard import CLUSTER, GROUP, START_MS, BackedUpShard, ShardNodes
from mailraft.cluster.backup.create import create, find_parent
from mailraft.cluster.backup.format.archive import LogArchive
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.manifest import list_backups, list_intact_backups
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.prune import prune
from mailraft.cluster.backup.restoring import restore
from mailraft.cluster.backup.restoring.archived_log import LogAfterBackup
from mailraft.cluster.backup.restoring.base_backups import NotArchivedError
from mailraft.cluster.backup.restoring.replay import reconstruct_shard
from mailraft.cluster.backup.stream import BackupSchedule, LogArchiver
from mailraft.cluster.cli import app
from mailraft.wire.credentials import Insecure
from three_nodes import run_three_nodes


def make_store(directory: Path, *damaged_ids: str) -> DirectoryStore:
    """Return a store with two backups, and with the log of one delivery between them."""
    store = DirectoryStore(directory / "store", create=True)
    shard = BackedUpShard(directory / "shard")
    shard.create("alice")
    first = shard.backup(store, "b-1")
    shard.deliver("alice", b"Subject: 1\r\n\r\n", 10)
    shard.archive(LogArchive(store, CLUSTER), shard.index - 1, shard.index, 20)
    shard.backup(store, "b-2", first, begun_ms=30)
    shard.close()
    for each in damaged_ids:
        name = f"clusters/{CLUSTER}/backups/{each}"
        store.put(name, store.get(name)[:-1])
    return store


@pytest.mark.slow
@pytest.mark.parametrize(
    ("damaged", "backup", "at_ms"), [("b-1", "", None), ("b-2", "b-1", START_MS + 15)]
)
async def test_restores_report_a_skipped_manifest(
    tmp_path: Path, damaged: str, backup: str, at_ms: int | None
) -> None:
    """A cluster and an account are restored from the intact backup, with a note."""
    store = make_store(tmp_path, damaged)
    assert restore.read_settings(store, CLUSTER, backup=backup) is None
    async with (
        run_three_nodes(tmp_path / "nodes") as cluster,
        cluster.client() as client,
        BackupNodeClient(cluster.map, Insecure()) as nodes,
    ):
        target = restore.RestoreTarget(client, nodes)
        for result in (
            await restore.restore_cluster(store, CLUSTER, target, backup=backup),
            await restore.restore_account(store, CLUSTER, target, "alice", at_ms=at_ms, into="bob"),
        ):
            [note] = result.notes
            assert result.appended == 1
            assert f"{damaged} is damaged" in note


@pytest.mark.parametrize(
    ("damaged", "backup", "at_ms", "error"),
    [
        (["b-2"], "", None, DamagedBackupError),
        (["b-2"], "b-2", None, DamagedBackupError),
        (["b-1", "b-2"], "", START_MS, DamagedBackupError),
        (["b-2"], "", START_MS + 30, NotArchivedError),
        (["b-1"], "", START_MS, NotArchivedError),
    ],
)
def test_no_other_state_replaces_the_requested_one(
    tmp_path: Path, damaged: list[str], backup: str, at_ms: int | None, error: type[Exception]
) -> None:
    """A restore that may need the damaged manifest fails, and names it."""
    store = make_store(tmp_path, *damaged)
    with (
        pytest.raises(error, match=f"{damaged[-1]} is damaged"),
        reconstruct_shard(store, CLUSTER, GROUP, at_ms, backup=backup),
    ):
        pass


def test_list_shows_the_intact_backups(tmp_path: Path) -> None:
    """`backup list` shows the intact backups, names the damaged one, and exits with status 1."""
    make_store(tmp_path, "b-2")
    result = CliRunner().invoke(app, ["backup", "list", f"--store={tmp_path}/store", "-o", "json"])
    assert [each["id"] for each in json.loads(result.stdout)["backups"]] == ["b-1"]
    assert result.exit_code == 1
    assert "b-2 is damaged" in result.stderr


@pytest.mark.parametrize(("damaged", "expected"), [("b-1", "b-2"), ("b-2", None)])
def test_only_the_newest_backup_is_a_parent(tmp_path: Path, damaged, expected) -> None:
    """A new backup is a full one if the newest manifest is damaged."""
    store = make_store(tmp_path, damaged)
    parent = find_parent(store, *list_intact_backups(store, CLUSTER))
    assert (parent and parent.id) == expected


async def test_the_stream_continues_and_prunes_nothing(tmp_path: Path, caplog) -> None:
    """New mail is backed up and archived, and pruning resumes when the manifest is deleted."""
    store = DirectoryStore(tmp_path / "store", create=True)
    with closing(BackedUpShard(tmp_path / "shard")) as shard:
        shard.create("alice")
        nodes = ShardNodes(shard)
        damaged = await create(nodes, store)
        store.put(damaged.name, store.get(damaged.name)[:-1])
        shard.deliver("alice", b"Subject: 1\r\n\r\n", 10)
        archiver = LogArchiver(
            nodes, store, lambda: create(nodes, store), schedule=BackupSchedule(keep=1), segment_s=0
        )
        await archiver.begin()
        shard.deliver("alice", b"Subject: 2\r\n\r\n", 20)
        await archiver.step()
        assert f"nothing was pruned: {damaged.name}" in caplog.text
        assert all(store.has(each.name) for each in damaged.chunks())

        store.delete(damaged.name)
        prune(store, CLUSTER, 1)
        [newest] = list_backups(store)
        assert all(store.has(each.name) for each in newest.chunks())
        assert [each.index for each in LogAfterBackup(store, newest, GROUP)] == [shard.index]
