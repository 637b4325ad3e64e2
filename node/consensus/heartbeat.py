"""Coalesced heartbeats: one per peer and interval, regardless of the number of groups.

A node sends each peer the set of (group, term) pairs that it leads and that have a member on that
peer. The full set is sent until the peer acknowledges its version, and after that only the version.
A group looks up the heartbeat state on demand, so receiving a heartbeat costs the same for one
group as for a thousand.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import GroupId, ReplicaId, get_node_number
from mailraft.node.consensus.messages import NodeNumber

# (group, term, leader) tuples in ascending order.
LedGroups = tuple[tuple[GroupId, int, ReplicaId], ...]
NEVER_S = float("-inf")


@dataclass(slots=True)
class OutgoingHeartbeats:
    """The heartbeat state for one peer: the groups led by this node that have a member there."""

    led: LedGroups = ()
    version: int = 0
    acknowledged_version: int = 0
    sequence: int = 0
    followed_s: float = NEVER_S  # The time at which the peer last acknowledged the current set.
    sent_s: float = NEVER_S

    def update(self, led: Iterable[tuple[GroupId, int, ReplicaId]]) -> None:
        current = tuple(sorted(led))
        if current != self.led or not self.version:
            self.led = current
            self.version += 1

    def is_due(self, now: float, idle_s: float) -> bool:
        """Return whether a heartbeat should be sent to this peer now.

        A heartbeat is sent in every interval while the peer follows a group led by this node, or
        has not acknowledged the current set. Otherwise one is sent every `idle_s` seconds, because
        the nodes of a large cluster would spend most of their time on heartbeats.
        """
        is_acknowledged = self.acknowledged_version == self.version
        return bool(self.led) or not is_acknowledged or now - self.sent_s >= idle_s

    def build_heartbeat(self, now: float) -> raft_pb2.Heartbeat:
        self.sequence += 1
        self.sent_s = now
        build_heartbeat = raft_pb2.Heartbeat(led_version=self.version, sequence=self.sequence)
        if self.acknowledged_version != self.version:
            build_heartbeat.complete = True
            build_heartbeat.led.extend(
                raft_pb2.LedGroup(group=g, term=t, replica=r) for g, t, r in self.led
            )
        return build_heartbeat

    def on_ack(self, ack: raft_pb2.HeartbeatAck, now: float) -> None:
        self.acknowledged_version = ack.led_version
        if ack.led_version == self.version:
            self.followed_s = now

    def reconnect(self) -> None:
        self.acknowledged_version = 0


@dataclass(slots=True)
class IncomingHeartbeats:
    """The heartbeat state received from one peer on its current stream."""

    peer: NodeNumber
    version: int = 0
    # Maps each group to (term, leader).
    led: dict[GroupId, tuple[int, ReplicaId]] = field(default_factory=dict)
    heard_s: float = NEVER_S  # The time of the last heartbeat that referred to the set stored here.
    # Groups that the peer leads and whose local replica does not follow it yet.
    unfollowed: set[GroupId] = field(default_factory=set)

    def has_new_set(self, heartbeat: raft_pb2.Heartbeat) -> bool:
        """Return whether a heartbeat carries a new list of the groups that its sender leads."""
        return heartbeat.complete and heartbeat.led_version != self.version

    def replace_set(self, heartbeat: raft_pb2.Heartbeat) -> None:
        self.version = heartbeat.led_version
        led_by_peer = [led for led in heartbeat.led if get_node_number(led.replica) == self.peer]
        self.led = {led.group: (led.term, led.replica) for led in led_by_peer}
        self.unfollowed = set(self.led)

    def on_heartbeat(
        self, heartbeat: raft_pb2.Heartbeat, now: float
    ) -> tuple[bool, raft_pb2.HeartbeatAck]:
        """Record a heartbeat, and return whether its set is known and the acknowledgement to send.

        A heartbeat with a known set counts as contact with all leaders in the set. An
        acknowledgement with an older version requests the full set.
        """
        is_current = self.version == heartbeat.led_version
        if is_current:
            self.heard_s = now
        return is_current, raft_pb2.HeartbeatAck(
            led_version=self.version, sequence=heartbeat.sequence
        )


class PeerStates:
    """The connection and heartbeat state of all other nodes, shared by all local groups."""

    def __init__(self) -> None:
        self.up: set[NodeNumber] = set()  # The peers whose streams are open.
        self.full: set[NodeNumber] = set()  # The peers whose last heartbeat reported a full disk.
        self.outgoing: dict[NodeNumber, OutgoingHeartbeats] = {}
        self.incoming: dict[NodeNumber, IncomingHeartbeats] = {}
        # Whether the groups led here, or their members, changed since the last heartbeat.
        self.led_changed = True

    def heard_s(self, group: GroupId, term: int, leader: ReplicaId) -> float:
        """Return the time of the last heartbeat in which `leader` claimed the group in `term`."""
        incoming = self.incoming.get(get_node_number(leader))
        if incoming is None or incoming.led.get(group) != (term, leader):
            return NEVER_S
        return incoming.heard_s

    def followed_s(self, peer: NodeNumber) -> float:
        """Return the time at which a peer last acknowledged the set of groups led by this node."""
        outgoing = self.outgoing.get(peer)
        return outgoing.followed_s if outgoing is not None else NEVER_S

    def recheck_leader(self, group: GroupId, term: int, leader: ReplicaId) -> None:
        """Reprocess heartbeats for a group whose local replica follows another leader, or none."""
        for incoming in self.incoming.values():
            if incoming.led.get(group, (term, leader)) != (term, leader):
                incoming.unfollowed.add(group)
