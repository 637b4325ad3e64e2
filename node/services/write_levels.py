"""Write levels: how durable a write is before it is answered (mailraft.v1.AckLevel).

The level tunes the waiting, never the order: all writes go through one log a shard.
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
    """What a write asked for. `need` is what it takes beyond a majority, None: nothing."""

    asked: common_pb2.AckLevel.ValueType
    need: Need | None = None

    @property
    def accepted(self) -> bool:
        """Whether it is answered before it is committed."""
        return self.asked == common_pb2.ACK_LEVEL_ACCEPTED

    def check(self, replica: Replica) -> None:
        """Refuse on arrival what cannot be met now. Raises as Replica.check_contact."""
        if self.need is not None:
            replica.check_contact(self.need)

    async def reached(
        self, replica: Replica, committed: Committed, call: Call
    ) -> common_pb2.Served:
        """How a committed command was served, once its level is met, or cannot be in time."""
        served = _served(replica, self.asked, call)
        served.committed, served.index = True, committed.index
        if self.accepted:
            served.ack_met = common_pb2.ACK_LEVEL_QUORUM  # and more than was asked for
        if self.need is None:
            return served
        index, deadline_s = committed.index, call.deadline_s
        served.level_met = await replica.wait_on_disks(index, self.need, deadline_s=deadline_s)
        served.replicas = replica.disks_with(index)
        if served.level_met != common_pb2.LEVEL_MET_YES:
            served.ack_met = common_pb2.ACK_LEVEL_QUORUM
        return served


def allowed(policy: cluster_pb2.LevelPolicy) -> list[common_pb2.AckLevel.ValueType]:
    """What GetCapabilities answers."""
    known = [level for level in common_pb2.AckLevel.values() if level]
    if not policy.allow_accepted:
        known.remove(common_pb2.ACK_LEVEL_ACCEPTED)
    return known


def default(policy: cluster_pb2.LevelPolicy) -> common_pb2.AckLevel.ValueType:
    return policy.default_ack or DEFAULT


def check(options: common_pb2.WriteOptions) -> None:
    """Raises BAD_FIELD for an unknown level, and for `replicas` without REPLICAS."""
    if options.ack not in _NAMES:
        raise validate.bad("write_options.ack", f"{options.ack} is no level")
    if (options.ack == common_pb2.ACK_LEVEL_REPLICAS) != bool(options.replicas):
        what = "how many" if not options.replicas else f"must be 0 with {_NAMES[options.ack]}"
        raise validate.bad("write_options.replicas", what)


def level_of(options: common_pb2.WriteOptions, call: Call) -> WriteLevel:
    """The level that is asked for, the cluster's default filled in. Raises LEVEL_NOT_ALLOWED."""
    policy = call.node.policy()
    asked = options.ack or default(policy)
    match asked:
        case common_pb2.ACK_LEVEL_ACCEPTED if not policy.allow_accepted:
            raise errors.LevelNotAllowedError("the cluster's settings do not allow ACCEPTED")
        case common_pb2.ACK_LEVEL_REPLICAS:
            return WriteLevel(asked, at_least(options.replicas))
        case common_pb2.ACK_LEVEL_EACH_ZONE:
            return WriteLevel(asked, each_zone(lambda replica: _zone_of(replica, call)))
        case common_pb2.ACK_LEVEL_ALL:
            return WriteLevel(asked, everyone)
        case _:
            return _plain(asked)


_plain = functools.lru_cache(maxsize=16)(WriteLevel)  # of nearly every write


def served_accepted(replica: Replica, call: Call) -> common_pb2.Served:
    """Of a command that is on this disk, and not committed yet."""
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


@functools.lru_cache(maxsize=1024)  # copied in a third of the time that it takes to make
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
    """A node without a zone is one of its own."""
    number = node_of(replica)
    for peer in call.node.cluster.peers():
        if peer.node == number:
            return peer.zone or peer.name
    return f"node {number}"
