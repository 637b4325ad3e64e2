"""Moves the old bodies of a shard into packs, in the order of their log positions.

A replicated cursor separates the bodies that were examined from the others, so each body is read
once and a new leader continues where the last one stopped.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import NamedTuple

from mailraft.internal.v1 import cold_pb2, record_pb2
from mailraft.node.cold import ages, pack_writer
from mailraft.node.cold.batches import split_batches
from mailraft.node.cold.local_bodies import Candidate, load_bodies
from mailraft.node.cold.session import ColdStepError, LeaderSession
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.cold import rows
from mailraft.node.mailstore.cold.rows import Position

log = logging.getLogger(__name__)

SCAN_ROWS = 256  # The event loop runs other tasks after this many rows.
SCAN_ROWS_MAX = 65_536  # One step examines at most this many bodies.
SURVEY_STEPS_MAX = 100
SURVEY_STEP_COST = 10  # A step of the survey is paced like this many bodies.
# A body that could not be moved, for example because it awaits repair, is retried after this time.
RETRY_AFTER_MS = 24 * 60 * 60 * 1000


class _Selection(NamedTuple):
    candidates: list[Candidate]
    skipped: list[Position]  # These bodies may become movable later.
    end: Position  # The first position that was not examined.
    is_full: bool  # More bodies may follow that are old enough.


class Mover:
    """Moves the bodies of one shard while this node leads it."""

    def __init__(self) -> None:
        self.has_candidates = False
        self._survey: ages.AgeSurvey | None = None
        # The cursor, the last index and the pack size for which too few bodies were found.
        self._waiting: tuple[Position, int, int] | None = None
        # The later parts of the blobs whose first body was selected. They need no summary.
        self._parts: set[Position] = set()

    async def step(self, session: LeaderSession) -> bool:
        """Write at most one pack, and return whether another step has work to do at once."""
        progress = _read_progress(session.view)
        if not session.settings.after_ms:
            self.has_candidates, self._survey = False, None
            if progress.is_surveyed:  # No marks date the mail that arrives from now on.
                progress.is_surveyed = False
                await _save_progress(session, progress)
            return False
        if not progress.is_surveyed:
            self.has_candidates = True
            await self._continue_survey(session)
            return True
        if _update_progress(session, progress):
            await _save_progress(session, progress)
        return await self._move_next_pack(session, progress)

    async def move_now(self, session: LeaderSession, positions: Sequence[Position]) -> int:
        """Move bodies whatever their age, and return how many were local until now."""
        candidates: list[Candidate] = []
        ordered = sorted(set(positions))
        for start in range(0, len(ordered), SCAN_ROWS):
            batch = ordered[start : start + SCAN_ROWS]
            values = session.view.get_many([keys.blob(*position) for position in batch])
            found = [pair for pair in zip(batch, values, strict=True) if pair[1] is not None]
            candidates += self._list_local(session.view, found)  # type: ignore[arg-type]  # No value is None.
            await asyncio.sleep(0)
        count = 0
        for selected in split_batches(
            candidates,
            lambda each: each.stored_bytes,
            pack_writer.PACK_BODIES_MAX,
            session.settings.pack_bytes,
        ):
            moved, failures = await self._move(session, selected)
            count += moved
            if failures:
                raise ColdStepError(next(iter(failures.values())))
        return count

    async def _continue_survey(self, session: LeaderSession) -> None:
        if self._survey is None:
            self._survey = ages.AgeSurvey(session.settings, session.context.stamp_ms())
        for _ in range(SURVEY_STEPS_MAX):
            if self._survey.advance(session.view):
                progress = _read_progress(session.view)
                progress.is_surveyed = True
                newest = ages.read_newest_mark(session.view)
                _add_marks(session, progress, [*self._survey.marks, *([newest] if newest else [])])
                await _save_progress(session, progress)
                self._survey = None
                return
            await session.context.pace(0, SURVEY_STEP_COST)

    async def _move_next_pack(
        self, session: LeaderSession, progress: cold_pb2.MoveProgress
    ) -> bool:
        settings, marks = session.settings, _list_marks(progress)
        cutoff_ms = session.context.stamp_ms() - settings.after_ms
        cursor = progress.cursor.index, progress.cursor.ordinal
        last_index = ages.find_last_index(marks, cutoff_ms)
        overdue_index = ages.find_last_index(marks, cutoff_ms - settings.pack_wait_ms)
        if not last_index or cursor[0] > last_index:
            self.has_candidates = False
            return False
        if self._waiting == (cursor, last_index, settings.pack_bytes) and cursor[0] > overdue_index:
            return False
        selection = await self._select(session, cursor, last_index)
        candidates, skipped, end = selection.candidates, selection.skipped, selection.end
        self.has_candidates = bool(candidates) or selection.is_full
        if candidates and not selection.is_full and candidates[0].position[0] > overdue_index:
            # A small pack costs as many requests as a large one, so these bodies wait for more.
            end = candidates[0].position
            self._waiting = end, last_index, settings.pack_bytes
        elif candidates:
            skipped += (await self._move(session, candidates))[1]
            self.has_candidates = selection.is_full
        if end != cursor:
            progress.cursor.index, progress.cursor.ordinal = end
            if skipped:
                first_index = min(skipped)[0]
                progress.retry_index = min(progress.retry_index or first_index, first_index)
                progress.retry_ms = progress.retry_ms or session.context.stamp_ms() + RETRY_AFTER_MS
            _add_marks(session, progress, ())
            await _save_progress(session, progress)
        return selection.is_full

    async def _select(self, session: LeaderSession, start: Position, last_index: int) -> _Selection:
        """Collect the local bodies from `start` on, until they fill a pack."""
        candidates: list[Candidate] = []
        skipped: list[Position] = []
        size_bytes = 0
        for _ in range(SCAN_ROWS_MAX // SCAN_ROWS):
            scan = session.view.scan(keys.blob(*start), keys.blob(last_index + 1, 0))
            found = [(keys.parse_blob(key), value) for key, value in islice(scan, SCAN_ROWS)]
            del scan  # An open scan keeps the files of the store from being deleted.
            for candidate in self._list_local(session.view, found):
                if size_bytes >= session.settings.pack_bytes or (
                    len(candidates) == pack_writer.PACK_BODIES_MAX
                ):
                    return _Selection(candidates, skipped, candidate.position, is_full=True)
                if candidate.blob.references:
                    candidates.append(candidate)
                    size_bytes += candidate.stored_bytes
                # Other unreferenced bodies are about to be deleted.
                elif candidate.blob.upload_id:
                    skipped.append(candidate.position)
            if len(found) < SCAN_ROWS:
                is_full = size_bytes >= session.settings.pack_bytes
                return _Selection(candidates, skipped, (last_index + 1, 0), is_full)
            index, ordinal = found[-1][0]
            start = index, ordinal + 1
            await session.context.pace(0, 1)
        return _Selection(candidates, skipped, start, is_full=True)

    def _list_local(self, view: View, found: Sequence[tuple[Position, bytes]]) -> list[Candidate]:
        """Return those of the given blob rows whose bodies are not cold."""
        locations = view.get_many([keys.cold_body(*position) for position, _ in found])
        candidates = []
        for (position, value), location in zip(found, locations, strict=True):
            if location is None:
                blob = record_pb2.BlobRecord.FromString(value)
                self._parts.update((part.index, part.ordinal) for part in blob.parts[1:])
                candidates.append(Candidate(position, blob, position not in self._parts))
        return candidates

    async def _move(
        self, session: LeaderSession, candidates: Sequence[Candidate]
    ) -> tuple[int, dict[Position, str]]:
        """Write one pack. Return the number of moved bodies, and why any others stay local."""
        await pack_writer.check_access(session)
        loaded = await load_bodies(session, candidates)
        failures = {
            position: reason
            for position, reason in loaded.failures.items()
            if session.view.get(keys.blob(*position)) is not None
        }
        if failures:
            session.context.metrics.errors.labels("move").inc()
            reason = next(iter(failures.values()))
            log.error("shard %d: %d bodies stay local: %s", session.group, len(failures), reason)
        count = await pack_writer.write_pack(session, loaded.bodies, "move") if loaded.bodies else 0
        self._parts = {part for part in self._parts if part > candidates[-1].position}
        return count, failures


def _read_progress(view: View) -> cold_pb2.MoveProgress:
    shard = rows.read_shard(view)
    return cold_pb2.MoveProgress() if shard is None else shard.progress


async def _save_progress(session: LeaderSession, progress: cold_pb2.MoveProgress) -> None:
    await session.propose(cold_pb2.ColdCommand(save_progress=progress))


def _list_marks(progress: cold_pb2.MoveProgress) -> list[ages.Mark]:
    return [ages.Mark(mark.index, mark.time_ms) for mark in progress.marks]


def _add_marks(
    session: LeaderSession, progress: cold_pb2.MoveProgress, added: Iterable[ages.Mark]
) -> None:
    cutoff_ms = session.context.stamp_ms() - session.settings.after_ms
    marks = ages.prune_marks([*_list_marks(progress), *added], progress.cursor.index, cutoff_ms)
    del progress.marks[:]
    for mark in marks:
        progress.marks.add(index=mark.log_index, time_ms=mark.time_ms)


def _update_progress(session: LeaderSession, progress: cold_pb2.MoveProgress) -> bool:
    """Date new bodies and go back to skipped ones when that is due. Return whether it was."""
    now_ms, has_changed = session.context.stamp_ms(), False
    last = max(_list_marks(progress), default=ages.Mark(0, 0))
    if now_ms - last.time_ms >= ages.compute_mark_interval_ms(session.settings):
        newest = ages.read_newest_mark(session.view)
        if newest is not None and newest.log_index > last.log_index:
            _add_marks(session, progress, [newest])
            has_changed = True
    if 0 < progress.retry_ms <= now_ms:
        if progress.retry_index <= progress.cursor.index:
            progress.cursor.index, progress.cursor.ordinal = progress.retry_index, 0
        progress.retry_index = progress.retry_ms = 0
        has_changed = True
    return has_changed
