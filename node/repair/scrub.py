"""The scrub, which slowly reads all stored data to find damage before a client does.

A pass first checks every file directly, bypassing RocksDB and its caches (see
engine/files/scrub_files.py). It then reads every row of every replica. Log entries and bodies are
verified with their own checksums, and state rows with RocksDB's block checksums. The comparison of
the state with that of the peers runs separately and continuously (see peers/digests.py).
The leader of a shard also checks its packs in cold storage (see pack_scrub.py).

A pass resumes after a restart (see scrub_progress.py), and reads fast enough to end within a day.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import aclosing, closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

from mailraft.common import file_status
from mailraft.node.common.background import BackgroundTask, OnFailure, run_in_thread
from mailraft.node.common.interfaces import GroupId, LogCorruptError
from mailraft.node.common.throttle import BackgroundBudget, Throttle
from mailraft.node.engine.errors import (
    CorruptionError,
    FileDamagedError,
    StoreClosedError,
    UnknownGroupError,
)
from mailraft.node.engine.files.scrub_files import (
    NEVER_READ,
    FileCheck,
    list_files,
)
from mailraft.node.engine.store import DATABASE_DIRECTORY, NodeStore
from mailraft.node.repair.rebuild import SCRUB_FILE
from mailraft.node.repair.scrub_progress import ScrubPosition, load, load_position, save
from mailraft.node.replica import disk_reads
from mailraft.wire import bodies

log = logging.getLogger(__name__)

BYTES_PER_S = 8 * 1024 * 1024  # The lowest rate that a pass chooses by itself.
ROWS_PER_S = 50_000
# The interval between the starts of two passes, and the delay of the first pass after startup.
PASS_INTERVAL_S = 24 * 3600.0
FIRST_PASS_DELAY_S = 60.0
# A pass aims to end after this time, which leaves a margin for restarts and busy hours. A late pass
# spreads its remaining work over the shorter time.
PASS_TARGET_S, LATE_TARGET_S = 20 * 3600.0, 3600.0
# A pass reads each byte once in its file and once more, decompressed, in its row.
READ_FACTOR = 2.5
# The limits of one read step.
STEP_BYTES, STEP_ROWS = 256 * 1024, 500
# An iterator keeps obsolete files on the disk, so it is replaced after this time.
ITERATOR_S_MAX = 10.0
# A file that fails its check is checked again after this delay, because it may have been read
# during a write.
RECHECK_DELAY_S = 1.0
SAVE_EVERY_S = 60.0

DamageCallback = Callable[[GroupId, str], Awaitable[None]]


class SavedCopy(NamedTuple):
    """The functions that verify a file, and that write it again from memory."""

    is_intact: Callable[[], bool]
    rewrite: Callable[[], None]


class Scrub:
    """Runs the periodic and on-demand scrub passes of a node."""

    def __init__(
        self,
        directory: Path,
        store: NodeStore,
        *,
        bytes_per_s: int | None,
        budget: BackgroundBudget,
        file_damaged: Callable[[FileDamagedError], None],
        replica_damaged: DamageCallback,
        stopped: Callable[[], list[GroupId]],
        copies: Mapping[Path, SavedCopy],
        check_packs: Callable[[GroupId], Awaitable[int]] | None = None,
        on_intact: Callable[[float], None] = lambda _: None,
    ) -> None:
        """Create the scrubber, and load its saved progress.

        A `bytes_per_s` of 0 disables automatic passes, and None adapts the rate to the store.
        `stopped` returns the groups whose replicas have stopped, which are checked immediately.
        `copies` are additional files to check, whose contents are also in memory.
        `check_packs` checks a shard's cold storage, and returns the number of new errors.
        `on_intact` receives the monotonic start time of each uninterrupted pass without errors.
        """
        self._directory, self._store = directory, store
        self._automatic, self._adapts_rate = bytes_per_s != 0, bytes_per_s is None
        self._expected_bytes = 0
        self._throttle = Throttle(budget, bytes_per_s or BYTES_PER_S)
        self._file_damaged, self._replica_damaged = file_damaged, replica_damaged
        self._stopped, self._checked_stopped = stopped, set[GroupId]()
        self._copies, self._check_packs = copies, check_packs
        self._on_intact = on_intact
        self._is_requested = False
        self._wakeup = asyncio.Event()
        self._first_pass_s = time.monotonic() + FIRST_PASS_DELAY_S
        self._saved_s = time.monotonic()
        self.running = False
        self.state = load(directory / SCRUB_FILE)
        self._position = load_position(directory, self.state)

    @property
    def overdue_s(self) -> float:
        """The time since the next automatic pass should have begun, or 0 if it is not due yet."""
        if not (self._automatic and self.state.begun_ms):
            return 0.0
        return max(0.0, self._measure_elapsed_s() - PASS_INTERVAL_S)

    def begin(self) -> None:
        """Request a complete scrub pass now, unless one is already running."""
        if not self.running:
            self.state.group, self._position = -1, ScrubPosition()
            self._is_requested = True
            self._wakeup.set()

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "scrub",
            self._run_round,
            interval_s=RECHECK_DELAY_S,
            on_failure=OnFailure.RETRY,
            wakeup=self._wakeup,
        )

    async def _run_round(self) -> None:
        if not self._is_requested:
            await self._check_stopped()
        is_due = self._automatic and time.monotonic() >= self._first_pass_s and self._is_due()
        if self._is_requested or is_due:
            await self.run_pass()
            self._is_requested = False  # A requested pass that has failed is retried.

    async def run_pass(self) -> None:
        """Run one scrub pass, which verifies the stored data, or resume an interrupted pass."""
        state = self.state
        self.running = True
        start_s = time.monotonic()
        earlier_errors = state.errors
        is_resumed = bool(self._position.begun_ms) or state.group >= 0
        try:
            if not self._position.begun_ms:
                state.begun_ms, state.read_bytes = _wall_ms(), 0
                self._position = ScrubPosition(state.begun_ms)
            stored_bytes = await run_in_thread(self._store.approximate_bytes)
            self._expected_bytes = max(int(READ_FACTOR * stored_bytes), state.completed_bytes)
            if state.group < 0:
                await self._check_files()
                state.group = 0
            for group in sorted(each for each, _ in self._store.groups() if each >= state.group):
                await self._check_stopped()
                if self._position.group != group:
                    self._position = ScrubPosition(state.begun_ms, group=group)
                await self.check_replica(group, self._position)
                if self._check_packs is not None:
                    lost_packs = await self._check_packs(group)
                    state.errors += lost_packs
                state.group = group + 1
                await self._save()
            if not is_resumed and state.errors == earlier_errors:
                self._on_intact(start_s)
            state.completed_ms, state.completed_bytes = _wall_ms(), state.read_bytes
            state.group, state.passes = -1, state.passes + 1
            self._position = ScrubPosition()
            await self._save(now=True)
            log.info("scrubbed %d MiB", state.completed_bytes >> 20)
        except StoreClosedError:
            return  # The node is shutting down.
        finally:
            self.running = False

    # ---- files -----------------------------------------------------------------------------------

    async def _check_files(self) -> None:
        state, position = self.state, self._position
        database = self._directory / DATABASE_DIRECTORY
        for path in await run_in_thread(self._list_unchecked_files):
            await self._check_stopped()
            check = await self._check_file(path)
            if check.problem:
                await asyncio.sleep(RECHECK_DELAY_S)
                check = await self._check_file(path)
            if check.problem and file_status.exists(path):
                await self._on_file_damage(path, check.problem)
            previous = state.files.get(path.name)
            is_new = previous is None or previous != check.fingerprint
            position.has_new_tables |= path.suffix == ".sst" and is_new
            # Harmless damage is reported once, so that a later pass can end the alarm.
            is_harmless = bool(check.problem) and path.name.startswith(NEVER_READ)
            if check.fingerprint is None or is_harmless:
                state.files.pop(path.name, None)
            else:
                state.files[path.name] = check.fingerprint
            if path.parent == database and not check.problem:
                position.file = path.name
            await self._save()
        if position.has_new_tables:
            await self._evict_cached_blocks()

    def _list_unchecked_files(self) -> list[Path]:
        """Return the files that this pass has yet to check, and forget those that were deleted."""
        paths, known = [*list_files(self._directory), *self._copies], self.state.files
        self.state.files = {each.name: known[each.name] for each in paths if each.name in known}
        database, after = self._directory / DATABASE_DIRECTORY, self._position.file
        return [each for each in paths if each.parent != database or each.name > after]

    async def _evict_cached_blocks(self) -> None:
        """Make RocksDB read and verify each block again when the rows are checked.

        A new table has no earlier hash to compare with, so only its block checksums can reveal
        damage. RocksDB does not verify a block that it finds in its cache.
        """
        with closing(self._store.evict_cached_blocks()) as steps:
            for _ in steps:
                await asyncio.sleep(0)

    async def _check_file(self, path: Path) -> FileCheck:
        copy = self._copies.get(path)
        # A copy is replaced by renames, so an earlier hash says nothing about it.
        previous = None if copy else self.state.files.get(path.name)
        check = FileCheck(path, previous)
        steps = check.steps()
        while (size_bytes := await run_in_thread(next, steps, None)) is not None:
            await self._pace(size_bytes)
        if copy is None or check.problem or not file_status.exists(path):
            return check
        if not await run_in_thread(copy.is_intact):
            check.problem = "its contents are not valid"
        return check

    async def _on_file_damage(self, path: Path, problem: str) -> None:
        self.state.errors += 1
        await self._save(now=True)
        if path in self._copies:
            log.error("%s: %s. The file will be rewritten", path, problem)
            self._copies[path].rewrite()
        elif path.name.startswith(NEVER_READ):
            log.error("%s: %s. The file is never read, so no data is lost", path, problem)
        elif path.parent == self._directory:
            log.error(
                "%s: %s. The other slot is used, and the next write replaces the damaged one",
                path,
                problem,
            )
        else:
            self._file_damaged(FileDamagedError(f"{path}: {problem}"))

    # ---- rows ------------------------------------------------------------------------------------

    async def check_replica(self, group: GroupId, position: ScrubPosition | None = None) -> None:
        """Verify the rows of one replica, and stop at the first damaged row to report it.

        With a `position`, the check begins there and advances it.
        """
        try:
            if self._store.is_quarantined(group):
                return
            async with aclosing(self._check_rows(group, position or ScrubPosition())) as steps:
                async for rows, size_bytes in steps:
                    await self._pace(size_bytes, rows)
                    if position is not None:
                        await self._save()
        except FileDamagedError:
            self.state.errors += 1  # The store has already reported the damaged file.
        except (LogCorruptError, CorruptionError, bodies.BodyCorruptError) as error:
            self.state.errors += 1
            await self._replica_damaged(group, f"the scrub found damage: {error}")
        except UnknownGroupError:
            return  # The replica was moved away in the meantime.

    async def _check_rows(
        self, group: GroupId, position: ScrubPosition
    ) -> AsyncGenerator[tuple[int, int], None]:
        """Verify a replica's log, bodies and state in steps, yielding the rows and bytes of
        each.
        """
        async for step in self._check_log(group):
            yield step
        sections = self._scan_bodies, self._scan_state
        while position.section < len(sections):
            scan = sections[position.section](group, bytes.fromhex(position.key))
            generation = self._store.generation(group)
            until_s = time.monotonic() + ITERATOR_S_MAX
            while time.monotonic() < until_s and self._store.generation(group) == generation:
                rows, size_bytes, last = await disk_reads.read(
                    self._store.readers, partial(_step, scan)
                )
                position.key = last.hex()
                if not last:
                    position.section += 1
                yield rows, size_bytes
                if not last:
                    break

    async def _check_log(self, group: GroupId) -> AsyncIterator[tuple[int, int]]:
        # The end is fixed, because a slow scrub would never catch up with a busy log.
        index, last = self._store.log_range(group)
        while entries := await disk_reads.read_entries(
            self._store, group, index + 1, last, STEP_BYTES
        ):
            yield len(entries), sum(entry.size_bytes for entry in entries)
            index = entries[-1].index

    def _scan_bodies(self, group: GroupId, after: bytes) -> Iterator[tuple[bytes, int]]:
        return _verify_bodies(self._store.bodies(group, after=after))

    def _scan_state(self, group: GroupId, after: bytes) -> Iterator[tuple[bytes, int]]:
        rows = self._store.rows(group, after=after)
        return ((key, len(key) + len(value)) for key, value in rows)

    async def _check_stopped(self) -> None:
        """Verify each newly stopped replica once, because damage may have stopped it.

        This also runs during a pass, which can take hours, because such a replica is not rebuilt
        until its damage is found.
        """
        stopped = self._stopped()
        self._checked_stopped &= set(stopped)
        for group in stopped:
            if group not in self._checked_stopped:
                self._checked_stopped.add(group)
                await self.check_replica(group)

    # ---- scheduling and saving -------------------------------------------------------------------

    def _is_due(self) -> bool:
        return bool(self._position.begun_ms) or not 0 <= self._measure_elapsed_s() < PASS_INTERVAL_S

    def _measure_elapsed_s(self) -> float:
        return (_wall_ms() - self.state.begun_ms) / 1000

    async def _pace(self, size_bytes: int, rows: int = 0) -> None:
        state = self.state
        state.read_bytes += size_bytes
        if self._adapts_rate and self.running:
            rate = choose_rate(self._expected_bytes, state.read_bytes, self._measure_elapsed_s())
            self._throttle.set_rate(rate)
        await self._throttle.pace(size_bytes, rows, ROWS_PER_S)

    async def _save(self, *, now: bool = False) -> None:
        if now or time.monotonic() - self._saved_s >= SAVE_EVERY_S:
            await run_in_thread(save, self._directory, self.state, self._position)
            self._saved_s = time.monotonic()


def choose_rate(expected_bytes: int, read_bytes: int, elapsed_s: float) -> int:
    """Return the rate in bytes per second at which a pass ends in time."""
    # The size is an estimate, so a pass that has nearly reached it must not slow down.
    remaining_bytes = max(expected_bytes - read_bytes, read_bytes // 20)
    return max(BYTES_PER_S, int(remaining_bytes / max(PASS_TARGET_S - elapsed_s, LATE_TARGET_S)))


def _verify_bodies(rows: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, int]]:
    for key, encoded in rows:
        bodies.verify(encoded)
        yield key, len(encoded)


def _step(read: Iterator[tuple[bytes, int]]) -> tuple[int, int, bytes]:
    """Consume one step of (key, size) pairs, and return the row count, byte count and last key.

    The key is empty if the input is exhausted.
    """
    rows = size_bytes = 0
    for key, row_bytes in read:
        rows, size_bytes = rows + 1, size_bytes + row_bytes
        if rows >= STEP_ROWS or size_bytes >= STEP_BYTES:
            return rows, size_bytes, key
    return rows, size_bytes, b""


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000
