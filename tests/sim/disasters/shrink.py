"""Minimize a failing history to the fewest steps that still violate the same guarantee."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from tests.sim.disasters.histories import Outcome, Plan, run

RUNS_MAX = 100


def shrink(failed: Outcome) -> Outcome:
    """Return a history with as few steps as could be found that has the same violation."""
    smallest, runs, progress = failed, 0, True
    while progress and runs < RUNS_MAX:
        progress = False
        for plan in _smaller(smallest.plan):
            runs += 1
            found = run(plan)
            if _same(found, failed):
                smallest, progress = found, True
                break
            if runs >= RUNS_MAX:
                break
    return smallest


def _smaller(plan: Plan) -> Iterator[Plan]:
    """Yield plans with a range of steps removed, starting with the largest ranges."""
    size = (len(plan.steps) + 1) // 2
    while size:
        for start in range(0, len(plan.steps), size):
            yield replace(plan, steps=plan.steps[:start] + plan.steps[start + size :])
        size //= 2


def _same(found: Outcome, failed: Outcome) -> bool:
    assert failed.fault is not None
    if found.fault is None or found.fault.kind is not failed.fault.kind:
        return False
    return bool(found.fault.missing) == bool(failed.fault.missing)
