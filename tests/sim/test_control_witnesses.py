"""Controllers replace and promote witnesses safely while nodes crash and messages are late.

MAILRAFT_SIM_SEEDS and MAILRAFT_SIM_SEED0 select more histories, as in `make sim`.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from random import Random

import pytest
from tests.sim.control_groups import SimGroup
from tests.sim.control_world import CALM_STEPS, ControlWorld
from tests.sim.test_control import FAULT_STEPS, SEED0, disturb
from tests.sim.watch import PropertyError

from mailraft.cluster.control import moves, node_jobs, witness_moves
from mailraft.cluster.control import plan as planning
from mailraft.cluster.control.meta import jobs
from mailraft.cluster.control.observed import ClusterObservation
from mailraft.node.common.interfaces import get_node_number, is_witness
from mailraft.v1 import cluster_pb2, job_pb2

SEEDS = int(os.environ.get("MAILRAFT_SIM_SEEDS", "5"))
SHARDS = 3
WITNESS = 3
JOB_STEPS_MAX = 200
_ACTIVE = cluster_pb2.NODE_STATE_ACTIVE
Patch = pytest.MonkeyPatch


class WitnessWorld(ControlWorld):
    """A simulated cluster that starts with two full nodes and a witness."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, ("", "", ""), SHARDS, witnesses=[WITNESS])
        self._moving_pairs: set[int] = set()  # These shards had two voters when a move began.

    @property
    def shards(self) -> list[SimGroup]:
        return [group for number, group in self.groups.items() if number]

    def list_voters(self) -> set[tuple[tuple[int, ...], tuple[int, ...]]]:
        """Return the distinct pairs of full nodes and witness nodes that vote in a shard."""
        return {
            (
                tuple(get_node_number(r) for r in group.committed.voters if not is_witness(r)),
                tuple(get_node_number(r) for r in group.committed.voters if is_witness(r)),
            )
            for group in self.shards
        }

    def finish(self, spec: job_pb2.JobSpec) -> None:
        job = self.begin(spec)
        self.run_until(lambda: not self.open_jobs, JOB_STEPS_MAX, "finished")
        assert self.job(job).state == job_pb2.JOB_STATE_SUCCEEDED

    def _check_voters(self, group: SimGroup, sent_step: int) -> None:
        """Check that a change leaves two full voters, and a third voter unless it is promoted."""
        voters = group.configuration.voters
        if sum(not is_witness(each) for each in voters) < 2:
            raise PropertyError(f"two full replicas: a change leaves {group}")
        is_moving = any(each.spec.move.shard == group.id for each in self.open_jobs)
        if len(voters) == 2 and group.configuration.learners and is_moving:
            self._moving_pairs.add(group.id)  # A cancelled promotion has left it with two.
        if len(voters) > 2:
            super()._check_voters(group, sent_step)
        elif len(group.committed.voters) > 2 and group.id in self._moving_pairs:
            self._moving_pairs.remove(group.id)
        elif len(group.committed.voters) > 2:
            [removed] = set(group.committed.voters) - set(voters)
            if not is_witness(removed) or self.map.nodes[get_node_number(removed) - 1].witness:
                raise PropertyError(f"replicas: a change leaves {group}")


def decommission(node: int) -> job_pb2.JobSpec:
    """Return the job that removes a node."""
    return job_pb2.JobSpec(decommission=job_pb2.DecommissionSpec(node_id=node))


def promote(node: int) -> job_pb2.JobSpec:
    """Return the job that makes a witness a full node."""
    return job_pb2.JobSpec(promote=job_pb2.PromoteSpec(node_id=node))


REBALANCE = job_pb2.JobSpec(rebalance=job_pb2.RebalanceSpec())


def random_operator_action(world: WitnessWorld, rng: Random) -> None:
    """Perform a random operator action, including those that the meta group must reject."""
    node = rng.choice(world.map.nodes).id
    match rng.choice("mmmmdurccpwwf-"):
        case "m":
            shard = rng.randrange(1, SHARDS + 1)
            source = rng.choice(world.shard_replicas(shard)).node_id
            move = job_pb2.MoveSpec(shard=shard, from_node_id=source, to_node_id=node)
            world.begin(job_pb2.JobSpec(move=move))
        case "d":
            world.begin(job_pb2.JobSpec(drain=job_pb2.DrainSpec(node_id=node)))
        case "u":
            world.reactivate(node)
        case "r":
            world.begin(REBALANCE)
        case "c" if world.open_jobs:
            world.cancel(rng.choice(world.open_jobs))
        case "p":
            world.begin(promote(node))
        case "w" | "f" as kind if len(world.nodes) < 6:
            world.add_node(witness=kind == "w")
        case "-":
            world.begin(decommission(node))
        case _:
            pass


def has_lost_quorum(world: WitnessWorld, lost: Sequence[int]) -> bool:
    """Return whether a node was lost while a promotion had left a shard with two voters."""
    return any(
        len(group.configuration.voters) == 2 and get_node_number(voter) in lost
        for group in world.shards
        for voter in group.configuration.voters
    )


def run_history(seed: int) -> bool:
    """Run a cluster with random faults, and let it recover. Return False if it cannot recover."""
    world, rng, lost = WitnessWorld(seed), Random(~seed), list[int]()
    world.faults = True
    for _ in range(FAULT_STEPS):
        if rng.random() < 0.1:
            random_operator_action(world, rng)
        disturb(world, rng, lost)
        world.step()
    world.faults = False
    for node in world.map.nodes:
        world.reactivate(node.id)
        if node.id not in lost:
            world.restore(node.id)
    for _ in range(80):  # The delayed messages arrive.
        world.step()
    if has_lost_quorum(world, lost):
        return False  # Only a forced recovery helps, as docs/witness.md warns.
    # The operator replaces the lost node with one of its kind, and restores the redundancy.
    for node in lost:
        world.add_node(witness=world.map.nodes[node - 1].witness)
        world.begin(decommission(node))
    world.run_until(lambda: not world.open_jobs, CALM_STEPS, "idle")
    world.finish(REBALANCE)
    world.heal(lost)
    full_nodes = [each.id for each in world.map.nodes if each.state == _ACTIVE and not each.witness]
    for full, witnesses in world.list_voters():
        if (len(full), len(witnesses)) != ((3, 0) if len(full_nodes) > 2 else (2, 1)):
            raise PropertyError(f"placement: {full} and {witnesses} with full nodes {full_nodes}")
    return True


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEED0, SEED0 + SEEDS))
def test_every_shard_keeps_two_full_replicas(seed: int) -> None:
    """No change leaves a lone full replica, and every job ends after the faults stop.

    Each shard then has three full replicas, or two and a witness if there are two full nodes.
    """
    run_history(seed)


@pytest.mark.parametrize("dies", [False, True])
@pytest.mark.parametrize(("node", "voters"), [(2, ((1, 4), (WITNESS,))), (WITNESS, ((1, 2), (4,)))])
def test_a_node_is_replaced_by_one_of_its_kind(
    node: int, voters: tuple[tuple[int, ...], tuple[int, ...]], dies: bool
) -> None:
    """A full node and a witness can each be replaced, whether they still run or not."""
    world = WitnessWorld(1)
    world.add_node(witness=node == WITNESS)
    if dies:
        world.crash(node)
    world.finish(decommission(node))
    assert world.list_voters() == {voters}


def test_a_witness_does_not_replace_one_of_two_full_nodes() -> None:
    """A dead full replica stays a member if only a second witness could take its place."""
    world = WitnessWorld(2)
    spare = world.add_node(witness=True)
    move = job_pb2.MoveSpec(shard=1, from_node_id=2, to_node_id=spare)
    assert not world.begin(job_pb2.JobSpec(move=move))
    world.crash(2)
    world.begin(REBALANCE)
    for _ in range(100):
        world.step()
    assert {full for full, _ in world.list_voters()} == {(1, 2)}
    assert not world.open_jobs


def test_a_witness_is_promoted() -> None:
    """A promotion ends with three full replicas, and the promoted node then leads its share."""
    world = WitnessWorld(3)
    world.finish(promote(WITNESS))
    assert world.list_voters() == {((1, 2, 3), ())}
    for _ in range(30):
        world.step()
    assert sorted(get_node_number(group.leader) for group in world.shards) == [1, 2, 3]


@pytest.mark.parametrize("down", [2, WITNESS])
def test_a_promotion_waits_for_all_three_nodes(down: int) -> None:
    """The witness keeps its vote while the node that would be needed without it is down."""
    world = WitnessWorld(4)
    world.crash(down)
    for _ in range(10):
        world.step()
    job = world.begin(promote(WITNESS))
    for _ in range(60):
        world.step()
    assert world.list_voters() == {((1, 2), (WITNESS,))}
    assert world.job(job).activity == "waiting for this node and two full replicas"
    world.heal()
    assert world.list_voters() == {((1, 2, 3), ())}


def test_a_witness_leads_nothing_and_a_drain_does_not_count_on_it() -> None:
    """The full nodes share the leaderships, and the last one cannot be drained."""
    world = WitnessWorld(5)
    world.finish(job_pb2.JobSpec(drain=job_pb2.DrainSpec(node_id=1)))
    job = world.begin(job_pb2.JobSpec(drain=job_pb2.DrainSpec(node_id=2)))
    for _ in range(40):
        world.step()
    assert {get_node_number(group.leader) for group in world.shards} == {2}
    assert world.job(job).activity == "waiting for other nodes that can lead"


def lose_a_full_replica_beside_two_witnesses(world: WitnessWorld) -> int:
    """Crash a full node in the middle of a witness's move, and return its number."""
    new_witness, group = world.add_node(witness=True), world.groups[1]
    move = job_pb2.MoveSpec(shard=1, from_node_id=WITNESS, to_node_id=new_witness)
    world.begin(job_pb2.JobSpec(move=move))
    world.run_until(lambda: len(group.configuration.voters) == 4, 60, "promoted")
    lost = 3 - get_node_number(group.leader)
    world.crash(lost)
    group.match[next(each for each in group.members if get_node_number(each) == lost)] = 1
    return lost


def test_a_move_ends_if_a_full_replica_is_lost_halfway() -> None:
    """A move that cannot remove the old witness ends, so that the lost replica is replaced."""
    world = WitnessWorld(6)
    lost = lose_a_full_replica_beside_two_witnesses(world)
    world.add_node()
    world.run_until(lambda: not any(lost in f for f, _ in world.list_voters()), 300, "replaced")
    world.heal([lost])
    assert {len(witnesses) for _, witnesses in world.list_voters()} == {1}


def test_a_lost_replica_is_replaced_although_both_witnesses_are_promoted() -> None:
    """The promotions need a second full replica, so they cannot be its replacement."""
    world = WitnessWorld(6)
    lost = lose_a_full_replica_beside_two_witnesses(world)
    world.run_until(lambda: not world.open_moves, 300, "cancelled")
    assert world.begin(promote(WITNESS))
    assert world.begin(promote(WITNESS + 1))
    world.add_node(witness=True)
    world.add_node()
    world.finish(decommission(lost))
    world.run_until(lambda: not world.open_jobs, CALM_STEPS, "idle")
    assert all(len(full) >= 3 and not witnesses for full, witnesses in world.list_voters())


# ---- mutants -------------------------------------------------------------------------------------


def accept_any_move(patch: Patch) -> None:
    """Make the meta group accept a move that replaces a full replica with a second witness."""
    patch.setattr(jobs, "_check_witness_rules", lambda *_: None)


def plan_moves_that_cannot_finish(patch: Patch) -> None:
    """Make the controller start a move although a full replica that it needs is down."""
    patch.setattr(witness_moves, "satisfies_witness_rules", lambda *_: True)


def transfer_to_a_witness(patch: Patch) -> None:
    """Make the controller balance leaders over the witnesses of a promoted node."""
    patch.setattr(planning, "is_witness", lambda _: False)
    patch.setattr(planning, "_plan_record", lambda *_: None)


def wait_for_a_lost_replica(patch: Patch) -> None:
    """Make a move wait forever for a full replica that is lost."""
    patch.setattr(ClusterObservation, "is_lost", lambda *_: False)


def keep_a_second_witness(patch: Patch) -> None:
    """Make the controller keep the witness that an interrupted move has left behind."""
    patch.setattr(node_jobs, "plan_surplus_witness_removals", lambda *_: iter(()))


def only_remove_a_lost_replica(patch: Patch) -> None:
    """Make the controller wait for promotions that need the replacement of a lost replica."""
    patch.setattr(witness_moves, "_choose_full_node", lambda *_: None)


def add_beside_the_witness(patch: Patch) -> None:
    """Make a promotion add the full replica while its node still has the witness."""
    patch.setattr(moves, "_is_in_place", lambda _: False)


def balance_during_a_promotion() -> None:
    """Let the controller balance the leaders while a full node still has witnesses."""
    world = WitnessWorld(7)
    world.step()
    world.cancel(world.job(world.begin(promote(WITNESS))))
    for _ in range(30):
        world.step()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mutant", "scenario"),
    [
        (accept_any_move, test_a_witness_does_not_replace_one_of_two_full_nodes),
        (plan_moves_that_cannot_finish, lambda: test_a_promotion_waits_for_all_three_nodes(2)),
        (transfer_to_a_witness, balance_during_a_promotion),
        (wait_for_a_lost_replica, test_a_move_ends_if_a_full_replica_is_lost_halfway),
        (keep_a_second_witness, test_a_move_ends_if_a_full_replica_is_lost_halfway),
        (
            only_remove_a_lost_replica,
            test_a_lost_replica_is_replaced_although_both_witnesses_are_promoted,
        ),
        (add_beside_the_witness, test_a_witness_is_promoted),
    ],
)
def test_removing_a_rule_is_detected(
    mutant: Callable[[Patch], None], scenario: Callable[[], None], monkeypatch: Patch
) -> None:
    """Each scenario passes with the real controller, and fails without the rule that it needs."""
    scenario()
    mutant(monkeypatch)
    with pytest.raises((PropertyError, AssertionError)):
        scenario()
