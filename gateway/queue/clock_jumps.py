"""Holds the mail that a jump of the clock would send early or let expire.

If all clocks of a cluster jump ahead together, as on a single host, that looks like the end of an
outage. Neither can be told from the other, but a late message costs less than one that leaves a
month early or is dropped. Such mail therefore waits for an hour, in which the clock can be
corrected.
"""

from __future__ import annotations

import time
from typing import Final

from mailraft.accounts.queue.entries import QueueEntry, get_expire_time_ms, get_send_time_ms

JUMP_MS: Final = 3_600_000
HOLD_MS: Final = 3_600_000
HOLD_REASON: Final = "held, because its time has passed in an outage or a jump of the clock"


class ClockJumpGuard:
    """Knows since when a gateway has seen its clock run without a jump."""

    def __init__(self, now_ms: int) -> None:
        self._steady_since_ms = now_ms
        self._offset_ms = now_ms - _read_monotonic_ms()

    def observe(self, now_ms: int) -> None:
        """Compare the time of day with the monotonic clock."""
        offset_ms = now_ms - _read_monotonic_ms()
        if abs(offset_ms - self._offset_ms) > JUMP_MS:
            self._steady_since_ms = now_ms
        self._offset_ms = offset_ms

    def find_hold_end_ms(self, entry: QueueEntry, due_ms: int, now_ms: int) -> int | None:
        """Return the time until which a due entry must wait, or None if it need not."""
        end_ms = min(self._steady_since_ms, now_ms) + HOLD_MS
        # An entry that has only waited behind others was due after the clock became steady.
        if now_ms >= end_ms or due_ms >= min(self._steady_since_ms, now_ms - JUMP_MS):
            return None
        expire_ms = get_expire_time_ms(entry)
        if 0 < expire_ms <= now_ms:
            return end_ms
        is_scheduled = get_send_time_ms(entry) > 0 and not entry.attempts
        would_expire = now_ms < expire_ms <= end_ms + HOLD_MS
        return end_ms if is_scheduled and not would_expire else None


def _read_monotonic_ms() -> int:
    return round(time.monotonic() * 1000)
