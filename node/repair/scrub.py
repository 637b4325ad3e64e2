"""The scrub, which slowly reads all stored data to find damage before a client does.

A pass first checks every file directly, bypassing RocksDB and its caches (see
engine/files/scrub_files.py). It then reads every row of every replica. Log entries and bodies are
verified with their own checksums, and state rows with RocksDB's block checksums. The comparison of
the state with that of the peers runs separately and continuously (see peers/digests.py).

The progress of a pass is saved in the data directory, so that it resumes after a restart.
"""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path

import google_crc32c

from mailraft.node.common.interfaces import GroupId, LogCorruptError
from mailraft.node.common.throttle import Throttle
from mailraft.node.engine.errors import (
    CorruptionError,
    FileDamagedError,
    StoreClosedError,
    UnknownGroupError,
)
from mailraft.node.engine.files.scrub_files import UNREAD, FileLook, Seen, files_of
from mailraft.node.engine.store import Store
from mailraft.node.repair.rebuild import SCRUB_FILE
from mailraft.wire import bodies

log = logging.getLogger(__name__)

BYTES_PER_S = 8 * 1024 * 1024
ROWS_PER_S = 50_000
# The interval between the starts of two passes, and the delay of the first pass after startup.
EVERY_S = 24 * 3600.0
FIRST_S = 60.0
# The limits of one read step. An iterator pins the files that it reads, so each one is short-lived.
STEP_BYTES, STEP_ROWS = 256 * 1024, 500
# A file that fails its check is checked again after this delay, because it may have been read
# during a write.
AGAIN_S = 1.0
SAVE_EVERY_S = 60.0

Wrong = Callable[[GroupId, str], Awaitable[None]]


@dataclass(slots=True)
class ScrubState:
    """The progress and history of the scrub, saved across restarts.

    Times are milliseconds since the Unix epoch. The field names are JSON keys on disk.
    """

    begun_ms: int = 0
    completed_ms: int = 0  # The end of the last complete pass, or 0 if there was none.
    completed_bytes: int = 0  # The bytes read by the last complete pass.
    read_bytes: int = 0  # The bytes read by the pass in progress.
    passes: int = 0  # The number of completed passes.
    errors: int = 0  # The errors found since the data directory was created.
    # The pass has checked all groups below this one; -1 means that it has not finished the files.
    group: int = -1
    files: dict[str, Seen] = field(default_factory=dict)


class Scrub:
    """Runs the periodic and on-demand scrub passes of a node, until `run` is cancelled."""

    def __init__(
        self,
        folder: Path,
        store: Store,
        *,
        bytes_per_s: int,
        late_ms: Callable[[], float],
        file_damaged: Callable[[FileDamagedError], None],
        replica_damaged: Wrong,
        stopped: Callable[[], list[GroupId]],
        written_again: Mapping[Path, Callable[[], None]],
    ) -> None:
        """Create the scrubber, and load its saved progress.

        A `bytes_per_s` of 0 disables automatic passes. `lag_ms` returns the event loop lag.
        `stopped` returns the groups whose replicas have stopped, which are checked immediately.
        `rewriters` maps additional files to check to the functions that rewrite them from memory.
        """
        self._folder, self._store = folder, store
        self._by_itself = bytes_per_s > 0
        self._throttle = Throttle(late_ms, bytes_per_s or BYTES_PER_S)
        self._file_damaged, self._replica_damaged = file_damaged, replica_damaged
        self._stopped, self._looked_through = stopped, set[GroupId]()
        self._written_again = written_again
        self._wanted = asyncio.Event()
        self._saved_s = time.monotonic()
        self.running = False
        self.state = load(folder / SCRUB_FILE)

    def begin(self) -> None:
        """Request a scrub pass now, unless one is already in progress."""
        if not self.running:
            self._wanted.set()

    async def run(self) -> None:
        due_s = time.monotonic() + FIRST_S
        while True:
            with_pass = False
            try:
                async with asyncio.timeout(AGAIN_S):
                    await self._wanted.wait()
                    with_pass = True
            except TimeoutError:
                await self._look_at_stopped()
                with_pass = self._by_itself and time.monotonic() >= due_s and self._is_due()
            if with_pass:
                self._wanted.clear()
                await self.run_pass()

    async def run_pass(self) -> None:
        """Run one scrub pass, or resume one that was interrupted."""
        state = self.state
        self.running = True
        try:
            if state.group < 0:
                state.begun_ms, state.read_bytes = _wall_ms(), 0
                await self._look_at_files()
                state.group = 0
            for group in sorted(each for each, _ in self._store.groups() if each >= state.group):
                await self._look_at_stopped()
                await self.look_through(group)
                state.group = group + 1
                self._save()
            state.completed_ms, state.completed_bytes = _wall_ms(), state.read_bytes
            state.group, state.passes = -1, state.passes + 1
            self._save(now=True)
            log.info("scrubbed %d MiB", state.completed_bytes >> 20)
        except StoreClosedError:
            return  # The node is shutting down.
        finally:
            self.running = False

    # ---- files -----------------------------------------------------------------------------------

    async def _look_at_files(self) -> None:
        state = self.state
        seen: dict[str, Seen] = {}
        for path in [*await asyncio.to_thread(files_of, self._folder), *self._written_again]:
            await self._look_at_stopped()
            look = await self._look(path)
            if look.wrong:
                await asyncio.sleep(AGAIN_S)
                look = await self._look(path)
            if look.wrong and path.exists():
                self._found(path, look.wrong)
            if look.seen is not None:
                seen[path.name] = look.seen
            self._save()
        state.files = seen

    async def _look(self, path: Path) -> FileLook:
        look = FileLook(path, self.state.files.get(path.name))
        steps = look.steps()
        while (size_bytes := await asyncio.to_thread(next, steps, None)) is not None:
            self.state.read_bytes += size_bytes
            await self._throttle.spent(size_bytes)
        return look

    def _found(self, path: Path, wrong: str) -> None:
        self.state.errors += 1
        self._save(now=True)
        if path in self._written_again:
            log.error("%s: %s. The file will be rewritten", path, wrong)
            self._written_again[path]()
        elif path.name.startswith(UNREAD):
            log.error("%s: %s. The file is never read, so no data is lost", path, wrong)
            self.state.files.pop(path.name, None)
        elif path.parent == self._folder:
            log.error(
                "%s: %s. The other slot is used, and the next write replaces the damaged one",
                path,
                wrong,
            )
        else:
            self._file_damaged(FileDamagedError(f"{path}: {wrong}"))

    # ---- rows ------------------------------------------------------------------------------------

    async def look_through(self, group: GroupId) -> None:
        """Verify all rows of one replica, and stop at the first damaged row to report it."""
        try:
            if self._store.is_set_aside(group):
                return
            async for rows, size_bytes in self._rows(group):
                self.state.read_bytes += size_bytes
                await self._throttle.spent(size_bytes, rows, ROWS_PER_S)
        except FileDamagedError:
            self.state.errors += 1  # The store has already reported the damaged file.
        except (LogCorruptError, CorruptionError, bodies.BodyCorruptError) as error:
            self.state.errors += 1
            await self._replica_damaged(group, f"the scrub found damage: {error}")
        except UnknownGroupError:
            return  # The replica was moved away in the meantime.

    async def _rows(self, group: GroupId) -> AsyncIterator[tuple[int, int]]:
        """Verify a replica's log, bodies and state in steps, yielding the rows and bytes of
        each.
        """
        for step in self._log(group):
            yield step
        for read in (self._bodies, self._state):
            after = b""
            while True:
                rows, size_bytes, after = read(group, after)
                yield rows, size_bytes
                if not after:
                    break

    def _log(self, group: GroupId) -> Iterator[tuple[int, int]]:
        at = 0
        while True:
            base, last = self._store.log_range(group)
            at = max(at, base)
            if at >= last:
                return
            entries = self._store.log(group).entries(at + 1, last, STEP_BYTES)
            yield len(entries), sum(entry.size_bytes for entry in entries)
            at = entries[-1].index

    def _bodies(self, group: GroupId, after: bytes) -> tuple[int, int, bytes]:
        def checked() -> Iterator[tuple[bytes, int]]:
            for key, packed in self._store.bodies(group, after=after):
                bodies.check(packed)
                yield key, len(packed)

        return _step(checked())

    def _state(self, group: GroupId, after: bytes) -> tuple[int, int, bytes]:
        rows = self._store.rows(group, after=after)
        return _step((key, len(key) + len(value)) for key, value in rows)

    async def _look_at_stopped(self) -> None:
        """Verify each newly stopped replica once, because damage may have stopped it.

        This also runs during a pass, which can take hours, because such a replica is not rebuilt
        until its damage is found.
        """
        stopped = self._stopped()
        self._looked_through &= set(stopped)
        for group in stopped:
            if group not in self._looked_through:
                self._looked_through.add(group)
                await self.look_through(group)

    # ---- scheduling and saving -------------------------------------------------------------------

    def _is_due(self) -> bool:
        begun_s_ago = (_wall_ms() - self.state.begun_ms) / 1000
        return self.state.group >= 0 or not 0 <= begun_s_ago < EVERY_S

    def _save(self, *, now: bool = False) -> None:
        """Save the scrub's progress without fsync; losing it only repeats some checks."""
        if not now and time.monotonic() - self._saved_s < SAVE_EVERY_S:
            return
        self._saved_s = time.monotonic()
        text = json.dumps(asdict(self.state))
        fresh = self._folder / f"{SCRUB_FILE}.new"
        try:
            fresh.write_text(f"{text}\n{_checksum(text)}\n", encoding="ascii")
            fresh.replace(self._folder / SCRUB_FILE)
        except OSError as error:
            log.warning("cannot save the progress of the scrub: %s", error.strerror)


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


def load(path: Path) -> ScrubState:
    """Load the saved scrub state, or return a new one if the file is missing or damaged."""
    try:
        text, checksum = path.read_text("ascii").splitlines()
        if checksum != _checksum(text):
            raise ValueError("its checksum does not match")
        kept: Mapping[str, object] = json.loads(text)
        state = ScrubState(**kept)  # type: ignore[arg-type]
        state.files = {name: Seen(**seen) for name, seen in state.files.items()}  # type: ignore[arg-type]
    except FileNotFoundError:
        return ScrubState()
    except (OSError, ValueError, TypeError, AttributeError) as error:
        log.warning("ignoring %s, so the scrub starts from the beginning: %s", path, error)
        return ScrubState()
    return state


def _checksum(text: str) -> str:
    return f"{google_crc32c.value(text.encode()):08x}"


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000
