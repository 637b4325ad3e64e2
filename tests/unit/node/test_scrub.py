"""The scrub reads everything that a node stores, finds damage and resumes after a restart."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest
from tests.unit.node.repair_model import ManualTime, RecordingThrottle

from engine_machines import GROUP, INITIAL_CONFIGURATION, OTHER, REPLICA, append, command
from mailraft.node.common import failpoints
from mailraft.node.common.interfaces import (
    AppendEntries,
    ApplyWrite,
    CompactLog,
    Entry,
    EntryKind,
    GroupId,
    LogBase,
    Put,
)
from mailraft.node.common.throttle import BackgroundBudget
from mailraft.node.engine import keys
from mailraft.node.engine.errors import FileDamagedError, ReadFailedError, StoreClosedError
from mailraft.node.engine.files import scrub_files
from mailraft.node.engine.files.repair_counts import RepairCounts, RepairKind
from mailraft.node.engine.options import StoreOptions
from mailraft.node.engine.rocks import RocksBackend
from mailraft.node.engine.store import WATERMARK_FILE, NodeStore
from mailraft.node.repair import replica_check
from mailraft.node.repair import scrub as scrubbing
from mailraft.node.repair.rebuild import SCRUB_FILE
from mailraft.node.repair.scrub import SavedCopy, Scrub
from mailraft.node.repair.scrub_progress import POSITION_FILE, ScrubPosition, load
from mailraft.wire import bodies
from waiting import spy_on, wait_until

ENTRIES = 40


class ScrubFixture:
    """A store with two groups, its scrubber, and the damage that the scrubber has reported."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.files: list[str] = []
        self.file_errors: list[type[FileDamagedError]] = []
        self.replicas: dict[GroupId, str] = {}
        self.bodies: set[tuple[GroupId, tuple[int, int]]] = set()
        self.stopped: list[GroupId] = []
        self.copies_written = 0
        self.gives_up = True
        self.passes_when_settled: list[int] = []
        self.intact_passes = 0
        self.missing_files = 0
        self.lost_packs: dict[GroupId, int] = {}
        self.known_bodies: set[tuple[int, int]] = set()
        self.store = NodeStore.open(directory, cluster_id="c1", node=1)
        self.store.on_damage(self.on_file_damage)
        if not self.store.groups():
            for group in (GROUP, OTHER):
                self._fill(group)
            for family in self.store._backend._families.values():  # type: ignore[attr-defined]
                family.flush()
        self.scrub = self.make_scrub()

    def make_scrub(self, bytes_per_s: int | None = 1 << 40) -> Scrub:
        """Return a new scrubber for the same store, as a restart would create it."""
        return Scrub(
            self.directory,
            self.store,
            bytes_per_s=bytes_per_s,
            budget=BackgroundBudget(),
            findings=self,
            stopped=lambda: self.stopped,
            copies={self.directory / "copy": SavedCopy(self._is_copy_intact, self._written)},
            check_packs=self._check_packs,
        )

    def _fill(self, group: GroupId) -> None:
        self.store.create_group(group, REPLICA, INITIAL_CONFIGURATION)
        for index in range(2, ENTRIES):
            body = bodies.encode(Random(index).randbytes(700))
            entry = Entry(index, 1, EntryKind.COMMAND, b"payload", (body,))
            effects = (Put(b"row-%d" % index, b"value"),)
            self.store.write([AppendEntries(group, (entry,)), ApplyWrite(group, index, 1, effects)])
        self.store.flush()

    def on_file_damage(self, error: FileDamagedError) -> None:
        self.files.append(str(error))
        self.file_errors.append(type(error))

    def on_body_damage(self, group: GroupId, position: tuple[int, int]) -> bool:
        self.bodies.add((group, position))
        return position not in self.known_bodies

    async def on_damaged(self, group: GroupId, reason: str) -> None:
        self.replicas[group] = reason

    def on_intact(self, _start_s: float) -> None:
        self.intact_passes += 1

    async def restore_missing_files(self) -> int:
        return self.missing_files

    async def on_files_checked(self) -> None:
        """Do nothing, because nothing is repaired."""

    async def settle(self) -> None:
        self.passes_when_settled.append(self.scrub.state.passes)

    def is_condemned(self, _group: GroupId) -> bool:
        return self.gives_up

    async def _check_packs(self, group: GroupId) -> int:
        return self.lost_packs.get(group, 0)

    def _is_copy_intact(self) -> bool:
        path = self.directory / "copy"
        return not path.exists() or path.read_text() in {"the map", "the next map"}

    def _written(self) -> None:
        self.copies_written += 1

    def overwrite(self, family: str, key: bytes, value: bytes) -> None:
        """Overwrite a row through RocksDB, so that only mailraft's own checksums can detect it."""
        batch = self.store._backend.batch()
        batch.put(family, key, value)
        self.store._backend.write(batch)

    def flip(self, pattern: str) -> str:
        """Flip a bit in the middle of the largest matching file, and return the file's name."""
        path = max(self.directory.glob(pattern), key=lambda each: each.stat().st_size)
        with path.open("r+b") as file:
            file.seek(path.stat().st_size // 2)
            [value] = file.read(1)
            file.seek(-1, 1)
            file.write(bytes((value ^ 1,)))
        return path.name


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat files as complete immediately, and recheck suspicious files without a delay."""
    monkeypatch.setattr(scrubbing, "RECHECK_DELAY_S", 0.01)
    monkeypatch.setattr(scrub_files.FileCheck.__init__, "__kwdefaults__", {"settled_s": 0.0})


@pytest.fixture
async def fixture(tmp_path: Path) -> AsyncIterator[ScrubFixture]:
    """Yield a store with two groups whose data is flushed to table and blob files."""
    scrubbed = ScrubFixture(tmp_path)
    yield scrubbed
    scrubbed.store.close()


async def test_an_intact_store_is_read_completely(fixture: ScrubFixture) -> None:
    """A pass over an intact store finds nothing, and records its time and the bytes that it
    read.
    """
    await fixture.scrub.run_pass()
    assert (fixture.files, fixture.replicas) == ([], {})
    state = fixture.scrub.state
    assert state.completed_ms >= state.begun_ms > 0
    rows = sum(
        len(encoded) for group in (GROUP, OTHER) for _, encoded in fixture.store.bodies(group)
    )
    assert state.completed_bytes > 3 * rows, "a body is read in its file, its entry and its row"
    assert state.errors == 0
    assert fixture.passes_when_settled == [0], "a pass counts only after its repairs"
    assert (fixture.intact_passes, fixture.scrub.running) == (1, False)
    assert fixture.make_scrub().state == state
    first_bytes = state.completed_bytes
    await fixture.scrub.run_pass()
    assert state.read_bytes == state.completed_bytes < 1.5 * first_bytes
    assert state.passes == 2


async def test_missing_files_and_lost_packs_count_as_errors(fixture: ScrubFixture) -> None:
    """Only a pass without new errors ends the alarm."""
    fixture.missing_files = 1
    fixture.lost_packs = {GROUP: 2, OTHER: 4}
    await fixture.scrub.run_pass()
    assert (fixture.scrub.state.errors, fixture.intact_passes) == (7, 0)
    fixture.missing_files = 0
    fixture.lost_packs = {}
    await fixture.scrub.run_pass()
    assert (fixture.scrub.state.errors, fixture.intact_passes) == (7, 1)


@pytest.mark.parametrize(
    ("bytes_per_s", "delay_s", "passes"), [(1 << 40, 0, 1), (1 << 40, 3_600, 0), (0, 0, 0)]
)
async def test_a_pass_begins_by_itself_when_it_is_due(
    fixture: ScrubFixture,
    monkeypatch: pytest.MonkeyPatch,
    bytes_per_s: int,
    delay_s: float,
    passes: int,
) -> None:
    """It waits after a start and after the previous pass, and a rate of 0 disables it."""
    monkeypatch.setattr(scrubbing, "FIRST_PASS_DELAY_S", delay_s)
    scrub = fixture.make_scrub(bytes_per_s)
    for _ in range(2):
        await scrub._run_round()
    assert scrub.state.passes == passes


async def test_a_problem_that_does_not_recur_is_not_damage(
    fixture: ScrubFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A file may have been replaced while it was read, so it is read once more."""
    results = iter([False, True])
    monkeypatch.setattr(fixture, "_is_copy_intact", lambda: next(results))
    scrub = fixture.make_scrub()
    await scrub.run_pass()
    assert (scrub.state.errors, fixture.copies_written) == (0, 0)


@pytest.mark.parametrize("pattern", ["db/*.sst", "db/*.blob", "db/*.log", "db/MANIFEST-*"])
async def test_a_flipped_bit_in_a_file_is_detected(fixture: ScrubFixture, pattern: str) -> None:
    """A bit that flips between two passes is found, although RocksDB serves the data from
    memory.
    """
    fixture.store.write([append(command(ENTRIES))])
    fixture.store.flush()
    await fixture.scrub.run_pass()
    assert not fixture.files
    name = fixture.flip(pattern)
    await fixture.scrub.run_pass()
    assert name in fixture.files[0]
    assert fixture.scrub.state.errors > 0


async def test_the_first_pass_detects_damage_in_a_cached_block(fixture: ScrubFixture) -> None:
    """A table that is damaged before it has a hash is found, although its blocks are cached."""
    state = fixture.store._backend._families[keys.STATE]  # type: ignore[attr-defined]
    rows = list(state.items())
    [table] = [each for each in state.live_files() if each["start_key"] == rows[0][0]]
    path = fixture.directory / "db" / table["name"].lstrip("/")
    with path.open("r+b") as file:  # A table begins with a data block.
        [value] = file.read(1)
        file.seek(0)
        file.write(bytes((value ^ 1,)))
    assert list(state.items()) == rows, "the block is not cached"
    await fixture.scrub.run_pass()
    assert fixture.files
    assert path.name in fixture.files[0]


@pytest.mark.parametrize("chunk_bytes", [17, 1_000, 1 << 20])
def test_the_first_check_of_a_blob_file_verifies_its_records(
    fixture: ScrubFixture, monkeypatch: pytest.MonkeyPatch, chunk_bytes: int
) -> None:
    """The blob cache can hide such damage from the check of the rows."""
    monkeypatch.setattr(scrub_files, "CHUNK_BYTES", chunk_bytes)
    [original] = fixture.directory.glob("db/*.blob")
    path = fixture.directory / "copy.blob"
    for offset in (None, 35, 100, 30_000, -33):
        data = bytearray(original.read_bytes())
        if offset is not None:
            data[offset] ^= 1
        path.write_bytes(data)
        check = scrub_files.FileCheck(path, None)
        assert sum(check.steps()) == len(data)
        assert ("wrong checksum" in check.problem) == (offset is not None)


async def test_the_block_cache_is_usable_after_a_pass(fixture: ScrubFixture) -> None:
    """A pass that empties the block cache restores its capacity, even if it is interrupted."""
    state = fixture.store._backend._families[keys.STATE]  # type: ignore[attr-defined]
    capacity = state.property_int_value("rocksdb.block-cache-capacity")
    await fixture.scrub.run_pass()
    assert state.property_int_value("rocksdb.block-cache-capacity") == capacity
    steps = fixture.store.evict_cached_blocks()
    next(steps)
    assert state.property_int_value("rocksdb.block-cache-capacity") < capacity
    steps.close()
    assert state.property_int_value("rocksdb.block-cache-capacity") == capacity


async def test_file_hashes_survive_a_restart(fixture: ScrubFixture) -> None:
    """After a restart, a file is compared with the hash that was recorded before it."""
    await fixture.scrub.run_pass()
    name = fixture.flip("db/*.blob")
    scrub = fixture.make_scrub()
    await scrub.run_pass()
    assert name in fixture.files[0]
    assert name not in scrub.state.files, "the repair may change the file"


@pytest.mark.parametrize("is_in_log", [True, False])
async def test_each_damaged_body_is_reported(fixture: ScrubFixture, is_in_log: bool) -> None:
    """The check continues after a damaged body, and reports neither its file nor its replica."""
    if not is_in_log:
        fixture.store.write([CompactLog(GROUP, LogBase(ENTRIES - 1, 1, INITIAL_CONFIGURATION))])
    for index in (5, 6, 30):
        encoded = fixture.store.body(GROUP, index, 0)
        damaged = encoded[:-1] + bytes((encoded[-1] ^ 1,))
        fixture.overwrite(keys.BODY, keys.body(GROUP, 1, index, 0), damaged)
    fixture.known_bodies = {(30, 0)}
    await fixture.scrub.run_pass()
    assert fixture.bodies == {(GROUP, (5, 0)), (GROUP, (6, 0)), (GROUP, (30, 0))}
    assert (fixture.files, fixture.replicas) == ([], {})
    assert fixture.scrub.state.errors == 2, "a body that is known to be damaged is no new error"


async def test_a_missing_body_is_reported_unless_it_is_cold(fixture: ScrubFixture) -> None:
    """A snapshot omits a lost body, so that only its record remains."""
    effects = (
        Put(keys.blob(5, 0), b""),
        Put(keys.blob(5, 1), b""),
        Put(keys.blob(5, 2), b""),
        Put(keys.cold_body(5, 2), b"pack"),
    )
    fixture.store.write([append(command(ENTRIES)), ApplyWrite(GROUP, ENTRIES, 1, effects)])
    await fixture.scrub.run_pass()
    assert fixture.bodies == {(GROUP, (5, 1))}


async def test_an_unreadable_body_hides_no_damage_before_it(fixture, monkeypatch):
    """The scan reads ahead, so it fails before the preceding bodies have been checked."""
    effects = (Put(keys.blob(5, 1), b""), Put(keys.blob(5, 2), b""))
    fixture.store.write([append(command(ENTRIES)), ApplyWrite(GROUP, ENTRIES, 1, effects)])
    fixture.store.write([CompactLog(GROUP, LogBase(ENTRIES, 1, INITIAL_CONFIGURATION))])
    fixture.overwrite(keys.BODY, keys.body(GROUP, 1, 5, 0), b"damaged")
    scan = fixture.store.bodies

    def fail_at_entry_6(group, *, after):
        for key, body in scan(group, after=after):
            if key == keys.body(GROUP, 1, 6, 0):
                raise FileDamagedError("the checksum of a blob does not match", key)
            yield key, body

    monkeypatch.setattr(fixture.store, "bodies", fail_at_entry_6)
    await fixture.scrub.run_pass()
    assert fixture.bodies == {(GROUP, each) for each in ((5, 0), (5, 1), (5, 2), (6, 0))}


async def test_a_snapshot_reports_a_damaged_body_instead_of_sending_it(fixture):
    """It would replace the receiver's copy, which may be the last intact one."""
    key = keys.body(GROUP, 1, 5, 0)
    assert list(fixture.store.snapshot(GROUP).packs(bodies.is_intact))
    fixture.overwrite(keys.BODY, key, b"damaged")
    reported = []
    fixture.store.on_damage(reported.append)
    with pytest.raises(FileDamagedError, match="body 5-0"):
        list(fixture.store.snapshot(GROUP).packs(bodies.is_intact))
    assert [each.body_key for each in reported] == [key]


async def test_a_pass_does_not_end_while_rows_are_unreadable(fixture: ScrubFixture) -> None:
    """`check repair` takes a complete pass for proof that every row has been read."""
    fixture.gives_up = False
    failpoints.arm("disk.read=error")
    try:
        with pytest.raises(ReadFailedError):
            await fixture.scrub.check_replica(GROUP)
    finally:
        failpoints.arm("")
    assert not fixture.replicas


@pytest.mark.parametrize(
    ("has_progress", "gives_up", "attempts", "errors"),
    [(False, False, 4, 1), (False, True, 1, 1), (True, False, 6, 6)],
)
async def test_a_check_is_repeated_until_it_fails_too_often_at_one_row(
    fixture, monkeypatch, has_progress, gives_up, attempts, errors
):
    """Each failure is followed by a repair, but only one at another row is another error."""
    numbers = iter(range(6))

    async def fail_six_times(_store, _group, position, *_):
        yield 0, 0
        if (number := next(numbers, None)) is not None:
            position.key = str(number) if has_progress else ""
            raise FileDamagedError("a block has a wrong checksum")

    monkeypatch.setattr(scrubbing, "check_rows", fail_six_times)
    fixture.gives_up = gives_up
    is_raised = attempts == scrubbing.ATTEMPTS_MAX
    with pytest.raises(FileDamagedError) if is_raised else contextlib.nullcontext():
        await fixture.scrub.check_replica(GROUP)
    assert (len(fixture.passes_when_settled), fixture.scrub.state.errors) == (attempts, errors)


async def test_only_the_check_of_a_single_replica_has_a_guaranteed_share(fixture, monkeypatch):
    """A repair waits for it, but nothing waits for a pass."""
    throttle = RecordingThrottle()
    monkeypatch.setattr(fixture.scrub, "_throttle", throttle)
    await fixture.scrub.run_pass()
    assert not throttle.sizer.work_s
    throttle.steps.clear()
    await fixture.scrub.check_replica(GROUP)
    assert throttle.sizer.work_s
    assert sum(rows for _, rows in throttle.steps) > ENTRIES


async def test_a_quarantined_or_removed_replica_is_skipped(fixture: ScrubFixture) -> None:
    """Its damage would be counted again in every pass."""
    fixture.overwrite(keys.BODY, keys.body(GROUP, 1, 5, 0), b"damaged")
    fixture.store.quarantine(GROUP)
    fixture.store.remove_group(OTHER)
    for group in (GROUP, OTHER):
        await fixture.scrub.check_replica(group)
    assert (fixture.bodies, fixture.scrub.state.errors) == (set(), 0)


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("stage", ["on_files_checked", "settle"])
async def test_a_requested_pass_checks_everything(
    fixture: ScrubFixture, is_running: bool, stage: str
) -> None:
    """A request does not continue a pass that has read a file before it was damaged."""
    scrub = fixture.scrub
    reached, released = asyncio.Event(), asyncio.Event()

    async def pause() -> None:
        reached.set()
        await released.wait()

    setattr(fixture, stage, pause)
    first = asyncio.create_task(scrub.run_pass())
    await wait_until(reached.is_set)
    assert scrub.running
    if not is_running:
        await scrub._save(now=True)
        first.cancel()
        await asyncio.wait([first])
        scrub = fixture.make_scrub()
    name = fixture.flip("db/MANIFEST-*")
    scrub.begin()
    assert scrub.declare_task().wakeup.is_set()
    released.set()
    await asyncio.wait([first])
    assert first.cancelled() or first.exception() is None
    assert scrub.state.passes == 0
    for _ in range(2):
        await scrub._run_round()
        assert scrub.state.passes == 1
    assert name in fixture.files[0]


@pytest.mark.parametrize("is_requested", [False, True])
async def test_only_a_requested_pass_resumes_without_automatic_passes(fixture, is_requested):
    """A pass that was interrupted proves nothing about the damage that was found meanwhile."""

    async def close_store():
        raise StoreClosedError("the node is shutting down")

    scrub = fixture.make_scrub(0)
    fixture.on_files_checked = close_store
    if is_requested:
        scrub.begin()
    await scrub.run_pass()
    del fixture.on_files_checked
    await scrub._run_round()
    assert (scrub.state.passes, fixture.intact_passes) == (is_requested, 0)


async def test_a_damaged_entry_affects_only_its_replica(fixture: ScrubFixture) -> None:
    """A damaged log entry is reported only for the replica whose log contains it."""
    key = keys.log_entry(OTHER, 9)
    record = fixture.store._backend.get(keys.LOG, key)
    assert record is not None
    fixture.overwrite(keys.LOG, key, record.replace(b"payload", b"paylobd"))
    await fixture.scrub.run_pass()
    assert (list(fixture.replicas), fixture.scrub.state.errors) == ([OTHER], 1)


async def test_a_stopped_replica_is_checked_immediately(fixture: ScrubFixture) -> None:
    """A stopped replica is checked once only, because it may have stopped for another reason."""
    key = keys.log_entry(GROUP, 9)
    record = fixture.store._backend.get(keys.LOG, key)
    assert record is not None
    fixture.overwrite(keys.LOG, key, record.replace(b"payload", b"paylobd"))
    fixture.stopped = [GROUP]
    await fixture.scrub._run_round()
    assert "log entry 9" in fixture.replicas.pop(GROUP)
    await fixture.scrub._run_round()
    assert not fixture.replicas
    for stopped in ([], [GROUP]):
        fixture.stopped = stopped
        await fixture.scrub._run_round()
    assert list(fixture.replicas) == [GROUP], "a replica that stops again is checked again"
    assert fixture.scrub.state.passes == 0


@pytest.mark.parametrize("during", ["files", "rows"])
async def test_a_replica_that_stops_itself_does_not_wait_for_a_pass(
    fixture: ScrubFixture, monkeypatch: pytest.MonkeyPatch, during: str
) -> None:
    """A replica that stops during a pass is checked at once, because its repair depends on that."""
    checked: list[GroupId] = []

    async def look_through(group: GroupId, _position: ScrubPosition | None = None) -> None:
        checked.append(group)
        fixture.stopped = [OTHER]

    monkeypatch.setattr(fixture.scrub, "check_replica", look_through)
    if during == "files":
        fixture.stopped = [OTHER]
    await fixture.scrub.run_pass()
    assert checked == ([OTHER, GROUP, OTHER] if during == "files" else [GROUP, OTHER, OTHER])


async def test_an_interrupted_pass_resumes(
    fixture: ScrubFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a restart, the scrub checks only the remaining groups and completes the pass."""
    checked: list[GroupId] = []
    look_through = Scrub.check_replica

    async def cut_off(self: Scrub, group: GroupId, position: ScrubPosition) -> None:
        if group == OTHER and not checked.count(OTHER):
            checked.append(OTHER)
            raise asyncio.CancelledError
        checked.append(group)
        await look_through(self, group, position)

    monkeypatch.setattr(Scrub, "check_replica", cut_off)
    monkeypatch.setattr(scrubbing, "SAVE_EVERY_S", 0.0)
    with pytest.raises(asyncio.CancelledError):
        await fixture.scrub.run_pass()
    assert fixture.scrub.state.completed_ms == 0
    again = fixture.make_scrub()
    assert again._is_due()
    await again.run_pass()
    assert checked == [GROUP, OTHER, OTHER]
    assert again.state.completed_ms
    assert not again._is_due()
    assert fixture.intact_passes == 0


@pytest.mark.parametrize(
    ("elapsed_ms", "is_due"), [(-1, True), (0, False), (86_399_999, False), (86_400_000, True)]
)
async def test_a_pass_is_due_a_day_after_the_last_one(fixture, monkeypatch, elapsed_ms, is_due):
    """A clock that was set back must not postpone it."""
    fixture.scrub.state.begun_ms = 5_000
    monkeypatch.setattr(scrubbing, "_wall_ms", lambda: 5_000 + elapsed_ms)
    assert fixture.scrub._is_due() is is_due


async def test_the_progress_is_saved_at_intervals_and_after_damage(fixture, monkeypatch):
    """The check of a single replica is no progress of a pass, so it saves nothing."""
    clock = ManualTime(monkeypatch, scrubbing)
    clock.time_ns = time.time_ns
    (fixture.directory / "copy").write_text("not a map")
    saved = []
    monkeypatch.setattr(scrubbing, "save", lambda _, e, __: saved.append((e.errors, e.group)))
    scrub = fixture.make_scrub()
    clock.now_s += scrubbing.SAVE_EVERY_S
    await scrub.check_replica(GROUP)
    assert not saved
    await scrub.run_pass()
    assert saved == [(0, -1), (1, -1), (1, -1)]


async def test_the_block_cache_is_emptied_only_for_new_tables(fixture: ScrubFixture) -> None:
    """The others have hashes, and clients would suffer from an empty cache every day."""
    with spy_on(NodeStore, "evict_cached_blocks") as evict:
        await fixture.scrub.run_pass()
        (fixture.directory / "db" / "OPTIONS-999999").write_text("a new file")
        await fixture.scrub.run_pass()
    assert evict.call_count == 1


async def test_the_hash_of_a_deleted_file_is_forgotten(fixture: ScrubFixture) -> None:
    """The progress file would otherwise grow with every compaction."""
    fixture.scrub.state.files["999999.sst"] = scrub_files.FileFingerprint(1, 2, "digest")
    await fixture.scrub.run_pass()
    assert "999999.sst" not in fixture.scrub.state.files


async def test_a_pass_ends_although_the_node_keeps_restarting(
    fixture: ScrubFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A pass continues at its file or row, skips nothing, and keeps the time of its start."""
    monkeypatch.setattr(scrubbing, "SAVE_EVERY_S", 0.0)
    monkeypatch.setattr(replica_check, "STEP_ROWS", 10)
    verified: list[bytes] = []
    checks = SimpleNamespace(is_intact=lambda body: verified.append(body) or True)
    monkeypatch.setattr(replica_check, "bodies", checks)
    saves, save, starts = itertools.count(1), Scrub._save, set()

    async def save_and_stop(self: Scrub, *, now: bool = False) -> None:
        await save(self, now=now)
        if not next(saves) % 4:
            raise asyncio.CancelledError

    monkeypatch.setattr(Scrub, "_save", save_and_stop)
    check_file = Scrub._check_file
    checked: list[Path] = []
    monkeypatch.setattr(Scrub, "_check_file", lambda s, e: checked.append(e) or check_file(s, e))
    for _ in range(30):
        if (scrub := fixture.make_scrub())._is_due():
            with contextlib.suppress(asyncio.CancelledError):
                await scrub.run_pass()
            starts.add(scrub.state.begun_ms)
    assert (scrub.state.passes, len(starts)) == (1, 1)
    database_files = [each for each in checked if each.parent.name == "db"]
    assert database_files == sorted(set(database_files))
    assert verified == [body for group in (GROUP, OTHER) for _, body in fixture.store.bodies(group)]
    assert {each.name for each in fixture.directory.glob("db/*.sst")} <= scrub.state.files.keys()


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_an_unusable_position_skips_nothing(fixture: ScrubFixture, is_damaged: bool) -> None:
    """A position is ignored if it is damaged, or belongs to another pass as after a downgrade."""
    await fixture.scrub.run_pass()
    state = fixture.scrub.state
    state.completed_ms = 0
    position = ScrubPosition(state.begun_ms if is_damaged else 1, file="z")
    scrubbing.save(fixture.directory, state, position)
    if is_damaged:
        fixture.flip(POSITION_FILE)
    name = fixture.flip("db/*.blob")
    await fixture.make_scrub().run_pass()
    assert f"{name}: its contents have changed" in fixture.files[0]


@pytest.mark.parametrize("error", [0.5, 1.0, 1.1])
def test_a_large_pass_is_spread_over_its_period(error: float) -> None:
    """A pass ends within a day, although its size is misjudged and its reads take time too."""
    expected_bytes, read_bytes, elapsed_s = 2 << 40, 0, 0
    while read_bytes < error * expected_bytes:
        rate = scrubbing.choose_rate(expected_bytes, read_bytes, elapsed_s)
        read_bytes, elapsed_s = read_bytes + 50 * min(rate, 64 << 20), elapsed_s + 60
    assert scrubbing.PASS_INTERVAL_S / 3 < elapsed_s < scrubbing.PASS_INTERVAL_S


@pytest.mark.parametrize(
    ("read_gib", "elapsed_hours", "mib_per_s"), [(0, 0, 51), (900, 10, 76), (3_600, 30, 51)]
)
def test_the_rate_spreads_the_rest_over_the_remaining_time(read_gib, elapsed_hours, mib_per_s):
    """A late pass that has reached its estimated size assumes a twentieth more in an hour."""
    rate = scrubbing.choose_rate(3_600 << 30, read_gib << 30, elapsed_hours * 3600)
    assert rate >> 20 == mib_per_s


@pytest.mark.parametrize(
    ("setting", "stored_bytes", "completed_bytes", "mib_per_s"),
    [(None, 1, 0, 8), (None, 1 << 40, 0, 36), (None, 1, 1 << 40, 14), (9 << 20, 1 << 40, 0, 9)],
)
async def test_the_rate_follows_the_store_unless_it_is_set(
    fixture: ScrubFixture,
    monkeypatch: pytest.MonkeyPatch,
    setting: int | None,
    stored_bytes: int,
    completed_bytes: int,
    mib_per_s: int,
) -> None:
    """A large store is read faster, but never faster than the operator has allowed."""
    monkeypatch.setattr(fixture.store, "approximate_bytes", lambda: stored_bytes)
    scrub = fixture.make_scrub(setting)
    scrub.state.completed_bytes = completed_bytes
    await scrub.run_pass()
    assert scrub._throttle._bytes_per_s >> 20 == mib_per_s


async def test_a_late_pass_is_reported(
    fixture: ScrubFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The scrub is overdue a day after its pass began, unless automatic passes are disabled."""
    assert fixture.scrub.overdue_s == 0
    await fixture.scrub.run_pass()
    assert fixture.scrub.overdue_s == 0
    monkeypatch.setattr(scrubbing, "_wall_ms", lambda: fixture.scrub.state.begun_ms + 25 * 3600_000)
    assert fixture.make_scrub().overdue_s == 3600
    assert fixture.make_scrub(0).overdue_s == 0


async def test_a_damaged_progress_file_is_ignored(fixture: ScrubFixture) -> None:
    """The scrub starts from the beginning if its own progress file is damaged."""
    await fixture.scrub.run_pass()
    assert load(fixture.directory / SCRUB_FILE).completed_ms
    fixture.flip(SCRUB_FILE)
    assert load(fixture.directory / SCRUB_FILE).completed_ms == 0


async def test_a_damaged_file_that_is_also_in_memory_is_rewritten(fixture: ScrubFixture) -> None:
    """A damaged copy of in-memory data is rewritten, without failing the store."""
    (fixture.directory / "copy").write_text("the map")
    await fixture.scrub.run_pass()
    fixture.flip("copy")
    await fixture.scrub.run_pass()
    assert fixture.copies_written == 1
    assert not fixture.files
    assert fixture.scrub.state.errors == 1
    assert RepairCounts(fixture.directory).read()[RepairKind.OTHER_FILE] == 1


async def test_a_missing_copy_is_rewritten(fixture: ScrubFixture) -> None:
    """Unlike a file of the database, it is never deleted on purpose."""
    fixture._is_copy_intact = lambda: False
    await fixture.make_scrub().run_pass()
    assert fixture.copies_written == 1


async def test_a_damaged_watermark_is_rewritten(fixture: ScrubFixture) -> None:
    """The store knows its contents, so nothing else needs a repair."""
    (fixture.directory / WATERMARK_FILE).write_bytes(b"damaged")
    with spy_on(NodeStore, "rewrite_watermark") as rewrite:
        await fixture.scrub.run_pass()
    assert (rewrite.call_count, fixture.files, fixture.scrub.state.errors) == (1, [], 1)


@pytest.mark.parametrize("is_deleted", [True, False])
async def test_a_file_that_is_deleted_after_its_check_is_not_damage(
    fixture, monkeypatch, is_deleted
):
    """A compaction has replaced it. One that remains is checked again by a resumed pass."""
    path = fixture.directory / "db" / "ZZ.blob"
    path.touch()
    check_file = fixture.scrub._check_file

    async def find_problem(each):
        check = await check_file(each)
        check.problem = "it is damaged"
        if is_deleted:
            path.unlink(missing_ok=True)
        return check

    monkeypatch.setattr(scrubbing, "list_files", lambda _: [path])
    monkeypatch.setattr(fixture.scrub, "_check_file", find_problem)
    fixture.scrub._copies = {}
    await fixture.scrub._check_files()
    assert fixture.file_errors == ([] if is_deleted else [FileDamagedError])
    assert len(fixture.passes_when_settled) == len(fixture.file_errors)
    assert fixture.scrub._position.file == ""
    assert not any(RepairCounts(fixture.directory).read().values())


async def test_a_new_copy_with_a_reused_inode_is_not_damage(fixture: ScrubFixture) -> None:
    """On ext4, a file that is replaced twice by a rename has its first inode number again."""
    for contents in ("the map", "the next map"):
        (fixture.directory / "copy").write_text(contents)
        await fixture.scrub.run_pass()
    assert (fixture.copies_written, fixture.scrub.state.errors) == (0, 0)


async def test_restarts_between_two_passes_are_not_damage(tmp_path: Path) -> None:
    """Each start replaces CURRENT. A hard link preserves its inode, as a reuse of it would."""
    current, link = tmp_path / "db" / "CURRENT", tmp_path / "link"
    before = ScrubFixture(tmp_path)
    await before.scrub.run_pass()
    before.store.close()
    link.hardlink_to(current)
    after = ScrubFixture(tmp_path)
    with contextlib.closing(after.store):
        assert link.read_bytes() != current.read_bytes()
        link.write_bytes(current.read_bytes())
        link.replace(current)
        await after.scrub.run_pass()
    assert not after.files


def test_reported_damage_does_not_keep_the_store_locked(tmp_path: Path) -> None:
    """A node keeps the error that stopped it, which must not keep the failed scan open."""
    store, reported = ScrubFixture(tmp_path).store, []
    store.on_damage(reported.append)
    for table in tmp_path.glob("db/*.sst"):
        with table.open("r+b") as file:
            file.write(bytes(16))
    with contextlib.suppress(FileDamagedError):
        store.view(GROUP).pin().get(b"row-2")
    assert len(reported) == 1
    store.close()
    RocksBackend(tmp_path / "db", StoreOptions()).close()


async def test_unrelated_entries_in_the_database_directory_are_not_damage(fixture):
    """Files that RocksDB has not created can have any contents, and can change."""
    database = fixture.directory / "db"
    (database / "lost+found").mkdir()
    for contents in ("An operator's notes.", "An operator's Notes."):
        for name in ("zz.log", "MANIFEST-999999.bak", "000001.sst.old", "README"):
            (database / name).write_text(contents)
        await fixture.scrub.run_pass()
    assert (fixture.files, fixture.scrub.state.errors) == ([], 0)


def fail_to_open_tables(monkeypatch, number):
    """Simulate the error, because permissions do not apply to root."""
    open_path = Path.open

    def open_or_fail(path, *arguments, **options):
        if path.suffix == ".sst":
            raise OSError(number, os.strerror(number), str(path))
        return open_path(path, *arguments, **options)

    monkeypatch.setattr(Path, "open", open_or_fail)


@pytest.mark.parametrize("number", [errno.EACCES, errno.EPERM, errno.EMFILE])
async def test_a_fault_of_the_environment_fails_only_the_pass(fixture, monkeypatch, number):
    """The node keeps running, and the retried pass skips no file."""
    with monkeypatch.context() as patch:
        fail_to_open_tables(patch, number)
        with pytest.raises(OSError, match=r"\.sst"):
            await fixture.scrub.run_pass()
    assert fixture.scrub.state.passes == 0
    await fixture.scrub.run_pass()
    assert (fixture.files, fixture.scrub.state.passes) == ([], 1)
    tables = {each.name for each in fixture.directory.glob("db/*.sst")}
    assert tables <= fixture.scrub.state.files.keys()


async def test_an_error_of_the_disk_is_reported(fixture, monkeypatch):
    """A table with a bad sector is reported."""
    fail_to_open_tables(monkeypatch, errno.EIO)
    await fixture.scrub.run_pass()
    assert ".sst: cannot be read" in fixture.files[0]
    assert set(fixture.file_errors) == {ReadFailedError}


@pytest.mark.parametrize("pattern", ["db/IDENTITY", "db/OPTIONS-*"])
async def test_harmless_damage_is_reported_once(fixture, pattern):
    """The alarm ends only after a pass without errors."""
    await fixture.scrub.run_pass()
    name = fixture.flip(pattern)
    for _ in range(3):
        await fixture.scrub.run_pass()
    assert not (fixture.directory / "db" / name).exists()
    assert (fixture.files, fixture.scrub.state.errors) == ([], 1)


async def test_a_table_that_is_overwritten_by_another_is_detected(fixture):
    """It passes for a new file, so the check of the rows must bypass the cache again."""
    await fixture.scrub.run_pass()
    state = fixture.store._backend._families[keys.STATE]
    [(first_key, _), *_] = state.items()
    [table] = [each for each in state.live_files() if each["start_key"] == first_key]
    path = fixture.directory / "db" / table["name"].lstrip("/")
    other = max(fixture.directory.glob("db/*.sst"), key=lambda each: each.stat().st_size)
    assert other != path
    path.write_bytes(other.read_bytes())
    await fixture.scrub.run_pass()
    assert path.name in fixture.files[0]


async def test_a_recently_written_copy_is_verified(fixture, monkeypatch):
    """The map of a busy cluster may never be old enough to count as settled."""
    monkeypatch.setattr(scrub_files.FileCheck.__init__, "__kwdefaults__", {"settled_s": 3600.0})
    (fixture.directory / "copy").write_text("not a map")
    await fixture.scrub.run_pass()
    assert fixture.copies_written == 1


@pytest.mark.parametrize(
    ("setting", "is_busy", "mib_per_s"),
    [(None, False, set()), (0, False, set()), (None, True, {64}), (9 << 20, False, {9})],
)
async def test_a_requested_pass_waits_only_for_the_load_or_a_set_rate(
    fixture, monkeypatch, setting, is_busy, mib_per_s
):
    """An idle node does not pause at all."""
    scrub = fixture.make_scrub(setting)
    rates = set()

    async def record_rate(*_):
        rates.add(scrub._throttle._bytes_per_s >> 20)

    monkeypatch.setattr(scrub._throttle, "pace", record_rate)
    monkeypatch.setattr(scrub._budget, "is_busy", lambda: is_busy)
    scrub.begin()
    await scrub.run_pass()
    assert rates == mib_per_s
