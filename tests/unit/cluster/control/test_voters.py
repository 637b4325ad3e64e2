"""Tests which voters count in the cluster status, and in the check before a node is stopped."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

import pytest

from mailraft.cluster.control.observed import ClusterObservation
from mailraft.cluster.control.overview import build_overview
from mailraft.cluster.control.safe_to_stop import find_obstacles
from mailraft.cluster.control.trends import TrendTracker
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.cluster.ops.stop_check import describe_obstacles
from mailraft.cluster.setup import quorum
from mailraft.internal.v1.control_pb2 import ReportResponse
from mailraft.node.common.interfaces import get_node_number
from mailraft.v1 import admin_pb2
from observed_cluster import make_linked_observation, with_silent_node


def break_link(observed: ClusterObservation, node: int, peer: int) -> None:
    """Make a node report that a peer does not acknowledge its heartbeats."""
    [link] = [each for each in observed.reports[node].voting.links if each.node_id == peer]
    link.up = False
    link.silent_ms = 12_000


def lose_leaders(observed: ClusterObservation) -> None:
    """Make every replica report that it knows no leader."""
    for report in observed.reports.values():
        for each in report.replicas:
            each.leading = False
            each.leader = 0


def list_alarms(observed: ClusterObservation) -> list[str]:
    """Return the IDs of the active alarms."""
    return [each.id for each in build_overview(observed).alarms]


def list_causes(observed: ClusterObservation, node: int) -> list[str]:
    """Return the lines that `check safe-to-stop` prints below its verdict."""
    return describe_obstacles(find_obstacles(node, observed, observed))


def judge_restart(observed: ClusterObservation) -> quorum.QuorumVerdict:
    """Return the installer's verdict on a restart of n1."""
    return quorum.judge("n1", find_obstacles(1, observed, observed))


@pytest.mark.parametrize("witnesses", [(), (3,)])
def test_any_node_of_a_healthy_cluster_can_stop(witnesses: Sequence[int]) -> None:
    """A healthy cluster has no alarm and no obstacle."""
    observed = make_linked_observation(witnesses=witnesses)
    assert list_alarms(observed) == []
    assert [list_causes(observed, node) for node in (1, 2, 3)] == [[], [], []]


@pytest.mark.parametrize(
    ("damage", "cause"),
    [
        (lambda report: setattr(report.replicas[0], "amnesic", True), "meta: n3 is rejoining"),
        (lambda report: setattr(report.replicas[1], "stopped", True), "s1: n3 has stopped its"),
        (lambda report: report.replicas.pop(), "s2: n3 has not started its replica"),
        (lambda report: setattr(report.voting, "disk_problem", "EIO"), "n3 cannot write"),
        (lambda report: setattr(report, "flush_ms", 9_000), "n3 cannot write to its disk"),
        (lambda report: setattr(report.voting, "shutting_down", True), "n3 is shutting down"),
    ],
)
def test_a_node_that_cannot_vote(damage: Callable[[ReportResponse], object], cause: str) -> None:
    """A node that responds but cannot vote is the only one that may be stopped."""
    observed = make_linked_observation()
    damage(observed.reports[3])
    assert list_alarms(observed)[0] == "under-replicated"
    assert cause in list_causes(observed, 2)[0]
    assert cause in judge_restart(observed).obstacle
    assert list_causes(observed, 3) == []


@pytest.mark.parametrize(("node", "peer"), [(1, 3), (3, 1), (2, 3)])
def test_a_broken_link(node: int, peer: int) -> None:
    """One end's report suffices, also between followers, and only the third node must not stop."""
    observed = make_linked_observation()
    observed.reports[peer].ClearField("voting")
    break_link(observed, node, peer)
    assert ClusterStatus(build_overview(observed)).health == "DEGRADED"
    assert {"under-replicated", f"link-down/{node}"} <= set(list_alarms(observed))
    assert ("replica-not-ready/3" in list_alarms(observed)) == (1 in (node, peer))
    [third] = {1, 2, 3} - {node, peer}
    cause = f"meta s1 s2: the link between n{min(node, peer)} and n3 is down"
    assert list_causes(observed, third) == [cause]
    assert list_causes(observed, node) == list_causes(observed, peer) == []


def test_a_revoked_certificate_is_named() -> None:
    """The alarm belongs to the refused node, and rests on the report of a peer that responds."""
    observed = make_linked_observation()
    observed.map.revocations.add(name="node-3")
    assert list_alarms(observed) == []  # The node already has a new certificate.
    for link in observed.reports[2].voting.links:
        link.certificate_revoked = link.node_id == 3
    assert list_alarms(observed) == ["certificate-revoked/3"]
    assert "certificate-revoked/3" not in list_alarms(with_silent_node(observed, 2))


def test_a_leader_that_only_the_controller_cannot_reach() -> None:
    """A shard is available while a follower reaches its leader. A dead node has no link alarm."""
    observed = with_silent_node(make_linked_observation(), 1)
    break_link(observed, 2, 1)
    assert list_alarms(observed) == ["under-replicated", "node-silent/1", "link-down/2"]
    assert list_causes(observed, 1) == []
    break_link(observed, 3, 1)
    assert list_alarms(observed) == ["no-leader", "under-replicated", "node-silent/1"]


def track_lag(positions: Sequence[tuple[int, int]]) -> list[bool]:
    """Return whether n3 has an alarm, for the indexes of the leader and of n3 every 4 seconds."""
    tracker = TrendTracker()
    alarmed = []
    for tick, (leader_index, own_index) in enumerate(positions):
        observed = make_linked_observation()
        for report in observed.reports.values():
            report.replicas[1].applied_index = leader_index
        for each in observed.reports[1].replicas[1].progress:
            each.match_index = own_index if get_node_number(each.replica_id) == 3 else leader_index
        tracker.update(observed, 4.0 * tick)
        alarmed.append("replica-not-ready/3" in list_alarms(observed))
    return alarmed


def test_lag_is_measured_in_time() -> None:
    """A busy follower raises no alarm, but one that lacks a single entry for long does."""
    assert not any(track_lag([(9_000 * (tick + 1), 9_000 * tick) for tick in range(8)]))
    assert track_lag([(5, 4)] * 4 + [(5, 5)]) == [False, False, False, True, False]


def test_the_lag_alarm_does_not_flap() -> None:
    """The alarm lasts until the follower reaches a recent position of its leader."""
    positions = [(10, 1), (20, 2), (30, 3), (40, 4), (50, 10), (60, 20), (70, 65)]
    assert track_lag(positions)[3:] == [True, True, True, False]


@pytest.mark.parametrize("node", [2, 3])
def test_a_stop_waits_for_the_log(node: int) -> None:
    """A full replica and a witness need the entries that were applied when the check began."""
    earlier = make_linked_observation(witnesses=(3,))
    later = make_linked_observation(witnesses=(3,))
    later.reports[1].replicas[1].applied_index += 100
    assert find_obstacles(1, earlier, later) == []
    later.reports[node].replicas[1].applied_index -= 1
    assert describe_obstacles(find_obstacles(1, earlier, later)) == [f"s1: n{node} is catching up"]


def test_a_stop_must_leave_a_replica_that_accepts_mail() -> None:
    """A witness and a full disk vote but do not lead. If all disks are full, nothing is lost."""
    observed = make_linked_observation(witnesses=(3,))
    observed.reports[2].disk_full = True
    assert list_causes(observed, 1)[-1].endswith("s1 s2: n2 has a full disk, n3 is a witness")
    assert list_causes(observed, 3) == []
    observed.reports[1].disk_full = True
    assert list_causes(observed, 1) == []


def test_groups_are_checked_as_their_leaders_know_them() -> None:
    """The child of a split and a change of members count before the map has them."""
    observed = make_linked_observation()
    observed.map.shards.pop()
    observed.reports[3].replicas.pop()
    voters = observed.reports[1].replicas[1].configuration.voters
    voters.remove(max(voters, key=get_node_number))
    assert list_causes(replace(observed), 2) == [
        "s1: there are fewer than three voters",
        "s2: n3 has not started its replica",
    ]


def test_links_between_older_nodes_are_not_assumed() -> None:
    """The check is incomplete beside two nodes of 0.6.0, but the installer can upgrade them."""
    observed = make_linked_observation()
    observed.reports[2].ClearField("voting")
    observed.reports[3].ClearField("voting")
    kinds = {each.kind for each in find_obstacles(1, observed, observed)}
    assert kinds == {admin_pb2.STOP_OBSTACLE_KIND_UNVERIFIED}
    assert not judge_restart(observed).obstacle
    assert list_causes(observed, 2) == list_alarms(observed) == []


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_small_cluster_restarts_with_a_warning(nodes: int) -> None:
    """With one or two replicas, no stop is safe, but waiting cannot prevent the outage."""
    verdict = judge_restart(make_linked_observation(nodes))
    assert not verdict.obstacle
    assert "mail is unavailable while n1 restarts" in verdict.warning


def test_silent_peers_allow_a_restart_only_if_the_node_has_no_leader() -> None:
    """The node itself must confirm an outage, because only the check's calls may have failed."""
    observed = make_linked_observation()
    alone = {1: observed.reports[1]}
    assert "n2 does not respond" in judge_restart(replace(observed, reports=alone)).obstacle
    lose_leaders(observed)
    assert not judge_restart(replace(observed, reports=alone)).obstacle
    assert judge_restart(replace(observed, reports={})).obstacle
    assert judge_restart(with_silent_node(observed, 3)).obstacle


def test_a_first_installation_can_be_repeated() -> None:
    """Two new nodes that wait for the third have no quorum to lose."""
    observed = with_silent_node(make_linked_observation(), 3)
    lose_leaders(observed)
    for each in (*observed.reports[1].replicas, *observed.reports[2].replicas):
        each.amnesic = True
    assert not judge_restart(observed).obstacle


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_voter_is_needed_until_its_removal_is_committed(is_committed: bool) -> None:
    """An election can bring back the earlier configuration, in which n3 is the second voter."""
    observed = make_linked_observation()
    observed.reports[2].replicas[1].amnesic = True
    leader = observed.reports[1].replicas[1]
    remaining = [each for each in leader.configuration.voters if get_node_number(each) != 3]
    leader.configuration.voters[:] = remaining
    leader.configuration_committed = is_committed
    blocked = [each.shard for each in find_obstacles(3, observed, observed)]
    assert blocked == ([] if is_committed else [1])
