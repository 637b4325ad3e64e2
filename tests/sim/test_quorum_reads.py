"""The `complete` flag of a QUORUM read is correct across elections, crashes and new members."""

from __future__ import annotations

import os
from collections.abc import Sequence

import pytest
from tests.sim.histories import run_history
from tests.sim.quorum_reads import QuorumReads, Rule
from tests.sim.watch import PropertyError

from mailraft.node.consensus.quorum_reads import ReplicaPosition, covers

SEEDS = max(20, int(os.environ.get("MAILRAFT_SIM_SEEDS", "100")) // 5)
SEED0 = int(os.environ.get("MAILRAFT_SIM_SEED0", "0"))
COMPLETE_MIN = 20  # Below this average per history, the test would check nothing.
BROKEN_SEEDS = 60


def run_and_check(seed: int, rule: Rule = covers) -> QuorumReads:
    """Run one history with QUORUM reads, verify them, and return them."""
    begun: list[QuorumReads] = []
    run_history(seed, watch=lambda world: begun.append(QuorumReads(world, rule)))
    begun[0].check()
    return begun[0]


@pytest.mark.slow
@pytest.mark.parametrize("first", range(SEED0, SEED0 + SEEDS, 10))
def test_a_complete_read_includes_every_acknowledged_write(first: int) -> None:
    """A complete read includes all earlier acknowledged writes, whatever faults occur."""
    complete = sum(len(run_and_check(seed).complete) for seed in range(first, first + 10))
    assert complete >= 10 * COMPLETE_MIN


def only_applied(positions: Sequence[ReplicaPosition], index: int) -> bool:
    """Apply a broken rule that covers only what a majority has applied, not what it has logged."""
    return covers(
        [
            ReplicaPosition(
                each.replica, each.applied_index, 0, each.configuration_version, each.voters
            )
            for each in positions
        ],
        index,
    )


def any_number(positions: Sequence[ReplicaPosition], index: int) -> bool:
    """Apply a broken rule that does not require a majority."""
    return index >= max(each.last_index for each in positions)


@pytest.mark.slow
@pytest.mark.parametrize("rule", [only_applied, any_number])
def test_a_weaker_rule_is_caught(rule: Rule) -> None:
    """The histories detect a rule that lacks either of its two conditions."""
    for seed in range(BROKEN_SEEDS):
        try:
            run_and_check(seed, rule)
        except PropertyError:
            return
    pytest.fail(f"no history of {BROKEN_SEEDS} shows that the rule {rule.__name__} is broken")
