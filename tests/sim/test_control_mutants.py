"""The control simulation detects the removal of each of the controller's safety checks.

Defects that a few random histories do not find have their own tests in test_control.py.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest
from tests.sim.control_groups import SimGroup
from tests.sim.control_world import ControlWorld
from tests.sim.test_control import run_history
from tests.sim.watch import PropertyError

from mailraft.cluster.control import moves, node_jobs
from mailraft.cluster.control import plan as planning
from mailraft.cluster.control.meta import machine, nodes
from mailraft.cluster.control.observed import ChangeMembersAction, ClusterObservation, ControlAction
from mailraft.internal.v1 import control_pb2, meta_pb2
from mailraft.node.mailstore.transaction import Transaction

SEEDS_MAX = 60
Patch = pytest.MonkeyPatch


def no_configuration_version(patch: Patch) -> None:
    """Make a leader accept a configuration change regardless of its expected version."""
    change = SimGroup.change

    def careless(group: SimGroup, request: ChangeMembersAction) -> bool:
        return change(group, replace(request, expected_version=group.configuration.version))

    patch.setattr(SimGroup, "change", careless)


def remove_before_promotion(patch: Patch) -> None:
    """Make a move remove the old replica as soon as the new one is a learner."""
    remove = moves._remove

    def early(
        seen: ClusterObservation, record: meta_pb2.MetaJobRecord, leader: control_pb2.ReplicaReport
    ) -> ControlAction | None:
        if record.new_replica_id in leader.configuration.learners:
            voters, learners = moves._get_members(leader)
            if record.old_replica_id in voters and record.old_replica_id != leader.replica_id:
                return moves.build_change(leader, voters - {record.old_replica_id}, learners)
        return remove(seen, record, leader)

    add = moves._add
    patch.setattr(moves, "_add", lambda *arguments: early(*arguments) or add(*arguments))


def keep_left_over_learners(patch: Patch) -> None:
    """Make the controller keep a learner that a delayed message added."""
    patch.setattr(planning, "_plan_stray_learner_removals", lambda _: iter(()))


def wait_for_the_dead(patch: Patch) -> None:
    """Make the controller never cancel a move to a node that is permanently lost."""
    patch.setattr(ClusterObservation, "is_dead", lambda *_: False)


def count_learners_as_replicas(patch: Patch) -> None:
    """Make placement count a leftover learner as a replica, so that it removes a voter."""
    every = lambda shard: tuple(each.node_id for each in shard.replicas)  # noqa: E731
    patch.setattr(node_jobs, "_get_voter_nodes", every)
    # The move would otherwise notice from the leader's report that no voter is surplus.
    patch.setattr(moves, "_has_surplus_voter", lambda *_: True)


def plan_from_old_jobs(patch: Patch) -> None:
    """Make a deposed controller keep planning with the jobs that it last knew."""
    init = ControlWorld.__init__

    def careless(world: ControlWorld, *arguments: object) -> None:
        init(world, *arguments)  # type: ignore[arg-type]
        world.reads_before_it_plans = False

    patch.setattr(ControlWorld, "__init__", careless)


def record_what_is_old(patch: Patch) -> None:
    """Make the cluster map record the last reported configuration instead of the newest one."""

    def record(txn: Transaction, command: meta_pb2.MetaCommand, _: int) -> meta_pb2.MetaReply:
        machine._put_shard(txn, command.record_shard.shard)
        nodes.edit_head(txn).epoch += 1
        return meta_pb2.MetaReply(done=meta_pb2.MetaDone())

    patch.setitem(machine._ACTIONS, "record_shard", record)


MUTANTS: list[Callable[[Patch], None]] = [
    no_configuration_version,
    remove_before_promotion,
    keep_left_over_learners,
    wait_for_the_dead,
    count_learners_as_replicas,
    plan_from_old_jobs,
    record_what_is_old,
]


def histories() -> None:
    """Run histories until one of them raises an error."""
    for seed in range(SEEDS_MAX):
        run_history(seed)


@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.parametrize("mutant", MUTANTS)
def test_removing_a_safety_check_is_detected(
    mutant: Callable[[Patch], None], monkeypatch: Patch
) -> None:
    """Each mutant of the controller violates a property in at least one history."""
    mutant(monkeypatch)
    with pytest.raises((PropertyError, AssertionError)) as broken:
        histories()
    print(f"{mutant.__name__}: {str(broken.value)[:200]}")
