"""The slow log, which has a line for each call that exceeds a duration threshold.

The lines are part of the process log, from which `mailraft slow-log` extracts them. Each has the
call, its waits in milliseconds, and a reason. The reason is the longest wait, unless the event loop
was stalled ("stall") or most of the time was not spent in a measured wait.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from mailraft.wire.server.call_stats import ServedCall

EVENT = "slow call"
STALL, APPLY = "stall", "apply"
# Slow calls beyond this rate are only counted, and the next line reports their number.
LINES_PER_S_MAX = 20

_log = logging.getLogger("mailraft.slow")


class SlowLog:
    """Logs each unary call that takes at least `threshold_ms`.

    A threshold of 0 disables the log.

    `default_reason` is reported for time that is not covered by a measured wait. `stalled_ms`
    returns the longest event loop stall within the given number of past seconds.
    """

    def __init__(
        self,
        threshold_ms: int,
        default_reason: str,
        stalled_ms: Callable[[float], float] = lambda _: 0.0,
    ) -> None:
        self._threshold_s = threshold_ms / 1000 if threshold_ms else float("inf")
        self._default_reason, self._stalled_ms = default_reason, stalled_ms
        self._second, self._lines, self._omitted = 0, 0, 0

    def on_call_end(self, call: ServedCall) -> None:
        if call.duration_s < self._threshold_s or call.streaming:
            return
        if not self._take_line():
            self._omitted += 1
            return
        omitted, self._omitted = self._omitted, 0
        waits_ms = {name: round(wait_s * 1000, 1) for name, wait_s in call.waits.items()}
        fields = {
            "method": call.method,
            "asked": call.level,  # The key `level` is already used for the log level.
            "code": call.code,
            "took_ms": round(call.duration_s * 1000, 1),
            "reason": self.find_reason(call),
            "waits_ms": waits_ms,
            "shard": call.shard,
            "request_id": call.request_id,
            "trace_id": call.trace_id,
            "untold": omitted,
        }
        _log.warning(
            EVENT, extra={name: value for name, value in fields.items() if value or value == 0}
        )

    def find_reason(self, call: ServedCall) -> str:
        """Return the main reason why a call was slow: its longest wait, or an event loop stall."""
        unmeasured_s = call.duration_s - sum(call.waits.values())
        waits = {self._default_reason: unmeasured_s, **call.waits}
        longest = max(waits, key=waits.__getitem__)
        # Applying entries runs on the event loop, so a stall during apply is caused by the call
        # itself.
        if longest != APPLY and self._stalled_ms(call.duration_s) >= call.duration_s * 1000 / 2:
            return STALL
        return longest

    def _take_line(self) -> bool:
        second = int(time.monotonic())
        if second != self._second:
            self._second, self._lines = second, 0
        self._lines += 1
        return self._lines <= LINES_PER_S_MAX
