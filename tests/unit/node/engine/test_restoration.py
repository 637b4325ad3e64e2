"""A store with damaged files opens with its data, and gives up only what cannot be restored."""

from __future__ import annotations

import errno
import os
import shutil
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest

from bad_sectors import BadSectors
from mailraft.internal.v1 import repair_pb2
from mailraft.node.common.interfaces import (
    AppendEntries,
    ApplyWrite,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    Put,
    SaveHardState,
    replica_id,
)
from mailraft.node.common.throttle import BackgroundBudget, Throttle
from mailraft.node.engine import keys, log_blocks
from mailraft.node.engine.errors import (
    CorruptionError,
    DiskError,
    FileDamagedError,
    InvalidWriteError,
    ReadFailedError,
    StoreLockedError,
)
from mailraft.node.engine.files import (
    blob_repair,
    lost_files,
    manifest,
    parity,
    quarantine,
    restoration,
)
from mailraft.node.engine.files.parity import RestoreOutcome
from mailraft.node.engine.files.repair_counts import RepairCounts
from mailraft.node.engine.files.scrub_files import FileCheck
from mailraft.node.engine.options import StoreOptions
from mailraft.node.engine.store import NodeStore
from mailraft.node.repair import copy_reader
from mailraft.node.repair.files import FileRepairer
from mailraft.node.repair.rebuild import open_store
from mailraft.wire import bodies
from open_store import copy_open_store

THREE = Configuration(1, tuple(replica_id(node, 1) for node in (1, 2, 3)))
ONE = Configuration(1, (replica_id(1, 1),))
GROUPS = (1, 2, 3)
INDEXES = range(2, 30)
MIB = 1 << 20


def open_node_store(directory: Path, configuration: Configuration = THREE) -> NodeStore:
    """Open a store in the way that a starting node does."""
    groups = [(group, configuration) for group in GROUPS]
    view = SimpleNamespace(cluster_id="c1", node=1, groups=lambda: groups)
    return open_store(directory, view, StoreOptions())


def fill(store: NodeStore, group: int, indexes: range = INDEXES) -> None:
    """Append and apply entries that each have a body and a row."""
    store.create_group(group, replica_id(1, 1), THREE)
    store.write([SaveHardState(group, HardState(3, replica_id(2, 1)))])
    for index in indexes:
        rng = Random(1000 * group + index)
        entry = Entry(index, 1, EntryKind.COMMAND, b"x", (bodies.encode(rng.randbytes(900)),))
        effects = (Put(b"row-%d" % index, rng.randbytes(300)),)
        store.write([AppendEntries(group, (entry,)), ApplyWrite(group, index, 1, effects)])
    store.flush()


def read_all(store: NodeStore, group: int) -> tuple:
    """Return a replica's Raft state, entries, rows and bodies."""
    entries = store.log(group).entries(1, 1000, 1 << 30)
    return store.load(group), entries, list(store.rows(group)), list(store.bodies(group))


def close_cleanly(store: NodeStore, directory: Path) -> None:
    """Close a store in the way that a stopping node does."""
    store.close()
    restoration.protect_after_close(directory / "db", directory / "watermark", ())


def write_store(directory: Path) -> dict[int, tuple]:
    """Write a store in which each group has tables of its own, and return the groups' data."""
    store = open_node_store(directory)
    for group in GROUPS:
        fill(store, group)
        store.flush_memtables()
    expected = {group: read_all(store, group) for group in GROUPS}
    close_cleanly(store, directory)
    return expected


@pytest.fixture
def contents(tmp_path: Path) -> dict[int, tuple]:
    """Return the data of each group in a closed store."""
    return write_store(tmp_path)


@contextmanager
def record_syncs():
    """Yield a list that receives the name of each file or directory that Python code syncs."""
    names = []
    fsync = os.fsync

    def record(file: int) -> None:
        names.append(Path(f"/proc/self/fd/{file}").readlink().name)
        fsync(file)

    with mock.patch.object(os, "fsync", record):
        yield names


def find_table(directory: Path, family: str, group: int = 2) -> Path:
    """Return the last table of a column family that has a group's data."""
    tables = lost_files.describe_tables(directory / "db").values()
    *_, table = (each for each in tables if each.family == family and each.affects(group))
    return directory / "db" / table.name


def find_file(directory: Path, kind: str) -> Path:
    """Return a table of a column family, or the largest file that matches a pattern."""
    if kind in keys.COLUMN_FAMILIES:
        return find_table(directory, kind)
    return max(directory.glob(kind), key=lambda each: each.stat().st_size)


def damage(path: Path, how: str) -> None:
    """Damage a file in one of five ways."""
    data = bytearray(path.read_bytes())
    if how == "removed":
        path.unlink()
    elif how == "flipped":
        data[len(data) // 3] ^= 4
        path.write_bytes(data)
    elif how == "zeroed":
        path.write_bytes(bytes(len(data)))
    else:
        os.truncate(path, len(data) // 2 if how == "halved" else 0)


@pytest.mark.parametrize("how", ["flipped", "halved", "emptied", "zeroed", "removed"])
@pytest.mark.parametrize(
    "kind", [*keys.COLUMN_FAMILIES, "db/MANIFEST-*", "db/CURRENT", "watermark"]
)
def test_a_single_node_restores_its_files(tmp_path, contents, kind, how):
    """No replica loses a row or its vote, although no peer could help."""
    damage(find_file(tmp_path, kind), how)
    with closing(open_node_store(tmp_path, ONE)) as store:
        assert {group: read_all(store, group) for group in GROUPS} == contents
    assert quarantine.read_reason(tmp_path) is None


@pytest.mark.parametrize("how", ["halved", "removed"])
@pytest.mark.parametrize("family", [keys.LOG, keys.BODY, keys.STATE])
def test_a_lost_table_costs_only_its_replicas(tmp_path, contents, family, how):
    """The emptied replica cannot vote, and its old data is in quarantine."""
    path = find_table(tmp_path, family)
    parity.locate(path).unlink()
    damage(path, how)
    with pytest.raises(FileDamagedError):
        open_node_store(tmp_path, ONE)
    for _ in range(2):
        with closing(open_node_store(tmp_path)) as store:
            assert read_all(store, 1) == contents[1]
            assert read_all(store, 3) == contents[3]
            stored, *data = read_all(store, 2)
            assert (stored.lost, stored.rejoining, data) == (True, True, [[], [], []])
    assert path.name in quarantine.read_reason(tmp_path)
    assert len(list(tmp_path.glob("quarantine/*/*.blob"))) == len(GROUPS)


def test_a_store_that_opens_gives_up_nothing_by_itself(tmp_path, contents):
    """A replica whose applied index is unreadable has only its log until its table is back."""
    path = find_table(tmp_path, keys.STATE)
    data = path.read_bytes()
    parity.locate(path).unlink()
    with closing(open_node_store(tmp_path)) as store:
        _, _, digest = store.applied(2)
        intact = store.load(2)
    path.write_bytes(data.replace(digest, bytes(len(digest))))
    with closing(open_node_store(tmp_path)) as store:
        for read in (store.load, store.snapshot, store.measure_extent, store.bodies):
            with pytest.raises(FileDamagedError):
                read(2)
        voter = store.load(2, needs_applied=False)
        assert (voter.last_index, voter.last_term) == (intact.last_index, intact.last_term)
        assert voter.hard_state == intact.hard_state
        with pytest.raises(InvalidWriteError, match="position is unknown"):
            store.write([ApplyWrite(2, voter.last_index, voter.last_term, ())])
        assert not store.is_lost(2)
        assert read_all(store, 3) == contents[3]
        path.write_bytes(data)
        assert read_all(store, 2) == contents[2]
    assert quarantine.read_reason(tmp_path) is None


@pytest.mark.parametrize(
    ("target", "name"),
    [
        (manifest, "remove_tables"),
        (NodeStore, "empty_groups"),
        (quarantine, "remove_damage_marker"),
    ],
)
def test_an_interrupted_removal_is_completed(tmp_path, contents, monkeypatch, target, name):
    """A replica never opens without its table, which would look like a state without those rows."""
    path = find_table(tmp_path, keys.STATE)
    parity.locate(path).unlink()
    path.unlink()

    def interrupt(*_arguments):
        raise OSError("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(target, name, interrupt)
        with pytest.raises(OSError, match="interrupted"):
            open_node_store(tmp_path)
    with closing(open_node_store(tmp_path)) as store:
        assert [store.is_lost(group) for group in GROUPS] == [False, True, False]
        assert read_all(store, 3) == contents[3]


@pytest.mark.usefixtures("contents")
def test_a_manifest_is_not_restored_to_an_earlier_state(tmp_path):
    """RocksDB would delete the newer tables, and the replicas would vote without their rows."""
    store = open_node_store(tmp_path)
    restoration.protect_manifest(tmp_path / "db")
    fill(store, 4)
    store.close()
    damage(find_file(tmp_path, "db/MANIFEST-*"), "emptied")
    tables = restoration.list_tables(tmp_path / "db")
    for _ in range(2):
        with pytest.raises(CorruptionError):
            open_node_store(tmp_path, ONE)
    assert restoration.list_tables(tmp_path / "db") == tables


@pytest.mark.usefixtures("contents")
def test_a_manifest_that_is_cut_off_after_its_parity_deletes_nothing(tmp_path):
    """Every start of a single node fails alike, and a node with peers quarantines all files."""
    store = open_node_store(tmp_path)
    restoration.protect_manifest(tmp_path / "db")
    path = manifest.find_current(tmp_path / "db")
    size_bytes = path.stat().st_size
    fill(store, 4)
    store.close()
    os.truncate(path, size_bytes)
    names = {each.name for each in tmp_path.glob("db/*.[sb][sl][to]*")}
    for _ in range(2):
        with pytest.raises(CorruptionError, match="lost writes"):
            open_node_store(tmp_path, ONE)
    with closing(open_node_store(tmp_path)) as store:
        assert not store.groups()
    assert names <= {each.name for each in tmp_path.glob("quarantine/db/*")}


@pytest.mark.parametrize("kind", [keys.META, keys.STATE, keys.BODY, "db/*.blob"])
def test_bodies_are_found_in_a_store_that_rocksdb_cannot_read(tmp_path, contents, kind):
    """The store in quarantine may have the last intact copy of a body."""
    path = sorted(tmp_path.glob(kind))[1] if "/" in kind else find_file(tmp_path, kind)
    damage(path, "halved")
    frames = []
    arguments = ["2", copy_reader.BODIES_ARGUMENT, "3-0", "99-0"]
    copy_reader.run(tmp_path / "db", arguments, lambda _, data: frames.append(data))
    [response] = map(repair_pb2.ReadBodiesResponse.FromString, frames)
    assert [each.stored for each in response.copies] == [contents[2][3][1][1]]
    assert response.searched == 2


def copy_as_if_killed(directory: Path, target: Path) -> Path:
    """Return a copy of an open store, with the second half of group 1 in its write-ahead log."""
    store = open_node_store(directory)
    fill(store, 1, range(INDEXES.stop, 2 * INDEXES.stop))
    copy_open_store(directory / "db", target / "db")
    store.close()
    (target / "watermark").write_bytes((directory / "watermark").read_bytes())
    return target


def test_a_flipped_bit_in_the_write_ahead_log_loses_nothing(tmp_path, contents):
    """The records after it would otherwise be dropped."""
    killed = copy_as_if_killed(tmp_path, tmp_path / "killed")
    damage(find_file(killed, "db/*.log"), "flipped")
    with closing(open_node_store(killed)) as store:
        assert store.applied(1)[0] == 2 * INDEXES.stop - 1
        assert not store.is_lost(1)
        assert read_all(store, 2) == contents[2]


@pytest.mark.parametrize("pattern", ["db/*.log", "watermark"])
def test_replicas_that_have_lost_writes_rejoin_with_their_data(tmp_path, contents, pattern):
    """They may have forgotten votes, but need only the entries that they lack."""
    killed = copy_as_if_killed(tmp_path, tmp_path / "killed")
    damage(find_file(killed, pattern), "emptied")
    for _ in range(2):
        with closing(open_node_store(killed)) as store:
            assert all(store.load(group).rejoining for group in GROUPS)
            assert all(map(store.is_lost, GROUPS))
            assert read_all(store, 2)[1:] == contents[2][1:]
    assert quarantine.read_reason(killed) is None


def test_the_records_after_a_destroyed_one_stay_in_quarantine(tmp_path, contents):
    """No other node may have them. A record that was never durable needs no quarantine."""
    killed = copy_as_if_killed(tmp_path, tmp_path / "killed")
    path = find_file(killed, "db/*.log")
    data = path.read_bytes()
    torn = Path(shutil.copytree(killed, tmp_path / "torn"))
    find_file(torn, "db/*.log").write_bytes(data + data[:20])
    open_node_store(torn).close()
    assert quarantine.read_reason(torn) is None
    path.write_bytes(data[:4096] + bytes(4096) + data[8192:])
    with closing(open_node_store(killed)) as store:
        assert store.is_lost(1)
        assert read_all(store, 2)[1:] == contents[2][1:]
    assert find_file(killed, "quarantine/*/*.log").read_bytes().endswith(data[8192:])


def test_a_snapshot_that_outlasts_its_reservation_is_deleted(tmp_path, contents):
    """Its generation is reserved again, and must then be empty."""
    with closing(open_node_store(tmp_path)) as store:
        batch = store._backend.batch()
        batch.put(keys.STATE, keys.state_prefix(1, 2) + b"stray", b"row")
        store._backend.write(batch)
    (tmp_path / "watermark").unlink()
    with closing(open_node_store(tmp_path)) as store:
        assert store._backend.get(keys.STATE, keys.state_prefix(1, 2) + b"stray") is None
        assert read_all(store, 1)[1:] == contents[1][1:]


@pytest.mark.usefixtures("contents")
@pytest.mark.parametrize("kind", [keys.STATE, "db/*.blob"])
def test_erasure_does_not_compact_a_damaged_file(tmp_path, kind):
    """RocksDB would reject all writes afterwards."""
    path = find_file(tmp_path, kind)
    reported = []
    with closing(open_node_store(tmp_path)) as store:
        store.on_damage(reported.append)
        damage(path, "flipped")
        with pytest.raises(DiskError, match="waits for the repair"):  # noqa: PT012
            store._backend.rewrite_range(keys.STATE, b"", b"\xff")
            store._backend.rewrite_blob_files(len(GROUPS))
        assert [each.file_name for each in reported] == [path.name]
        fill(store, 4)


def test_a_store_opens_again_after_a_compaction_has_failed(tmp_path, contents):
    """RocksDB then fails to close too, which must not keep the directory locked."""
    path = find_table(tmp_path, keys.STATE, group=3)
    store = open_node_store(tmp_path)
    fill(store, 3, range(INDEXES.stop, INDEXES.stop + 1))
    damage(path, "zeroed")
    store._backend._families[keys.STATE].compact_range(None, None)
    with pytest.raises(DiskError, match="Corruption") as raised:
        store.close()
    with closing(open_node_store(tmp_path)) as store:
        assert read_all(store, 1) == contents[1]
        assert len(list(store.rows(3))) == len(contents[3][2]) + 1
    assert path.name in str(raised.value)


@pytest.mark.parametrize("how", ["flipped", "halved"])
def test_a_failed_scan_names_its_body(tmp_path, contents, how):
    """The scan yields every body before the damaged one, also from a truncated file."""
    path = min(tmp_path.glob("db/*.blob"))
    damage(path, how)
    listing = manifest.find_current(tmp_path / "db").read_bytes()
    blob_repair.restore_frame(path, manifest.find_family_id(listing, keys.BODY))
    [region] = blob_repair.find_damaged_regions(path)
    expected = contents[1][3]
    rows = []
    with closing(open_node_store(tmp_path)) as store:
        with pytest.raises(FileDamagedError) as raised:
            rows.extend(store.bodies(1))
        assert rows == expected[: len(rows)]
        assert (rows[-1][0], raised.value.body_key) == (region.previous_key, expected[len(rows)][0])
        del raised
    blob_repair.fill_region(path, region)
    assert not blob_repair.find_damaged_regions(path)


# ---- parity


@pytest.mark.parametrize("size_bytes", [1, 4096, 70_001, MIB + 1, 9 * MIB + 5])
def test_any_burst_within_a_stripe_is_restored(tmp_path, size_bytes):
    """The burst may begin anywhere, so it can touch one sector more than it fills."""
    rng = Random(size_bytes)
    path = tmp_path / "000007.sst"
    data = rng.randbytes(size_bytes)
    path.write_bytes(data)
    parity.protect(path, size_bytes)
    assert parity.restore(path) is RestoreOutcome.INTACT
    burst_bytes_max = max(1, parity.choose_width(size_bytes) - parity.SECTOR_BYTES)
    for _ in range(3):
        start = rng.randrange(size_bytes)
        burst = bytes(255 - each for each in data[start : start + burst_bytes_max])
        path.write_bytes(data[:start] + burst + data[start + len(burst) :])
        assert parity.differs(path)
        assert parity.restore(path) is RestoreOutcome.REPAIRED
        assert path.read_bytes() == data
    assert parity.locate(path).stat().st_size < max(MIB, size_bytes // 25)


@pytest.mark.parametrize("second", ["same column", "parity"])
def test_nothing_is_written_unless_it_is_verified(tmp_path, second):
    """A second fault in the same column makes the reconstruction wrong."""
    path = tmp_path / "000007.sst"
    data = bytearray(Random(1).randbytes(2 * MIB))
    path.write_bytes(data)
    parity.protect(path, len(data))
    data[5] ^= 1
    if second == "parity":
        stored = bytearray(parity.locate(path).read_bytes())
        stored[9 - parity.choose_width(len(data))] ^= 1
        parity.locate(path).write_bytes(stored)
    else:
        data[parity.choose_width(len(data)) + 9] ^= 1
    path.write_bytes(data)
    assert parity.restore(path) is RestoreOutcome.IRREPARABLE
    assert path.read_bytes() == data


@pytest.mark.parametrize("how", ["flipped", "halved", "emptied", None])
@pytest.mark.usefixtures("contents")
def test_the_scrub_discards_a_damaged_parity_file(tmp_path, how):
    """The node then writes it again."""
    path = find_table(tmp_path, keys.STATE)
    if how:
        damage(parity.locate(path), how)
    check = FileCheck(path, None)
    list(check.steps())
    assert not check.problem
    assert parity.locate(path).exists() == (how is None)


@pytest.mark.usefixtures("contents")
def test_the_scrub_keeps_no_hash_of_a_table_that_is_repaired_during_its_check(tmp_path):
    """The next pass would take the repaired table for a damaged one."""
    path = find_table(tmp_path, keys.STATE)
    damage(path, "flipped")
    os.utime(path, (0, 0))
    first = FileCheck(path, None, settled_s=0)
    steps = first.steps()
    next(steps)
    assert parity.restore(path) is RestoreOutcome.REPAIRED
    list(steps)
    second = FileCheck(path, first.fingerprint, settled_s=0)
    list(second.steps())
    assert not second.problem
    assert second.fingerprint is not None


def test_a_disk_that_fails_reads_does_not_make_a_file_irreparable(tmp_path, monkeypatch):
    """One bad sector is restored. If all reads fail, the error is raised, because it may pass."""
    path = tmp_path / "000007.sst"
    data = Random(1).randbytes(2 * MIB)
    path.write_bytes(data)
    parity.protect(path, len(data))
    pread = os.pread
    bad = range(8192, 8704)
    inodes = {path.stat().st_ino}

    def read_or_fail(file, size_bytes, offset):
        is_hit = offset < bad.stop and bad.start < offset + size_bytes
        if is_hit and os.fstat(file).st_ino in inodes:
            raise OSError(errno.EIO, "Input/output error")
        return pread(file, size_bytes, offset)

    monkeypatch.setattr(os, "pread", read_or_fail)
    assert parity.restore(path) is RestoreOutcome.REPAIRED
    bad = range(len(data))
    for failing in (path, parity.locate(path)):
        inodes.add(failing.stat().st_ino)
        with pytest.raises(OSError, match="Input/output error"):
            parity.restore(path)
    assert path.read_bytes() == data


# ---- log records


def build_log(records: list[bytes]) -> bytes:
    """Return a log file with these records."""
    data = b""
    for record in records:
        data += log_blocks.encode_record(record, len(data))
    return data


def test_one_flipped_bit_is_located_anywhere_in_a_record():
    """That includes the checksum, the length and the type, and a record that spans blocks."""
    rng = Random(3)
    records = [rng.randbytes(size) for size in (40, 32_712, 40_000, 9)]
    data = build_log(records)
    assert [record for record, _ in log_blocks.read_records(data)] == records
    assert not list(log_blocks.find_flipped_bits(data))
    for offset in (*range(9), 50, 32_768, 32_772, 70_000, len(data) - 12, len(data) - 1):
        flipped = bytearray(data)
        flipped[offset] ^= 1 << rng.randrange(8)
        assert list(log_blocks.find_flipped_bits(bytes(flipped))) == [(offset, data[offset])]


def test_other_damage_is_not_taken_for_a_flipped_bit():
    """Neither two flipped bits nor an incomplete last record is changed."""
    data = build_log([Random(4).randbytes(2_000)])
    flipped = bytearray(data)
    flipped[100] ^= 3
    assert not list(log_blocks.find_flipped_bits(bytes(flipped)))
    assert not list(log_blocks.find_flipped_bits(data[:-5]))


# ---- bad sectors and deleted files


@pytest.mark.parametrize(
    "pattern",
    [
        "db/parity-*",
        "db/CURRENT",
        "db/OPTIONS-*",
        "db/lost-files",
        "db/watermark-copy",
        "watermark",
    ],
)
def test_a_bad_sector_in_a_replaceable_file_does_not_prevent_a_start(
    tmp_path, contents, monkeypatch, pattern
):
    """Even a node without peers keeps its data and its votes."""
    (tmp_path / "db/lost-files").write_text("[]")
    with BadSectors(monkeypatch) as disk:
        for path in tmp_path.glob(pattern):
            disk.add(path, 0)
        assert disk.offsets
        with closing(open_node_store(tmp_path, ONE)) as store:
            assert {group: read_all(store, group) for group in GROUPS} == contents


@pytest.mark.usefixtures("contents")
@pytest.mark.parametrize("pattern", ["db/*.sst", "db/MANIFEST-*"])
def test_a_bad_sector_in_parity_condemns_only_the_parity(tmp_path, monkeypatch, pattern):
    """The protected file counts as intact."""
    path = max(tmp_path.glob(pattern))
    with BadSectors(monkeypatch) as disk:
        disk.add(parity.locate(path), 0)
        check = FileCheck(path, None, settled_s=0)
        list(check.steps())
    assert not check.problem
    assert not parity.locate(path).exists()


def test_a_bad_sector_in_the_log_is_given_up_only_with_peers(tmp_path, monkeypatch):
    """The replicas then rejoin, and the original log stays in quarantine."""
    with closing(open_node_store(tmp_path / "running")) as store:
        fill(store, 1)
        killed = copy_open_store(tmp_path / "running", tmp_path / "killed")
    [path] = killed.glob("db/*.log")
    original = path.read_bytes()
    with BadSectors(monkeypatch) as disk:
        disk.add(path, len(original) // 2)
        with pytest.raises(ReadFailedError, match=path.name):
            open_node_store(killed, ONE)
        with closing(open_node_store(killed)) as store:
            assert store.is_lost(1)
    assert (killed / "quarantine/db-copy" / path.name).read_bytes() == original


@contextmanager
def run_single_node(directory):
    """Yield a store whose files are all open and its repairer, and close them as a node does."""
    store = open_node_store(directory, ONE)
    repairer = FileRepairer(directory, SimpleNamespace(store=store), None)
    repairer.start()
    for group in GROUPS:
        read_all(store, group)
    try:
        yield store, repairer
    finally:
        repairer.prepare_close()
        store.close()
        repairer.finish(is_clean=True)


@pytest.mark.usefixtures("contents")
@pytest.mark.parametrize("is_replaced", [False, True])
async def test_a_table_that_vanishes_during_protection_is_reported_only_if_it_is_needed(
    tmp_path, monkeypatch, is_replaced
):
    """A compaction can replace a table after it was listed, which must raise no alarm."""
    with run_single_node(tmp_path) as (store, repairer):
        tables = set((tmp_path / "db").glob("*.sst"))

        def remove_tables(*_):
            if is_replaced:
                fill(store, 4)
                store.flush_memtables()
                store.compact()
            else:
                min(tables).unlink()

        monkeypatch.setattr(restoration, "delete_unused_parity", remove_tables)
        await repairer.protect()
        monkeypatch.undo()
        assert not all(each.exists() for each in tables)
        assert len(repairer.list_suspects()) == (0 if is_replaced else 1)


@pytest.mark.parametrize("is_checked", [False, True])
@pytest.mark.parametrize("pattern", ["*.blob", "*.sst", "*.log", "MANIFEST-*", "CURRENT", "*"])
async def test_a_single_node_saves_its_deleted_files(tmp_path, contents, pattern, is_checked):
    """The writes after the deletion survive too, even if the node stops before any check."""
    with run_single_node(tmp_path) as (store, repairer):
        for path in (tmp_path / "db").glob(pattern):
            path.unlink()
        if is_checked:
            repairer.restore_missing()
            await repairer.run_round()
            assert bool(repairer.restart_reason) == (pattern in ("MANIFEST-*", "*"))
            assert len(repairer.list_suspects()) == bool(repairer.restart_reason)
            assert list((tmp_path / "db").glob(pattern))
        fill(store, 4)
        contents[4] = read_all(store, 4)
    assert any(RepairCounts(tmp_path).read().values()) or not is_checked
    with closing(open_node_store(tmp_path, ONE)) as store:
        assert {group: read_all(store, group) for group in contents} == contents


@pytest.mark.usefixtures("contents")
def test_the_periodic_check_saves_a_file_that_is_newer_than_its_first_run(tmp_path):
    """A crash before the next scrub would otherwise lose the bodies in that file."""
    with run_single_node(tmp_path) as (store, repairer):
        assert repairer.restore_missing(is_thorough=False) == 0
        older = set(tmp_path.glob("db/*.blob"))
        fill(store, 4)
        store.flush_memtables()
        read_all(store, 4)
        path = min(set(tmp_path.glob("db/*.blob")) - older)
        original = path.read_bytes()
        path.unlink()
        assert repairer.restore_missing(is_thorough=False) == 1
        assert path.read_bytes() == original


@pytest.mark.usefixtures("contents")
def test_a_moved_file_is_saved_once_the_disk_has_space(tmp_path, monkeypatch):
    """Until then it is reported, and no empty file takes its place."""
    with run_single_node(tmp_path) as (_, repairer):
        path = min(tmp_path.glob("db/*.blob"))
        moved = path.rename(tmp_path / path.name)
        with monkeypatch.context() as patch:
            patch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
            assert repairer.restore_missing() == len(repairer.list_suspects()) == 1
            assert repairer.blob_files.restore_frames() == ([], True)
        assert not path.exists()
        repairer.restore_missing()
        assert path.read_bytes() == moved.read_bytes()


@pytest.mark.usefixtures("contents")
def test_the_files_that_rocksdb_deletes_are_not_missing(tmp_path):
    """Flushes and compactions cause no repair."""
    with run_single_node(tmp_path) as (store, repairer):
        for group, step in enumerate([store.flush_memtables, store.compact], 4):
            fill(store, group)
            step()
            repairer._protect()
            assert repairer.restore_missing() == 0
    assert not any(RepairCounts(tmp_path).read().values())


@pytest.mark.usefixtures("contents")
def test_a_store_without_its_options_file_can_be_copied(tmp_path):
    """The rebuild of a replica begins with such a copy."""
    with closing(open_node_store(tmp_path)) as store:
        for path in tmp_path.glob("db/OPTIONS-*"):
            path.unlink()
        store._backend.copy_to(tmp_path / "copy")


def test_a_second_node_changes_no_file_of_a_running_one(tmp_path: Path) -> None:
    """A start would otherwise delete the copy of the watermark before it notices the lock."""
    with closing(open_node_store(tmp_path)):
        restoration.protect_watermark(tmp_path / "db", tmp_path / "watermark")
        with pytest.raises(StoreLockedError):
            open_node_store(tmp_path)
        assert (tmp_path / "db" / restoration.WATERMARK_COPY).exists()


@pytest.mark.parametrize("damage", [None, b"", b"x" * 2_000], ids=["intact", "empty", "long"])
def test_only_a_damaged_copy_of_the_watermark_is_replaced(tmp_path: Path, damage) -> None:
    """An intact copy is overwritten, because a new file would start a search for deleted files."""
    path = tmp_path / "original"
    copy = tmp_path / restoration.WATERMARK_COPY
    with closing(restoration.FileWatermark(path)) as original:
        original.record(1, force=True)
        restoration.protect_watermark(tmp_path, path)
        original.record(2, force=True)
    inode = copy.stat().st_ino
    if damage is not None:
        copy.write_bytes(damage)
    restoration.protect_watermark(tmp_path, path)
    assert copy.read_bytes() == path.read_bytes()
    assert (copy.stat().st_ino == inode) == (damage is None)


def build_blob_repairer(directory: Path, store: NodeStore) -> FileRepairer:
    """Return a repairer that has what the cleaning of blob files needs."""
    runtime = SimpleNamespace(store=store, wait_durable=mock.AsyncMock())
    return FileRepairer(directory, runtime, Throttle(BackgroundBudget()))


@pytest.mark.usefixtures("contents")
async def test_an_empty_file_in_place_of_a_deleted_one_is_no_repair(tmp_path, caplog):
    """The log names the loss, and does not claim that records were erased."""
    path = min(tmp_path.glob("db/*.blob"))
    records = list(blob_repair.salvage_records(path))
    path.unlink()
    with closing(open_node_store(tmp_path)) as store:
        for key, _ in records:
            store.discard_body(key)
        repairer = build_blob_repairer(tmp_path, store)
        _, is_clean = await repairer.blob_files.clean(path.name, may_fill_unreadable=False)
    assert is_clean
    assert not any(repairer.counts.read().values())
    assert "is missing" in caplog.text
    assert "erased" not in caplog.text


@pytest.mark.parametrize("position", [0.0, 0.99999], ids=["header", "footer"])
@pytest.mark.usefixtures("contents")
async def test_a_bad_sector_in_a_frame_costs_only_its_bodies(tmp_path, monkeypatch, position):
    """Deleted bodies do not return, and the sector is kept because it may become readable."""
    path = min(tmp_path.glob("db/*.blob"))
    records = dict(blob_repair.salvage_records(path))
    deleted = list(records)[10]
    with closing(open_node_store(tmp_path, ONE)) as store, BadSectors(monkeypatch) as disk:
        # Only the bodies that are stored again will exist afterwards.
        for key in records:
            store.discard_body(key)

        def fail(_family: str, key: bytes) -> None:
            if key != deleted:
                raise ReadFailedError(f"{path}: Input/output error")

        disk.add(path, int(position * path.stat().st_size))
        with monkeypatch.context() as patch:
            patch.setattr(store._backend, "get", fail)
            await build_blob_repairer(tmp_path, store).blob_files.salvage(path.name)
        absent = [key for key in records if store._backend.get(keys.BODY, key) != records[key]]
        assert deleted in absent
        assert len(absent) <= 6  # At most five records share the sector.
        assert disk.offsets
