"""The retry budget and adaptive timeouts that all calls of one client or router share.

See docs/design/requests.md.
"""

from __future__ import annotations

import random
import threading
from collections import Counter
from dataclasses import dataclass, field

# Retries that may duplicate a server's work are limited to a fifth of all calls. The reserve covers
# the burst of calls that the loss of one node interrupts. A redirect such as NOT_LEADER is free.
RETRY_RATIO = 0.2
RETRY_RESERVE = 2_048

# This is the initial and the minimum timeout of an attempt (RFC 6298, sections 2.1 and 2.4).
ATTEMPT_TIMEOUT_S = 1.0
# These are the weights of a new sample in the mean and in the deviation, and the number of
# deviations that the timeout adds to the mean (RFC 6298, section 2.3).
_MEAN_SHARE, _DEVIATION_SHARE, _DEVIATIONS = 1 / 8, 1 / 4, 4


class RetryBudget:
    """A thread-safe token bucket that limits retries or hedged reads to a share of all calls.

    For n calls, it allows at most ratio * n + reserve extra attempts. It works like gRPC's retry
    throttling (proposal A6) and Finagle's RetryBudget.
    """

    def __init__(self, ratio: float, reserve: float) -> None:
        self.spent = self.denied = 0
        self._ratio, self._reserve, self._tokens = ratio, reserve, reserve
        self._lock = threading.Lock()

    def add_tokens(self) -> None:
        """Add the retry tokens that each call contributes to the retry budget."""
        if self._tokens < self._reserve:
            with self._lock:
                self._tokens = min(self._reserve, self._tokens + self._ratio)

    def spend(self) -> bool:
        """Take a token for one extra attempt and return True, or return False if there is none."""
        with self._lock:
            if self._tokens < 1:
                self.denied += 1
                return False
            self._tokens -= 1
            self.spent += 1
            return True


class AdaptiveTimeout:
    """An attempt timeout that adapts to observed latencies, like TCP's retransmission timeout.

    If the cluster is only slow, a fixed timeout would make it execute every request twice and would
    fail calls long before their deadline. Threads can share this class without a lock, because a
    race loses at most one sample.
    """

    def __init__(self) -> None:
        self.timeout_s = ATTEMPT_TIMEOUT_S  # This applies to the first attempt of a call.
        self._mean_s = self._deviation_s = 0.0

    def record_latency(self, latency_s: float) -> None:
        """Update the timeout with the latency of a successful attempt."""
        if not self._mean_s:
            self._mean_s, self._deviation_s = latency_s, latency_s / 2
        else:
            difference_s = latency_s - self._mean_s
            self._deviation_s += _DEVIATION_SHARE * (abs(difference_s) - self._deviation_s)
            self._mean_s += _MEAN_SHARE * difference_s
        self.timeout_s = max(ATTEMPT_TIMEOUT_S, self._mean_s + _DEVIATIONS * self._deviation_s)

    def record_timeout(self, timeout_s: float) -> None:
        """Raise the timeout to twice `timeout_s`, which has just expired, until the next
        response.
        """
        self.timeout_s = max(self.timeout_s, 2 * timeout_s)


@dataclass(slots=True)
class RetryState:
    """The retry budget, retry counters and adaptive timeouts of one client or router."""

    budget: RetryBudget = field(default_factory=lambda: RetryBudget(RETRY_RATIO, RETRY_RESERVE))
    reasons: Counter[str] = field(default_factory=Counter)  # This counts retries by cause.
    read_timeout: AdaptiveTimeout = field(default_factory=AdaptiveTimeout)
    long_read_timeout: AdaptiveTimeout = field(default_factory=AdaptiveTimeout)
    write_timeout: AdaptiveTimeout = field(default_factory=AdaptiveTimeout)
    rng: random.Random = field(default_factory=random.Random)
