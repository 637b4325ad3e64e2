"""Controllers split and balance shards safely, through failovers, faults and forced recoveries.

MAILRAFT_SIM_SEEDS and MAILRAFT_SIM_SEED0 select more histories.
"""

from __future__ import annotations

from random import Random

import pytest
from tests.sim import control_scale
from tests.sim.control_splits import GIB, SplittingWorld
from tests.sim.test_control import HOSTS, SEED0, SEEDS, disturb, random_operator_action
from tests.sim.watch import PropertyError

from dict_view import DictView
from mailraft.cluster.control import split_policy, splits, trends
from mailraft.cluster.control.observed import TransferLeaderAction
from mailraft.internal.v1.split_pb2 import SPLIT_PHASE_COMMITTED, SPLIT_PHASE_COPYING
from mailraft.node.common.interfaces import get_node_number
from mailraft.v1 import job_pb2
from mailraft.v1.job_pb2 import JOB_STATE_CANCELLED, JOB_STATE_SUCCEEDED
from mailraft.wire.slots import SLOTS

THREE, FOUR = ("",) * 3, ("",) * 4


@pytest.fixture(autouse=True)
def short_periods(monkeypatch):
    """Shorten the controller's waiting periods, so that the histories need fewer steps."""
    for name in ("GRACE_S", "SUSTAINED_S", "REBALANCE_CHECK_S"):
        monkeypatch.setattr(trends, name, 10.0)


def run_history(seed):
    """Split shards during random faults and other jobs, and check the outcome of each split."""
    world, rng, lost, jobs = SplittingWorld(seed, HOSTS, 4), Random(~seed), [], []
    world.faults = True
    for _ in range(240):
        if rng.random() < 0.08:
            random_operator_action(world, rng)
        if rng.random() < 0.04:
            jobs.append(world.split(rng.choice(world.map.shards).id))
        if world.open_jobs and rng.random() < 0.02:
            world.cancel(rng.choice(world.open_jobs))
        disturb(world, rng, lost)
        world.step()
    for number in lost:
        world.reactivate(number)
    if lost and world.has_too_few_hosts(lost):
        # A split rightly waits until the child's lost replica has been replaced.
        for number in world.nodes:
            world.reactivate(number)
    world.heal(lost)
    for job in map(world.job, filter(None, jobs)):
        assert (job.state == JOB_STATE_SUCCEEDED) == (job.spec.split.child_shard in world.groups)
    assert all(each.origin.parent_shard for each in world.map.shards[4:])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEED0, SEED0 + SEEDS))
def test_every_split_happens_or_is_cancelled(seed):
    """After the faults, the map agrees with the shards, and each job reports what happened."""
    run_history(seed)


@pytest.mark.parametrize("deliveries", range(1, 9))
def test_a_split_survives_a_crash_of_the_controller(deliveries):
    """Another controller continues after any action, here in a cluster with a witness."""
    world = SplittingWorld(1, THREE, 1, witnesses=[3])
    job = world.split(1)
    world.after_delivery = lambda node: len(world.delivered) == deliveries and world.crash(node)
    world.run_until(lambda: len(world.delivered) >= deliveries, 100, "crashed")
    world.run(10)
    world.heal()
    assert world.job(job).state == JOB_STATE_SUCCEEDED
    assert [each.node_id for each in world.shard_replicas(2) if each.witness] == [3]


def test_a_copying_shard_has_no_other_job_and_can_be_cancelled():
    """The number of the cancelled child is not used again."""
    world = SplittingWorld(1, THREE, 1)
    job, node = world.split(1), world.add_node()
    world.run_to_phase(1, SPLIT_PHASE_COPYING)
    assert not world.split(1)
    assert not world.begin(
        job_pb2.JobSpec(move={"shard": 1, "from_node_id": 1, "to_node_id": node})
    )
    world.cancel(world.job(job))
    world.heal()
    assert (world.job(job).state, len(world.map.shards)) == (JOB_STATE_CANCELLED, 1)
    assert world.job(world.split(1)).spec.split.child_shard == 3


@pytest.mark.parametrize(("shard", "slot"), [(0, 1), (9, 1), (1, 0), (1, SLOTS // 2), (2, SLOTS)])
def test_an_impossible_split_is_rejected(shard, slot):
    """The shard must exist, and must own slots on both sides."""
    spec = job_pb2.JobSpec(split={"shard": shard, "split_slot": slot})
    assert not SplittingWorld(1, THREE, 2).begin(spec)


@pytest.mark.parametrize(
    ("phase", "outcome"),
    [(SPLIT_PHASE_COPYING, JOB_STATE_CANCELLED), (SPLIT_PHASE_COMMITTED, JOB_STATE_SUCCEEDED)],
)
def test_a_dead_node_is_replaced_in_every_phase(phase, outcome):
    """Only an uncommitted split is cancelled."""
    world = SplittingWorld(1, FOUR, 1)
    job, node = world.split(1), world.shard_replicas(1)[1].node_id
    world.run_to_phase(1, phase)
    world.crash(node)
    world.heal([node])
    assert world.job(job).state == outcome


@pytest.mark.parametrize("descendant", [2, 3])
def test_the_parent_keeps_its_rows_while_a_descendant_rejoins(descendant):
    """This includes a shard that was split off the child."""
    world = SplittingWorld(1, THREE, 1)
    for shard in range(1, descendant):
        world.split(shard)
        world.run_to_phase(shard, SPLIT_PHASE_COMMITTED)
    group = world.groups[descendant]
    group.rejoining.add(group.members[0])
    world.run(60)
    assert world.groups[1].split.phase == SPLIT_PHASE_COMMITTED
    group.rejoining.clear()
    world.heal()


def test_the_simulation_detects_early_pruning(monkeypatch):
    """A controller that ignores the child's replicas violates an invariant."""
    monkeypatch.setattr(splits, "_is_replicated", lambda *_: True)
    world = SplittingWorld(1, THREE, 1)
    world.split(1)
    world.run_to_phase(1, SPLIT_PHASE_COMMITTED)
    world.crash(1)
    world.groups[2].match[world.groups[2].members[0]] = 0
    with pytest.raises(PropertyError, match="copies"):
        world.run(60)


def test_both_leaders_share_a_node_during_the_grace_period():
    """Afterwards they are balanced."""
    world = SplittingWorld(1, THREE, 1)
    world.split(1)
    world.run_to_phase(1, SPLIT_PHASE_COMMITTED)
    for steps, nodes in ((12, 1), (20, 2)):
        world.run(steps)
        assert len({get_node_number(world.groups[each].leader) for each in (1, 2)}) == nodes


@pytest.mark.parametrize("knows_job", [False, True])
@pytest.mark.parametrize("phase", [SPLIT_PHASE_COPYING, SPLIT_PHASE_COMMITTED, None])
def test_a_forced_meta_group_learns_of_splits(phase, knows_job):
    """The map regains every committed child, even after further splits, and reuses no number."""
    world = SplittingWorld(1, THREE, 1)
    without_job, _, with_job = world.save_meta(), world.split(1), world.save_meta()
    world.run_to_phase(1, phase or SPLIT_PHASE_COMMITTED)
    if phase is None:
        assert all([world.split(1), world.split(2)])
        world.heal()
    parents = [each.origin.parent_shard for each in world.map.shards]
    indexes = {each.id: each.origin.split_index for each in world.map.shards}
    world.force_meta(with_job if knows_job else without_job)
    world.heal()
    assert indexes.items() <= {(each.id, each.origin.split_index) for each in world.map.shards}
    parents += [1] if knows_job and phase == SPLIT_PHASE_COPYING else []
    assert [each.origin.parent_shard for each in world.map.shards] == parents
    assert world.job(world.split(1)).spec.split.child_shard == 100_001


@pytest.mark.parametrize(
    ("phase", "outcome"),
    [(SPLIT_PHASE_COPYING, JOB_STATE_CANCELLED), (SPLIT_PHASE_COMMITTED, JOB_STATE_SUCCEEDED)],
)
def test_a_forced_parent_follows_the_map(phase, outcome):
    """A commit that its leader repeats is finished, and an uncommitted split is cancelled."""
    world = SplittingWorld(1, THREE, 1)
    job, parent = world.split(1), world.groups[1]
    world.run_to_phase(1, phase)
    parent.view = DictView()
    parent.write([])
    world.force(1)
    world.run(5)
    if phase == SPLIT_PHASE_COMMITTED:
        parent.apply(child=2, commit={"recorded_split_slot": SLOTS // 2})
    world.heal()
    assert world.job(job).state == outcome


def test_a_split_needs_the_setting_and_free_space():
    """A disk that fills up cancels the split, which is not retried at once."""
    world = SplittingWorld(1, THREE, 3)
    world.set_accounts({1: (20 * GIB, 0), 9: (20 * GIB, 0)})
    world.run(10)
    world.free_bytes[2] = 50 * GIB
    world.change_settings(auto_split=True)
    world.run(10)
    assert not world.open_jobs
    assert "n2 would be nearly full" in split_policy.explain_obstacle(world.observations(), 1)
    world.free_bytes.clear()
    world.run_to_phase(1, SPLIT_PHASE_COPYING)
    world.free_bytes[2] = GIB
    world.heal()
    assert (world.job("j1").activity, world.job("j1").spec.split.split_slot) == (
        "the disk of n2 is too full",
        5,
    )
    world.free_bytes.clear()
    world.run(10)
    assert not world.open_jobs


def test_only_a_sustained_rate_causes_a_split():
    """The split divides the writes, and a dominant account is named instead."""
    world = SplittingWorld(1, THREE, 3)
    world.change_settings(auto_split=True)
    busy = {10: (0, 400), 20: (0, 400), 9_000: (99 * GIB, 900), 9_001: (GIB, 9)}
    for accounts in (busy, {}, busy):
        world.set_accounts(accounts)
        world.run(15)
        assert not world.open_jobs
    world.run(60)
    assert [each.origin.split_slot for each in world.map.shards[3:]] == [15]
    named = split_policy.iter_dominant_accounts(world.observations())
    assert [each.account_id for each in named] == ["user9000"] * 2


def test_busy_shards_get_different_leaders():
    """One exchange suffices, and nothing reverses it."""
    world = SplittingWorld(1, THREE, 6)
    busy = [p for p in world.map.slots if get_node_number(world.groups[p.shard].leader) == 1]
    world.set_accounts({each.first_slot: (0, 200) for each in busy})
    world.run(90)
    assert len({get_node_number(world.groups[each.shard].leader) for each in busy}) == 2
    assert sum(isinstance(each, TransferLeaderAction) for each in world.delivered) == 2


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEED0, SEED0 + 3))
def test_a_cluster_grows_evenly_and_comes_to_rest(seed):
    """Only nodes are added, one shard is copied at a time, and all disks end up similar."""
    world, rng = SplittingWorld(seed, THREE, 1), Random(seed)
    world.change_settings(auto_split=True)
    shares = {slot: rng.lognormvariate(0, 1.5) for slot in rng.sample(range(SLOTS), 1_000)}
    scale = GIB / sum(shares.values())
    for size_gib in (0, 2, 10):
        world.set_accounts({s: (int(size_gib * scale * each), 0) for s, each in shares.items()})
        if size_gib:
            world.add_node()
        for _ in range(200 + 50 * size_gib):
            world.step()
            assert len(world.observations().uncommitted_splits) <= 1
        assert len(world.map.shards) >= len(world.nodes)
    assert 16 <= len(world.map.shards) <= 20
    assert all(5.3 * GIB < world.sum_bytes()[node] < 6.7 * GIB for node in world.nodes)
    world.delivered.clear()
    world.run(100)
    assert not world.delivered


def test_a_new_node_does_not_wait_for_a_series_of_splits():
    """The splits would otherwise fill the old disks while the new one is empty."""
    world = SplittingWorld(1, THREE, 4)
    world.set_accounts(dict.fromkeys(range(0, SLOTS, 16), (GIB // 50, 0)))
    world.change_settings(auto_split=True)
    world.run_until(lambda: len(world.map.shards) == 5, 300, "split")
    world.add_node()
    world.run_until(lambda: world.sum_bytes().get(4), 900, "a replica on the new node")
    assert len(world.map.shards) < 16


def test_a_single_node_gets_replicas_before_shards(monkeypatch):
    """Adding the nodes is the operator's only step."""
    world = SplittingWorld(1, ("",), 1)
    monkeypatch.setattr(world, "_check_voters", lambda *_: None)  # It requires three voters.
    world.change_settings(auto_split=True)
    world.add_node()
    world.add_node()
    world.run_until(lambda: len(world.map.shards) == 3, 300, "split")
    assert [len(each.replicas) for each in world.map.shards] == [3] * 3


def test_the_measurement_of_the_controller_runs():
    """The simulation of large clusters keeps up with changes to the controller."""
    assert control_scale.measure(3, 6)["raft_peers"] == 2
