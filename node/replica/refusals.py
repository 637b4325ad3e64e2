"""The errors that a replica refuses calls with. Their details say which node to ask instead."""

from __future__ import annotations

from mailraft.node.common.interfaces import GroupId, ReplicaId, node_of
from mailraft.node.replica.durability import Shortfall
from mailraft.v1 import error_pb2
from mailraft.wire import errors


def not_leader(
    group: GroupId, replica: ReplicaId, leader: ReplicaId, term: int
) -> errors.MailraftError:
    """This replica does not lead; `leader` does, if that is known."""
    if not leader or leader == replica:
        return errors.NoLeaderError(f"shard {group} has no leader now")
    return errors.NotLeaderError(
        f"replica {replica} of shard {group} does not lead",
        detail=error_pb2.NotLeader(
            shard=group, term=term, leader_replica_id=leader, leader_node_id=node_of(leader)
        ),
    )


def no_quorum(group: GroupId, short: Shortfall | None = None) -> errors.MailraftError:
    """A majority, or more that a level needs, is not in contact."""
    if short is None:
        detail = error_pb2.QuorumUnavailable(shard=group)
        return errors.QuorumUnavailableError(
            f"shard {group} found no quorum to order the read", detail=detail
        )
    missing = f", none in zone {', '.join(short.zones)}" if short.zones else ""
    return errors.QuorumUnavailableError(
        f"shard {group} is in contact with {short.there} of {short.needed} that the level needs"
        f"{missing}",
        detail=error_pb2.QuorumUnavailable(
            shard=group, needed=short.needed, reachable=short.there, missing_zones=short.zones
        ),
    )


def commit_unknown(group: GroupId, why: str) -> errors.MailraftError:
    """It may be committed or not: a retry with the same request_id finds out."""
    return errors.CommitUnknownError(
        f"shard {group}: {why}", detail=error_pb2.CommitUnknown(shard=group)
    )
