"""Builds the errors with which a replica rejects calls, including hints on where to retry."""

from __future__ import annotations

from mailraft.node.common.interfaces import GroupId, ReplicaId, get_node_number
from mailraft.node.replica.durability import Shortfall
from mailraft.v1 import error_pb2
from mailraft.wire import errors


def make_not_leader_error(
    group: GroupId, replica: ReplicaId, leader: ReplicaId, term: int
) -> errors.MailraftError:
    """Return the error for a call that needs the leader, naming `leader` if it is known."""
    if not leader or leader == replica:
        return errors.NoLeaderError(f"shard {group} currently has no leader")
    return errors.NotLeaderError(
        f"replica {replica} is not the leader of shard {group}",
        detail=error_pb2.NotLeader(
            shard=group, term=term, leader_replica_id=leader, leader_node_id=get_node_number(leader)
        ),
    )


def make_no_quorum_error(
    group: GroupId, shortfall: Shortfall | None = None
) -> errors.MailraftError:
    """Return the error for a call that cannot reach a majority, or the replicas its level needs."""
    if shortfall is None:
        detail = error_pb2.QuorumUnavailable(shard=group)
        return errors.QuorumUnavailableError(
            f"shard {group} could not reach a quorum to confirm the read", detail=detail
        )
    missing = (
        f"; no replica is reachable in zone {', '.join(shortfall.zones)}" if shortfall.zones else ""
    )
    return errors.QuorumUnavailableError(
        f"shard {group} can reach only {shortfall.available} of the {shortfall.needed} "
        f"replicas or zones that the requested level needs{missing}",
        detail=error_pb2.QuorumUnavailable(
            shard=group,
            needed=shortfall.needed,
            reachable=shortfall.available,
            missing_zones=shortfall.zones,
        ),
    )


def commit_unknown(group: GroupId, reason: str) -> errors.MailraftError:
    """Return the error for a write with an unknown outcome, which is safe to retry.

    A retry with the same request_id reveals whether the write was committed.
    """
    return errors.CommitUnknownError(
        f"shard {group}: {reason}", detail=error_pb2.CommitUnknown(shard=group)
    )
