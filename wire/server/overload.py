"""The signals for load shedding, which rejects the calls that would miss their deadline in a queue.

Under sustained overload, a queue grows until each call reaches its head just before the deadline.
The cluster then works at full speed and completes nothing. A fixed limit on concurrent calls cannot
prevent that, because the right limit depends on the capacity and on the deadlines. As in CoDel
(RFC 8289), the signal is therefore the queueing delay. See docs/design/requests.md.
"""

from __future__ import annotations

import functools
import math
from collections import OrderedDict, deque
from typing import Any, NamedTuple

import grpc

from mailraft.wire import errors, metadata
from mailraft.wire.deadlines import compute_time_budget

# Calls are shed only while this many have missed their deadline within the window, so a burst that
# the cluster can complete in time is not rejected.
MISSES_MIN = 16
MISSES_WINDOW_S = 60.0
# A call that has used this fraction of its time has missed its deadline, or very nearly.
MISSED_FRACTION = 0.9
# A call is shed if a queue's delay exceeds this fraction of its time. The delay is that of earlier
# calls, and at n times the capacity the new call would wait n times as long. A lower limit would
# shrink the batches, and with them the capacity.
DELAY_MAX_FRACTION = 0.25
# A request that has not been read joins no batch, so that queue has a lower limit.
UNREAD_DELAY_MAX_FRACTION = 0.125
# Fewer calls may be slow for reasons of their own, and a node needs them to form batches.
BACKLOG_MIN = 8


class CallBacklog:
    """Similar calls that wait for the same step, except those that a later call has overtaken.

    An overtaken call is not in a queue. It waits for something else, such as a shard without a
    majority or an object in cold storage, and must not cause other calls to be rejected.
    """

    def __init__(self) -> None:
        self._arrivals_s: OrderedDict[object, float] = OrderedDict()

    def measure_delay_s(self, now_s: float, calls_min: int = BACKLOG_MIN) -> float:
        """Return how long the first call has waited, or 0 if fewer than `calls_min` are waiting."""
        if len(self._arrivals_s) < calls_min:
            return 0.0
        return now_s - next(iter(self._arrivals_s.values()))

    def add(self, call: object, arrival_s: float) -> None:
        self._arrivals_s[call] = arrival_s

    def discard(self, call: object) -> None:
        self._arrivals_s.pop(call, None)

    def discard_through(self, call: object) -> None:
        """Remove a call that has completed the step, and all calls that arrived before it."""
        while call in self._arrivals_s:
            self._arrivals_s.popitem(last=False)


class OverloadDetector:
    """Decides from the missed deadlines of a server whether it sheds load."""

    def __init__(self) -> None:
        self._misses_s = deque([-math.inf] * MISSES_MIN, maxlen=MISSES_MIN)

    def record_call(self, arrival_s: float, end_s: float, budget_s: float) -> None:
        if end_s - arrival_s >= MISSED_FRACTION * budget_s:
            self._misses_s.append(end_s)

    def is_overloaded(self, now_s: float) -> bool:
        return now_s - self._misses_s[0] < MISSES_WINDOW_S


def find_budget_s(context: Any) -> float:
    """Return the time that a call has left, or infinity if it must not be shed.

    The deadline of a routed call is only that of one attempt, so it does not show whether the
    caller can wait.
    """
    if metadata.is_routed(context.invocation_metadata()):
        return math.inf
    return compute_time_budget(context.time_remaining())


class ShedStatus(NamedTuple):
    """The arguments with which a call that is shed is aborted."""

    code: grpc.StatusCode
    message: str
    trailers: tuple[tuple[str, str | bytes], ...]


@functools.lru_cache(maxsize=1024)  # Encoding the status would be a third of a rejection's cost.
def encode_shed_status(retry_after_ms: int) -> ShedStatus:
    error = errors.OverloadedError(
        "the server is overloaded, so this call would probably miss its deadline",
        retry_after_ms=retry_after_ms,
    )
    return ShedStatus(error.code, error.format_message(), error.trailing_metadata())
