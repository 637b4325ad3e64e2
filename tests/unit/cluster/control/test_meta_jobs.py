"""Tests of the meta group's jobs and settings, and of its invariants under random commands."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import pytest

from mailraft.cluster.control.meta import jobs, settings, state
from mailraft.cluster.control.topology import mapfile
from mailraft.internal.v1 import meta_pb2
from mailraft.node.common.interfaces import node_of
from mailraft.node.engine import keys
from mailraft.v1 import common_pb2, job_pb2
from meta_driver import (
    ACTIVE,
    DRAINED,
    DRAINING,
    LEAVING,
    REMOVED,
    START_MS,
    Meta,
    first_map,
    node,
    refused,
)

SEEDS = 40


# ---- jobs


def test_a_move_gets_its_replica_ids_once() -> None:
    """Each move gets a replica ID that was never used, not even by a cancelled move."""
    meta = Meta(first_map())
    source, [to] = meta.on(1)[0], meta.off(1)
    first = meta.move(1, source, to).job
    assert node_of(first.new_replica_id) == to
    assert node_of(first.old_replica_id) == source
    assert refused(meta.move(1, source, to)) == "JOB_CONFLICT"
    meta.advance(first.job, job_pb2.JOB_STATE_CANCELLED)
    second = meta.move(1, source, to).job
    assert second.new_replica_id > first.new_replica_id
    assert second.job.id != first.job.id
    assert second.job.version == 1
    assert second.job.state == job_pb2.JOB_STATE_PENDING


@pytest.mark.parametrize(
    ("ask", "why"),
    [
        (lambda meta: meta.move(9, 1, 2), "SHARD_NOT_FOUND"),
        (lambda meta: meta.move(1), "BAD_FIELD"),
        (lambda meta: meta.move(1, meta.off(1)[0], meta.on(1)[0]), "REPLICA_NOT_FOUND"),
        (lambda meta: meta.move(1, meta.on(1)[0], meta.on(1)[1]), "JOB_CONFLICT"),
        (lambda meta: meta.move(1, meta.on(1)[0], 77), "NODE_NOT_FOUND"),
        (lambda meta: meta.begin(verify=job_pb2.VerifySpec()), "FEATURE_NOT_ENABLED"),
        (lambda meta: meta.begin(), "FEATURE_NOT_ENABLED"),
        (lambda meta: meta.begin(drain=job_pb2.DrainSpec(node_id=77)), "NODE_NOT_FOUND"),
    ],
    ids=range(8),
)
def test_an_invalid_job_is_rejected(ask: Callable[[Meta], meta_pb2.MetaReply], why: str) -> None:
    """An invalid job is rejected without consuming a job number."""
    meta = Meta(first_map())
    before = meta.head
    assert refused(ask(meta)) == why
    assert meta.head == before


def test_a_move_needs_an_active_node_on_a_separate_host() -> None:
    """A move is rejected if its destination is draining or shares a host with another replica."""
    meta = Meta(first_map())
    [free] = meta.off(1)
    meta.set_state(free, DRAINING)
    assert refused(meta.move(1, meta.on(1)[0], free)) == "BAD_FIELD"
    hosts = Meta(first_map(3, host=""))
    first = meta_pb2.AdmitNode(node=node(4, host="h"))
    hosts.run(admit_node=first)
    hosts.record(1, 2, 1, 2, 4)
    twin = hosts.admit(node(5, host="h")).node.id
    assert refused(hosts.move(1, 1, twin)) == "BAD_FIELD"
    assert refused(hosts.move(1, 4, twin)) == ""


def test_jobs_about_nodes_set_their_state_at_once() -> None:
    """Drain and decommission jobs set the node state immediately, and duplicate jobs are
    rejected.
    """
    meta = Meta(first_map())
    meta.begin(drain=job_pb2.DrainSpec(node_id=1))
    assert meta.map.nodes[0].state == DRAINING
    assert refused(meta.begin(drain=job_pb2.DrainSpec(node_id=1))) == "JOB_CONFLICT"
    meta.begin(decommission=job_pb2.DecommissionSpec(node_id=2))
    assert meta.map.nodes[1].state == LEAVING
    again = meta.begin(decommission=job_pb2.DecommissionSpec(node_id=2))
    assert refused(again) == "JOB_CONFLICT"
    child = meta.begin("j1", rebalance=job_pb2.RebalanceSpec()).job.job
    assert child.parent_job_id == "j1"
    assert refused(meta.begin(rebalance=job_pb2.RebalanceSpec())) == "JOB_CONFLICT"


def test_a_job_advances_only_from_the_expected_version() -> None:
    """The version check fences off an outdated controller, and a finished job cannot change."""
    meta = Meta(first_map())
    job = meta.begin(rebalance=job_pb2.RebalanceSpec()).job.job
    epoch = meta.map.epoch
    meta.now_ms += 5
    running = meta.advance(job, job_pb2.JOB_STATE_RUNNING, job.version).job.job
    assert (running.version, running.started_time_ms) == (2, START_MS + 5)
    assert refused(meta.advance(job, job_pb2.JOB_STATE_RUNNING, job.version)) == "JOB_CONFLICT"
    running.findings.add(message="found")
    told = meta.advance(running, job_pb2.JOB_STATE_RUNNING, 2).job.job
    told = meta.advance(told, job_pb2.JOB_STATE_RUNNING, 3).job.job
    assert [each.message for each in told.findings] == ["found"]
    done = meta.advance(told, job_pb2.JOB_STATE_SUCCEEDED, 4).job.job
    assert done.finished_time_ms == START_MS + 5
    assert refused(meta.advance(done, job_pb2.JOB_STATE_RUNNING, 5)) == "JOB_FINISHED"
    done.id = "j99"
    assert refused(meta.advance(done, job_pb2.JOB_STATE_RUNNING)) == "JOB_NOT_FOUND"
    assert meta.map.epoch == epoch


def test_finished_jobs_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each new job purges some expired ones.

    Unfinished jobs never expire, but their number is limited.
    """
    meta = Meta(first_map())
    kept = meta.move(1, meta.on(1)[0], meta.off(1)[0]).job.job
    for _ in range(25):
        job = meta.begin(rebalance=job_pb2.RebalanceSpec()).job.job
        meta.advance(job, job_pb2.JOB_STATE_SUCCEEDED)
    assert len(list(state.jobs(meta.views[0]))) == 26
    meta.now_ms += jobs.JOBS_KEPT_MS + 1
    counts = []
    for _ in range(3):
        job = meta.begin(rebalance=job_pb2.RebalanceSpec()).job.job
        counts.append(len(list(state.jobs(meta.views[0]))))
        meta.advance(job, job_pb2.JOB_STATE_SUCCEEDED)
    assert counts == [17, 8, 4]
    assert state.job(meta.views[0], kept.id) is not None
    monkeypatch.setattr(jobs, "OPEN_JOBS_MAX", 1)
    assert refused(meta.begin(rebalance=job_pb2.RebalanceSpec())) == "LIMIT_REACHED"


# ---- settings


def test_settings_change_by_field() -> None:
    """An update changes only the named fields and the etag, and need not change the map's epoch."""
    meta = Meta(first_map())
    epoch, before = meta.map.epoch, settings.in_force(meta.head)
    told = meta.change("concurrent_moves", concurrent_moves=7, replicas_per_shard=5).settings
    assert (told.concurrent_moves, told.replicas_per_shard) == (7, before.replicas_per_shard)
    assert told.etag != before.etag
    stale = meta.change("concurrent_moves", concurrent_moves=8, etag=before.etag)
    assert refused(stale) == "ETAG_MISMATCH"
    assert refused(meta.change("concurrent_moves", concurrent_moves=8, etag=told.etag)) == ""
    assert meta.map.epoch == epoch


@pytest.mark.parametrize(
    ("fields", "values"),
    [
        ((), {}),
        (("etag",), {}),
        (("nothing",), {}),
        (("replicas_per_shard",), {"replicas_per_shard": 2}),
        (("concurrent_moves",), {"concurrent_moves": 0}),
        (("concurrent_moves",), {"concurrent_moves": settings.CONCURRENT_MOVES_MAX + 1}),
    ],
)
def test_invalid_settings_are_rejected(fields: tuple[str, ...], values: dict[str, object]) -> None:
    """An invalid field mask or value is rejected without changing anything."""
    meta = Meta(first_map())
    before = meta.head
    assert refused(meta.change(*fields, **values)) == "BAD_FIELD"
    assert meta.head == before


def test_default_ack_accepted_requires_allow_accepted() -> None:
    """ACCEPTED can be the default only while allow_accepted is set, whichever is changed."""
    meta, accepted = Meta(first_map()), common_pb2.ACK_LEVEL_ACCEPTED
    assert refused(meta.change("default_ack", default_ack=accepted)) == "LEVEL_NOT_ALLOWED"
    assert refused(meta.change("allow_accepted", allow_accepted=True)) == ""
    assert refused(meta.change("default_ack", default_ack=accepted)) == ""
    assert refused(meta.change("allow_accepted", allow_accepted=False)) == "LEVEL_NOT_ALLOWED"


# ---- random commands -----------------------------------------------------------------------------


def anything(meta: Meta, chance: Random) -> None:
    """Apply a random command, which may or may not be valid."""
    number, shard = chance.randrange(9), chance.randrange(5)
    match chance.randrange(8):
        case 0:
            meta.admit(node(number, name=f"n{chance.randrange(9)}"))
        case 1:
            meta.set_state(number, chance.choice((ACTIVE, DRAINING, DRAINED, LEAVING, REMOVED)))
        case 2:
            meta.describe(number, "0.2.0", f"n{chance.randrange(9)}:1")
        case 3:
            on = [chance.randrange(9) for _ in range(chance.randrange(5))]
            meta.record(shard, chance.randrange(12), *on)
        case 4:
            meta.move(shard, chance.choice((0, number)), chance.randrange(9))
        case 5:
            meta.begin(decommission=job_pb2.DecommissionSpec(node_id=number))
        case 6:
            meta.change("concurrent_moves", concurrent_moves=number)
        case _:
            job = job_pb2.Job(id=f"j{chance.randrange(30)}")
            meta.advance(job, chance.choice(job_pb2.JobState.values()))


@pytest.mark.parametrize("seed", range(SEEDS))
def test_random_commands_preserve_the_invariants(seed: int) -> None:
    """The meta state keeps its invariants under random commands.

    The map stays valid, and its epoch increases exactly when it changes. No number is reused, no
    shard has two unfinished moves, and a removed node holds nothing. The test driver also checks
    that two replicas stay byte-identical.
    """
    chance, meta = Random(seed), Meta(first_map())
    given: set[int] = set()
    for _ in range(150):
        before, head = meta.map, meta.head
        anything(meta, chance)
        after = meta.map
        mapfile.check(after)
        epoch, before.epoch = before.epoch, after.epoch
        assert (after.epoch > epoch) == (after != before)
        now = meta.head
        for name in ("next_node_id", "next_incarnation", "next_job"):
            assert getattr(now, name) >= getattr(head, name)
        records = list(state.open_jobs(meta.views[0]))
        moving = [each.job.spec.move.shard for each in records if each.job.spec.HasField("move")]
        assert len(set(moving)) == len(moving)
        given.update(each.new_replica_id for each in records)
        new = [each.new_replica_id & 0xFFFFFFFF for each in records if each.new_replica_id]
        assert len(set(new)) == len(new)
        assert all(each < now.next_incarnation for each in new)
        gone = {each.id for each in after.nodes if each.state == REMOVED}
        held = {each.node_id for part in (after.meta, *after.shards) for each in part.replicas}
        assert not gone & (held | {node_of(each.new_replica_id) for each in records})
    assert meta.views[0].get(keys.CLUSTER_HEAD) is not None
