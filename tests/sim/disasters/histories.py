"""Generates the plan of a random history from a seed, and runs it.

Each step has its own random number generator, so its choices do not change when other steps are
removed during shrinking. A step that is not possible in the current state does nothing and returns
False.
"""

from __future__ import annotations

import traceback
from dataclasses import dataclass
from random import Random

from tests.sim.disasters import (
    backup_steps,
    client_steps,
    clock_steps,
    cold_checks,
    cold_steps,
    damage_steps,
    disk_steps,
    fault_steps,
    kept_copy_steps,
    recovery_steps,
    rename_steps,
    witness_steps,
)
from tests.sim.disasters.cold_history import ColdHistory
from tests.sim.disasters.history import DisasterHistory, HistoryCounts
from tests.sim.disasters.violations import GuaranteeViolation, ViolationKind
from tests.sim.disasters.world import open_world

# The ranges for the number of client steps between two events, and of events per history.
CLIENT_STEPS = (1, 5)
EVENTS_PER_HISTORY = (4, 8)
COMMON_EVENTS = {
    **fault_steps.EVENTS,
    **recovery_steps.EVENTS,
    **kept_copy_steps.EVENTS,
    **rename_steps.EVENTS,
    **backup_steps.EVENTS,
}
# Each of these is long, so a history has it once at most.
EPISODES = {**disk_steps.EVENTS, **clock_steps.EVENTS, **damage_steps.EVENTS}
EVENTS = {**COMMON_EVENTS, **EPISODES, **witness_steps.EVENTS, **cold_steps.EVENTS}
STEPS = {**client_steps.STEPS, **EVENTS, fault_steps.HEAL: fault_steps.heal_all}
BUCKET_STEPS = {**STEPS, **cold_steps.STEPS}


@dataclass(frozen=True, slots=True)
class PlannedStep:
    """A planned step: its name and the seed for its own random choices."""

    name: str
    draw: int


@dataclass(frozen=True, slots=True)
class HistoryPlan:
    seed: int
    steps: tuple[PlannedStep, ...]
    witness: bool = False  # The shard starts on two full nodes and a witness.
    bucket: bool = False  # Old bodies move to a faulty bucket.


@dataclass(frozen=True, slots=True)
class HistoryOutcome:
    """The result of a history. `fault` is None if no guarantee was violated."""

    plan: HistoryPlan
    counts: HistoryCounts
    story: tuple[str, ...]
    fault: GuaranteeViolation | None


def draw_plan(seed: int, *only: str, witness: bool = False, bucket: bool = False) -> HistoryPlan:
    """Generate a plan that repeats a few kinds of events in random order, so that they interact.

    If `only` is given, the plan uses those kinds of events and starts with the first of them.
    """
    rng = Random(seed)
    kinds = list(only) or _draw_kinds(rng, witness=witness, bucket=bucket)
    # Most histories start with a backup, because restores need one and it exposes more failures.
    first = only[0] if only else rng.choice(("backup", "archive", "archive", ""))
    names: list[str] = []
    for _ in range(rng.randint(*EVENTS_PER_HISTORY)):
        names += rng.choices(client_steps.NAMES, k=rng.randint(*CLIENT_STEPS))
        if bucket:
            names.append(cold_steps.WORK)
        names.append(first or rng.choice(kinds))
        first = ""
        if rng.random() < 0.5:
            names.append(rng.choice((fault_steps.HEAL, fault_steps.HEAL, "backup")))
    for name in () if only else EPISODES:
        # A history with a bucket has a short undelete window, which the check of clocks ignores.
        if rng.random() < 0.35 and not (bucket and name == clock_steps.WRONG_CLOCK):
            names.insert(rng.randrange(len(names)), name)
    planned = tuple(PlannedStep(name, rng.getrandbits(32)) for name in names)
    return HistoryPlan(seed, planned, witness, bucket)


def _draw_kinds(rng: Random, *, witness: bool, bucket: bool) -> list[str]:
    kinds = rng.sample(sorted(COMMON_EVENTS), rng.choice((2, 3, 3, 4)))
    if witness:
        kinds += rng.sample(sorted(witness_steps.EVENTS), rng.choice((2, 3)))
    if bucket:
        kinds = kinds[1:] + rng.sample(sorted(cold_steps.EVENTS), rng.choice((2, 3)))
    if rng.random() < 0.3:
        kinds.append(recovery_steps.LOST_MAJORITY)  # Most failures start with a lost majority.
    return kinds


def run(plan: HistoryPlan) -> HistoryOutcome:
    """Run a plan. A violated guarantee is returned in the outcome and is never raised."""
    fault = None
    with open_world(plan.seed) as world:
        history_class = ColdHistory if plan.bucket else DisasterHistory
        history = history_class(world, witness=plan.witness)
        try:
            with history.patch_nodes():
                world.run(_run(history, plan))
        except GuaranteeViolation as violation:
            fault = violation
        except Exception as error:  # noqa: BLE001 - whatever it is, no tool may end so
            description = "".join(traceback.format_exception(error)[-6:])
            fault = GuaranteeViolation(ViolationKind.UNEXPECTED_ERROR, description)
    return HistoryOutcome(plan, history.counts, tuple(history.story), fault)


async def _run(history: DisasterHistory, plan: HistoryPlan) -> None:
    await history.begin()
    known = BUCKET_STEPS if plan.bucket else STEPS
    for step in plan.steps:
        rng = Random(step.draw)
        try:
            await history.run_step(step.name, known[step.name], rng)
        except recovery_steps.ShardDestroyedError:
            history.counts.details["histories that lost all full replicas"] += 1
            history.backups.check_all()
            await backup_steps.restore_all(history, rng)
            return
        if rng.random() < 0.7:
            await history.backups.poll()
    await _check_end(history, Random(plan.seed))


async def _check_end(history: DisasterHistory, rng: Random) -> None:
    history.log("the final checks begin")
    if isinstance(history, ColdHistory):
        await cold_checks.end_faults(history, rng)
    await fault_steps.make_intact(history)
    if not await client_steps.deliver_to_random_account(history, rng):
        raise GuaranteeViolation(ViolationKind.STUCK, "the healed shard takes no mail")
    if isinstance(history, ColdHistory):
        await cold_checks.check_cold_storage(history, rng)
    await fault_steps.wait_for_repairs(history)
    history.check_replicas()
    history.backups.check_all()
    await witness_steps.check_disks_are_reclaimed(history)
