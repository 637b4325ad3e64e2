"""Tests that need a real data directory: kills, lost and damaged files, locks and a full disk."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.sim.disk import SimDisk

from engine_machines import (
    EVERYTHING,
    GROUP,
    INITIAL_CONFIGURATION,
    REPLICA,
    all_entries,
    append,
    apply,
    command,
)
from mailraft.node.common.interfaces import HardState, LogCorruptError, Put, SaveHardState
from mailraft.node.engine import keys, rocks
from mailraft.node.engine.errors import (
    CorruptionError,
    DiskError,
    InvalidWriteError,
    LostWritesError,
    NoSpaceError,
    StoreLockedError,
    UnknownRecordFormatError,
    WrongClusterDirectoryError,
    WrongNodeError,
)
from mailraft.node.engine.files.watermark import FileWatermark
from mailraft.node.engine.store import NodeStore
from open_store import copy_open_store

WRITER = """
import sys
from pathlib import Path
from mailraft.node.engine.store import NodeStore
from mailraft.node.common.interfaces import *

store = NodeStore.open(Path(sys.argv[1]), cluster_id="c1", node=1)
store.create_group(7, replica_id(1, 1), Configuration(1, (replica_id(1, 1),)))
for index in range(2, 1_000_000):
    entry = Entry(index, 1, EntryKind.COMMAND, b"%d" % index, (bytes(1000),))
    store.write([
        AppendEntries(7, (entry,)),
        SaveHardState(7, HardState(index)),
        ApplyWrite(7, index, 1, (Put(b"last", b"%d" % index),)),
    ])
    if index % 10 == 0:
        store.flush()
        print(index, flush=True)
"""


def open_at(path: Path, *, cluster_id: str = "c1", node: int = 1) -> NodeStore:
    """Open the store in a data directory."""
    return NodeStore.open(path, cluster_id=cluster_id, node=node)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """Return the path of a data directory that does not exist yet."""
    return tmp_path / "node"


@pytest.fixture
def store(path: Path) -> Iterator[NodeStore]:
    """Yield a new store that contains GROUP."""
    store = open_at(path)
    store.create_group(GROUP, REPLICA, INITIAL_CONFIGURATION)
    yield store
    store.close()


def copy_image(path: Path) -> Path:
    """Copy an open data directory, which yields what a kill -9 at this moment would leave."""
    return copy_open_store(path, path.with_name(path.name + "-image"))


def log_file(path: Path) -> Path:
    """Return the newest write-ahead log file of RocksDB."""
    return max((path / "db").glob("*.log"))


# ---- kills ---------------------------------------------------------------------------------------


def test_what_was_flushed_survives_kill_9(path: Path) -> None:
    """A killed process loses nothing that it flushed, and its log and state stay consistent."""
    command_line = [sys.executable, "-c", WRITER, str(path)]
    with subprocess.Popen(command_line, stdout=subprocess.PIPE, text=True) as writer:
        assert writer.stdout is not None
        flushed = [int(writer.stdout.readline()) for _ in range(30)][-1]
        writer.send_signal(signal.SIGKILL)
        flushed = max([flushed, *map(int, writer.stdout.read().split())])
    assert writer.returncode == -signal.SIGKILL

    store = open_at(path)
    reopened = store.load(GROUP)
    assert reopened.last_index >= flushed >= 300
    assert reopened.applied_index == reopened.last_index == reopened.hard_state.term
    assert store.view(GROUP).get(b"last") == b"%d" % reopened.last_index
    assert [e.index for e in all_entries(store)] == list(range(2, reopened.last_index + 1))
    store.close()


def test_a_kill_during_initialization_leaves_a_directory_that_opens(path: Path) -> None:
    """A data directory that has no identity yet is claimed at the next start."""
    store = open_at(path)
    store._backend.write(_build_delete_batch(store, keys.META, keys.NODE))
    store.close()
    assert open_at(path).groups() == []


def _build_delete_batch(store: NodeStore, family: str, key: bytes) -> rocks.RocksBatch:
    assert isinstance(store._backend, rocks.RocksBackend)
    batch = store._backend.batch()
    batch.delete(family, key)
    return batch


def test_writes_continue_during_a_flush(store: NodeStore, path: Path) -> None:
    """A flush makes all earlier writes durable, and does not block later writes."""
    flushed: list[int] = []
    stop = threading.Event()

    def flush_all_the_time() -> None:
        while not stop.is_set():
            flushed.append(store.flush())

    disk_thread = threading.Thread(target=flush_all_the_time)
    disk_thread.start()
    written = [store.write([append(command(index, bytes(2000)))]) for index in range(2, 1000)]
    stop.set()
    disk_thread.join()
    assert flushed == sorted(flushed)
    assert flushed[-1] <= store.flush() == written[-1]
    image = open_at(copy_image(path))
    assert image.load(GROUP).last_index == 999
    image.close()


# ---- lost writes ---------------------------------------------------------------------------------


def test_a_truncated_log_is_found_by_the_watermark(store: NodeStore, path: Path) -> None:
    """Durable writes that are missing at the next start are always detected."""
    # A new watermark object does not rate-limit its next write.
    store._watermark = FileWatermark(path / "watermark")
    for index in range(2, 50):
        store.write([append(command(index, bytes(100)))])
    store.flush()
    image = copy_image(path)
    intact = copy_image(image)
    os.truncate(log_file(image), log_file(image).stat().st_size // 2)
    with pytest.raises(LostWritesError, match="must not vote"):
        open_at(image)
    with pytest.raises(LostWritesError):  # The second attempt fails too.
        open_at(image)
    twin = open_at(intact)
    assert twin.load(GROUP).last_index == 49
    twin.close()


def test_a_flipped_bit_in_the_log_is_found(store: NodeStore, path: Path) -> None:
    """The watermark detects that RocksDB silently stopped its recovery at a damaged record."""
    store._watermark = FileWatermark(path / "watermark")
    for index in range(2, 50):
        store.write([append(command(index, bytes(100)))])
    store.flush()
    image = copy_image(path)
    data = bytearray(log_file(image).read_bytes())
    data[len(data) // 2] ^= 1
    log_file(image).write_bytes(data)
    with pytest.raises(LostWritesError, match="must not vote"):
        open_at(image)


@pytest.mark.usefixtures("store")
def test_a_directory_without_its_database_is_rejected(path: Path) -> None:
    """A missing database next to an old watermark never starts as a new node."""
    image = copy_image(path)
    shutil.rmtree(image / "db")
    with pytest.raises(LostWritesError, match="has lost writes"):
        open_at(image)


@pytest.mark.usefixtures("store")
def test_a_directory_without_its_watermark_is_rejected(path: Path) -> None:
    """A store without its watermark does not open, because it is unknown what was durable."""
    image = copy_image(path)
    (image / "watermark").unlink()
    with pytest.raises(LostWritesError, match="watermark file is missing"):
        open_at(image)


def test_losing_what_was_not_flushed_is_no_loss(store: NodeStore, path: Path) -> None:
    """A write-ahead log that is cut back to its flushed length opens with all flushed data."""
    store.write([append(command(2))])
    store.flush()
    flushed_bytes = log_file(path).stat().st_size
    store.write([append(command(3))])
    image = copy_image(path)
    os.truncate(log_file(image), flushed_bytes)
    reopened = open_at(image)
    assert reopened.load(GROUP).last_index == 2
    reopened.close()


# ---- ownership of the data directory -------------------------------------------------------------


def test_a_directory_of_another_cluster_is_rejected(store: NodeStore, path: Path) -> None:
    """A node never opens the store of another cluster or node, and the error names its owner."""
    store.close()
    with pytest.raises(WrongClusterDirectoryError, match=r"belongs to cluster 'c1'.*not to 'c2'"):
        open_at(path, cluster_id="c2")
    with pytest.raises(WrongNodeError, match=r"belongs to node 1 .*not to node 2"):
        open_at(path, node=2)
    assert open_at(path).groups() == [(GROUP, REPLICA)]


@pytest.mark.parametrize("is_lock_deleted", [False, True])
def test_a_second_open_is_rejected(store: NodeStore, path: Path, is_lock_deleted: bool) -> None:
    """Only one process can open a data directory, and a second one gets a clear error."""
    if is_lock_deleted:
        (path / "db" / "LOCK").unlink()
    with pytest.raises(StoreLockedError, match="in use"):
        open_at(path)
    again = [sys.executable, "-c", WRITER, str(path)]
    second = subprocess.run(again, capture_output=True, text=True, check=False)
    assert second.returncode == 1
    assert "StoreLockedError" in second.stderr
    store.write([append(command(2))])
    store.flush()


def test_a_newer_format_is_rejected(store: NodeStore, path: Path) -> None:
    """A record in the format of a later release raises an error instead of being misread."""
    newer = b"\x08\x63" + b"\x12\x02c1" + b"\x18\x01"
    batch = store._backend.batch()
    batch.put(keys.META, keys.NODE, newer)
    store._backend.write(batch)
    store.close()
    with pytest.raises(UnknownRecordFormatError, match="format 99"):
        open_at(path)


# ---- damage --------------------------------------------------------------------------------------


def flip_in_tables(path: Path, suffix: str, needle: bytes) -> int:
    """Flip the bit after `needle` in each matching file, and return how many files changed."""
    count = 0
    for file in (path / "db").glob("*" + suffix):
        data = bytearray(file.read_bytes())
        offset = data.find(needle)
        if offset >= 0:
            data[offset + len(needle)] ^= 1
            file.write_bytes(data)
            count += 1
    return count


def test_a_damaged_table_ends_no_scan_early(store: NodeStore, path: Path) -> None:
    """A flipped bit in a table raises CorruptionError from get and from scans in both
    directions.
    """
    # Random values do not compress, so they can be found in the file.
    noise = [os.urandom(64) for _ in range(2000)]
    store.write([append(command(2)), apply(2, *(Put(b"k%04d" % i, noise[i]) for i in range(2000)))])
    store.close()
    assert flip_in_tables(path, ".sst", noise[1000][:32]) == 1
    reopened = open_at(path)
    view = reopened.view(GROUP)
    with pytest.raises(CorruptionError):
        list(view.scan(*EVERYTHING))
    with pytest.raises(CorruptionError):
        list(view.scan(*EVERYTHING, reverse=True))
    with pytest.raises(CorruptionError):
        view.get(b"k1000")
    assert view.get(b"k0000") == noise[0]
    reopened.close()


def test_a_damaged_blob_is_detected(store: NodeStore, path: Path) -> None:
    """A flipped bit in a stored body raises an error wherever the body is read."""
    body = os.urandom(4096)
    store.write([append(command(2, body), command(3))])
    store.close()
    assert flip_in_tables(path, ".blob", body[:64]) == 1
    reopened = open_at(path)
    with pytest.raises(CorruptionError):
        reopened.body(GROUP, 2, 0)
    with pytest.raises(LogCorruptError, match="group 7, log entry 2"):
        all_entries(reopened)
    assert reopened.load(GROUP).last_index == 3
    reopened.close()


# ---- a failing disk ------------------------------------------------------------------------------


def test_a_failed_flush_is_never_retried(store: NodeStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """After one failed flush, every later write and flush fails too."""
    text = "IO error: No space left on device: While appending to file: 000004.log"

    class BrokenDatabase:
        def flush_wal(self, *, sync: bool) -> None:
            raise RuntimeError(text)

        def latest_sequence_number(self) -> int:
            return 1

    with monkeypatch.context() as patch:
        patch.setattr(store._backend, "_db", BrokenDatabase())
        with pytest.raises(NoSpaceError, match="No space left"):
            store.flush()
    with pytest.raises(NoSpaceError, match="an earlier write failed"):
        store.flush()
    with pytest.raises(DiskError):
        store.write([SaveHardState(GROUP, HardState(9))])


def test_a_disk_that_rejects_writes_raises_disk_error(path: Path) -> None:
    """A real write error from the kernel is raised as DiskError by a write or a flush."""
    limited = WRITER.replace("import sys", "import sys, resource, signal", 1).replace(
        "for index",
        "signal.signal(signal.SIGXFSZ, signal.SIG_IGN)\n"
        "resource.setrlimit(resource.RLIMIT_FSIZE, (300_000, 300_000))\n"
        "for index",
    )
    line = [sys.executable, "-c", limited, str(path)]
    done = subprocess.run(line, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "DiskError" in done.stderr
    assert "File too large" in done.stderr
    flushed = int(done.stdout.split()[-1])
    store = open_at(path)
    assert store.load(GROUP).last_index >= flushed
    store.close()


def test_an_invalid_write_leaves_the_store_usable(store: NodeStore) -> None:
    """An invalid write is a bug in the caller, and does not fail the store."""
    with pytest.raises(InvalidWriteError):
        store.write([append(command(9))])
    store.write([append(command(2))])
    store.flush()


# ---- the watermark file --------------------------------------------------------------------------


def test_the_watermark_is_written_at_most_every_100_ms(path: Path) -> None:
    """The next watermark write covers skipped flushes, and `pending` shows that one is needed."""
    now_seconds = [0.0]
    mark = FileWatermark(path, clock=lambda: now_seconds[0])
    mark.record(5, force=True)
    now_seconds[0] = 0.05
    mark.record(6)
    assert mark.pending
    assert FileWatermark(path).sequence == 5
    now_seconds[0] = 0.11
    mark.record(6)
    assert not mark.pending
    assert FileWatermark(path).sequence == 6
    mark.close()


def test_a_flush_after_the_last_write_completes_the_watermark(store: NodeStore, path: Path) -> None:
    """A store reports that its watermark is behind, and one more flush updates it."""
    now_seconds = [0.0]
    store._watermark = mark = FileWatermark(path / "watermark", clock=lambda: now_seconds[0])
    store.write([append(command(2))])
    store.flush()
    store.write([append(command(3))])
    durable = store.flush()
    assert store.watermark_pending
    now_seconds[0] = 0.11
    assert store.flush() == durable
    assert not store.watermark_pending
    assert mark.sequence == FileWatermark(path / "watermark").sequence == durable


def test_a_torn_watermark_falls_back_to_the_other_slot(path: Path) -> None:
    """A torn write damages one slot of the watermark, and the other slot is then used."""
    mark = FileWatermark(path)
    for sequence in (5, 6, 7):
        mark.record(sequence, force=True)
    mark.close()
    data = path.read_bytes()
    for slot, left in ((0, 7), (512, 6)):
        path.write_bytes(data[:slot] + b"torn" + data[slot + 4 :])
        assert FileWatermark(path).sequence == left
    path.write_bytes(b"")
    with pytest.raises(LostWritesError, match="damaged"):
        FileWatermark(path)


def test_the_simulated_disk_forgets_what_was_not_flushed() -> None:
    """A simulated crash keeps the complete writes that survived, and drops a torn write."""
    disk = SimDisk()
    disk.create_group(GROUP, REPLICA, INITIAL_CONFIGURATION)
    at_begin = disk.write([append(command(2))])
    disk.write([append(command(3))])
    assert disk.flush(at_begin) == at_begin
    third_bytes = disk.unflushed_bytes
    disk.write([append(command(4))])
    view = disk.view(GROUP)
    disk.crash(survive_bytes=disk.unflushed_bytes - 1)
    assert disk.load(GROUP).last_index == 3
    disk.write([append(command(4))])
    disk.crash(survive_bytes=0)
    assert disk.load(GROUP).last_index == 3
    assert third_bytes > 0
    with pytest.raises(Exception, match="crashed"):
        view.get(b"a")
    disk.write([append(command(4, b"body"))])
    disk.flush()
    disk.flip_bit(keys.BODY, keys.body(GROUP, 1, 4, 0), 3)
    with pytest.raises(LogCorruptError):
        all_entries(disk)
    disk.damage(keys.LOG, keys.log_entry(GROUP, 2))
    with pytest.raises(LogCorruptError, match="log entry 2"):
        all_entries(disk)
    disk.fail_with(NoSpaceError("full"))
    with pytest.raises(NoSpaceError):
        disk.write([append(command(5))])
    disk.crash()
    disk.write([append(command(5))])
