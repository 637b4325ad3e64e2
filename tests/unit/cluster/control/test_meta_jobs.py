"""Tests of the meta group's jobs and settings, and of its invariants under random commands."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import pytest

from mailraft.cluster.control.meta import jobs, settings, state
from mailraft.cluster.control.topology import mapfile
from mailraft.internal.v1 import meta_pb2
from mailraft.node.common.interfaces import get_node_number
from mailraft.node.engine import keys
from mailraft.v1 import common_pb2, job_pb2
from meta_driver import (
    ACTIVE,
    DRAINED,
    DRAINING,
    LEAVING,
    REMOVED,
    START_MS,
    MetaDriver,
    get_rejection_reason,
    make_initial_map,
    node,
)

SEEDS = 40


# ---- jobs


def test_a_move_gets_its_replica_ids_once() -> None:
    """Each move gets a replica ID that was never used, not even by a cancelled move."""
    meta = MetaDriver(make_initial_map())
    source, [to] = meta.list_hosting_nodes(1)[0], meta.list_other_nodes(1)
    first = meta.move(1, source, to).job
    assert get_node_number(first.new_replica_id) == to
    assert get_node_number(first.old_replica_id) == source
    assert get_rejection_reason(meta.move(1, source, to)) == "JOB_CONFLICT"
    meta.advance(first.job, job_pb2.JOB_STATE_CANCELLED)
    second = meta.move(1, source, to).job
    assert second.new_replica_id > first.new_replica_id
    assert second.job.id != first.job.id
    assert second.job.version == 1
    assert second.job.state == job_pb2.JOB_STATE_PENDING


@pytest.mark.parametrize(
    ("submit", "reason"),
    [
        (lambda meta: meta.move(9, 1, 2), "SHARD_NOT_FOUND"),
        (lambda meta: meta.move(1), "BAD_FIELD"),
        (
            lambda meta: meta.move(1, meta.list_other_nodes(1)[0], meta.list_hosting_nodes(1)[0]),
            "REPLICA_NOT_FOUND",
        ),
        (
            lambda meta: meta.move(1, meta.list_hosting_nodes(1)[0], meta.list_hosting_nodes(1)[1]),
            "JOB_CONFLICT",
        ),
        (lambda meta: meta.move(1, meta.list_hosting_nodes(1)[0], 77), "NODE_NOT_FOUND"),
        (lambda meta: meta.begin(verify=job_pb2.VerifySpec()), "FEATURE_NOT_ENABLED"),
        (lambda meta: meta.begin(), "FEATURE_NOT_ENABLED"),
        (lambda meta: meta.begin(drain=job_pb2.DrainSpec(node_id=77)), "NODE_NOT_FOUND"),
    ],
    ids=range(8),
)
def test_an_invalid_job_is_rejected(
    submit: Callable[[MetaDriver], meta_pb2.MetaReply], reason: str
) -> None:
    """An invalid job is rejected without consuming a job number."""
    meta = MetaDriver(make_initial_map())
    before = meta.head
    assert get_rejection_reason(submit(meta)) == reason
    assert meta.head == before


def test_a_move_needs_an_active_node_on_a_separate_host() -> None:
    """A move is rejected if its destination is draining or shares a host with another replica."""
    meta = MetaDriver(make_initial_map())
    [free] = meta.list_other_nodes(1)
    meta.set_state(free, DRAINING)
    assert get_rejection_reason(meta.move(1, meta.list_hosting_nodes(1)[0], free)) == "BAD_FIELD"
    hosts = MetaDriver(make_initial_map(3, host=""))
    first = meta_pb2.AdmitNode(node=node(4, host="h"))
    hosts.run(admit_node=first)
    hosts.record(1, 2, 1, 2, 4)
    same_host = hosts.admit(node(5, host="h")).node.id
    assert get_rejection_reason(hosts.move(1, 1, same_host)) == "BAD_FIELD"
    assert get_rejection_reason(hosts.move(1, 4, same_host)) == ""


def test_jobs_about_nodes_set_their_state_at_once() -> None:
    """Drain and decommission jobs set the node state immediately, and duplicate jobs are
    rejected.
    """
    meta = MetaDriver(make_initial_map())
    meta.begin(drain=job_pb2.DrainSpec(node_id=1))
    assert meta.map.nodes[0].state == DRAINING
    assert get_rejection_reason(meta.begin(drain=job_pb2.DrainSpec(node_id=1))) == "JOB_CONFLICT"
    meta.begin(decommission=job_pb2.DecommissionSpec(node_id=2))
    assert meta.map.nodes[1].state == LEAVING
    again = meta.begin(decommission=job_pb2.DecommissionSpec(node_id=2))
    assert get_rejection_reason(again) == "JOB_CONFLICT"
    child = meta.begin("j1", rebalance=job_pb2.RebalanceSpec()).job.job
    assert child.parent_job_id == "j1"
    assert get_rejection_reason(meta.begin(rebalance=job_pb2.RebalanceSpec())) == "JOB_CONFLICT"


def test_a_job_advances_only_from_the_expected_version() -> None:
    """The version check fences off an outdated controller, and a finished job cannot change."""
    meta = MetaDriver(make_initial_map())
    job = meta.begin(rebalance=job_pb2.RebalanceSpec()).job.job
    epoch = meta.map.epoch
    meta.now_ms += 5
    running = meta.advance(job, job_pb2.JOB_STATE_RUNNING, job.version).job.job
    assert (running.version, running.started_time_ms) == (2, START_MS + 5)
    assert (
        get_rejection_reason(meta.advance(job, job_pb2.JOB_STATE_RUNNING, job.version))
        == "JOB_CONFLICT"
    )
    running.findings.add(message="found")
    updated = meta.advance(running, job_pb2.JOB_STATE_RUNNING, 2).job.job
    updated = meta.advance(updated, job_pb2.JOB_STATE_RUNNING, 3).job.job
    assert [each.message for each in updated.findings] == ["found"]
    done = meta.advance(updated, job_pb2.JOB_STATE_SUCCEEDED, 4).job.job
    assert done.finished_time_ms == START_MS + 5
    assert get_rejection_reason(meta.advance(done, job_pb2.JOB_STATE_RUNNING, 5)) == "JOB_FINISHED"
    done.id = "j99"
    assert get_rejection_reason(meta.advance(done, job_pb2.JOB_STATE_RUNNING)) == "JOB_NOT_FOUND"
    assert meta.map.epoch == epoch


def test_finished_jobs_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each new job purges some expired ones.

    Unfinished jobs never expire, but their number is limited.
    """
    meta = MetaDriver(make_initial_map())
    kept = meta.move(1, meta.list_hosting_nodes(1)[0], meta.list_other_nodes(1)[0]).job.job
    for _ in range(25):
        job = meta.begin(rebalance=job_pb2.RebalanceSpec()).job.job
        meta.advance(job, job_pb2.JOB_STATE_SUCCEEDED)
    assert len(list(state.iter_jobs(meta.views[0]))) == 26
    meta.now_ms += jobs.JOBS_KEPT_MS + 1
    counts = []
    for _ in range(3):
        job = meta.begin(rebalance=job_pb2.RebalanceSpec()).job.job
        counts.append(len(list(state.iter_jobs(meta.views[0]))))
        meta.advance(job, job_pb2.JOB_STATE_SUCCEEDED)
    assert counts == [17, 8, 4]
    assert state.read_job(meta.views[0], kept.id) is not None
    monkeypatch.setattr(jobs, "OPEN_JOBS_MAX", 1)
    assert get_rejection_reason(meta.begin(rebalance=job_pb2.RebalanceSpec())) == "LIMIT_REACHED"


# ---- settings


def test_settings_change_by_field() -> None:
    """An update changes only the named fields and the etag, and need not change the map's epoch."""
    meta = MetaDriver(make_initial_map())
    epoch, before = meta.map.epoch, settings.get_current(meta.head)
    updated = meta.change("concurrent_moves", concurrent_moves=7, replicas_per_shard=5).settings
    assert (updated.concurrent_moves, updated.replicas_per_shard) == (7, before.replicas_per_shard)
    assert updated.etag != before.etag
    stale = meta.change("concurrent_moves", concurrent_moves=8, etag=before.etag)
    assert get_rejection_reason(stale) == "ETAG_MISMATCH"
    assert (
        get_rejection_reason(meta.change("concurrent_moves", concurrent_moves=8, etag=updated.etag))
        == ""
    )
    assert meta.map.epoch == epoch


@pytest.mark.parametrize(
    ("fields", "values"),
    [
        ((), {}),
        (("etag",), {}),
        (("nothing",), {}),
        (("replicas_per_shard",), {"replicas_per_shard": 2}),
        (("concurrent_moves",), {"concurrent_moves": 0}),
        (("junk_expunge_after_ms",), {"junk_expunge_after_ms": 30_000}),
        (("concurrent_moves",), {"concurrent_moves": settings.CONCURRENT_MOVES_MAX + 1}),
    ],
)
def test_invalid_settings_are_rejected(fields: tuple[str, ...], values: dict[str, object]) -> None:
    """An invalid field mask or value is rejected without changing anything."""
    meta = MetaDriver(make_initial_map())
    before = meta.head
    assert get_rejection_reason(meta.change(*fields, **values)) == "BAD_FIELD"
    assert meta.head == before


@pytest.mark.parametrize(("level", "reason", "distributed"), [(3, "BAD_FIELD", 0), (4, "", 500)])
def test_default_quota_needs_feature_level_4(level: int, reason: str, distributed: int) -> None:
    """Below level 4, every replica rejects the field as 0.4.0 does. Above, the map carries it."""
    initial = make_initial_map()
    initial.feature_level = level
    meta = MetaDriver(initial)
    assert get_rejection_reason(meta.change("default_max_bytes", default_max_bytes=500)) == reason
    assert meta.map.policy.default_max_bytes == distributed


@pytest.mark.parametrize("name", ["trash_expunge_after_ms", "junk_expunge_after_ms"])
@pytest.mark.parametrize(("level", "distributed"), [(4, 0), (5, 3_600_000)])
def test_expiry_needs_feature_level_5(name: str, level: int, distributed: int) -> None:
    """Below level 5, every replica rejects an age as 0.5.0 does. Above, the map carries it."""
    initial = make_initial_map()
    initial.feature_level = level
    meta = MetaDriver(initial)
    meta.change(name, **{name: 3_600_000})
    assert getattr(meta.map.policy, name) == distributed


@pytest.mark.parametrize("level", [5, 6])
def test_purge_when_full_needs_feature_level_6(level: int) -> None:
    """Below level 6, every replica rejects the setting as 0.6.0 does."""
    initial = make_initial_map()
    initial.feature_level = level
    meta = MetaDriver(initial)
    meta.change("purge_when_full", purge_when_full=True)
    assert meta.map.policy.purge_when_full == (level == 6)


@pytest.mark.parametrize(
    ("level", "timeout_ms", "distributed_ms"),
    [(5, 2_000, 0), (6, 399, 0), (6, 400, 400), (6, 4_000, 4_000), (6, 4_001, 0)],
)
def test_election_timeout_is_checked(level: int, timeout_ms: int, distributed_ms: int) -> None:
    """The election timeout reaches the nodes only at level 6, and only within its limits."""
    initial = make_initial_map()
    initial.feature_level = level
    meta = MetaDriver(initial)
    meta.change("election_timeout_ms", election_timeout_ms=timeout_ms)
    assert meta.map.policy.election_timeout_ms == distributed_ms


def test_default_ack_accepted_requires_allow_accepted() -> None:
    """ACCEPTED can be the default only while allow_accepted is set, whichever is changed."""
    meta, accepted = MetaDriver(make_initial_map()), common_pb2.ACK_LEVEL_ACCEPTED
    assert (
        get_rejection_reason(meta.change("default_ack", default_ack=accepted))
        == "LEVEL_NOT_ALLOWED"
    )
    assert get_rejection_reason(meta.change("allow_accepted", allow_accepted=True)) == ""
    assert get_rejection_reason(meta.change("default_ack", default_ack=accepted)) == ""
    assert (
        get_rejection_reason(meta.change("allow_accepted", allow_accepted=False))
        == "LEVEL_NOT_ALLOWED"
    )


# ---- random commands -----------------------------------------------------------------------------


def apply_random_command(meta: MetaDriver, rng: Random) -> None:
    """Apply a random command, which may or may not be valid."""
    number, shard = rng.randrange(9), rng.randrange(5)
    match rng.randrange(8):
        case 0:
            meta.admit(node(number, name=f"n{rng.randrange(9)}"))
        case 1:
            meta.set_state(number, rng.choice((ACTIVE, DRAINING, DRAINED, LEAVING, REMOVED)))
        case 2:
            meta.describe(number, "0.2.0", f"n{rng.randrange(9)}:1")
        case 3:
            on = [rng.randrange(9) for _ in range(rng.randrange(5))]
            meta.record(shard, rng.randrange(12), *on)
        case 4:
            meta.move(shard, rng.choice((0, number)), rng.randrange(9))
        case 5:
            meta.begin(decommission=job_pb2.DecommissionSpec(node_id=number))
        case 6:
            meta.change("concurrent_moves", concurrent_moves=number)
        case _:
            job = job_pb2.Job(id=f"j{rng.randrange(30)}")
            meta.advance(job, rng.choice(job_pb2.JobState.values()))


@pytest.mark.parametrize("seed", range(SEEDS))
def test_random_commands_preserve_the_invariants(seed: int) -> None:
    """The meta state keeps its invariants under random commands.

    The map stays valid, and its epoch increases exactly when it changes. No number is reused, no
    shard has two unfinished moves, and a removed node holds nothing. The test driver also checks
    that two replicas stay byte-identical.
    """
    rng, meta = Random(seed), MetaDriver(make_initial_map())
    given: set[int] = set()
    for _ in range(150):
        before, head = meta.map, meta.head
        apply_random_command(meta, rng)
        after = meta.map
        mapfile.check(after)
        epoch, before.epoch = before.epoch, after.epoch
        assert (after.epoch > epoch) == (after != before)
        new_head = meta.head
        for name in ("next_node_id", "next_incarnation", "next_job"):
            assert getattr(new_head, name) >= getattr(head, name)
        records = list(state.list_open_jobs(meta.views[0]))
        moving = [each.job.spec.move.shard for each in records if each.job.spec.HasField("move")]
        assert len(set(moving)) == len(moving)
        given.update(each.new_replica_id for each in records)
        new = [each.new_replica_id & 0xFFFFFFFF for each in records if each.new_replica_id]
        assert len(set(new)) == len(new)
        assert all(each < new_head.next_incarnation for each in new)
        removed = {each.id for each in after.nodes if each.state == REMOVED}
        holders = {each.node_id for part in (after.meta, *after.shards) for each in part.replicas}
        assert not removed & (holders | {get_node_number(each.new_replica_id) for each in records})
    assert meta.views[0].get(keys.CLUSTER_HEAD) is not None
