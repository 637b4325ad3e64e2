"""The controller fills no disk, and its jobs continue when there is space again.

MAILRAFT_SIM_SEEDS and MAILRAFT_SIM_SEED0 select more histories.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from random import Random

import pytest
from tests.sim.control_disks import DiskFilledError, FiniteDiskWorld
from tests.sim.test_control import HOSTS, SEED0, SEEDS, disturb, random_operator_action

from mailraft.cluster.control import trends
from mailraft.cluster.control.disk_budget import DiskBudget
from mailraft.cluster.control.observed import ChangeSplitAction
from mailraft.cluster.control.plan import plan
from mailraft.internal.v1 import meta_pb2
from mailraft.node.common.interfaces import get_node_number
from mailraft.v1 import job_pb2
from mailraft.v1.job_pb2 import JOB_STATE_CANCELLED, JOB_STATE_SUCCEEDED

MIB = 1 << 20
REBALANCE = job_pb2.JobSpec(rebalance={})


@pytest.fixture(autouse=True)
def short_periods(monkeypatch):
    """Shorten the controller's waiting periods, so that the histories need fewer steps."""
    for name in ("GRACE_S", "SHORTAGE_S"):
        monkeypatch.setattr(trends, name, 4.0)


def make_world(nodes, shards, disk_mib, witnesses=()):
    """Return a cluster with shards of 100 MiB, whose nodes do not guard their own disks."""
    world = FiniteDiskWorld(1, ("",) * nodes, shards, witnesses)
    world.has_guards = False
    world.set_accounts({each.first_slot: (100 * MIB, 0) for each in world.map.slots})
    resize(world, disk_mib, *world.disks)
    world.run(2)
    return world


def resize(world, disk_mib, *nodes):
    """Set the size of the disks of some nodes."""
    for node in nodes:
        world.disks[node].total_bytes = disk_mib * MIB


def start_move(world, shard, node):
    """Start moving a replica from n1 to another node, and return the job id."""
    return world.begin(
        job_pb2.JobSpec(move={"shard": shard, "from_node_id": 1, "to_node_id": node})
    )


def run_history(seed):
    """Run jobs and faults on 24 shards and tight disks, and then enlarge the disks.

    With an even seed, only the controller protects the disks. With an odd seed, its estimates are
    wrong, and other programs take space.
    """
    world = FiniteDiskWorld(seed, HOSTS, 24)
    rng = Random(~seed)
    lost = []
    slots = [slot for each in world.map.slots for slot in (each.first_slot, each.last_slot)]
    world.set_accounts({slot: (int(rng.lognormvariate(3, 1) * MIB), 0) for slot in slots})
    world.has_guards = bool(seed % 2)
    if world.has_guards:
        world.compression = {each.id: rng.uniform(0.2, 1) for each in world.map.shards}
    world.step()
    for disk in world.disks.values():
        disk.total_bytes = int(disk.live_bytes / rng.uniform(0.6, 0.86))
    world.step()
    world.counts.update(world.list_alarms().keys())
    world.faults = True
    for _ in range(200):
        if rng.random() < 0.1:
            known = set(world.disks)
            random_operator_action(world, rng)
            resize(world, rng.randrange(50, 500), *(world.disks.keys() - known))
        if rng.random() < 0.02:
            world.split(rng.choice(world.map.shards).id)
        receivers = [each for each in world.disks.values() if each.copies]
        if world.has_guards and receivers and rng.random() < 0.03:
            rng.choice(receivers).fill(rng.uniform(0.8, 0.95))
        disturb(world, rng, lost)
        world.step()
    resize(world, 100_000, *world.disks)
    for number in lost:
        world.reactivate(number)
    world.heal(lost)
    assert not world.list_alarms()
    return world.counts


@pytest.mark.slow
@pytest.mark.timeout(30 * SEEDS)
def test_no_history_fills_a_disk():
    """All jobs end once the disks are large enough."""
    counts = Counter()
    for seed in range(SEED0, SEED0 + max(6, SEEDS // 4)):
        print("seed", seed)
        counts.update(run_history(seed))
    print(*(f"{count:7,} {name}" for name, count in sorted(counts.items())), sep="\n")
    for name in ("copies abandoned", "waits of jobs for disk space", "moves off crowded disks"):
        assert counts[name], name


@pytest.mark.slow
def test_a_controller_without_the_budget_is_detected(monkeypatch):
    """The random histories notice if every copy is admitted."""
    monkeypatch.setattr(DiskBudget, "find_shortage", lambda *_: None)
    with pytest.raises(DiskFilledError):
        list(map(run_history, range(0, 20, 2)))


def test_a_replacement_is_warned_of_waits_and_resumes():
    """Both alarms end when the disks are enlarged."""
    world = make_world(4, 4, 390)
    assert "3 replicas with 330.0 MiB" in world.list_alarms()["no-spare-space"]
    world.crash(4)
    world.run(60)
    assert "needs about 112.0 MiB" in world.list_alarms()["waiting-for-space"]
    assert not world.counts["replacements"]
    resize(world, 600, 1, 2, 3)
    world.heal([4])
    assert not world.list_alarms()


@pytest.mark.parametrize(("nodes", "witnesses"), [(1, ()), (3, ()), (3, [3]), (4, [4])])
def test_the_lack_of_a_spare_node_is_no_alarm(nodes, witnesses):
    """More disk space would not help such a cluster."""
    assert not make_world(nodes, 3, 390, witnesses).list_alarms()


@pytest.mark.parametrize("large", [4, 5])
def test_a_replacement_chooses_the_node_with_space(large):
    """The hash ring would give a replica to each of the new nodes."""
    world = make_world(3, 2, 1_000)
    resize(world, 100, world.add_node(), world.add_node())
    resize(world, 1_000, large)
    world.crash(3)
    world.heal([3])
    assert world.disks[large].live_bytes == 200 * MIB


@pytest.mark.parametrize("steps_apart", [0, 4])
def test_two_moves_are_not_promised_the_same_space(steps_apart):
    """The second one states what it lacks, and continues by itself."""
    world = make_world(3, 2, 1_000)
    resize(world, 200, world.add_node())
    first = start_move(world, 1, 4)
    world.run(steps_apart)
    second = start_move(world, 2, 4)
    world.run(60)
    assert world.job(first).state == JOB_STATE_SUCCEEDED
    assert world.job(second).activity == (
        "waiting for disk space: s2 needs about 112.0 MiB, for which n4 lacks 40.0 MiB"
    )
    resize(world, 400, 4)
    world.heal()
    assert world.job(second).state == JOB_STATE_SUCCEEDED


@pytest.mark.parametrize("kind", ["decommission", "promote", "rebalance", "split"])
def test_a_job_waits_for_space_and_resumes(kind):
    """The rebalance follows a higher replication factor."""
    world = make_world(3, 1, 1_000, witnesses=[3] if kind == "promote" else [])
    world._check_voters = lambda *_: None  # A promotion briefly leaves two voters.
    node = 3 if kind in ("promote", "split") else world.add_node()
    resize(world, 200 if kind == "split" else 100, node)
    if kind == "rebalance":
        world.add_node()
        world.change_settings(replicas_per_shard=5)
    fields = {"rebalance": {}, "split": {"shard": 1, "split_slot": 9}}.get(kind, {"node_id": 3})
    job = world.begin(job_pb2.JobSpec(**{kind: fields}))
    world.run(50)
    assert world.job(job).activity.startswith("waiting for disk space: s1 needs")
    assert "waiting-for-space" in world.list_alarms()
    assert len(world.shard_replicas(1)) >= 3
    resize(world, 1_000, node)
    world.run_until(lambda: world.job(job).state == JOB_STATE_SUCCEEDED, 200, "finished")


def test_a_split_waits_for_the_first_report_of_each_node():
    """A new controller must not take a disk of which it knows nothing for an empty one."""
    world = make_world(3, 1, 1_000)
    resize(world, 200, *world.disks)
    world.step()
    world.begin(job_pb2.JobSpec(split={"shard": 1, "split_slot": 9}))
    world.run(5)
    observed = world.observations()
    for report in observed.reports.values():
        report.disk_total_bytes = 1_000 * MIB
        report.disk_free_bytes = 900 * MIB
    follower = min(observed.reports.keys() - {get_node_number(world.groups[1].leader)})
    others = {node: each for node, each in observed.reports.items() if node != follower}

    def begins(reports):
        actions = plan(replace(observed, reports=reports), balance=False)
        return any(isinstance(each, ChangeSplitAction) for each in actions)

    assert begins(observed.reports)
    assert not begins(others)


def test_a_waiting_move_yields_to_a_replacement():
    """A shard has one move at a time."""
    world = make_world(3, 1, 1_000)
    resize(world, 50, world.add_node())
    world.add_node()
    job = start_move(world, 1, 4)
    world.crash(3)
    world.heal([3])
    assert world.job(job).state == JOB_STATE_CANCELLED


def test_an_underestimated_copy_is_abandoned_once():
    """Its space is freed, and the same copy is not attempted again."""
    world = make_world(3, 2, 1_000)
    world.has_guards = True
    world.compression = {2: 0.01}
    resize(world, 100, world.add_node())
    job = world.begin(job_pb2.JobSpec(decommission={"node_id": 1}))
    world.run(160)
    assert world.counts["copies abandoned"] == 1
    assert not world.disks[4].copies
    assert world.job(job).activity.startswith("waiting for disk space")


def test_a_nearly_full_disk_sheds_only_what_it_must():
    """A rebalance does not move the replica back."""
    world = make_world(4, 4, 1_000)
    world.disks[1].fill(0.85)
    world.run(100)
    job = world.begin(REBALANCE)
    world.heal()
    assert world.counts["copies completed"] == 1
    assert len(world.disks[1].replicas) == 2
    assert world.job(job).activity.startswith("skipped moves for lack of disk space")


def test_shedding_makes_no_other_disk_nearly_full():
    """The replica would otherwise be passed around forever."""
    world = make_world(4, 4, 490)
    world.disks[1].fill(0.95)
    world.run(40)
    assert not world.counts["moves off crowded disks"]


def test_a_rebalance_follows_a_changed_weight():
    """A weight outside the range, or of an unknown node, is rejected."""
    world = make_world(4, 4, 1_000)
    for node, weight_milli in ((1, 0), (1, 100_001), (9, 1), (1, 250)):
        change = {"node_id": node, "weight_milli": weight_milli}
        reply = world.decide(meta_pb2.MetaCommand(set_node_weight=change))
        assert reply.HasField("refusal") == (weight_milli != 250)
    world.begin(REBALANCE)
    world.heal()
    assert len(world.disks[1].replicas) == 1
