"""Tests that the controller moves leaderships away from nodes that would delay or reject calls."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from mailraft.cluster.control.leader_preference import RECOVERY_S
from mailraft.cluster.control.moves import UNAPPLIED_ENTRIES_MAX, plan_next_step
from mailraft.cluster.control.observed import (
    FLUSH_SLOW_MS,
    AdvanceJobAction,
    ClusterObservation,
    TransferLeaderAction,
)
from mailraft.cluster.control.plan import plan
from mailraft.cluster.control.trends import FASTER_S, TrendTracker
from mailraft.internal.v1 import control_pb2, meta_pb2
from mailraft.node.peers.clocks import SKEW_MS_MAX
from mailraft.v1 import cluster_pb2
from observed_cluster import make_observation

LEADER_NODE = 1


def _slow_disk(report: control_pb2.ReportResponse) -> None:
    report.flush_ms = FLUSH_SLOW_MS + 1


def _full_disk(report: control_pb2.ReportResponse) -> None:
    report.disk_full = True


def _clock_off(report: control_pb2.ReportResponse) -> None:
    report.clock_ahead_ms = SKEW_MS_MAX + 1


def _build_observation(
    problem: Callable[[control_pb2.ReportResponse], None], *nodes: int
) -> ClusterObservation:
    """Return an observation in which node 1 leads every group and the given nodes have the
    problem.
    """
    before = make_observation()
    for report in before.reports.values():
        for replica in report.replicas:
            replica.configuration_committed = True
            for progress in replica.progress:
                progress.match_index = replica.last_index
            members = [replica.replica_id, *(each.replica_id for each in replica.progress)]
            replica.configuration.voters.extend(sorted(members))
    for node in nodes:
        problem(before.reports[node])
    return before


def _plan_transfers(observed: ClusterObservation) -> list[TransferLeaderAction]:
    return [each for each in plan(observed) if isinstance(each, TransferLeaderAction)]


@pytest.mark.parametrize("make_unhealthy", [_slow_disk, _full_disk, _clock_off])
def test_an_unhealthy_node_transfers_all_leaderships(
    make_unhealthy: Callable[[control_pb2.ReportResponse], None],
) -> None:
    """An unhealthy node transfers every leadership, including the meta group's, to healthy
    nodes.
    """
    before = _build_observation(make_unhealthy, LEADER_NODE)
    transfers = _plan_transfers(before)
    assert {each.group for each in transfers} == {group.id for group in before.groups}
    assert all(each.node == LEADER_NODE and each.to >> 32 != LEADER_NODE for each in transfers)


@pytest.mark.parametrize("make_unhealthy", [_slow_disk, _full_disk, _clock_off])
def test_an_unhealthy_node_receives_no_leadership(
    make_unhealthy: Callable[[control_pb2.ReportResponse], None],
) -> None:
    """Leaderships are balanced only among the healthy nodes."""
    transfers = _plan_transfers(_build_observation(make_unhealthy, 2))
    assert transfers
    assert all(each.to >> 32 == 3 for each in transfers)


def test_leaders_stay_if_all_nodes_are_slow() -> None:
    """No leadership moves if every node is slow, because a slow leader is better than none."""
    assert _plan_transfers(_build_observation(_slow_disk, 1, 2, 3)) == []


def _find_targets(
    tracker: TrendTracker, now_s: float, *flush_ms: int, drained: bool = False
) -> set[int]:
    """Return the nodes to which node 1 transfers leaderships, given the flush time of each node."""
    observed = _build_observation(_slow_disk)
    for node, each in enumerate(flush_ms, 1):
        observed.reports[node].flush_ms = each
    if drained:
        observed.map.nodes[0].state = cluster_pb2.NODE_STATE_DRAINING
    tracker.update(observed, now_s)
    return {each.to >> 32 for each in _plan_transfers(observed)}


def test_leaders_stay_between_disks_that_are_about_equally_slow() -> None:
    """It does not matter which of them happens to be just below the limit."""
    tracker = TrendTracker()
    phases = [(280, 200, 280), (280, 280, 200), (200, 280, 280), (200, 200, 280)]
    for second in range(40):
        assert _find_targets(tracker, second, *phases[second // 10]) == set()


def test_leaders_move_to_a_disk_that_has_been_clearly_faster_for_some_time() -> None:
    """The period starts again after an interruption."""
    tracker = TrendTracker()
    assert _find_targets(tracker, 0, 300, 150, 200) == set()
    assert _find_targets(tracker, 1, 300, 151, 200) == set()
    assert _find_targets(tracker, FASTER_S, 300, 150, 200) == set()
    assert _find_targets(tracker, 2 * FASTER_S, 300, 150, 200) == {2}


def test_a_drained_node_does_not_wait_for_a_faster_disk() -> None:
    """Its leaders must leave in any case."""
    assert _find_targets(TrendTracker(), 0, 300, 200, 200, drained=True) == {2, 3}


@pytest.mark.parametrize(("recovered_ms", "others_ms"), [(100, 5), (200, 150)])
def test_leaders_return_to_a_disk_only_after_it_has_clearly_recovered(
    recovered_ms, others_ms
) -> None:
    """A disk that stays just below the limit would soon lose its leaders again."""
    tracker = TrendTracker()
    assert _find_targets(tracker, 0, 5, 5, 300) == {2}
    for second in range(1, 41):
        assert _find_targets(tracker, second, 5, 5, 200) == {2}
    flush_ms = others_ms, others_ms, recovered_ms
    assert _find_targets(tracker, 41, *flush_ms) == {2}
    assert _find_targets(tracker, 40 + RECOVERY_S, *flush_ms) == {3}


def test_a_healthy_leader_stays_while_it_fills_a_learner() -> None:
    """The copy of a large shard would otherwise have to start again."""
    for slow_nodes in ((), (LEADER_NODE,)):
        observed = _build_observation(_slow_disk, *slow_nodes)
        for replica in observed.reports[LEADER_NODE].replicas:
            replica.configuration.learners.append(4 << 32 | 1)
        assert any(each.group for each in _plan_transfers(observed)) == bool(slow_nodes)


def _build_backlog(unapplied: dict[int, int]) -> ClusterObservation:
    """Return an observation in which all logs match, but some nodes have unapplied entries."""
    observed = _build_observation(_slow_disk)
    for node, report in observed.reports.items():
        for replica in report.replicas:
            replica.last_index = 100_000
            replica.applied_index = replica.last_index - unapplied.get(node, 0)
            for progress in replica.progress:
                progress.match_index = replica.last_index
    return observed


def test_a_replica_with_many_unapplied_entries_receives_no_leadership() -> None:
    """Writes would stall until the new leader had applied its backlog."""
    for behind, ready in ((2, 3), (3, 2)):
        observed = _build_backlog({behind: UNAPPLIED_ENTRIES_MAX + 1, ready: UNAPPLIED_ENTRIES_MAX})
        assert {each.to >> 32 for each in _plan_transfers(observed)} == {ready}


def test_a_move_transfers_leadership_only_to_a_replica_that_has_applied_its_log() -> None:
    """A leader that is being removed keeps leading until another replica can take over."""
    backlog = UNAPPLIED_ENTRIES_MAX + 1
    observed = _build_backlog({2: backlog})
    leader = observed.find_leader(1)
    assert leader is not None
    record = meta_pb2.MetaJobRecord(old_replica_id=leader.replica_id)
    record.job.spec.move.shard = leader.group
    assert plan_next_step(observed, record).job.activity == "the shard has no surplus replica"
    record.new_replica_id = leader.configuration.voters[-1]
    transfer = plan_next_step(observed, record)
    assert isinstance(transfer, TransferLeaderAction)
    assert transfer.to >> 32 == 3
    waiting = plan_next_step(_build_backlog({2: backlog, 3: backlog}), record)
    assert isinstance(waiting, AdvanceJobAction)
    assert waiting.job.activity == "waiting for another replica to apply its log"
