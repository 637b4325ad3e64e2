"""Write acknowledgement levels: how durable a write must be before the client gets a response.

The levels are the values of mailraft.v1.AckLevel. A level changes only when the response is sent,
never the order of writes, because all writes of a shard go through one log.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass

from mailraft.node.common.interfaces import GroupId, ReplicaId, get_node_number
from mailraft.node.replica.durability import (
    DurabilityRequirement,
    all_voters,
    require_at_least,
    require_each_zone,
)
from mailraft.node.replica.proposals import CommitResult
from mailraft.node.replica.shard import Replica
from mailraft.node.services import validate
from mailraft.node.services.base import HandlerCall
from mailraft.v1 import cluster_pb2, common_pb2
from mailraft.wire import errors

DEFAULT = common_pb2.ACK_LEVEL_QUORUM
_NAMES = {level: name for name, level in common_pb2.AckLevel.items()}


@dataclass(frozen=True, slots=True)
class ResolvedWriteLevel:
    """The acknowledgement level that a write requested.

    `need` is the durability requirement beyond a majority of replicas, or None if there is none.
    """

    requested: common_pb2.AckLevel.ValueType
    requirement: DurabilityRequirement | None = None

    @property
    def is_accepted_level(self) -> bool:
        """Whether the response is sent before the write is committed (level ACCEPTED)."""
        return self.requested == common_pb2.ACK_LEVEL_ACCEPTED

    def check(self, replica: Replica) -> None:
        """Reject a write before proposing it if too few replicas are reachable for this level."""
        if self.requirement is not None:
            replica.check_contact(self.requirement)

    async def wait_until_met(
        self, replica: Replica, committed: CommitResult, call: HandlerCall
    ) -> common_pb2.Served:
        """Wait until a committed command meets this level, or until the deadline.

        Returns the `served` field of the response, which states the level that was met.
        """
        served = _make_served(replica, self.requested, call)
        served.committed, served.index = True, committed.index
        if self.is_accepted_level:
            # This is stronger than the requested level.
            served.ack_met = common_pb2.ACK_LEVEL_QUORUM
        if self.requirement is None:
            return served
        index, deadline_s = committed.index, call.deadline_s
        served.level_met = await replica.wait_durable(
            index, self.requirement, deadline_s=deadline_s
        )
        served.replicas = replica.count_durable_copies(index)
        if served.level_met != common_pb2.LEVEL_MET_YES:
            served.ack_met = common_pb2.ACK_LEVEL_QUORUM
        return served


def list_allowed(policy: cluster_pb2.LevelPolicy) -> list[common_pb2.AckLevel.ValueType]:
    """Return the write acknowledgement levels that the cluster's policy allows."""
    levels = [level for level in common_pb2.AckLevel.values() if level]
    if not policy.allow_accepted:
        levels.remove(common_pb2.ACK_LEVEL_ACCEPTED)
    return levels


def get_default(policy: cluster_pb2.LevelPolicy) -> common_pb2.AckLevel.ValueType:
    return policy.default_ack or DEFAULT


def validate_options(options: common_pb2.WriteOptions) -> None:
    """Raise BAD_FIELD for an unknown level, or unless `replicas` is set exactly for REPLICAS."""
    if options.ack not in _NAMES:
        raise validate.bad_field_error(
            "write_options.ack", f"{options.ack} is not a valid acknowledgement level"
        )
    if (options.ack == common_pb2.ACK_LEVEL_REPLICAS) != bool(options.replicas):
        description = (
            "is required with ACK_LEVEL_REPLICAS"
            if not options.replicas
            else f"must be 0 with {_NAMES[options.ack]}"
        )
        raise validate.bad_field_error("write_options.replicas", description)


def resolve_write_level(options: common_pb2.WriteOptions, call: HandlerCall) -> ResolvedWriteLevel:
    """Return the requested write acknowledgement level, or the cluster's default.

    Raises LEVEL_NOT_ALLOWED if the cluster's policy forbids the level.
    """
    policy = call.node.policy()
    requested = options.ack or get_default(policy)
    match requested:
        case common_pb2.ACK_LEVEL_ACCEPTED if not policy.allow_accepted:
            raise errors.LevelNotAllowedError(
                "the write acknowledgement level ACCEPTED is disabled in the cluster settings"
            )
        case common_pb2.ACK_LEVEL_REPLICAS:
            return ResolvedWriteLevel(requested, require_at_least(options.replicas))
        case common_pb2.ACK_LEVEL_EACH_ZONE:
            return ResolvedWriteLevel(
                requested, require_each_zone(lambda replica: _find_zone(replica, call))
            )
        case common_pb2.ACK_LEVEL_ALL:
            return ResolvedWriteLevel(requested, all_voters)
        case _:
            return _get_simple_level(requested)


# Almost every write uses one of these.
_get_simple_level = functools.lru_cache(maxsize=16)(ResolvedWriteLevel)


def make_accepted_served(replica: Replica, call: HandlerCall) -> common_pb2.Served:
    """Return the `served` field for a write that is on the leader's disk but not yet committed."""
    served = _make_served(replica, common_pb2.ACK_LEVEL_ACCEPTED, call)
    served.replicas = 1
    return served


def _make_served(
    replica: Replica, requested: common_pb2.AckLevel.ValueType, call: HandlerCall
) -> common_pb2.Served:
    node, served = call.node, common_pb2.Served()
    served.CopyFrom(
        _get_served_template(
            requested, replica.group, replica.replica, node.node_name, node.cluster.epoch
        )
    )
    return served


@functools.lru_cache(maxsize=1024)  # Copying a cached message is faster than building one.
def _get_served_template(
    requested: common_pb2.AckLevel.ValueType,
    group: GroupId,
    replica: ReplicaId,
    node: str,
    epoch: int,
) -> common_pb2.Served:
    return common_pb2.Served(
        ack_asked=requested,
        ack_met=requested,
        level_met=common_pb2.LEVEL_MET_YES,
        complete=True,
        shard=group,
        replica_id=replica,
        node=node,
        map_epoch=epoch,
    )


def _find_zone(replica: ReplicaId, call: HandlerCall) -> str:
    """Return the zone of a replica's node. A node without a zone counts as its own zone."""
    number = get_node_number(replica)
    for peer in call.node.cluster.peers():
        if peer.node == number:
            return peer.zone or peer.name
    return f"node {number}"
