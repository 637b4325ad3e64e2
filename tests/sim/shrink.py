"""Reduces a failing seed to the fewest faults that still violate the same property."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

from tests.sim.histories import HistoryPlan, draw_plan, draw_witness_plan, run_history
from tests.sim.world import Network, World

RUNS_MAX = 60
TRANSCRIPT_LINES = 60


@dataclass(frozen=True, slots=True)
class HistoryFailure:
    """A property violation, with the plan that caused it and the end of its transcript."""

    plan: HistoryPlan
    error: str
    transcript: tuple[str, ...]

    def __str__(self) -> str:
        plan = self.plan
        return "\n".join(
            [
                f"seed {plan.seed}: {self.error}",
                f"to reproduce: make test SUITE=sim SEEDS=1 SEED={plan.seed}"
                + (" WITNESS=1" if plan.witnesses else " PLAIN=1"),
                "the smallest failing plan that was found:",
                f"  {plan.nodes} nodes, {plan.spares} spares, {plan.groups} groups",
                f"  {plan.clients} clients, flushes of {plan.flush_s} s",
                f"  {plan.network}, clocks off by {plan.clock_skew}",
                *map(str, plan.faults),
                "the end of its transcript:",
                *self.transcript,
            ]
        )


def run_plan(plan: HistoryPlan, *, trace: bool = False) -> HistoryFailure | None:
    """Run a plan, and return its failure, or None if all properties hold."""
    worlds: list[World] = []

    def watch(world: World) -> None:
        world.trace = trace
        worlds.append(world)

    try:
        run_history(plan.seed, plan=plan, watch=watch)
    except Exception as error:  # noqa: BLE001 - the engine and pysyncobj object too
        log = worlds[0].log if worlds else []
        message = f"{type(error).__name__}: {error}".removeprefix("PropertyError: ")
        return HistoryFailure(plan, message, tuple(log[-TRANSCRIPT_LINES:]))
    return None


def shrink(seed: int, *, witness: bool = False) -> HistoryFailure | None:
    """Return the smallest failure that can be derived from a seed, or None if the seed passes."""
    smallest = run_plan(draw_witness_plan(seed) if witness else draw_plan(seed))
    if smallest is None:
        return None
    runs = 0
    progress = True
    while progress and runs < RUNS_MAX:
        progress = False
        for plan in _smaller(smallest.plan):
            runs += 1
            failure = run_plan(plan)
            if failure is not None and _property(failure) == _property(smallest):
                smallest, progress = failure, True
                break
            if runs >= RUNS_MAX:
                break
    return run_plan(smallest.plan, trace=True) or smallest


def _smaller(plan: HistoryPlan) -> Iterator[HistoryPlan]:
    """Yield simpler variants of a plan, starting with the largest reductions."""
    faults = plan.faults
    size = (len(faults) + 1) // 2
    while size:
        for start in range(0, len(faults), size):
            yield replace(plan, faults=faults[:start] + faults[start + size :])
        size //= 2
    if plan.groups > 1:
        yield replace(plan, groups=1)
    if plan.network != Network():
        yield replace(plan, network=Network())
    if plan.clock_skew:
        yield replace(plan, clock_skew=0.0)
    if plan.clients > 2:
        yield replace(plan, clients=2)


def _property(failure: HistoryFailure) -> str:
    return failure.error.split(":", 1)[0]
