"""A replica that restarts with an empty disk never breaks the promises that it has forgotten."""

from __future__ import annotations

import os

import pytest
from tests.sim.histories import History
from tests.sim.lost_disks import leader_after_all_are_lost, run_first_start, run_with_lost_disk
from tests.sim.watch import PropertyError

from mailraft.node.common.interfaces import get_node_number

SEEDS = max(10, int(os.environ.get("MAILRAFT_SIM_SEEDS", "200")) // 10)
SEED0 = int(os.environ.get("MAILRAFT_SIM_SEED0", "0"))


def assert_all_rejoined(history: History) -> None:
    """Assert that every replica has finished rejoining and can vote."""
    history.world.run(2.0)
    for node in history.world.nodes.values():
        assert node.host is not None
        for group in history.world.groups:
            assert not node.disk.load(group).rejoining


@pytest.mark.slow
@pytest.mark.parametrize("first", range(SEED0, SEED0 + SEEDS, 10))
def test_a_lost_disk_loses_nothing(first: int) -> None:
    """A voter can restart with an empty disk during other faults without violating safety.

    No acknowledged write is lost, no term has two leaders, and the voter eventually votes again.
    """
    for seed in range(first, first + 10):
        assert_all_rejoined(run_with_lost_disk(seed, damaged=seed % 2 == 0))


@pytest.mark.slow
@pytest.mark.parametrize("first", range(SEED0, SEED0 + SEEDS // 2, 5))
def test_a_lost_disk_while_members_change(first: int) -> None:
    """A voter with a lost disk rejoins by itself while other nodes are being added.

    If the changed configuration has an even number of voters, it waits for the next change.
    """
    changed = 0
    for seed in range(first, first + 5):
        history = run_with_lost_disk(seed, damaged=seed % 2 == 0, joins=4)
        history.world.run(2.0)
        for group in history.world.groups:
            leader = history.world.leader(group)
            assert leader is not None
            host = history.world.nodes[leader].host
            assert host is not None
            configuration = host.configuration(group)
            assert configuration is not None
            changed += configuration.version > 1
            for voter in configuration.voters if len(configuration.voters) % 2 else ():
                assert not history.world.nodes[get_node_number(voter)].disk.load(group).rejoining
    assert changed


@pytest.mark.slow
def test_a_cluster_whose_data_is_all_damaged_does_not_restart_empty() -> None:
    """Three nodes that have all quarantined their data elect no leader.

    If they did not remember the damage, they would form a new cluster and serve empty mailboxes.
    """
    for seed in range(SEED0, SEED0 + 5):
        assert leader_after_all_are_lost(seed, damaged=True) is None
    with pytest.raises(PropertyError, match="election safety"):
        leader_after_all_are_lost(SEED0, damaged=False)


@pytest.mark.slow
def test_nodes_that_all_start_empty_elect_a_leader() -> None:
    """Nodes that all start with empty disks elect a leader, in any order and despite faults."""
    for seed in range(SEED0, SEED0 + 5):
        assert_all_rejoined(run_first_start(seed))
