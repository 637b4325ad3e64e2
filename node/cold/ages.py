"""Determines which log positions hold bodies that are old enough to move.

A body has no time of its own, but the shard's clock never decreases along the log. A few *time
marks* therefore date all bodies: each states that the entries up to an index were stored no later
than a time. A body can seem younger than it is, by a small fraction of the age limit, but never
older. Mail that was stored before moving was enabled is dated by one survey of all messages.

A row with the time of each body would slow down the deliveries of every cluster.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import NamedTuple

from mailraft.internal.v1 import record_pb2
from mailraft.node.cold.settings import ColdSettings
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys

MARKS_PER_AGE = 64
MARK_INTERVAL_MS_MIN = 1_000
MARKS_MAX = 256
SURVEY_ROWS_PER_STEP = 500


class Mark(NamedTuple):
    """The log entries up to `log_index` were stored at or before `time_ms`."""

    log_index: int
    time_ms: int


def compute_mark_interval_ms(settings: ColdSettings) -> int:
    return max(MARK_INTERVAL_MS_MIN, settings.after_ms // MARKS_PER_AGE)


def read_newest_mark(view: View) -> Mark | None:
    """Return a mark that covers all bodies of a shard, or None if it has none."""
    last = next(view.scan(keys.blob(0, 0), keys.blob(keys.INDEX_END, 0), reverse=True), None)
    if last is None:
        return None
    clock = record_pb2.ClockRecord.FromString(view.get(keys.SHARD_CLOCK) or b"")
    return Mark(keys.parse_blob(last[0])[0], clock.clock_ms)


def find_last_index(marks: Iterable[Mark], time_ms: int) -> int:
    """Return the highest index that is known to have been stored by `time_ms`, or 0."""
    return max((mark.log_index for mark in marks if mark.time_ms <= time_ms), default=0)


def prune_marks(marks: Iterable[Mark], cursor_index: int, cutoff_ms: int) -> list[Mark]:
    """Sort marks, and drop those that no decision needs.

    Two of the marks up to `cutoff_ms` matter: the last one limits what is moved, and the first one
    that reaches the cursor shows how long the next body has been waiting.
    """
    ordered: list[Mark] = []
    for mark in sorted(marks, key=lambda mark: (mark.time_ms, -mark.log_index)):
        if not ordered or mark.log_index > ordered[-1].log_index:
            ordered.append(mark)
    due = [mark for mark in ordered if mark.time_ms <= cutoff_ms]
    waiting = [mark for mark in due[:-1] if mark.log_index >= cursor_index]
    kept = [*waiting[:1], *due[-1:], *ordered[len(due) :]]
    if len(kept) > MARKS_MAX:
        del kept[2:-1:2]
    return kept


class AgeSurvey:
    """Derives time marks from the times at which messages were saved to their mailboxes.

    Such a time is an upper bound for the message's body, and so for all earlier bodies. Unlike the
    received time, it cannot be set by a client.
    """

    def __init__(self, settings: ColdSettings, now_ms: int) -> None:
        self._cutoff_ms, self._wait_ms = now_ms - settings.after_ms, settings.pack_wait_ms
        self._interval_ms = compute_mark_interval_ms(settings)
        self._start = b""
        self._marks: dict[int, Mark] = {}

    @property
    def marks(self) -> list[Mark]:
        return list(self._marks.values())

    def advance(self, view: View) -> bool:
        """Read the next few rows, and return whether the survey is complete."""
        count = 0
        for key, value in islice(_scan_messages(view, self._start), SURVEY_ROWS_PER_STEP):
            count, self._start = count + 1, key + b"\0"
            if value:
                self._add(record_pb2.MessageRecord.FromString(value))
        return count < SURVEY_ROWS_PER_STEP

    def _add(self, message: record_pb2.MessageRecord) -> None:
        saved_ms = min((each.saved_ms for each in message.memberships), default=None)
        if saved_ms is None:
            return
        if saved_ms > self._cutoff_ms:
            period = min((saved_ms - self._cutoff_ms) // self._interval_ms, MARKS_PER_AGE)
        else:
            period = -1 if saved_ms > self._cutoff_ms - self._wait_ms else -2
        mark = self._marks.get(period, Mark(0, 0))
        self._marks[period] = Mark(
            max(mark.log_index, message.body.index), max(mark.time_ms, saved_ms)
        )


def _scan_messages(view: View, start: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the message rows from `start` on, and an empty value at the end of each account."""
    while key := next(view.scan(start, keys.SHARD_ROWS), (b"", b""))[0]:
        prefix = key[: keys.ACCOUNT_HEADER_BYTES + len(keys.parse_account(key))]
        first = keys.message_record(prefix)
        yield from view.scan(max(start, first), keys.prefix_end(first[: -keys.U64.size]))
        start = keys.tombstone(prefix) + b"\0"
        yield keys.tombstone(prefix), b""
