"""Write acknowledgement levels: how durable a write must be before the client gets a response.

The levels are the values of mailraft.v1.AckLevel. A level changes only when the response is sent,
never the order of writes, because all writes of a shard go through one log.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass

from mailraft.node.common.interfaces import GroupId, ReplicaId, node_of
from mailraft.node.replica.durability import Need, at_least, each_zone, everyone
from mailraft.node.replica.proposals import Committed
from mailraft.node.replica.shard import Replica
from mailraft.node.services import validate
from mailraft.node.services.base import Call
from mailraft.v1 import cluster_pb2, common_pb2
from mailraft.wire import errors

DEFAULT = common_pb2.ACK_LEVEL_QUORUM
_NAMES = {level: name for name, level in common_pb2.AckLevel.items()}


@dataclass(frozen=True, slots=True)
class WriteLevel:
    """The acknowledgement level that a write requested.

    `need` is the durability requirement beyond a majority of replicas, or None if there is none.
    """

    asked: common_pb2.AckLevel.ValueType
    need: Need | None = None

    @property
    def accepted(self) -> bool:
        """Whether the response is sent before the write is committed (level ACCEPTED)."""
        return self.asked == common_pb2.ACK_LEVEL_ACCEPTED

    def check(self, replica: Replica) -> None:
        """Reject a write before proposing it if too few replicas are reachable for this level."""
        if self.need is not None:
            replica.check_contact(self.need)

    async def reached(
        self, replica: Replica, committed: Committed, call: Call
    ) -> common_pb2.Served:
        """Wait until a committed command meets this level, or until the deadline.

        Returns the `served` field of the response, which states the level that was met.
        """
        served = _served(replica, self.asked, call)
        served.committed, served.index = True, committed.index
        if self.accepted:
            # This is stronger than the requested level.
            served.ack_met = common_pb2.ACK_LEVEL_QUORUM
        if self.need is None:
            return served
        index, deadline_s = committed.index, call.deadline_s
        served.level_met = await replica.wait_on_disks(index, self.need, deadline_s=deadline_s)
        served.replicas = replica.disks_with(index)
        if served.level_met != common_pb2.LEVEL_MET_YES:
            served.ack_met = common_pb2.ACK_LEVEL_QUORUM
        return served


def allowed(policy: cluster_pb2.LevelPolicy) -> list[common_pb2.AckLevel.ValueType]:
    """Return the write acknowledgement levels that the cluster's policy allows."""
    known = [level for level in common_pb2.AckLevel.values() if level]
    if not policy.allow_accepted:
        known.remove(common_pb2.ACK_LEVEL_ACCEPTED)
    return known


def default(policy: cluster_pb2.LevelPolicy) -> common_pb2.AckLevel.ValueType:
    return policy.default_ack or DEFAULT


def check(options: common_pb2.WriteOptions) -> None:
    """Raise BAD_FIELD for an unknown level, or unless `replicas` is set exactly for REPLICAS."""
    if options.ack not in _NAMES:
        raise validate.bad(
            "write_options.ack", f"{options.ack} is not a valid acknowledgement level"
        )
    if (options.ack == common_pb2.ACK_LEVEL_REPLICAS) != bool(options.replicas):
        what = (
            "is required with ACK_LEVEL_REPLICAS"
            if not options.replicas
            else f"must be 0 with {_NAMES[options.ack]}"
        )
        raise validate.bad("write_options.replicas", what)


def level_of(options: common_pb2.WriteOptions, call: Call) -> WriteLevel:
    """Return the requested write acknowledgement level, or the cluster's default.

    Raises LEVEL_NOT_ALLOWED if the cluster's policy forbids the level.
    """
    policy = call.node.policy()
    asked = options.ack or default(policy)
    match asked:
        case common_pb2.ACK_LEVEL_ACCEPTED if not policy.allow_accepted:
            raise errors.LevelNotAllowedError(
                "the write acknowledgement level ACCEPTED is disabled in the cluster settings"
            )
        case common_pb2.ACK_LEVEL_REPLICAS:
            return WriteLevel(asked, at_least(options.replicas))
        case common_pb2.ACK_LEVEL_EACH_ZONE:
            return WriteLevel(asked, each_zone(lambda replica: _zone_of(replica, call)))
        case common_pb2.ACK_LEVEL_ALL:
            return WriteLevel(asked, everyone)
        case _:
            return _plain(asked)


_plain = functools.lru_cache(maxsize=16)(WriteLevel)  # Almost every write uses one of these.


def served_accepted(replica: Replica, call: Call) -> common_pb2.Served:
    """Return the `served` field for a write that is on the leader's disk but not yet committed."""
    served = _served(replica, common_pb2.ACK_LEVEL_ACCEPTED, call)
    served.replicas = 1
    return served


def _served(
    replica: Replica, asked: common_pb2.AckLevel.ValueType, call: Call
) -> common_pb2.Served:
    node, served = call.node, common_pb2.Served()
    served.CopyFrom(
        _served_by(asked, replica.group, replica.replica, node.node_name, node.cluster.epoch)
    )
    return served


@functools.lru_cache(maxsize=1024)  # Copying a cached message is faster than building one.
def _served_by(
    asked: common_pb2.AckLevel.ValueType, group: GroupId, replica: ReplicaId, node: str, epoch: int
) -> common_pb2.Served:
    return common_pb2.Served(
        ack_asked=asked,
        ack_met=asked,
        level_met=common_pb2.LEVEL_MET_YES,
        complete=True,
        shard=group,
        replica_id=replica,
        node=node,
        map_epoch=epoch,
    )


def _zone_of(replica: ReplicaId, call: Call) -> str:
    """Return the zone of a replica's node. A node without a zone counts as its own zone."""
    number = node_of(replica)
    for peer in call.node.cluster.peers():
        if peer.node == number:
            return peer.zone or peer.name
    return f"node {number}"
