"""Tests of the meta group's rules for a cluster restore."""

from __future__ import annotations

import pytest

from mailraft.cluster.control.topology import mapfile
from mailraft.internal.v1 import meta_pb2
from mailraft.v1 import job_pb2
from mailraft.wire.slots import SLOTS
from meta_driver import MetaDriver, make_initial_map


def plan(*last_slots, nodes=(1, 2, 3), **fields):
    """Return a first step, which without slots resumes a restore."""
    shards = [meta_pb2.PlannedShard(last_slot=each, node_ids=nodes) for each in last_slots]
    defaults = {"source_cluster_id": "old", "history": 1, "fingerprint": b"a"}
    return meta_pb2.BeginRestore(shards=shards, **defaults | fields)


def take_step(driver, **fields):
    """Apply a step, and return the message of its refusal or an empty text."""
    command = meta_pb2.MetaCommand(
        time_ms=driver.now_ms, change_restore=meta_pb2.RestoreStep(**fields)
    )
    [reply] = driver.apply(command)
    return reply.refusal.message


def list_replica_ids(driver):
    """Return the IDs of the replicas of all mail shards."""
    return {each.replica_id for shard in driver.map.shards for each in shard.replicas}


@pytest.fixture
def driver():
    """Return the meta group of a cluster with two shards."""
    return MetaDriver(make_initial_map(shards=2))


def test_shards_run_only_after_the_latest_attempt_has_installed_them(driver):
    """An earlier attempt can neither start a shard nor end the restore."""
    old_ids = list_replica_ids(driver)
    assert not take_step(driver, begin=plan(9, 99, SLOTS - 1))
    mapfile.check(driver.map)
    assert [(each.first_slot, each.shard) for each in driver.map.slots] == [
        (0, 1),
        (10, 2),
        (100, 3),
    ]
    assert list_replica_ids(driver).isdisjoint(old_ids)
    first = driver.map.restore.attempt
    assert not take_step(driver, attempt=first, installed_shard=2)
    assert not take_step(driver, begin=plan())
    second = driver.map.restore.attempt
    assert "taken over" in take_step(driver, attempt=first, installed_shard=1)
    assert driver.map.restore.pending_shards == [1, 3]
    assert "2 shards" in take_step(driver, attempt=second, finish=True)
    for shard in (1, 3, 3):
        assert not take_step(driver, attempt=second, installed_shard=shard)
    assert "taken over" in take_step(driver, attempt=first, finish=True)
    for _ in range(2):
        assert not take_step(driver, attempt=second, finish=True)
    assert not driver.map.HasField("restore")
    assert driver.head.installed_fingerprint == b"a"


def test_installed_shards_are_never_replaced(driver):
    """A delayed first step would otherwise erase the restored cluster."""
    take_step(driver, begin=plan(9, SLOTS - 1))
    assert "already installed" in take_step(driver, begin=plan(9, SLOTS - 1, history=2))
    assert "must be finished" in take_step(driver, begin=plan(at_time_ms=5))
    assert not take_step(driver, begin=plan(fingerprint=b"b"))
    assert driver.head.installed_fingerprint not in (b"", b"a", b"b")


@pytest.mark.parametrize(
    "begin",
    [
        plan(SLOTS - 1),
        plan(9, 99),
        plan(9, 9, SLOTS - 1),
        plan(9, SLOTS - 1, history=0),
        plan(9, SLOTS - 1, nodes=()),
        plan(9, SLOTS - 1, nodes=(1, 1)),
        plan(9, SLOTS - 1, nodes=(1, 9)),
    ],
    ids=["fewer", "short", "empty", "history", "no-node", "same-node", "unknown-node"],
)
def test_an_invalid_plan_changes_nothing(driver, begin):
    """No process could load the resulting map."""
    before = driver.map
    assert take_step(driver, begin=begin)
    assert driver.map == before


def test_a_running_job_prevents_the_replacement(driver):
    """It has planned its steps for the old replicas."""
    spec = job_pb2.JobSpec(rebalance=job_pb2.RebalanceSpec())
    driver.run(begin_job=meta_pb2.BeginJob(spec=spec))
    assert "job j1" in take_step(driver, begin=plan(9, SLOTS - 1))
