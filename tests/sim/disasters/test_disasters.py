"""Random histories that combine several disasters, and mutants that those histories must find.

MAILRAFT_DISASTERS sets the number of histories.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections import Counter

import pytest
from tests.sim.disasters import client_steps, recovery_steps
from tests.sim.disasters.histories import STEPS, HistoryPlan, PlannedStep, draw_plan, run
from tests.sim.disasters.mutants import (
    MUTANTS,
    REPAIR_MUTANTS,
    WITNESS_MUTANTS,
    DisasterMutant,
    find,
)
from tests.sim.disasters.run import format_failure
from tests.sim.disasters.shrink import shrink

SEEDS = int(os.environ.get("MAILRAFT_DISASTERS", "30"))
MUTANT_SEEDS = 40

PRINT_HISTORY_SCRIPT = """
from tests.sim.disasters.histories import draw_plan, run
print(*run(draw_plan(7)).story, sep="\\n")
print(*run(draw_plan(7, bucket=True)).story, sep="\\n")
"""


@pytest.mark.slow
@pytest.mark.parametrize("witness", [False, True], ids=["three nodes", "witness"])
def test_acknowledged_mail_is_accounted_for(witness: bool) -> None:
    """Acknowledged messages survive any order of crashes, damage, backups and restores.

    Every message is intact unless a forced recovery after a lost majority was allowed to lose it.
    Backups restore the expected state, and no identifier of a message is reused.
    """
    for seed in range(SEEDS // 2 if witness else SEEDS):
        outcome = run(draw_plan(seed, witness=witness))
        if outcome.fault is not None:
            pytest.fail(format_failure(shrink(outcome)))


@pytest.mark.slow
@pytest.mark.parametrize("witness", [False, True], ids=["three nodes", "witness"])
def test_cold_mail_survives_a_faulty_bucket(witness: bool) -> None:
    """Cold mail stays readable, and the bucket ends up with nothing but the mail that exists."""
    counts: Counter[str] = Counter()
    for seed in range(SEEDS // 5):
        outcome = run(draw_plan(seed, witness=witness, bucket=True))
        if outcome.fault is not None:
            pytest.fail(format_failure(shrink(outcome)))
        counts.update(outcome.counts.details)
    for name in ("bodies moved", "bodies repacked", "deletions of packs", "time-outs"):
        assert counts[name], name


def test_a_deposed_leader_gives_its_last_mail_new_numbers(monkeypatch):
    """Its successor has given the old UIDs to other mail. The model fails if they are reused."""

    async def force_deposed_leader(history, rng):
        cluster = history.cluster
        survivor = cluster.leader
        others = [each for each in cluster.members() if each is not survivor]
        assert await client_steps.deliver(history, "alice", rng) == 1
        cluster.isolate(others)
        await asyncio.gather(*(client_steps.deliver(history, "alice", rng) for _ in range(2)))
        cluster.isolate([survivor])
        await cluster.settle()
        assert await client_steps.deliver(history, "alice", rng) == 4
        await recovery_steps.destroy_and_recover(history, others, rng)
        assert history.accounts["alice"].messages.keys() & {1, 2, 3, 4} == {1, 2, 3}
        return True

    monkeypatch.setitem(STEPS, "deposed leader", force_deposed_leader)
    outcome = run(HistoryPlan(1, (PlannedStep("deposed leader", 1),)))
    assert outcome.fault is None


@pytest.mark.slow
@pytest.mark.parametrize(
    "mutant", MUTANTS + WITNESS_MUTANTS + REPAIR_MUTANTS, ids=lambda mutant: mutant.description
)
def test_reintroduced_bug_is_found(mutant: DisasterMutant) -> None:
    """Each former bug is exposed within a few histories of the events that trigger it."""
    assert find(mutant, MUTANT_SEEDS) is not None


@pytest.mark.slow
def test_same_seed_gives_same_history_in_another_process() -> None:
    """A history depends only on its seed, so that a failure can be reproduced anywhere."""
    command = [sys.executable, "-c", PRINT_HISTORY_SCRIPT]
    paths = os.pathsep.join(filter(None, sys.path))
    stories = [
        subprocess.run(
            command,
            check=True,
            capture_output=True,
            text=True,
            env={**os.environ, "PYTHONHASHSEED": number, "PYTHONPATH": paths},
        ).stdout
        for number in ("1", "2")
    ]
    assert stories[0] == stories[1]
    assert stories[0].count("\n") > 10
