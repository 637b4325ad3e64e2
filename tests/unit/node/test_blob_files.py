"""A damaged part of a blob file is overwritten only when no body is stored there any more."""

import errno
import os
from unittest.mock import patch

import pytest
from tests.unit.node.test_repair import flip
from tests.unit.node.test_repair_files import limit_free_space, open_repaired_store

from bad_sectors import BadSectors
from mailraft.node.common.throttle import Throttle
from mailraft.node.engine import keys
from mailraft.node.engine.errors import FileDamagedError, ReadFailedError
from mailraft.node.engine.files import blob_repair
from mailraft.node.engine.files.lost_files import LAST_GROUP, LostFile
from mailraft.node.repair import blob_files
from mailraft.node.repair.files import RETRY_S_MAX, SALVAGE_AFTER_S, UNREADABLE_S_MAX


@pytest.fixture
def node(tmp_path, monkeypatch):
    """Yield a store that has not read its blob files, and that scans them in short steps."""
    monkeypatch.setattr(blob_files, "STEP_ROWS", 2)
    with open_repaired_store(tmp_path) as opened:
        yield opened


@pytest.fixture
def records(node):
    """Return the key and the body of each record in the blob file of group 2."""
    return list(blob_repair.salvage_records(node.blob_file))


def damage_record(node, part):
    """Flip a bit in the first byte of a key or a body."""
    flip(node.blob_file, node.blob_file.read_bytes().index(part))


async def clean(node):
    """Make one attempt on the blob file, and return whether it is clean."""
    name = node.blob_file.name
    _, is_clean = await node.repairer.blob_files.clean(name, may_fill_unreadable=False)
    return is_clean


def assert_all_bodies_on_disk(node, records):
    """Assert that the file is valid, and that every body can be read without the caches."""
    assert blob_repair.has_valid_frame(node.blob_file)
    assert blob_repair.find_damaged_regions(node.blob_file) == []
    node.close()
    node.open()
    assert list(node.store.bodies(2)) == records


@pytest.mark.parametrize(
    ("numbers", "groups"), [([9, 10, 20], (2, 2)), ([0], (0, 2)), ([-1], (2, LAST_GROUP))]
)
async def test_a_record_is_erased_only_after_its_body_was_replaced(node, records, numbers, groups):
    """Each damaged body is reported, and its replacement is flushed first."""
    damaged = dict(records[number] for number in numbers)
    for body in damaged.values():
        damage_record(node, body)
    before = node.blob_file.read_bytes()
    reported = set()
    node.store.on_damage(lambda error: reported.add(error.body_key))
    node.report(node.blob_file)
    await node.repair(UNREADABLE_S_MAX + 1)
    [suspect] = node.repairer.list_suspects()
    assert suspect.scope == LostFile(node.blob_file.name, keys.BODY, *groups)
    assert not suspect.is_lost
    assert reported == damaged.keys()
    assert node.read_counts() == {}
    for key, body in damaged.items():
        node.store.replace_body(2, *keys.body_position(key), body)
    flushed = []
    node.runtime.wait_durable.side_effect = lambda: flushed.append(node.blob_file.read_bytes())
    await node.repair(RETRY_S_MAX)
    assert flushed[:1] == [before]
    assert node.list_suspects() == []
    assert node.read_counts() == {"blob_file": 1}
    assert_all_bodies_on_disk(node, records)


async def test_an_attempt_reports_a_limited_number_of_bodies(node, records, monkeypatch):
    """Their repair can then begin before the whole region has been read."""
    monkeypatch.setattr(blob_files, "REPORTS_MAX", 2)
    for _, body in records[5:8]:
        damage_record(node, body)
    reported = set()
    node.store.on_damage(lambda error: reported.add(error.body_key))
    assert not await clean(node)
    assert reported == {key for key, _ in records[5:7]}


@pytest.mark.parametrize("part", ["key", "body"])
async def test_a_body_that_only_the_cache_has_is_stored_again(node, records, monkeypatch, part):
    """Beyond the limit on rewrites, that still holds for the body whose key the record states."""
    key, body = records[10]
    assert node.store.body(2, *keys.body_position(key)) == body
    damage_record(node, key if part == "key" else body)
    monkeypatch.setattr(blob_files, "REWRITE_BYTES_MAX", len(body) if part == "key" else 0)
    assert await clean(node)
    assert_all_bodies_on_disk(node, records)


@pytest.mark.parametrize("limit", ["STEP_ROWS", "STEP_BYTES"])
async def test_a_region_is_read_in_throttled_steps(node, records, monkeypatch, limit):
    """A step ends at either limit."""
    size_bytes = len(records[0][1])
    for key, body in records[5:10]:
        node.store.body(2, *keys.body_position(key))
        damage_record(node, body)
    monkeypatch.setattr(blob_files, "STEP_ROWS", 100)
    monkeypatch.setattr(blob_files, limit, 2 if limit == "STEP_ROWS" else 2 * size_bytes)
    with patch.object(Throttle, "pace") as pace:
        assert await clean(node)
    assert [each.args[0] / size_bytes for each in pace.await_args_list] == [2, 2, 1]


@pytest.mark.parametrize("obstacle", ["scan", "rewrite", "recovery"])
async def test_a_region_is_kept_if_it_may_still_be_needed(node, records, obstacle):
    """A read of its bodies has failed, or the region has turned out to be intact."""
    key, body = records[10]
    node.store.body(2, *keys.body_position(key))
    damage_record(node, body)

    def fail(*_):
        raise FileDamagedError("a table is damaged")

    def restore(_key):
        flip(node.blob_file, node.blob_file.read_bytes().index(body[1:]) - 1)

    obstacles = {
        "scan": patch.object(node.store, "scan_body_keys", lambda *_: map(fail, [key])),
        "rewrite": patch.object(node.store, "rewrite_body", fail),
        "recovery": patch.object(node.store, "rewrite_body", restore),
    }
    with obstacles[obstacle]:
        assert not await clean(node)
    assert body[1:] in node.blob_file.read_bytes()


@pytest.mark.parametrize("position", [0.0, 0.5, 0.99999])
async def test_a_bad_sector_is_overwritten_once_all_its_bodies_are_stored_again(
    node, records, monkeypatch, position
):
    """The sector may also contain the header or the footer."""
    node.store.remove_group(1)  # No key bounds a region at the start of the file.
    with BadSectors(monkeypatch) as disk:
        disk.add(node.blob_file, int(position * node.blob_file.stat().st_size))
        readable = dict(blob_repair.salvage_records(node.blob_file))
        affected_bytes = sum(len(body) for key, body in records if key not in readable)
        monkeypatch.setattr(blob_files, "REWRITE_BYTES_MAX", affected_bytes - 1)
        assert not await clean(node)
        assert disk.offsets
        monkeypatch.setattr(blob_files, "REWRITE_BYTES_MAX", affected_bytes)
        assert await clean(node)
        assert not disk.offsets
    assert_all_bodies_on_disk(node, records)


async def test_a_large_unreadable_region_is_awaited_for_a_limited_time(node, monkeypatch):
    """Its reads may succeed again, so it is not overwritten at once."""
    monkeypatch.setattr(blob_files, "REWRITE_BYTES_MAX", 0)
    node.report(node.blob_file, ReadFailedError)
    with BadSectors(monkeypatch) as disk:
        disk.add(node.blob_file, 10_000)
        await node.repair(UNREADABLE_S_MAX)
        assert disk.offsets
        await node.repair(RETRY_S_MAX)
        assert not disk.offsets
    assert node.list_suspects() == []


async def test_the_intact_bodies_of_a_truncated_file_become_readable(node, records, monkeypatch):
    """The file is reported, so that its end is examined. A bad sector prevents the check."""
    with BadSectors(monkeypatch) as disk:
        disk.add(node.blob_file, 0)
        assert not await node.repairer.restore_blob_frames()
    os.truncate(node.blob_file, node.blob_file.stat().st_size // 2)
    assert await node.repairer.restore_blob_frames()
    assert node.list_suspects() == [node.blob_file.name]
    assert node.read_counts() == {"blob_file": 1}
    key, body = records[0]
    assert node.store.body(2, *keys.body_position(key)) == body


@pytest.mark.parametrize("is_emptied", [False, True])
async def test_a_file_without_contents_gets_a_frame_that_counts_as_no_repair(node, is_emptied):
    """Reads then name each missing body, which peers can supply."""
    node.blob_file.unlink()
    if is_emptied:
        node.blob_file.touch()
    assert node.repairer.blob_files.restore_frames() == ([node.blob_file], False)
    assert blob_repair.has_valid_frame(node.blob_file)
    assert node.read_counts() == {}


@pytest.mark.parametrize("listings", [1, 2])
async def test_a_file_that_garbage_collection_deletes_is_not_created_again(node, listings):
    """The deletion can come after either listing of the files, while the file is still open."""
    cleaner = node.repairer.blob_files
    path = node.database / "900000.blob"
    with path.open("wb") as file:
        path.unlink()
        if listings == 1:
            file.close()
        with patch.object(cleaner, "_list_names", side_effect=[[path.name]] * listings + [[]]):
            assert cleaner.restore_frames() == ([], False)
    assert not path.exists()


async def test_a_deleted_file_is_not_cleaned_until_it_has_been_saved(node, records):
    """Its descriptor has the only copy, and the disk has no space for another."""
    assert list(node.store.bodies(2)) == records
    node.blob_file.unlink()
    with limit_free_space(0), pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        await clean(node)
    assert await clean(node)
    assert_all_bodies_on_disk(node, records)


def fail_reads(node):
    """Return a context in which RocksDB reads no body, as if the file's header were unreadable."""
    error = ReadFailedError(f"{node.blob_file}: Input/output error")
    return patch.object(node.store._backend, "get", side_effect=error)


async def test_bodies_are_salvaged_once_if_peers_have_not_helped(node, monkeypatch):
    """The copy also waits until the disk has ample space for it."""
    needed_bytes = 3 * node.blob_file.stat().st_size
    node.report(node.blob_file, ReadFailedError)
    with BadSectors(monkeypatch) as disk, fail_reads(node):
        disk.add(node.blob_file, 0)
        await node.repair(SALVAGE_AFTER_S)
        with limit_free_space(needed_bytes - 1):
            await node.repair(RETRY_S_MAX)
        assert node.read_counts() == {}
        with limit_free_space(needed_bytes):
            await node.repair(RETRY_S_MAX)
        assert node.read_counts() == {"blob_file": 1}
        sequence = node.store.sequence
        await node.repair(RETRY_S_MAX)
        assert node.store.sequence == sequence
        assert node.read_counts() == {"blob_file": 1}


async def test_only_a_file_with_an_unreadable_frame_is_salvaged(node):
    """RocksDB can read the other bodies of any other file."""
    with fail_reads(node):
        await node.repairer.blob_files.salvage(node.blob_file.name)
    assert node.read_counts() == {}
    node.blob_file.unlink()
    with pytest.raises(FileNotFoundError):
        await node.repairer.blob_files.salvage(node.blob_file.name)


async def test_a_filler_is_not_salvaged_as_a_body(node, records, monkeypatch):
    """It has the key of the previous record, which is damaged too in this case."""
    key, body = records[9]
    damage_record(node, records[10][1])
    [region] = blob_repair.find_damaged_regions(node.blob_file)
    blob_repair.fill_region(node.blob_file, region)
    damage_record(node, body)
    node.store.replace_body(2, *keys.body_position(key), body)
    with BadSectors(monkeypatch) as disk, fail_reads(node):
        disk.add(node.blob_file, 0)
        with patch.object(Throttle, "pace") as pace:
            await node.repairer.blob_files.salvage(node.blob_file.name)
    assert {each.args[0] for each in pace.await_args_list} == {len(body)}
    assert node.store.body(2, *keys.body_position(key)) == body
