"""A file that is deleted under a running node is copied from its open descriptor."""

import errno
import os
import shutil
from pathlib import Path
from unittest.mock import patch

import pytest
from tests.unit.node.engine.test_restoration import record_syncs
from tests.unit.node.test_repair_files import limit_free_space, open_repaired_store

from bad_sectors import BadSectors
from mailraft.node.engine.errors import FileDamagedError
from mailraft.node.engine.files import manifest, restoration
from mailraft.node.repair.deleted_files import DeletedFiles


@pytest.fixture
def node(tmp_path):
    """Yield a store whose tables are open, and whose blob files are not."""
    with open_repaired_store(tmp_path) as opened:
        yield opened


@pytest.fixture
def deleted(node):
    """Return a tracker that has been opened on the store's current files."""
    tracker = DeletedFiles(node.database, node.store)
    tracker.open()
    yield tracker
    tracker.close()


def count_descriptors(path):
    """Return the number of this process's descriptors of a file."""
    return [each.resolve() for each in Path("/proc/self/fd").iterdir()].count(path.resolve())


@pytest.mark.parametrize("reuses_inode", [False, True])
def test_only_an_open_file_can_be_saved(node, deleted, reuses_inode):
    """A file with the same name in another directory is no copy of it."""
    assert deleted.save(node.blob_file.name)
    namesake = node.directory / node.blob_file.name
    if reuses_inode:
        node.blob_file.rename(namesake)
        namesake.write_bytes(b"the contents of another file")
    else:
        shutil.copy(node.blob_file, namesake)
        node.blob_file.unlink()
    with namesake.open("rb"):
        assert not deleted.save(node.blob_file.name)
    assert not node.blob_file.exists()
    assert deleted.list_missing(is_thorough=True) == [node.blob_file.name]


@pytest.mark.parametrize("kind", ["table", "blob_file"])
@pytest.mark.parametrize("is_moved", [False, True])
def test_a_file_is_saved_durably_and_counted(node, deleted, kind, is_moved):
    """The copy waits until it leaves as much space as it takes."""
    list(node.store.bodies(2))
    path = getattr(node, kind)
    original = path.read_bytes()
    if is_moved:
        path.rename(node.directory / f"{path.name}.old")
    else:
        path.unlink()
    assert deleted.list_missing(is_thorough=False) == [path.name]
    with limit_free_space(2 * len(original) - 1), pytest.raises(OSError, match="No space"):
        deleted.save(path.name)
    with limit_free_space(2 * len(original)), record_syncs() as synced:
        assert deleted.save(path.name)
    assert synced == [restoration.UNFINISHED_COPY, "db"]
    assert path.read_bytes() == original
    assert node.read_counts() == {kind: 1}
    assert deleted.list_missing(is_thorough=False) == []


def test_a_failed_copy_leaves_no_file(node, deleted):
    """A partial file would hide the deletion, or keep deleted mail."""
    node.table.unlink()
    with (
        patch.object(shutil, "copyfileobj", side_effect=OSError(errno.EIO, "a bad sector")),
        pytest.raises(OSError, match="a bad sector"),
    ):
        deleted.save(node.table.name)
    assert not node.table.exists()
    assert not (node.database / restoration.UNFINISHED_COPY).exists()


def test_a_table_that_a_compaction_has_replaced_is_neither_missing_nor_saved(node, deleted):
    """The compaction ends while the directory is being listed."""
    scan = os.scandir

    def compact_and_scan(path):
        if path == node.database and node.table.exists():
            node.store.compact()
            node.table.unlink(missing_ok=True)  # RocksDB may delete it in the background.
        return scan(path)

    with node.table.open("rb"), patch.object(os, "scandir", compact_and_scan):
        assert deleted.list_missing(is_thorough=True) == []
        assert deleted.save(node.table.name)
    assert not node.table.exists()
    assert node.read_counts() == {}


@pytest.mark.parametrize("is_thorough", [False, True])
def test_a_log_is_missing_even_if_it_was_never_listed(node, deleted, is_thorough):
    """The logs of other directories and the obsolete ones do not count."""
    node.store.rewrite_identity()
    node.store.flush_memtables()
    path = max(node.database.glob("*.log"))
    path.unlink()
    with (node.directory / "900000.log").open("wb"):
        for _ in range(2):
            assert deleted.list_missing(is_thorough=is_thorough) == [path.name]


def test_only_a_thorough_search_lists_the_open_logs_beside_a_known_one(node, deleted):
    """RocksDB has two logs while it flushes. The second one stays known once it was found."""
    path = node.database / "900000.log"
    with path.open("wb"):
        path.unlink()
        assert deleted.list_missing(is_thorough=False) == []
        assert deleted.list_missing(is_thorough=True) == [path.name]
        assert deleted.list_missing(is_thorough=False) == [path.name]


@pytest.mark.parametrize("is_replaced", [False, True])
def test_the_copy_of_a_manifest_gets_the_later_records(node, is_replaced):
    """RocksDB keeps appending to the deleted file, even if another one has taken its name."""
    deleted = DeletedFiles(node.database, node.store)
    deleted.open()
    (node.database / "MANIFEST-000001").touch()  # CURRENT tells that this one is obsolete.
    deleted.save_manifest()
    assert not deleted.is_manifest_copied
    with node.manifest.open("rb") as original:
        node.manifest.unlink()
        if is_replaced:
            node.manifest.touch()
        deleted.save_manifest()
        assert deleted.is_manifest_copied
        assert node.read_counts() == {"manifest": 1}
        node.store.rewrite_identity()
        node.store.flush_memtables()
        deleted.close()
        assert node.manifest.read_bytes() == original.read()
    assert node.read_counts() == {"manifest": 1}


def test_a_new_manifest_takes_the_place_of_the_previous_one(node):
    """It does so only once it exists, and no descriptor stays open."""
    node.close()
    previous = manifest.find_current(node.database)
    deleted = DeletedFiles(node.database, node.store)
    deleted.open()
    newer = node.database / "MANIFEST-900000"
    restoration.write_current(newer)
    deleted.save_manifest()
    assert deleted.manifest_path == previous
    newer.write_bytes(b"the newer records")
    deleted.save_manifest()
    assert count_descriptors(previous) == 0
    previous.unlink()
    deleted.save_manifest()
    assert (deleted.manifest_path, deleted.is_manifest_copied) == (newer, False)
    assert count_descriptors(newer) == 1
    deleted.close()
    assert count_descriptors(newer) == 0


@pytest.mark.parametrize("fault", ["deleted", "unreadable", "ambiguous"])
def test_current_is_written_again_if_it_can_name_only_one_manifest(
    node, deleted, monkeypatch, fault
):
    """Without it, the store does not open, and no files can be tracked."""
    path = node.database / "CURRENT"
    with BadSectors(monkeypatch) as disk:
        if fault == "unreadable":
            disk.add(path, 0)
        else:
            path.unlink()
        if fault == "ambiguous":
            (node.database / "MANIFEST-900000").touch()
        deleted.save_manifest()
        if fault == "ambiguous":
            with pytest.raises(FileDamagedError, match="names no manifest"):
                DeletedFiles(node.database, node.store).open()
        else:
            assert path.read_bytes() == f"{node.manifest.name}\n".encode()
