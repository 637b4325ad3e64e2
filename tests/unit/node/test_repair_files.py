"""A node restores its tables, manifests and logs in place, and knows which of them are lost."""

import errno
import os
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

import pytest
from tests.unit.node.engine.test_restoration import ONE, damage, fill, open_node_store
from tests.unit.node.test_repair import flip

from bad_sectors import BadSectors
from mailraft.node.common.throttle import BackgroundBudget, Throttle
from mailraft.node.engine import keys
from mailraft.node.engine.errors import DiskError, FileDamagedError, NoSpaceError, ReadFailedError
from mailraft.node.engine.files import lost_files, manifest, parity, restoration
from mailraft.node.engine.files.lost_files import LostFile
from mailraft.node.engine.files.repair_counts import RepairCounts
from mailraft.node.repair import files
from mailraft.node.repair.files import (
    LATE_REPORT_S,
    PAUSE_FACTOR,
    RETRY_S_MAX,
    UNREADABLE_S_MAX,
    FileRepairer,
)
from waiting import wait_until


class RepairedStore:
    """A store with its repairer. The groups 1 and 2 each have tables and a blob file."""

    def __init__(self, directory):
        self.directory = directory
        self.database = directory / "db"
        self.now_s = 1_000.0
        self.open()
        for group in (1, 2):
            fill(self.store, group)
            self.store.flush_memtables()
        newest = max(self.store.read_layout(keys.STATE).tables, key=lambda each: each.number)
        self.table = self.database / newest.name
        self.scope = LostFile(newest.name, keys.STATE, 2, 2)
        self.blob_file = max(self.database.glob("*.blob"))
        self.manifest = manifest.find_current(self.database)

    def open(self):
        self.store = open_node_store(self.directory, ONE)
        self.runtime = SimpleNamespace(store=self.store, wait_durable=AsyncMock())
        self.repairer = FileRepairer(self.directory, self.runtime, Throttle(BackgroundBudget()))
        self.repairer.start()
        self.is_open = True

    def close(self, *, is_clean=True):
        if self.is_open:
            self.is_open = False
            self.store.close()
            self.repairer.finish(is_clean=is_clean)

    def report(self, path, error_type=FileDamagedError):
        self.repairer.report(error_type(f"{path} is damaged"))

    async def run_task(self, name, after_s=0.0):
        self.now_s += after_s
        [task] = [each for each in self.repairer.declare_tasks() if each.name == name]
        await task.run_round()

    async def repair(self, after_s=0.0):
        await self.run_task("file repair", after_s)

    def list_suspects(self):
        return [each.scope.name for each in self.repairer.list_suspects()]

    def list_lost(self):
        return [each.scope for each in self.repairer.list_lost()]

    def list_unprotected(self):
        tables = restoration.list_tables(self.database)
        return [each for each in tables if not parity.locate(each).exists()]

    def read_counts(self):
        return {kind: count for kind, count in self.repairer.counts.read().items() if count}

    def slow_down(self, owner, name, duration_s):
        """Return a context in which each call of a function advances the repairer's clock."""
        function = getattr(owner, name)

        def call(*arguments, **options):
            self.now_s += duration_s
            return function(*arguments, **options)

        return patch.object(owner, name, call)


@contextmanager
def open_repaired_store(directory):
    """Yield a store whose repairer has a stopped clock."""
    node = RepairedStore(directory)
    with patch.object(files, "time", SimpleNamespace(monotonic=lambda: node.now_s)):
        try:
            yield node
        finally:
            node.close()


def limit_free_space(free_bytes):
    """Return a context in which the disk seems to have only so much space."""
    return patch("shutil.disk_usage", lambda _: SimpleNamespace(free=free_bytes, total=1 << 40))


@pytest.fixture
async def node(tmp_path):
    """Yield a store whose files all have parity."""
    with open_repaired_store(tmp_path) as opened:
        await opened.run_task("parity")
        yield opened


def flip_with_parity(table):
    """Flip the same bit in a small table and in its parity, which is a copy of it."""
    flip(table, 0)
    flip(parity.locate(table), parity.locate(table).stat().st_size - table.stat().st_size)


def destroy_manifest(node):
    """Flip two bits in the first record of the manifest, and delete its parity."""
    parity.locate(node.manifest).unlink()
    flip(node.manifest, 10)
    flip(node.manifest, 11)


async def test_each_file_is_reported_once(node, monkeypatch):
    """Corruption outweighs failed reads, and a file that no longer exists needs no repair."""
    monkeypatch.setattr(files, "SUSPECTS_MAX", 3)
    node.report("no file")
    node.report("db/900001.sst", ReadFailedError)
    node.report("db/900002.sst", ReadFailedError)
    node.report("db/900002.sst")
    node.report("db/900002.sst", ReadFailedError)
    node.report("db/900003.blob")
    node.report("db/900004.sst")
    assert node.list_suspects() == ["900001.sst", "900002.sst", "900003.blob"]
    assert [each.is_corrupt for each in node.repairer.list_suspects()] == [False, True, True]
    await node.repair()
    assert node.list_suspects() == []
    assert node.read_counts() == {}
    assert not (node.database / "900003.blob").exists()


@pytest.mark.parametrize("how", ["flipped", "removed"])
async def test_a_table_is_restored_in_place(node, how):
    """A deleted table needs no parity, because it is still open."""
    original = node.table.read_bytes()
    if how == "removed":
        parity.locate(node.table).unlink()
    damage(node.table, how)
    node.report(node.table, ReadFailedError)
    await node.repair()
    assert node.table.read_bytes() == original
    assert node.list_suspects() == []
    assert node.store._backend._suspended == set()
    assert node.read_counts() == {"table": 1}
    await node.run_task("parity")
    assert RepairCounts(node.directory).read()["table"] == 1


async def test_a_lost_table_is_not_compacted_until_it_is_intact(node):
    """Only its own groups are lost, and the next start knows the table too."""
    original = node.table.read_bytes()
    flip_with_parity(node.table)
    node.report(node.table, ReadFailedError)
    node.report(node.blob_file)
    await node.repair()
    assert node.list_lost() == lost_files.load(node.database) == [node.scope]
    assert [node.repairer.is_lost(group) for group in (1, 2)] == [False, True]
    assert not node.repairer.is_being_repaired(2)
    assert node.store._backend._suspended == {keys.STATE}
    node.table.write_bytes(original)
    with (
        patch.object(node.store, "suspend_compactions", side_effect=DiskError("a failed write")),
        pytest.raises(DiskError),
    ):
        await node.repair()
    await node.repair()
    assert node.list_suspects() == lost_files.load(node.database) == []
    assert node.store._backend._suspended == set()


async def test_a_corrupt_table_gets_no_parity_and_stays_lost_after_a_restart(node):
    """Parity of the damaged bytes would make the table seem intact."""
    parity.locate(node.table).unlink()
    flip(node.table, 0)
    node.report(node.table)
    await node.repair()
    await node.repairer.finish_check()
    await node.run_task("parity")
    node.close()
    assert node.list_unprotected() == [node.table]
    node.open()
    assert node.store._backend._suspended == {keys.STATE}
    await node.repair()
    assert node.list_lost() == [node.scope]


async def test_a_table_stays_recorded_once_it_has_been_given_up(node):
    """The next start would otherwise find a damage marker alone, and give up the whole store."""
    node.repairer.save_given_up([node.scope])
    destroy_manifest(node)
    node.report(node.manifest)
    await node.repair()
    assert node.list_lost() == [LostFile(node.manifest.name)]
    assert lost_files.load(node.database) == [node.scope]


async def test_an_unreadable_table_is_lost_only_while_its_reads_keep_failing(node, monkeypatch):
    """It is not recorded, because the disk may work again after a restart."""
    parity.locate(node.table).unlink()
    node.report(node.table, ReadFailedError)
    with BadSectors(monkeypatch) as disk:
        disk.add(node.table, 5_000)
        for pause_s in (0, UNREADABLE_S_MAX, RETRY_S_MAX - 1):
            await node.repair(pause_s)
            assert not node.repairer.is_lost(2)
            assert [node.repairer.is_being_repaired(group) for group in (1, 2)] == [False, True]
            assert node.store._backend._suspended == {keys.STATE}
        await node.repair(1)
        assert node.list_lost() == [node.scope]
        assert lost_files.load(node.database) == []
    await node.repair(RETRY_S_MAX)
    assert node.list_suspects() == []


@pytest.mark.parametrize(
    ("error_type", "pause_s", "is_lost"),
    [
        (FileDamagedError, LATE_REPORT_S, False),
        (FileDamagedError, LATE_REPORT_S + 1, True),
        (FileDamagedError, UNREADABLE_S_MAX, False),
        (ReadFailedError, LATE_REPORT_S + 1, False),
    ],
)
async def test_parity_is_distrusted_if_rocksdb_keeps_rejecting_its_table(
    node, error_type, pause_s, is_lost
):
    """A report that overlaps the first check, or that comes much later, proves nothing."""
    node.report(node.table, error_type)
    await node.repair()
    assert node.list_suspects() == []
    await node.repairer.finish_check()
    await node.run_task("parity", pause_s)
    node.report(node.table, error_type)
    await node.repair()
    assert node.list_lost() == [node.scope] * is_lost
    assert node.list_unprotected() == [node.table] * is_lost


async def test_unreadable_parity_is_awaited_until_the_process_fails(node, monkeypatch):
    """The next process would meet the same table in its first compaction."""
    flip(node.table, 0)
    node.report(node.table)
    with BadSectors(monkeypatch) as disk:
        disk.add(parity.locate(node.table), 0)
        await node.repair()
        assert node.repairer.is_being_repaired(2)
        node.close(is_clean=False)
    assert lost_files.load(node.database) == [node.scope]


@pytest.mark.parametrize(
    ("state", "is_clean", "is_lost"),
    [
        ("flipped", False, False),
        ("repaired", False, False),
        ("unexplained", False, True),
        ("unexplained", True, False),
    ],
)
async def test_a_failing_process_examines_its_reported_tables(node, state, is_clean, is_lost):
    """A table that matches its parity is lost, unless a repair explains the report."""
    original = node.table.read_bytes()
    if state != "unexplained":
        flip(node.table, 0)
    if state == "repaired":
        node.report(node.table)
        await node.repair()
    node.report(node.blob_file)
    node.report(node.table)
    node.close(is_clean=is_clean)
    assert node.table.read_bytes() == original
    assert lost_files.load(node.database) == [node.scope] * is_lost
    assert RepairCounts(node.directory).read()["table"] == (state != "unexplained")


@pytest.mark.parametrize("is_clean", [False, True])
async def test_only_a_clean_shutdown_protects_the_last_tables(node, is_clean):
    """After a failure, they may be damaged already."""
    parity.locate(node.table).unlink()
    node.close(is_clean=is_clean)
    assert parity.locate(node.table).exists() == is_clean


async def test_a_damaged_log_is_replaced_once_the_disk_has_space(node):
    """Its contents are in memory, so it never counts as lost. Even an empty log is replaced."""
    path = max(node.database.glob("*.log"))
    node.report(path)
    with patch.object(node.store, "flush_memtables", side_effect=NoSpaceError("the disk is full")):
        await node.repair(UNREADABLE_S_MAX + 1)
    assert node.list_suspects() == [path.name]
    assert node.list_lost() == []
    assert not node.repairer.is_being_repaired(1)
    assert node.store._backend._suspended == set()
    await node.repair(RETRY_S_MAX)
    assert max(node.database.glob("*.log")) > path
    assert node.list_suspects() == []
    assert node.read_counts() == {"wal": 1}


async def test_the_end_of_a_scrub_replaces_discarded_parity_and_the_log(node):
    """The parity counts as one repair, even if a full disk delays it."""
    parity.locate(node.table).unlink()
    await node.run_task("parity")
    assert node.list_unprotected() == [node.table], "an unchanged store is not listed again"
    await node.repairer.finish_check()
    error = OSError(errno.ENOSPC, "the disk is full")
    with (
        patch.object(restoration, "protect_tables", side_effect=error),
        pytest.raises(OSError, match="full"),
    ):
        await node.run_task("parity")
    with limit_free_space(0):
        await node.run_task("parity")
    await node.run_task("parity")
    assert node.list_unprotected() == []
    assert node.read_counts() == {"parity": 1}
    path = max(node.database.glob("*.log"))
    node.store.rewrite_identity()
    await node.repairer.finish_check()
    assert max(node.database.glob("*.log")) > path


async def test_parity_follows_the_tables(node):
    """The parity of a deleted table contains deleted mail. A slow round delays the next one."""
    await node.repairer.finish_check()
    with node.slow_down(restoration, "protect_manifest", 1):
        await node.run_task("parity")
    node.store.compact()
    await node.run_task("parity", PAUSE_FACTOR - 2)
    assert parity.locate(node.table).exists()
    await node.run_task("parity", 1)
    paths = [node.database / name for name in lost_files.describe_tables(node.database)]
    assert node.table not in paths
    assert set(node.database.glob("parity-*")) == set(map(parity.locate, [*paths, node.manifest]))
    assert node.read_counts() == {}


@pytest.mark.parametrize("failing", ["table", "parity"])
async def test_a_table_that_cannot_be_protected_is_reported_if_it_is_unreadable(
    node, monkeypatch, failing
):
    """A failed write of its parity says nothing about the table."""
    parity.locate(node.table).unlink()
    await node.repairer.finish_check()
    failed_write = patch.object(
        restoration, "protect_tables", side_effect=OSError(errno.EIO, "EIO")
    )
    with BadSectors(monkeypatch) as disk, failed_write if failing == "parity" else nullcontext():
        if failing == "table":
            disk.add(node.table, 0)
        await node.run_task("parity")
    assert node.list_suspects() == [node.table.name] * (failing == "table")


async def test_the_watermark_is_copied_twice_after_the_last_write(node):
    """It lags behind the writes, but an idle node must not keep writing the copy."""
    copy = node.database / restoration.WATERMARK_COPY
    node.store.rewrite_identity()
    for is_copied in (True, True, False):
        copy.unlink()
        await node.run_task("parity")
        assert copy.exists() == is_copied


async def test_the_parity_of_a_suspect_manifest_is_not_extended(node):
    """It is extended as soon as the manifest has been verified, whatever else is suspect."""
    protected_bytes = node.manifest.stat().st_size
    node.store.rewrite_identity()
    node.store.flush_memtables()
    flip(node.manifest, 20)
    node.report(node.manifest)
    node.report(node.blob_file)
    await node.run_task("parity")
    assert parity.load(node.manifest).size_bytes == protected_bytes
    await node.repair()
    assert node.list_suspects() == []
    assert node.read_counts() == {"manifest": 1}
    node.report(node.blob_file)
    await node.run_task("parity")
    assert parity.load(node.manifest).size_bytes == node.manifest.stat().st_size > protected_bytes


async def test_a_destroyed_manifest_is_found_and_affects_all_groups(node):
    """The round that would protect it reports it."""
    destroy_manifest(node)
    await node.repairer.finish_check()
    await node.run_task("parity")
    await node.repair()
    assert node.list_lost() == lost_files.load(node.database) == [LostFile(node.manifest.name)]


async def test_an_unreadable_current_is_written_again(node, monkeypatch):
    """Otherwise no parity could be written or deleted."""
    with BadSectors(monkeypatch) as disk:
        disk.add(node.database / "CURRENT", 0)
        await node.run_task("parity")
        assert manifest.find_current(node.database) == node.manifest
    assert node.read_counts() == {"other_file": 1}


async def test_current_is_lost_if_it_could_name_either_of_two_manifests(node):
    """The wrong one would open an earlier state."""
    (node.database / "MANIFEST-900000").touch()
    (node.database / "CURRENT").write_bytes(b"?")
    node.report(node.database / "CURRENT")
    await node.repair()
    assert node.list_lost() == [LostFile("CURRENT")]


async def test_a_deleted_manifest_is_copied_once_the_disk_has_space(node):
    """It is not lost, but RocksDB uses the copy only after a restart."""
    original = node.manifest.read_bytes()
    node.manifest.unlink()
    with limit_free_space(0):
        node.repairer.restore_missing()
    assert node.list_suspects() == [node.manifest.name]
    assert node.repairer.restart_reason == ""
    await node.repair()
    assert node.manifest.read_bytes() == original
    assert node.manifest.name in node.repairer.restart_reason
    assert node.list_suspects() == [node.manifest.name]
    assert node.list_lost() == []
    assert node.repairer.restore_missing() == 1


async def test_a_deleted_log_or_watermark_is_written_again(node):
    """A copy of the log would lack the later writes, so it is replaced instead."""
    path = max(node.database.glob("*.log"))
    path.unlink()
    (node.directory / "watermark").unlink()
    assert node.repairer.restore_missing() == 2
    assert node.list_suspects() == [path.name]
    assert not path.exists()
    node.store._watermark.record(node.store.flush(), force=True)
    assert (node.directory / "watermark").exists()
    assert node.read_counts() == {"other_file": 1}


@pytest.mark.parametrize(("duration_s", "pause_s"), [(1, PAUSE_FACTOR), (10, RETRY_S_MAX)])
async def test_a_changed_directory_is_searched_for_deleted_files(node, duration_s, pause_s):
    """A slow search delays the next one within a limit, and an unchanged directory needs none."""
    # RocksDB deletes its obsolete logs in the background, which changes the directory too.
    await wait_until(lambda: len(list(node.database.glob("*.log"))) == 1)
    os.utime(node.database, (0, 0))
    with node.slow_down(node.repairer, "restore_missing", duration_s):
        await node.run_task("deleted files")
    node.table.unlink()
    await node.run_task("deleted files", pause_s - duration_s - 1)
    assert not node.table.exists()
    os.utime(node.database, (1, 1))
    await node.run_task("deleted files", 1)
    assert node.table.exists()
    assert node.list_suspects() == []
    node.table.unlink()
    os.utime(node.database, (1, 1))
    await node.run_task("deleted files")
    assert not node.table.exists()
