"""Bodies are written once, and the space of deleted ones is reclaimed step by step."""

from __future__ import annotations

import os
import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from engine_machines import GROUP, INITIAL_CONFIGURATION, REPLICA, append, apply, command
from mailraft.node.common.interfaces import CompactLog, DeleteBody, LogBase
from mailraft.node.engine import keys, rocks
from mailraft.node.engine.backend import DiskUsage
from mailraft.node.engine.options import KIB, MIB, StoreOptions
from mailraft.node.engine.store import NodeStore

BODY_BYTES, COUNT = 16 * KIB, 1_000
SHARE = 1 / 3
INDEXES = range(2, COUNT + 2)
UNLINK_DEADLINE_S = 30


def open_at(path: Path) -> NodeStore:
    """Open a store whose memtables are so small that it creates many blob files."""
    return NodeStore.open(path, cluster_id="c1", node=1, options=StoreOptions(memtable_bytes=MIB))


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[NodeStore]:
    """Yield a store full of messages with a compacted log. A collection step takes three files."""
    monkeypatch.setattr(rocks, "FILES_PER_STEP", 3)
    store = open_at(tmp_path)
    store.create_group(GROUP, REPLICA, INITIAL_CONFIGURATION)
    for index in INDEXES:
        store.write([append(command(index, os.urandom(BODY_BYTES))), apply(index)])
    store.write([CompactLog(GROUP, LogBase(INDEXES[-1], 1, INITIAL_CONFIGURATION))])
    store.collect_garbage(1.0)  # There is no garbage, but this finishes all partly written files.
    yield store
    store.close()


def delete(store: NodeStore, *indexes: int) -> None:
    """Delete the message bodies of the entries at `indexes`."""
    last = store.log_range(GROUP)[1] + 1
    gone = [DeleteBody(index, 0) for index in indexes]
    store.write([append(command(last)), apply(last, *gone)])


def blobs(store: NodeStore) -> dict[str, int]:
    """Return the size of each blob file by name, once the disk has only those that are in use.

    RocksDB unlinks obsolete files on a thread of its own.
    """
    backend = store._backend
    deadline_s = time.monotonic() + UNLINK_DEADLINE_S
    while True:
        with suppress(FileNotFoundError):
            sizes = {each.name: each.stat().st_size for each in backend._path.glob("*.blob")}
            if sum(sizes.values()) == backend._read_body_size("total-blob-file-size"):
                return sizes
        assert time.monotonic() < deadline_s, "an obsolete blob file stays on the disk"
        time.sleep(0.01)


def collect(store: NodeStore, share: float = SHARE) -> int:
    """Run garbage collection to completion, and return the number of steps."""
    steps = 0
    while store.collect_garbage(share):
        steps += 1
    return steps


@pytest.mark.slow
def test_live_bodies_are_never_copied(store: NodeStore) -> None:
    """Without deletions, no compaction rewrites a blob file."""
    before = blobs(store)
    for _ in range(3):
        for index in range(store.log_range(GROUP)[1] + 1, store.log_range(GROUP)[1] + 200):
            store.write([append(command(index, os.urandom(BODY_BYTES))), apply(index)])
        assert collect(store) == 0
    after = blobs(store)
    assert len(before) > 3
    assert before.items() <= after.items()
    assert sum(after.values()) < 1.05 * BODY_BYTES * (COUNT + 3 * 199)


def test_the_space_of_deleted_messages_is_reclaimed(store: NodeStore, tmp_path: Path) -> None:
    """Garbage is collected down to the allowed fraction, and live bodies stay readable."""
    kept = {index: store.body(GROUP, index, 0) for index in INDEXES if index % 2}
    delete(store, *(index for index in INDEXES if index not in kept))
    assert collect(store) > 1
    assert sum(blobs(store).values()) <= 1.05 * BODY_BYTES * len(kept) / (1 - SHARE)
    assert {index: store.body(GROUP, index, 0) for index in kept} == kept
    store.close()
    store = open_at(tmp_path)
    assert {index: store.body(GROUP, index, 0) for index in kept} == kept
    assert collect(store) == 0
    store.close()


def test_a_small_amount_of_garbage_is_collected_only_with_a_lower_threshold(
    store: NodeStore,
) -> None:
    """One fifth of garbage is not worth copying the rest, unless the disk is full."""
    delete(store, *INDEXES[::5])
    before = blobs(store)
    assert collect(store) == 0
    assert before.items() <= blobs(store).items()
    assert collect(store, 0.1) > 0
    assert sum(blobs(store).values()) <= 1.05 * BODY_BYTES * COUNT * 0.8 / 0.9


def test_no_step_uses_more_space_than_is_free(
    store: NodeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a nearly full disk a collection step rewrites fewer files, or none."""
    before = blobs(store)
    oldest = before[min(before)]
    delete(store, *INDEXES[::2])
    monkeypatch.setattr(store._backend, "usage", lambda: DiskUsage(1 << 30, oldest // 2))
    assert not store.collect_garbage(SHARE)
    free_bytes = 3 * oldest // 2  # Only the live half of a file needs space.
    monkeypatch.setattr(store._backend, "usage", lambda: DiskUsage(1 << 30, free_bytes))
    assert store.collect_garbage(SHARE)
    after = blobs(store)
    assert 0 < sum(after[each] for each in after.keys() - before.keys()) <= free_bytes // 2


def test_a_long_scan_does_not_fill_the_disk(
    store: NodeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Collection pauses before the files that a scan pins take half of the free space."""
    before = blobs(store)
    free_bytes = 6 * MIB  # A whole collection copies about 4 MiB.
    delete(store, *INDEXES[::2])
    monkeypatch.setattr(store._backend, "usage", lambda: DiskUsage(1 << 30, free_bytes))
    scan = store.bodies(GROUP)
    next(scan)
    assert collect(store) > 0
    after = blobs(store)
    assert before.items() <= after.items()
    assert sum(after.values()) - sum(before.values()) <= free_bytes // 2
    del scan
    assert collect(store) > 0
    assert sum(blobs(store).values()) <= 1.05 * BODY_BYTES * COUNT / 2 / (1 - SHARE)


def test_nothing_is_copied_while_a_copy_of_the_store_is_kept(
    store: NodeStore, tmp_path: Path
) -> None:
    """No garbage is collected while a checkpoint shares the files, because none would be freed."""
    kept = tmp_path / "kept"
    kept.mkdir()
    store.copy_to(kept)
    delete(store, *INDEXES[::2])
    assert collect(store) == 0
    shutil.rmtree(kept)
    assert collect(store) > 0


def test_a_store_closes_while_garbage_is_collected(store: NodeStore, tmp_path: Path) -> None:
    """Closing a store waits for the running collection step, and no further step starts."""
    delete(store, *INDEXES[::2])
    worker = threading.Thread(target=collect, args=(store, 0.0))
    worker.start()
    store.close()
    worker.join()
    again = open_at(tmp_path)
    assert again.body(GROUP, INDEXES[1], 0) is not None
    assert again.body(GROUP, INDEXES[0], 0) is None
    again.close()


def test_blob_files_are_rewritten_only_during_a_collection_step(store: NodeStore) -> None:
    """After a collection step, ordinary compactions no longer rewrite blob files."""
    delete(store, *INDEXES[::2])
    collect(store)
    before = blobs(store)
    family = store._backend._families[keys.BODY]
    rocks._compact(family, rocks.BottommostLevelCompaction.force())
    assert blobs(store) == before


def test_a_step_rewrites_only_the_oldest_files(store: NodeStore) -> None:
    """The extra space that a step needs is bounded."""
    delete(store, *INDEXES[::2])
    before = sorted(blobs(store))
    assert store.collect_garbage(SHARE)
    assert sorted(before - blobs(store).keys()) == before[: rocks.FILES_PER_STEP]
