"""Generate the plan of a random history from a seed, and run it."""

from __future__ import annotations

import asyncio
import traceback
from dataclasses import dataclass
from random import Random

from tests.sim.disasters import steps
from tests.sim.disasters.folders import in_memory
from tests.sim.disasters.history import Counts, Fault, History, Kind
from tests.sim.disasters.product import without_pauses

# The ranges for the number of client steps between two events, and of events per history.
CLIENT_STEPS = (1, 5)
EVENTS = (4, 8)


@dataclass(frozen=True, slots=True)
class Step:
    """A planned step: its name and the seed for its own random choices."""

    name: str
    draw: int


@dataclass(frozen=True, slots=True)
class Plan:
    seed: int
    steps: tuple[Step, ...]


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a history. `fault` is None if no guarantee was violated."""

    plan: Plan
    counts: Counts
    story: tuple[str, ...]
    fault: Fault | None


def draw_plan(seed: int, *only: str) -> Plan:
    """Generate a plan that repeats a few kinds of events in random order, so that they interact.

    If `only` is given, the plan uses those kinds of events and starts with the first of them.
    """
    chance = Random(seed)
    kinds = list(only) or chance.sample(sorted(steps.EVENTS), chance.choice((2, 3, 3, 4)))
    if not only and chance.random() < 0.3:
        kinds.append("lost majority")  # most failures start with a lost majority
    # Most histories start with a backup, because restores need one and it exposes more failures.
    first = only[0] if only else chance.choice(("backup", "archive", "archive", ""))
    names = [name for name, (_, weight) in steps.CLIENTS.items() for _ in range(weight)]
    found: list[str] = []
    for _ in range(chance.randint(*EVENTS)):
        found += chance.choices(names, k=chance.randint(*CLIENT_STEPS))
        found.append(first or chance.choice(kinds))
        first = ""
        if chance.random() < 0.5:
            found.append(chance.choice((*steps.UPKEEP, "backup")))
    return Plan(seed, tuple(Step(name, chance.getrandbits(32)) for name in found))


def run(plan: Plan) -> Outcome:
    """Run a plan. A violated guarantee is returned in the outcome and is never raised."""
    with in_memory() as folder, without_pauses():
        history = History(folder, plan.seed)
        with history.clock.everywhere():
            fault = None
            try:
                asyncio.run(_run(history, plan))
            except Fault as found:
                fault = found
            except Exception as error:  # noqa: BLE001 - whatever it is, no tool may end so
                fault = Fault(Kind.BROKE_OFF, "".join(traceback.format_exception(error)[-4:]))
    return Outcome(plan, history.counts, tuple(history.story), fault)


async def _run(it: History, plan: Plan) -> None:
    await it.begin()
    for step in plan.steps:
        chance = Random(step.draw)
        it.cluster.chance = chance
        await steps.happens(it, step.name, chance)
        if chance.random() < 0.7:
            await it.poll()
    chance = Random(plan.seed)
    it.tell("the final checks begin")
    await steps.comes_back(it, chance)
    await it.end()
    await it.judge()
