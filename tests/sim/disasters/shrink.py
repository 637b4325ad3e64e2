"""Minimize a failing history to the fewest steps that still violate the same guarantee."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from tests.sim.disasters.histories import HistoryOutcome, HistoryPlan, run

RUNS_MAX = 100


def shrink(failed: HistoryOutcome) -> HistoryOutcome:
    """Return a history with as few steps as could be found that has the same violation."""
    smallest, runs, progress = failed, 0, True
    while progress and runs < RUNS_MAX:
        progress = False
        for plan in _iter_smaller_plans(smallest.plan):
            runs += 1
            candidate = run(plan)
            if _has_same_violation(candidate, failed):
                smallest, progress = candidate, True
                break
            if runs >= RUNS_MAX:
                break
    return smallest


def _iter_smaller_plans(plan: HistoryPlan) -> Iterator[HistoryPlan]:
    """Yield plans with a range of steps removed, starting with the largest ranges."""
    size = (len(plan.steps) + 1) // 2
    while size:
        for start in range(0, len(plan.steps), size):
            yield replace(plan, steps=plan.steps[:start] + plan.steps[start + size :])
        size //= 2


def _has_same_violation(candidate: HistoryOutcome, failed: HistoryOutcome) -> bool:
    assert failed.fault is not None
    if candidate.fault is None or candidate.fault.kind is not failed.fault.kind:
        return False
    return bool(candidate.fault.missing) == bool(failed.fault.missing)
