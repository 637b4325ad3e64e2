"""Reads all rows of a replica in short steps, and reports each damaged or missing body.

Each step yields the rows and the bytes that it has read. Damage that is not confined to a body ends
the check with FileDamagedError, CorruptionError or LogCorruptError.
"""

from __future__ import annotations

import heapq
import time
from collections.abc import AsyncGenerator, Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from operator import itemgetter

from mailraft.node.common.interfaces import GroupId, LogCorruptError
from mailraft.node.common.throttle import StepSizer
from mailraft.node.engine import keys
from mailraft.node.engine.errors import FileDamagedError
from mailraft.node.engine.store import NodeStore
from mailraft.node.mailstore.cold.rows import Position
from mailraft.node.repair.scrub_progress import ScrubPosition
from mailraft.node.replica import disk_reads
from mailraft.wire import bodies

# The limits of the smallest read step.
STEP_BYTES, STEP_ROWS = 256 * 1024, 500
# An iterator keeps obsolete files on the disk, so it is replaced after this time.
ITERATOR_S_MAX = 10.0

ReportBody = Callable[[GroupId, Position], object]
# The key of a row, its size, and whether it stands for a damaged or missing body.
_Row = tuple[bytes, int, bool]
_Value = bytes | FileDamagedError | None


@dataclass(slots=True)
class _StepResult:
    rows: int = 0
    size_bytes: int = 0
    last_key: bytes = b""  # This is empty if the scan has ended.
    damaged: list[bytes] = field(default_factory=list)
    has_failed: bool = False  # The scan cannot continue after `last_key`.


async def check_rows(
    store: NodeStore,
    group: GroupId,
    position: ScrubPosition,
    report: ReportBody,
    sizer: StepSizer | None = None,
) -> AsyncGenerator[tuple[int, int]]:
    """Verify a replica's log, and then its bodies and its state from `position`, which advances."""
    sizer = sizer or StepSizer()
    async for step in check_log(store, group, report, sizer):
        yield step
    sections = _scan_bodies, _scan_state
    while position.section < len(sections):
        scan = sections[position.section](store, group, bytes.fromhex(position.key))
        generation = store.generation(group)
        until_s = time.monotonic() + ITERATOR_S_MAX
        while time.monotonic() < until_s and store.generation(group) == generation:
            result = await disk_reads.read(
                store.readers, partial(_read_step, scan, sizer.scale), sizer
            )
            for key in result.damaged:
                report(group, keys.body_position(key))
            position.key = result.last_key.hex()
            if not result.last_key:
                position.section += 1
            yield result.rows, result.size_bytes
            if result.has_failed or not result.last_key:
                break


async def check_log(
    store: NodeStore, group: GroupId, report: ReportBody, sizer: StepSizer | None = None
) -> AsyncGenerator[tuple[int, int]]:
    """Verify the entries of a replica's log together with their bodies."""
    store.log(group)  # This fails if the extent of the log cannot be read.
    # The end is fixed, because a slow check would never catch up with a busy log.
    index, last = store.log_range(group)
    sizer = sizer or StepSizer()
    step_bytes = STEP_BYTES
    while True:
        max_bytes = int(sizer.scale * step_bytes)
        index = max(index, store.log_range(group)[0])
        try:
            entries = await disk_reads.read_entries(store, group, index + 1, last, max_bytes, sizer)
        except LogCorruptError:
            # The entries are read one at a time until the damaged one has been passed.
            if not step_bytes:
                index = max(index, store.log_range(group)[0]) + 1
                _check_entry(store, group, index, report)
            step_bytes = 0 if step_bytes else STEP_BYTES
            yield 1, 0
            continue
        if not entries:
            return
        yield len(entries), sum(entry.size_bytes for entry in entries)
        index = entries[-1].index


def _check_entry(store: NodeStore, group: GroupId, index: int, report: ReportBody) -> None:
    entries = store.log(group)
    try:
        ordinals = entries.list_damaged_bodies(index)
        if not ordinals:
            entries.entries(index, index, 0)
    except LogCorruptError as error:
        if isinstance(error.__cause__, FileDamagedError):
            raise error.__cause__ from None
        raise
    for ordinal in ordinals:
        report(group, (index, ordinal))


def _scan_bodies(store: NodeStore, group: GroupId, after: bytes) -> Iterator[_Row]:
    """Scan the stored bodies beside the records that need them, as they all are at this call."""
    view = store.view(group)
    build_key = partial(keys.body, group, store.generation(group))
    first = keys.body_position(after) if after > build_key(0) else (0, 0)
    records = view.scan_bulk(keys.blob(*first), keys.request_bucket(0))
    cold = view.scan_bulk(keys.cold_body(*first), keys.COLD_BODIES[1])
    # A record has no value here. A cold body has an empty one, because it needs no local copy.
    merged = heapq.merge(
        ((build_key(*keys.parse_blob(key)), None) for key, _ in records),
        ((build_key(*keys.parse_cold_position(key)), b"") for key, _ in cold),
        _defer_body_error(store.bodies(group, after=after)),
        key=itemgetter(0),
    )
    return _verify_bodies(row for row in merged if row[0] > after)


def _defer_body_error(rows: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, _Value]]:
    """End a scan with the error of an unreadable body as that body's value.

    The merge reads ahead, so an error that was raised at once would skip the preceding bodies.
    """
    try:
        yield from rows
    except FileDamagedError as error:
        if not error.body_key:
            raise
        yield error.body_key, error


def _verify_bodies(rows: Iterator[tuple[bytes, _Value]]) -> Iterator[_Row]:
    for key, same_body in groupby(rows, key=itemgetter(0)):
        values = []
        for _, value in same_body:
            if isinstance(value, FileDamagedError):
                raise value
            if value is not None:
                values.append(value)
        stored = max(values, key=len, default=b"")
        yield key, len(stored), not values or (bool(stored) and not bodies.is_intact(stored))


def _scan_state(store: NodeStore, group: GroupId, after: bytes) -> Iterator[_Row]:
    rows = store.rows(group, after=after)
    return ((key, len(key) + len(value), False) for key, value in rows)


def _read_step(scan: Iterator[_Row], scale: float) -> _StepResult:
    result = _StepResult()
    try:
        for key, size_bytes, is_damaged in scan:
            result.rows += 1
            result.size_bytes += size_bytes
            if is_damaged:
                result.damaged.append(key)
            if result.rows >= scale * STEP_ROWS or result.size_bytes >= scale * STEP_BYTES:
                result.last_key = key
                break
    except FileDamagedError as error:
        if not error.body_key:
            raise
        result.damaged.append(error.body_key)
        result.last_key = error.body_key
        result.has_failed = True
    return result
