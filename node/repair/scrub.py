"""The scrub, which slowly reads all stored data to find damage before a client does.

A pass first checks every file directly, bypassing RocksDB and its caches (see
engine/files/scrub_files.py). It then reads every row of every replica (see replica_check.py). The
comparison of the state with that of the peers runs separately (see peers/digests.py).
The leader of a shard also checks its packs in cold storage (see pack_scrub.py).

A pass resumes after a restart (see scrub_progress.py), and reads fast enough to end within a day.
A pass that an operator has requested reads as fast as the load of the node allows.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing, closing
from pathlib import Path
from typing import NamedTuple, Protocol

from mailraft.common import file_status
from mailraft.common.background import BackgroundTask, OnFailure, run_in_thread
from mailraft.node.common.interfaces import GroupId, LogCorruptError
from mailraft.node.common.throttle import BackgroundBudget, Throttle
from mailraft.node.engine.errors import (
    CorruptionError,
    FileDamagedError,
    ReadFailedError,
    StoreClosedError,
    UnknownGroupError,
)
from mailraft.node.engine.files.repair_counts import RepairKind, count_repair
from mailraft.node.engine.files.restoration import DISPOSABLE
from mailraft.node.engine.files.scrub_files import FileCheck, list_files
from mailraft.node.engine.store import DATABASE_DIRECTORY, NodeStore
from mailraft.node.mailstore.cold.rows import Position
from mailraft.node.repair.rebuild import SCRUB_FILE
from mailraft.node.repair.replica_check import check_rows
from mailraft.node.repair.scrub_progress import ScrubPosition, load, load_position, save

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
# A file that fails its check is checked again after this delay, because it may have been read
# during a write.
RECHECK_DELAY_S = 1.0
SAVE_EVERY_S = 60.0
# The check of a replica fails after this many attempts at the same row.
ATTEMPTS_MAX = 4


class ScrubFindings(Protocol):
    """Receives what the scrub finds, and repairs it. RepairManager implements this."""

    def on_file_damage(self, error: FileDamagedError) -> None: ...

    def on_body_damage(self, group: GroupId, position: Position) -> bool:
        """Return whether the body was not known to be damaged or missing."""

    async def on_damaged(self, group: GroupId, reason: str) -> None: ...

    def on_intact(self, start_s: float) -> None:
        """Receive the monotonic start time of an uninterrupted pass without errors."""

    async def restore_missing_files(self) -> int:
        """Return the number of files that the store needs, but that were not in its directory."""

    async def on_files_checked(self) -> None: ...

    async def settle(self) -> None: ...

    def is_condemned(self, group: GroupId) -> bool: ...


class _PassRestartedError(Exception):
    """An operator has requested a pass that begins now."""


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
        findings: ScrubFindings,
        stopped: Callable[[], list[GroupId]],
        copies: Mapping[Path, SavedCopy],
        check_packs: Callable[[GroupId], Awaitable[int]] | None = None,
    ) -> None:
        """Create the scrubber, and load its saved progress.

        A `bytes_per_s` of 0 disables automatic passes, and None adapts the rate to the store.
        `stopped` returns the groups whose replicas have stopped, which are checked immediately.
        `copies` are additional files to check, whose contents are also in memory.
        `check_packs` checks a shard's cold storage, and returns the number of new errors.
        """
        self._directory, self._store = directory, store
        self._automatic = bytes_per_s != 0
        self._adapts_rate = not bytes_per_s
        self._budget = budget
        self._expected_bytes = 0
        self._throttle = Throttle(budget, bytes_per_s or BYTES_PER_S)
        self._findings = findings
        self._stopped, self._checked_stopped = stopped, set[GroupId]()
        self._copies, self._check_packs = copies, check_packs
        self._is_requested = False
        self._is_owed = False  # A requested pass is not complete yet, and resumes if it fails.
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
        """Request a complete scrub pass, which replaces one that is running or was interrupted.

        That pass may have read a file before the damage that the operator is looking for.
        """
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
        if self._is_requested or self._is_owed or is_due:
            await self.run_pass()

    async def run_pass(self) -> None:
        """Run one scrub pass, which verifies the stored data, or resume an interrupted pass."""
        state = self.state
        if self._is_requested:
            state.group = -1
            self._position = ScrubPosition()
            self._is_requested = False
            self._is_owed = True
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
                await self._findings.on_files_checked()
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
            await self._findings.settle()
            self._check_not_restarted()
            self._is_owed = False
            if not is_resumed and state.errors == earlier_errors:
                self._findings.on_intact(start_s)
            state.completed_ms, state.completed_bytes = _wall_ms(), state.read_bytes
            state.group, state.passes = -1, state.passes + 1
            self._position = ScrubPosition()
            await self._save(now=True)
            log.info("scrubbed %d MiB", state.completed_bytes >> 20)
        except _PassRestartedError:
            return
        except StoreClosedError:
            return  # The node is shutting down.
        finally:
            self.running = False

    # ---- files -----------------------------------------------------------------------------------

    async def _check_files(self) -> None:
        state, position = self.state, self._position
        database = self._directory / DATABASE_DIRECTORY
        missing_count = await self._findings.restore_missing_files()
        state.errors += missing_count
        for path in await run_in_thread(self._list_unchecked_files):
            await self._check_stopped()
            check = await self._check_file(path)
            if check.problem:
                await asyncio.sleep(RECHECK_DELAY_S)
                check = await self._check_file(path)
            if check.problem and (path in self._copies or file_status.exists(path)):
                await self._on_file_damage(path, check)
            previous = state.files.get(path.name)
            is_new = previous is None or previous != check.fingerprint
            position.has_new_tables |= path.suffix == ".sst" and is_new
            # The repair may change the file, and harmless damage is reported only once.
            if check.fingerprint is None or check.problem:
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
        if copy is None or check.problem:
            return check
        if not await run_in_thread(copy.is_intact):
            check.problem = "it is missing or not valid"
        return check

    async def _on_file_damage(self, path: Path, check: FileCheck) -> None:
        problem = check.problem
        self.state.errors += 1
        await self._save(now=True)
        if path in self._copies:
            log.error("%s: %s. The file will be rewritten", path, problem)
            await run_in_thread(self._copies[path].rewrite)
        elif path.name.startswith(DISPOSABLE):
            log.error("%s: %s. The file is not needed, and will be deleted", path, problem)
            await run_in_thread(path.unlink, missing_ok=True)
        elif path.parent == self._directory:
            log.error("%s: %s. The file will be rewritten", path, problem)
            self._store.rewrite_watermark()
        else:
            kind = ReadFailedError if check.is_unreadable else FileDamagedError
            self._findings.on_file_damage(kind(f"{path}: {problem}"))
            await self._findings.settle()
            return
        count_repair(self._directory, RepairKind.OTHER_FILE)

    # ---- rows ------------------------------------------------------------------------------------

    async def check_replica(self, group: GroupId, position: ScrubPosition | None = None) -> None:
        """Verify the rows of one replica, and report what is damaged.

        With a `position`, the check begins there and advances it. Raises FileDamagedError if rows
        stay unreadable, because a pass that has skipped them must not count as complete.
        """
        is_pass = position is not None
        position = position or ScrubPosition()
        attempts = 0
        while True:
            place = position.section, position.key
            try:
                return await self._check_rows(group, position, is_pass=is_pass)
            except FileDamagedError:  # The store has reported the file.
                attempts = attempts + 1 if place == (position.section, position.key) else 1
                self.state.errors += attempts == 1
                await self._findings.settle()
                if self._findings.is_condemned(group):
                    return None
                if attempts >= ATTEMPTS_MAX:
                    raise
            except (LogCorruptError, CorruptionError) as error:
                self.state.errors += 1
                return await self._findings.on_damaged(group, f"the scrub found damage: {error}")
            except UnknownGroupError:
                return None  # The replica was moved away in the meantime.
            if attempts > 1:
                await asyncio.sleep(RECHECK_DELAY_S)

    async def _check_rows(self, group: GroupId, position: ScrubPosition, *, is_pass: bool) -> None:
        if self._store.is_quarantined(group):
            return
        damaged: set[Position] = set()

        def report(_group: GroupId, body: Position) -> None:
            if self._findings.on_body_damage(group, body) and body not in damaged:
                self.state.errors += 1
                damaged.add(body)

        # A repair waits for the check of a single replica, so only that has a guaranteed share.
        sizer = None if is_pass else self._throttle.sizer
        async with aclosing(check_rows(self._store, group, position, report, sizer)) as steps:
            async for rows, size_bytes in steps:
                await self._pace(size_bytes, rows)
                if is_pass:
                    await self._save()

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

    def _check_not_restarted(self) -> None:
        if self.running and self._is_requested:
            raise _PassRestartedError

    def _is_due(self) -> bool:
        return bool(self._position.begun_ms) or not 0 <= self._measure_elapsed_s() < PASS_INTERVAL_S

    def _measure_elapsed_s(self) -> float:
        return (_wall_ms() - self.state.begun_ms) / 1000

    async def _pace(self, size_bytes: int, rows: int = 0) -> None:
        self._check_not_restarted()
        state = self.state
        state.read_bytes += size_bytes
        if self._adapts_rate and self._is_owed:
            if not self._budget.is_busy():
                await asyncio.sleep(0)
                return
            self._throttle.set_rate(0)  # Only the node's budget limits the rate.
        elif self._adapts_rate and self.running:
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


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000
