"""The controller keeps the leaders, and enough replicas, in the zones of `leader_zones`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import pytest
from tests.sim.control_world import STEP_S, ControlWorld

from mailraft.cluster.control.leader_preference import RECOVERY_S
from mailraft.cluster.control.observed import (
    UNREACHABLE_AFTER_S,
    ClusterObservation,
    TransferLeaderAction,
)
from mailraft.cluster.control.plan import plan
from mailraft.internal.v1 import meta_pb2, split_pb2
from mailraft.node.common.interfaces import get_node_number
from mailraft.v1 import admin_pb2, job_pb2

SHARDS = 6
# After this uptime, the controller notices another crash before the recovery period has ended.
BRIEF_UPTIME_STEPS = int((RECOVERY_S - UNREACHABLE_AFTER_S) / STEP_S) - 2


class ZonedWorld(ControlWorld):
    """A simulated cluster in which each letter of `zones` is the zone of one node."""

    def __init__(self, zones: str, witnesses: Sequence[int] = ()) -> None:
        super().__init__(1, [""] * len(zones), SHARDS, witnesses, zones)
        self.run_steps(16)

    def prefer(self, zones: str) -> None:
        settings = admin_pb2.Settings(leader_zones=list(zones), replace_after_ms=0)
        fields = ["leader_zones", "replace_after_ms"]
        change = meta_pb2.ChangeSettings(settings=settings, fields=fields)
        self.decide(meta_pb2.MetaCommand(change_settings=change))

    def run_steps(self, steps: int) -> None:
        for _ in range(steps):
            self.step()

    def count_leaders(self) -> Counter[int]:
        return Counter(get_node_number(each.leader) for each in self.groups.values() if each.id)

    def expect_leaders(self, counts: dict[int, int]) -> None:
        """Run until the nodes lead this many shards, and check that no leader moves afterwards."""
        self.run_until(
            lambda: self.count_leaders() == counts and self.controller in counts, 80, "balanced"
        )
        self.delivered.clear()
        self.run_steps(12)
        assert not any(isinstance(each, TransferLeaderAction) for each in self.delivered)


def list_transfers(observed: ClusterObservation) -> dict[int, int]:
    """Return the node to which the next plan transfers each group."""
    transfers = [each for each in plan(observed) if isinstance(each, TransferLeaderAction)]
    return {each.group: get_node_number(each.to) for each in transfers}


def test_leaders_follow_the_setting() -> None:
    """Leaders are balanced within the zones, and over all nodes if no listed zone exists."""
    world = ZonedWorld("abc")
    for zones, counts in (("ab", {1: 3, 2: 3}), ("cx", {3: 6}), ("x", {1: 2, 2: 2, 3: 2})):
        world.prefer(zones)
        world.expect_leaders(counts)


def test_leaders_return_only_after_a_node_has_stayed_healthy() -> None:
    """A node in a restart loop receives no leadership."""
    world = ZonedWorld("abc")
    world.prefer("a")
    world.expect_leaders({1: 6})
    for _ in range(2):
        world.crash(1)
        world.expect_leaders({2: 3, 3: 3})
        world.restore(1)
        world.run_steps(BRIEF_UPTIME_STEPS)
        assert world.count_leaders() == {2: 3, 3: 3}
        assert world.controller != 1
    world.expect_leaders({1: 6})


def test_a_leader_that_must_leave_does_not_wait_for_a_recovery() -> None:
    """A full disk loses its leaderships even if all other nodes have failed recently."""
    world = ZonedWorld("abc")
    world.prefer("a")
    world.expect_leaders({1: 6})
    observed = world.observations()
    observed.reports[1].disk_full = True
    observed.trends.recovering_nodes = frozenset({1, 2, 3})
    assert set(list_transfers(observed).values()) == {2, 3}


def test_drains_leave_the_zones_last() -> None:
    """Another zone leads only after all preferred nodes have been drained."""
    world = ZonedWorld("aac")
    world.prefer("a")
    for node in (1, 2):
        world.begin(job_pb2.JobSpec(drain=job_pb2.DrainSpec(node_id=node)))
        world.expect_leaders({node + 1: 6})
    world.reactivate(1)
    world.expect_leaders({1: 6})


def test_a_witness_is_not_preferred() -> None:
    """This includes the meta group, of which a witness node has a full replica."""
    world = ZonedWorld("aba", witnesses=[3])
    world.prefer("a")
    world.expect_leaders({1: 6})


@pytest.mark.parametrize("obstacle", ["lag", "disk", "link", "shutdown"])
def test_a_replica_that_is_not_ready_does_not_lead(obstacle: str) -> None:
    """The leaders stay outside the zone until its node can serve."""
    world = ZonedWorld("abc")
    world.prefer("a")
    assert set(list_transfers(world.observations()).values()) == {1}
    observed = world.observations()
    observed.reports[1].disk_full = obstacle == "disk"
    observed.reports[1].voting.shutting_down = obstacle == "shutdown"
    for peer in (2, 3):
        observed.reports[1].voting.links.add(node_id=peer, up=obstacle != "link")
        if obstacle == "lag":
            for replica in observed.reports[peer].replicas:
                replica.last_index += 1_000_000
    assert 1 not in list_transfers(observed).values()


def test_both_sides_of_a_split_move_together() -> None:
    """During the grace period, a parent and its child go to the same preferred node."""
    world = ZonedWorld("abc")
    world.prefer("ab")
    observed = world.observations()
    parent, child = (each for each in observed.reports[3].replicas if each.leading and each.group)
    parent.split.phase = split_pb2.SPLIT_PHASE_COMMITTED
    parent.split.child = child.group
    transfers = list_transfers(observed)
    assert transfers[parent.group] == transfers[child.group]


def test_a_rebalance_puts_a_majority_into_the_zones() -> None:
    """With more zones than replicas, every group gets a replica in both leader zones."""
    world = ZonedWorld("abcde")
    world.prefer("ab")
    world.begin(job_pb2.JobSpec(rebalance=job_pb2.RebalanceSpec()))
    world.run_until(lambda: not world.open_jobs, 400, "rebalanced")
    for group in world.groups.values():
        assert {1, 2} < set(map(get_node_number, group.committed.voters))
    world.expect_leaders({1: 3, 2: 3})
