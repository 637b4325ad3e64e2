"""What the calls of one client or router share about their retries: how many there may be, and how
long one try may take (docs/decisions/0011-retries-and-hedges.md).
"""

from __future__ import annotations

import random
import threading
from collections import Counter
from dataclasses import dataclass, field

# Retries after a try that cost a server its work: a fifth of all calls, and at once as many as the
# loss of one node may break. What is only sent elsewhere (NOT_LEADER and the like) costs nothing.
RETRY_RATIO = 0.2
RETRY_RESERVE = 2_048

# The shortest time that a try gets, which is also the first: RFC 6298 sections 2.1 and 2.4.
TRY_TIMEOUT_S = 1.0
# Shares of the newest answer in the mean and in its deviation, and how many deviations are allowed
# for (section 2.3).
_MEAN_SHARE, _DEVIATION_SHARE, _DEVIATIONS = 1 / 8, 1 / 4, 4


class Budget:
    """A token bucket that calls fill and extra calls empty, as gRPC's retry throttling (A6) and
    Finagle's RetryBudget: of n calls at most ratio * n + reserve are followed by an extra one.

    Usable from several threads.
    """

    def __init__(self, ratio: float, reserve: float) -> None:
        self.spent = self.refused = 0
        self._ratio, self._reserve, self._tokens = ratio, reserve, reserve
        self._lock = threading.Lock()

    def earn(self) -> None:
        """One call was made."""
        if self._tokens < self._reserve:
            with self._lock:
                self._tokens = min(self._reserve, self._tokens + self._ratio)

    def spend(self) -> bool:
        """Whether there may be an extra call; if so, it counts as made."""
        with self._lock:
            if self._tokens < 1:
                self.refused += 1
                return False
            self._tokens -= 1
            self.spent += 1
            return True


class TryTimeout:
    """How long a try may take, learnt from those before it, as TCP learns when to send again.

    A cluster that is only slow answers in its own time. Tries that end before it does cost it every
    answer twice, and callers an error long before their deadline. Usable from several threads: a
    race costs a sample, no more.
    """

    def __init__(self) -> None:
        self.timeout_s = TRY_TIMEOUT_S  # of the first try of a call
        self._mean_s = self._deviation_s = 0.0

    def took(self, answer_s: float) -> None:
        """A try was answered."""
        if not self._mean_s:
            self._mean_s, self._deviation_s = answer_s, answer_s / 2
        else:
            away_s = answer_s - self._mean_s
            self._deviation_s += _DEVIATION_SHARE * (abs(away_s) - self._deviation_s)
            self._mean_s += _MEAN_SHARE * away_s
        self.timeout_s = max(TRY_TIMEOUT_S, self._mean_s + _DEVIATIONS * self._deviation_s)

    def missed(self, timeout_s: float) -> None:
        """A try had no answer in that time: too little, until an answer says otherwise."""
        self.timeout_s = max(self.timeout_s, 2 * timeout_s)


@dataclass(slots=True)
class Retries:
    """Of all calls of one client or router."""

    budget: Budget = field(default_factory=lambda: Budget(RETRY_RATIO, RETRY_RESERVE))
    reasons: Counter[str] = field(default_factory=Counter)  # why the try before each failed
    read_timeout: TryTimeout = field(default_factory=TryTimeout)
    write_timeout: TryTimeout = field(default_factory=TryTimeout)
    chance: random.Random = field(default_factory=random.Random)
