"""A starting node gives up no more of a damaged store than is necessary, and keeps the rest."""

import os
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from tests.unit.node.engine.test_restoration import (
    GROUPS,
    ONE,
    THREE,
    damage,
    fill,
    find_file,
    find_table,
    open_node_store,
    record_syncs,
    write_store,
)
from tests.unit.node.test_repair_files import flip_with_parity

from bad_sectors import BadSectors
from mailraft.node.common.interfaces import Configuration
from mailraft.node.engine import keys
from mailraft.node.engine.errors import (
    CorruptionError,
    DiskError,
    FileDamagedError,
    ReadFailedError,
)
from mailraft.node.engine.files import lost_files, parity, quarantine, restoration
from mailraft.node.engine.files.lost_files import LostFile
from mailraft.node.engine.files.repair_counts import RepairCounts
from mailraft.node.engine.store import NodeStore
from mailraft.node.repair import rebuild
from open_store import copy_open_store


@pytest.fixture
def directory(tmp_path):
    """Return a data directory in which each group has tables of its own."""
    write_store(tmp_path)
    return tmp_path


@pytest.fixture
def killed(tmp_path):
    """Return the data directory of a killed node, whose watermark lags behind its log."""
    with closing(open_node_store(tmp_path / "running")) as store:
        fill(store, 1, range(2, 3))
        watermark = (tmp_path / "running/watermark").read_bytes()
        fill(store, 2)
        copy = copy_open_store(tmp_path / "running", tmp_path / "killed")
    (copy / "watermark").write_bytes(watermark)
    return copy


def describe(path):
    """Return the record of a table."""
    return lost_files.describe_tables(path.parent)[path.name]


def give_up(directory, *lost):
    """Leave the records with which a running node exits after it has lost files."""
    lost_files.save(directory / "db", lost)
    quarantine.mark_damaged(directory, "a file is lost")


def list_emptied(directory, configuration=THREE):
    """Start a node, and return the groups whose replicas it has given up."""
    with closing(open_node_store(directory, configuration)) as store:
        stored = dict(store.groups())
        return [each for each in GROUPS if each not in stored or store.is_lost(each)]


def fail_to_open(error, unless_suspended=""):
    """Return a context in which a store opens only if a column family is not compacted."""
    open_store = NodeStore.open

    def open_or_fail(path, *, options, **identity):
        if unless_suspended not in options.suspended_families:
            raise error
        return open_store(path, options=options, **identity)

    return patch.object(NodeStore, "open", open_or_fail)


@pytest.mark.parametrize(
    ("sizes", "expected"), [((1,), False), ((2,), False), ((3, 4, 5), True), ((3, 2), False)]
)
def test_peers_must_be_a_majority_of_every_group(sizes, expected):
    """Otherwise this node may have the only copy of a committed entry."""
    groups = [(size, Configuration(1, tuple(range(size)))) for size in sizes]
    assert rebuild.has_peers(SimpleNamespace(groups=lambda: groups)) is expected


def test_a_store_that_is_marked_as_damaged_is_replaced_only_with_peers(directory):
    """The progress of its scrub leaves with it."""
    (directory / rebuild.SCRUB_FILE).touch()
    give_up(directory)
    with pytest.raises(CorruptionError, match="no other node has its data: a file is lost"):
        open_node_store(directory, ONE)
    assert list_emptied(directory) == [1, 2, 3]
    assert quarantine.read_reason(directory) == "a file is lost"
    assert not (directory / rebuild.SCRUB_FILE).exists()
    assert RepairCounts(directory).read()["replica"] == 1


def test_a_lost_file_that_describes_all_replicas_costs_the_whole_store(directory):
    """It makes no difference that another lost table has only one replica."""
    give_up(directory, describe(find_table(directory, keys.STATE)), LostFile("MANIFEST-000005"))
    assert list_emptied(directory) == [1, 2, 3]


def test_a_table_that_was_given_up_is_removed_after_a_durable_copy(directory):
    """The shards of the table have permitted that, so the others need no peers."""
    path = find_table(directory, keys.STATE)
    give_up(directory, describe(path))
    names = {each.name for each in (directory / "db").iterdir()}
    copied = {each for each in names if each.startswith(("MANIFEST-", "CURRENT", "rocksdict-"))}
    linked = {
        each for each in names if each.endswith((".sst", ".blob", ".log")) or "parity" in each
    }
    with record_syncs() as synced:
        assert list_emptied(directory, ONE) == [2]
    assert {each.name for each in directory.glob("quarantine/db-copy/*")} == copied | linked
    assert set(synced[: synced.index("quarantine")]) == {*copied, "db-copy", "damaged"}
    assert not path.exists()
    assert lost_files.load(directory / "db") == []
    assert RepairCounts(directory).read()["replica"] == 1


@pytest.mark.parametrize("has_parity", [False, True])
def test_all_tables_that_keep_a_store_from_opening_are_given_up(directory, has_parity):
    """Either their damaged parity reveals them, or RocksDB names one after the other."""
    for group in (1, 3):
        path = find_table(directory, keys.LOG, group)
        damage(parity.locate(path), "flipped" if has_parity else "removed")
        damage(path, "removed")
    assert list_emptied(directory) == [1, 3]


def test_a_store_that_does_not_open_also_gives_up_its_other_lost_tables(directory):
    """One of them was recorded earlier, and the other differs from its damaged parity."""
    recorded, flipped, removed = (find_table(directory, keys.LOG, group) for group in GROUPS)
    lost_files.save(directory / "db", [describe(recorded)])
    flip_with_parity(flipped)
    parity.locate(removed).unlink()
    removed.unlink()
    with closing(open_node_store(directory)) as store:
        assert list(map(store.is_lost, GROUPS)) == [True, True, True]


@pytest.mark.parametrize("culprit", ["unreadable", "lost", "meta", "unknown"])
def test_no_further_table_is_given_up_unless_that_can_help(directory, culprit):
    """The start fails, and the next one can continue with the same record."""
    lost = describe(find_table(directory, keys.STATE))
    errors = {
        "unreadable": ReadFailedError(str(find_table(directory, keys.LOG))),
        "lost": FileDamagedError(f"db/{lost.name}"),
        "meta": FileDamagedError(str(find_table(directory, keys.META))),
        "unknown": CorruptionError("a record is damaged"),
    }
    give_up(directory, lost)
    with fail_to_open(errors[culprit]), pytest.raises(CorruptionError) as raised:
        open_node_store(directory)
    assert raised.value is errors[culprit]
    assert lost_files.load(directory / "db") == [lost]
    assert list_emptied(directory) == [2]


def test_no_table_is_given_up_without_a_manifest(directory):
    """The error names the file that the operator has to restore."""
    give_up(directory, describe(find_table(directory, keys.STATE)))
    (directory / "db/CURRENT").unlink()
    with pytest.raises(FileDamagedError, match="CURRENT names no manifest"):
        open_node_store(directory)


@pytest.mark.parametrize("error_type", [ReadFailedError, DiskError])
def test_a_failing_disk_condemns_nothing(directory, error_type):
    """The data may be intact, so the next start tries again."""
    error = error_type(f"{find_table(directory, keys.STATE)}: Input/output error")
    with fail_to_open(error), pytest.raises(error_type):
        open_node_store(directory)
    assert lost_files.load(directory / "db") == []
    assert list_emptied(directory) == []


@pytest.mark.parametrize("error_type", [FileDamagedError, CorruptionError])
def test_damage_outside_the_listed_tables_costs_the_whole_store(directory, error_type):
    """It would not help to give up the table that was recorded earlier."""
    lost_files.save(directory / "db", [describe(find_table(directory, keys.STATE))])
    with fail_to_open(error_type("db/900000.sst")), pytest.raises(error_type):
        open_node_store(directory)
    assert (directory / "quarantine/db").exists()


@pytest.mark.parametrize("patterns", [["db/*"], ["db/MANIFEST-*", "db/parity-*"]])
def test_a_store_without_a_manifest_is_not_taken_for_a_new_one(directory, patterns):
    """The watermark or CURRENT shows that it had data."""
    for pattern in patterns:
        for path in directory.glob(pattern):
            path.unlink()
    with pytest.raises(CorruptionError):
        open_node_store(directory, ONE)


def test_a_store_opens_without_the_compactions_that_meet_damage(directory):
    """All other tables are verified too, and nothing is given up before the shards permit it."""
    path = find_table(directory, keys.STATE)
    other = find_table(directory, keys.BODY)
    flip_with_parity(other)
    expected = {describe(path), describe(other)}
    with fail_to_open(DiskError(f"Corruption: {path}"), unless_suspended=keys.STATE):
        assert list_emptied(directory) == []
    assert set(lost_files.load(directory / "db")) == expected


def test_an_old_table_is_restored_if_it_keeps_the_store_from_opening(directory, monkeypatch):
    """A normal start verifies only the recent tables."""
    monkeypatch.setattr(restoration, "RECENT_BYTES_MAX", 0)
    damage(find_table(directory, keys.LOG), "halved")
    assert list_emptied(directory, ONE) == []
    assert lost_files.load(directory / "db") == []


def test_a_store_whose_replicas_cannot_be_read_is_closed_again(directory):
    """Its lock would otherwise keep the next attempt from opening it."""
    with (
        patch.object(NodeStore, "applied", side_effect=CorruptionError("a damaged record")),
        pytest.raises(CorruptionError, match="a damaged record") as raised,
    ):
        open_node_store(directory, ONE)
    assert list_emptied(directory) == []
    del raised  # Its traceback has kept the store alive until now.


@pytest.mark.parametrize("has_watermark", [True, False])
def test_the_writes_after_a_bad_sector_count_as_lost(killed, monkeypatch, has_watermark):
    """The lagging watermark is durably removed first, unless an interrupted start has done so."""
    if not has_watermark:
        (killed / "watermark").unlink()
    path = find_file(killed, "db/*.log")
    with BadSectors(monkeypatch) as disk, record_syncs() as synced:
        disk.add(path, path.stat().st_size // 2)
        assert list_emptied(killed) == [1, 2, 3]
    replaced = synced.index(restoration.UNFINISHED_COPY)
    assert synced[replaced - 3 : replaced] == ["quarantine", "killed", "killed"]
    assert quarantine.read_reason(killed) == quarantine.LOST_WRITES_REASON
    assert RepairCounts(killed).read()["wal"] == 1


def test_a_damaged_log_never_replaces_an_earlier_quarantine(killed, monkeypatch):
    """A torn record needs no copy, but the writes after a bad sector cannot be given up."""
    quarantine.copy_to_quarantine(killed, "earlier damage", lambda _: None)
    path = find_file(killed, "db/*.log")
    with BadSectors(monkeypatch) as disk:
        disk.add(path, path.stat().st_size // 2)
        with pytest.raises(ReadFailedError, match=path.name):
            open_node_store(killed)
    os.truncate(path, path.stat().st_size - 1)
    assert list_emptied(killed) == [3]
    assert quarantine.read_reason(killed) == "earlier damage"


def test_a_failed_start_leaves_no_copy_of_a_damaged_log(killed):
    """The next start would take it for an earlier quarantine."""
    path = find_file(killed, "db/*.log")
    path.write_bytes(path.read_bytes()[:8192] + b"x" * 4096)
    with fail_to_open(DiskError("the disk fails")), pytest.raises(DiskError):
        open_node_store(killed)
    assert quarantine.read_reason(killed) is None
    assert path.exists()
