"""Decides from the nodes' reports which voters of a group count towards its quorum.

The cluster status and the check before a node is stopped share these rules.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from mailraft.cluster.control import damage
from mailraft.cluster.control.observed import ClusterObservation
from mailraft.internal.v1 import control_pb2, repair_pb2
from mailraft.node.admin.voting import DISK_HUNG_S
from mailraft.node.common.interfaces import GroupId, ReplicaId, get_node_number
from mailraft.v1 import cluster_pb2

# The peers of a node that has stopped have last heard from it within this time of each other.
HEARD_LATER_MS = 2_000


class VoterProblem(NamedTuple):
    """The reason why a replica does not count. `text` follows the name of its node."""

    state: cluster_pb2.ReplicaState.ValueType
    text: str


SILENT = VoterProblem(cluster_pb2.REPLICA_STATE_UNREACHABLE, "does not respond")
MISSING = VoterProblem(cluster_pb2.REPLICA_STATE_UNSPECIFIED, "has not started its replica")
STOPPED = VoterProblem(cluster_pb2.REPLICA_STATE_CORRUPT, "has stopped its replica")
REPAIRING = VoterProblem(cluster_pb2.REPLICA_STATE_INSTALLING, "is repairing its replica")
REJOINING = VoterProblem(cluster_pb2.REPLICA_STATE_INSTALLING, "is rejoining")
LAGGING = VoterProblem(cluster_pb2.REPLICA_STATE_INSTALLING, "is catching up")
DISK_FAILED = VoterProblem(cluster_pb2.REPLICA_STATE_UNREACHABLE, "cannot write to its disk")
SHUTTING_DOWN = VoterProblem(cluster_pb2.REPLICA_STATE_UNREACHABLE, "is shutting down")
DISCONNECTED = VoterProblem(cluster_pb2.REPLICA_STATE_UNREACHABLE, "has no link to the leader")
DAMAGED = VoterProblem(cluster_pb2.REPLICA_STATE_CORRUPT, "has a damaged replica")
UNREADABLE = VoterProblem(cluster_pb2.REPLICA_STATE_CORRUPT, "cannot read its replica")
_DAMAGE_PROBLEMS = (
    (damage.IRREPARABLE, DAMAGED),
    (damage.WAITING, DAMAGED),
    (damage.REBUILDING, REPAIRING),
    (damage.UNREADABLE, UNREADABLE),
)


def list_voters(group: cluster_pb2.Shard) -> list[ReplicaId]:
    """Return the voters of a group according to the cluster map."""
    learner = cluster_pb2.REPLICA_ROLE_LEARNER
    return [each.replica_id for each in group.replicas if each.role != learner]


def find_report(
    observed: ClusterObservation, group: GroupId, replica: ReplicaId
) -> control_pb2.ReplicaReport | None:
    """Return the report of a replica, but not that of an earlier incarnation on the same node."""
    report = observed.find_replica(get_node_number(replica), group)
    return report if report is not None and report.replica_id == replica else None


def find_voting_problem(
    observed: ClusterObservation, group: GroupId, replica: ReplicaId
) -> VoterProblem | None:
    """Return why a replica cannot vote for any candidate, or None if it can."""
    if not observed.is_reachable(get_node_number(replica)):
        return SILENT
    report = find_report(observed, group, replica)
    if report is None:
        return MISSING
    node = observed.reports[get_node_number(replica)]
    conditions = (
        (STOPPED, report.stopped),
        (REPAIRING, report.fetching),
        # Nodes before 0.7.0 report only the duration of the flush.
        (DISK_FAILED, node.voting.disk_problem or node.flush_ms >= DISK_HUNG_S * 1000),
        (SHUTTING_DOWN, node.voting.shutting_down),
        (REJOINING, report.amnesic),
    )
    return next((problem for problem, applies in conditions if applies), None)


def find_problem(
    observed: ClusterObservation, group: GroupId, replica: ReplicaId
) -> VoterProblem | None:
    """Return why a replica does not help its leader to commit, or None if it does."""
    if problem := find_voting_problem(observed, group, replica):
        return problem
    leader = observed.find_leader(group)
    if leader is not None and is_link_down(observed, leader.replica_id, replica):
        return DISCONNECTED
    return LAGGING if (group, replica) in observed.trends.lagging_replicas else None


def find_damage(
    observed: ClusterObservation, group: GroupId, replica: ReplicaId
) -> VoterProblem | None:
    """Return the damage because of which a quorum must not depend on a replica, or None.

    Such a replica may still vote, but it can stop at any read, and cannot supply a new replica.
    """
    found = _get_damage(observed, group, replica)
    problems = (problem for state, problem in _DAMAGE_PROBLEMS if damage.has_state(found, state))
    return next(problems, None)


def lacks_bodies(observed: ClusterObservation, group: GroupId, replica: ReplicaId) -> bool:
    """Return whether a replica lacks message bodies that another node may have."""
    found = _get_damage(observed, group, replica)
    return found.state == damage.FETCHING_BODIES or found.missing_bodies > found.lost_bodies


def get_progress(observed: ClusterObservation, group: GroupId, replica: ReplicaId) -> int:
    """Return the index up to which a replica has both acknowledged and applied the log."""
    report = find_report(observed, group, replica)
    if report is None:
        return 0
    leader = observed.find_leader(group)
    if leader is not None:
        for each in leader.progress:
            if each.replica_id == replica:
                return min(each.match_index, report.applied_index)
    return report.applied_index


def is_link_down(observed: ClusterObservation, one: ReplicaId, other: ReplicaId) -> bool:
    """Return whether the node of either replica reports that the other does not acknowledge."""
    return any(not each.up for each in _iter_link_reports(observed, one, other))


def is_link_up(observed: ClusterObservation, one: ReplicaId, other: ReplicaId) -> bool:
    """Return whether the link is known to work, which it never is between nodes before 0.7.0."""
    return {each.up for each in _iter_link_reports(observed, one, other)} == {True}


def list_disconnected_peers(observed: ClusterObservation, node: int) -> list[int]:
    """Return the peers that are running, but do not acknowledge the heartbeats of a node."""
    return [
        link.node_id
        for link in observed.reports[node].voting.links
        if not link.up and (observed.is_reachable(link.node_id) or _is_heard_later(observed, link))
    ]


def is_certificate_revoked(observed: ClusterObservation, node: int) -> bool:
    """Return whether a peer refuses a node's certificate, which the node itself may not know."""
    if not observed.map.revocations:
        return False
    return any(
        link.node_id == node and link.certificate_revoked
        for peer, report in observed.reports.items()
        if observed.is_reachable(peer)
        for link in report.voting.links
    )


def infer_leader(
    observed: ClusterObservation, group: cluster_pb2.Shard
) -> control_pb2.ReplicaReport | None:
    """Return a substitute for the report of a leader that only the controller cannot reach.

    The leader must form a majority with the followers that still exchange heartbeats with it.
    """
    voters = list_voters(group)
    followers: dict[tuple[ReplicaId, int], int] = {}
    for voter in voters:
        report = find_report(observed, group.id, voter)
        if report is None or find_voting_problem(observed, group.id, voter):
            continue
        is_hidden = not observed.is_reachable(get_node_number(report.leader))
        if is_hidden and is_link_up(observed, voter, report.leader):
            key = (report.leader, report.term)
            followers[key] = followers.get(key, 0) + 1
            if followers[key] >= len(voters) // 2:
                return control_pb2.ReplicaReport(
                    replica_id=report.leader, term=report.term, applied_index=report.applied_index
                )
    return None


def _get_damage(
    observed: ClusterObservation, group: GroupId, replica: ReplicaId
) -> repair_pb2.ReplicaDamage:
    report = observed.reports.get(get_node_number(replica))
    for each in report.damaged_replicas if report is not None else ():
        if each.group == group:
            return each
    return repair_pb2.ReplicaDamage()


def _iter_link_reports(
    observed: ClusterObservation, one: ReplicaId, other: ReplicaId
) -> Iterator[control_pb2.LinkReport]:
    for sender, peer in ((one, other), (other, one)):
        link = observed.links.get(get_node_number(peer), {}).get(get_node_number(sender))
        if link is not None:
            yield link


def _is_heard_later(observed: ClusterObservation, link: control_pb2.LinkReport) -> bool:
    """Return whether the peer of a failed link has since responded to another node."""
    return any(
        each.up and each.silent_ms + HEARD_LATER_MS < link.silent_ms
        for each in observed.links[link.node_id].values()
    )
