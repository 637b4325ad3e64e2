"""Tests of the `mailraft backup` commands that need no cluster, and of their argument errors."""

from __future__ import annotations

import json
import socket
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from backed_up_shard import CLUSTER, GROUP, START_MS, BackedUpShard
from mailraft.cluster.backup.format.archive import ArchivePosition, LogArchive
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.manifest import list_backups
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.restoring.restore import read_revocations, read_settings
from mailraft.cluster.cli import app
from mailraft.cluster.cli.quantities import parse_time_ms


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Return the directory of a store with two backups and one log segment."""
    store = DirectoryStore(tmp_path / "store", create=True)
    shard = BackedUpShard(tmp_path / "engine")
    shard.create("alice")
    first = shard.backup(store, "b-1")
    shard.deliver("alice", b"Subject: 1\r\n\r\n")
    shard.archive(LogArchive(store, CLUSTER), shard.index - 1, shard.index, 0)
    shard.backup(store, "b-2", first)
    LogArchive(store, CLUSTER).add({}, {GROUP: ArchivePosition(shard.index, START_MS)})
    shard.close()
    return tmp_path / "store"


def run(*arguments: str) -> Result:
    """Run a CLI command in this process."""
    return CliRunner().invoke(app, arguments)


def test_list_shows_backups_and_the_end_of_the_archive(directory: Path) -> None:
    """`backup list` shows the backups and how far the log is archived, as a table and as JSON."""
    result = run("backup", "list", "--store", str(directory))
    lines = result.stdout.splitlines()
    assert [line.split()[0] for line in lines] == ["BACKUP", "b-1", "b-2", "restorable", "archived"]
    assert lines[-1] == "archived until 2027-01-15T08:00:00Z"
    reported = json.loads(run("backup", "list", "--store", str(directory), "-o", "json").stdout)
    assert [each["parent"] for each in reported["backups"]] == ["", "b-1"]
    assert reported["archived_until_ms"] == START_MS


@pytest.mark.slow
def test_verify_exits_with_1_for_damage(directory: Path) -> None:
    """`backup verify` prints each problem on standard error and exits with status 1."""
    result = run("backup", "verify", "--store", str(directory))
    assert (result.exit_code, result.stdout[:24]) == (0, "OK backups=2 shards=2 ro")
    chunk = next(path for path in (directory / "chunks").rglob("*") if path.is_file())
    chunk.write_bytes(chunk.read_bytes()[:-1])
    result = run("backup", "verify", "--store", str(directory))
    assert (result.exit_code, result.stdout.split()[0]) == (1, "DAMAGED")
    assert f"chunks/{chunk.parent.name}/{chunk.name} is damaged" in result.stderr
    reported = json.loads(run("backup", "verify", "--store", str(directory), "-o", "json").stdout)
    assert reported["problems"]
    assert run("backup", "verify", "b-3", "--store", str(directory)).exit_code != 0


def test_prune_supports_a_dry_run(directory: Path) -> None:
    """`backup prune --dry-run` reports what would be removed and changes nothing."""
    before = sorted(directory.rglob("*"))
    result = run("backup", "prune", "--keep", "1", "--dry-run", "--store", str(directory))
    assert result.stdout.startswith("dry run: removed backups=1 ")
    assert [path for path in sorted(directory.rglob("*")) if path.name != ".lock"] == before
    result = run("backup", "prune", "--keep", "1", "--store", str(directory))
    assert result.stdout.startswith("removed backups=1 ")
    assert run("backup", "verify", "--store", str(directory)).exit_code == 0


def test_a_wrong_store_or_time_is_a_usage_error(tmp_path: Path) -> None:
    """An invalid --store or --at exits with status 2 and a hint."""
    result = run("backup", "list", "--store", str(tmp_path / "nowhere"))
    assert (result.exit_code, "NO_BACKUP_STORE" in result.stderr) == (2, True)
    result = run("restore", "account", "alice", "--at", "yesterday", "--store", str(tmp_path))
    assert (result.exit_code, "2026-11-24T12:00:00Z" in result.stderr) == (2, True)


@pytest.mark.parametrize(
    "arguments",
    ["", "a b", "--all", "a --all --before-recovery", "--all --before-recovery --into c"],
)
def test_only_lost_mail_is_restored_to_many_accounts(tmp_path: Path, arguments: str) -> None:
    """No mistyped command rolls back several accounts, or merges them into one."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        server = f"--server=127.0.0.1:{unused.getsockname()[1]}"
        options = (f"--store={tmp_path}", server, "--insecure")
        result = run("restore", "account", *arguments.split(), *options)
    assert result.exit_code == 2
    assert "--all" in result.stderr or "several accounts" in result.stderr


def test_a_time_without_a_zone_is_utc() -> None:
    """A time without a zone is parsed as UTC, the zone in which `backup list` prints times."""
    assert parse_time_ms("2027-01-15T08:00:00Z") == START_MS
    assert parse_time_ms("2027-01-15T08:00:00") == START_MS
    assert parse_time_ms("2027-01-15T09:00:00.001+01:00") == START_MS + 1


def test_cluster_settings_come_from_the_selected_backup(directory: Path) -> None:
    """Settings come from the named backup or the newest before the time; unknown fields are
    ignored.
    """
    store = DirectoryStore(directory)
    base = list_backups(store, CLUSTER)[-1]
    wanted = {"replicasPerShard": 5, "undeleteWindowMs": "1000", "etag": "s7", "ofLater": True}
    for name, begun_ms, settings in (("b-3", 3_000, wanted), ("b-4", 4_000, {})):
        later = replace(base, id=name, began_ms=begun_ms, settings=settings)
        store.put(later.name, later.encode())
    reported = read_settings(store, CLUSTER, at_ms=3_000)
    assert reported is not None
    assert (reported.replicas_per_shard, reported.undelete_window_ms, reported.etag) == (
        5,
        1_000,
        "",
    )
    assert read_settings(store, CLUSTER, backup="b-3") == reported
    assert read_settings(store, CLUSTER, at_ms=10) is None
    assert read_revocations(store, CLUSTER) == []
    revoked = base.cluster_map | {"revocations": [{"serial": "1f", "ofLater": True}]}
    later = replace(base, id="b-5", began_ms=5_000, settings=wanted, cluster_map=revoked)
    store.put(later.name, later.encode())
    assert read_settings(store, CLUSTER) == reported
    assert read_settings(store, CLUSTER, backup="b-4") is None
    assert [each.serial for each in read_revocations(store, CLUSTER)] == ["1f"]
    store.put(later.name, b"damaged")
    with pytest.raises(DamagedBackupError):
        read_settings(store, CLUSTER, backup="b-5")
