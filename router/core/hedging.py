"""When a slow read is asked of a second replica: once it takes longer than 95% of its kind, and the
first answer counts (Dean and Barroso, "The Tail at Scale", 2013).

Only reads that any replica may serve come here: nothing in this module knows how to repeat a write.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field

from mailraft.router.core.retries import Budget

# Of all such reads, and at once.
HEDGE_RATIO = 0.05
HEDGE_RESERVE = 16
# Below it the second call costs more than the first one's delay.
AFTER_MIN_S = 0.005

SAMPLES_MAX = 512
# Fewer than this say nothing of one in twenty.
SAMPLES_MIN = 64
# The percentile is worked out again after so many more.
RENEWED_AFTER = 32
KINDS_MAX = 1_024


@dataclass(slots=True)
class _Kind:
    newest: deque[float] = field(default_factory=lambda: deque(maxlen=SAMPLES_MAX))
    p95_s: float | None = None
    since: int = 0


class Hedging:
    """Shared by all reads of one client or router. Knows how long those of each kind take."""

    def __init__(self) -> None:
        self.budget = Budget(HEDGE_RATIO, HEDGE_RESERVE)
        self.won = 0  # the second replica was the first to answer
        self._kinds: dict[Hashable, _Kind] = {}

    def after_s(self, kind: Hashable) -> float | None:
        """A read of this kind begins: how long one replica has it for itself; None: to its end."""
        self.budget.earn()
        p95_s = self.p95_s(kind)
        return None if p95_s is None else max(p95_s, AFTER_MIN_S)

    def took(self, kind: Hashable, took_s: float) -> None:
        """A read of this kind was answered. Kinds beyond KINDS_MAX are not kept."""
        found = self._kinds.get(kind)
        if found is None:
            if len(self._kinds) >= KINDS_MAX:
                return
            found = self._kinds[kind] = _Kind()
        found.newest.append(took_s)
        found.since += 1
        if found.since >= (RENEWED_AFTER if found.p95_s is not None else SAMPLES_MIN):
            found.since = 0
            ordered = sorted(found.newest)
            found.p95_s = ordered[len(ordered) * 95 // 100]

    def p95_s(self, kind: Hashable) -> float | None:
        """None while too few are known."""
        found = self._kinds.get(kind)
        return None if found is None else found.p95_s
