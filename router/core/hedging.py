"""The statistics that decide when a slow read is hedged, that is, also sent to a second replica.

A read is hedged when it takes longer than the 95th percentile of its kind, and the first response
wins (Dean and Barroso, "The Tail at Scale", 2013). Only reads that any replica may serve are
hedged; writes never are.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field

from mailraft.router.core.retries import Budget

# At most this share of reads is hedged, with bursts of up to HEDGE_RESERVE reads.
HEDGE_RATIO = 0.05
HEDGE_RESERVE = 16
# Below this delay, the second call would cost more than it saves.
AFTER_MIN_S = 0.005

SAMPLES_MAX = 512
# Fewer samples than this do not give a meaningful 95th percentile.
SAMPLES_MIN = 64
# The percentile is recomputed after this many new samples.
RENEWED_AFTER = 32
KINDS_MAX = 1_024


@dataclass(slots=True)
class _Kind:
    newest: deque[float] = field(default_factory=lambda: deque(maxlen=SAMPLES_MAX))
    p95_s: float | None = None
    since: int = 0


class Hedging:
    """The latency statistics per kind of read, and the hedging budget, of one client or router."""

    def __init__(self) -> None:
        self.budget = Budget(HEDGE_RATIO, HEDGE_RESERVE)
        self.won = 0  # This counts hedged reads in which the second replica responded first.
        self._kinds: dict[Hashable, _Kind] = {}

    def after_s(self, kind: Hashable) -> float | None:
        """Record the start of a read and return its hedge delay, or None if it must not be
        hedged.
        """
        self.budget.earn()
        p95_s = self.p95_s(kind)
        return None if p95_s is None else max(p95_s, AFTER_MIN_S)

    def took(self, kind: Hashable, took_s: float) -> None:
        """Record the latency of a successful read. At most KINDS_MAX kinds of read are tracked."""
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
        """Return the 95th percentile latency of a kind of read, or None if there are too few
        samples.
        """
        found = self._kinds.get(kind)
        return None if found is None else found.p95_s
