"""Tests of the disk budget and of repeated splits that need no simulation."""

from __future__ import annotations

from unittest import mock

import pytest
from tests.sim.control_splits import SplittingWorld

from mailraft.cluster.control import moves
from mailraft.cluster.control.disk_alarms import SpaceAlarmCollector
from mailraft.cluster.control.jobs import JobHandlers
from mailraft.cluster.control.observed import ChangeMembersAction
from mailraft.internal.v1.split_pb2 import SPLIT_PHASE_COMMITTED
from mailraft.v1 import job_pb2
from observed_cluster import GIB, make_observation


@pytest.mark.parametrize(("device", "is_shared"), [(0, True), (1, False)])
def test_the_nodes_on_one_file_system_share_their_budget(device, is_shared):
    """A host often runs one node for each core."""
    observed = make_observation()
    for number in (2, 3):
        observed.node(number).host = "mail2"
    observed.reports[3].disk_device = device
    draft = observed.budget.draft()
    draft.charge(1, 2)
    assert (draft.get_available(3) < observed.budget.get_available(3)) == is_shared


def test_a_rebuild_and_a_larger_reserve_reduce_the_budget():
    """The controller has not started the rebuild, and the reserve is a setting of the node."""
    observed = make_observation()
    observed.reports[2].disk_reserve_bytes = 20 * GIB
    rebuilt = observed.find_replica(3, 1)
    rebuilt.amnesic = True
    rebuilt.size_bytes = 0
    assert observed.budget.get_available(2) == 60 * GIB
    assert observed.budget.get_available(3) == pytest.approx((87 - 1.1 / 3) * GIB)


def test_a_copy_that_a_node_has_paused_is_exported():
    """The metric counts the shards of the alarm."""
    observed = make_observation()
    observed.find_replica(3, 1).copy.missing_bytes = GIB
    metrics = SpaceAlarmCollector(lambda: observed).collect()
    assert [each.samples[0].value for each in metrics] == [1, 0]


@pytest.mark.parametrize("is_copying", [False, True])
def test_a_learner_is_not_promoted_during_its_copy(is_copying):
    """A lag of a few entries can be most of a shard."""
    world = SplittingWorld(1, ("",) * 3, 1)
    world.begin(
        job_pb2.JobSpec(move={"shard": 1, "from_node_id": 1, "to_node_id": world.add_node()})
    )
    world.run_until(lambda: len(world.groups[1].configuration.voters) == 4, 100, "promoted")
    observed = world.observations()  # These are the reports that caused the promotion.
    observed.find_leader(1).progress[-1].is_copying = is_copying
    action = moves.plan_next_step(observed, observed.move_jobs[0])
    assert isinstance(action, ChangeMembersAction) != is_copying


@pytest.mark.parametrize(
    ("shard", "slot", "obstacle"), [(1, 0, "job j1 is still splitting it"), (1, 5, ""), (2, 0, "")]
)
async def test_a_repeated_request_does_not_split_a_shard_again(shard, slot, obstacle):
    """A request that names another slot or the new shard is not a repetition."""
    world = SplittingWorld(1, ("",) * 3, 1)
    world.split(1)
    world.run_to_phase(1, SPLIT_PHASE_COMMITTED)
    world.run(10)
    controller = mock.Mock(observe=mock.AsyncMock(return_value=world.observations()))
    handlers = JobHandlers(mock.Mock(), controller, now_s=float)
    split = job_pb2.SplitSpec(shard=shard, split_slot=slot)
    assert await handlers._prepare_split(split, mock.Mock()) == obstacle
