"""The statistics that decide when a slow read is hedged, that is, also sent to a second replica.

A read is hedged when it takes longer than the 95th percentile of its kind, and the first response
wins (Dean and Barroso, "The Tail at Scale", 2013). Only reads that any replica may serve are
hedged; writes never are.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field

from mailraft.router.core.retries import RetryBudget

# At most this share of reads is hedged, with bursts of up to HEDGE_RESERVE reads.
HEDGE_RATIO = 0.05
HEDGE_RESERVE = 16
# Below this delay, the second call would cost more than it saves.
HEDGE_DELAY_MIN_S = 0.005

SAMPLES_MAX = 512
# Fewer samples than this do not give a meaningful 95th percentile.
SAMPLES_MIN = 64
# The percentile is recomputed after this many new samples.
RECOMPUTE_AFTER_SAMPLES = 32
KINDS_MAX = 1_024


@dataclass(slots=True)
class _LatencySamples:
    recent: deque[float] = field(default_factory=lambda: deque(maxlen=SAMPLES_MAX))
    p95_s: float | None = None
    new_samples: int = 0


class HedgingPolicy:
    """The latency statistics per kind of read, and the hedging budget, of one client or router."""

    def __init__(self) -> None:
        self.budget = RetryBudget(HEDGE_RATIO, HEDGE_RESERVE)
        self.won = 0  # This counts hedged reads in which the second replica responded first.
        self._kinds: dict[Hashable, _LatencySamples] = {}

    def start_read(self, kind: Hashable) -> float | None:
        """Record the start of a read and return its hedge delay, or None if it must not be
        hedged.
        """
        self.budget.add_tokens()
        get_p95_s = self.get_p95_s(kind)
        return None if get_p95_s is None else max(get_p95_s, HEDGE_DELAY_MIN_S)

    def record_latency(self, kind: Hashable, latency_s: float) -> None:
        """Record the latency of a successful read. At most KINDS_MAX kinds of read are tracked."""
        samples = self._kinds.get(kind)
        if samples is None:
            if len(self._kinds) >= KINDS_MAX:
                return
            samples = self._kinds[kind] = _LatencySamples()
        samples.recent.append(latency_s)
        samples.new_samples += 1
        if samples.new_samples >= (
            RECOMPUTE_AFTER_SAMPLES if samples.p95_s is not None else SAMPLES_MIN
        ):
            samples.new_samples = 0
            ordered = sorted(samples.recent)
            samples.p95_s = ordered[len(ordered) * 95 // 100]

    def get_p95_s(self, kind: Hashable) -> float | None:
        """Return the 95th percentile latency of a kind of read, or None if there are too few
        samples.
        """
        samples = self._kinds.get(kind)
        return None if samples is None else samples.p95_s
