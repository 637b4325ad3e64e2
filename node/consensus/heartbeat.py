"""Coalesced heartbeats: one per peer and interval, regardless of the number of groups.

A node sends each peer the set of (group, term) pairs that it leads and that have a member on that
peer. The full set is sent until the peer acknowledges its version, and after that only the version.
A group looks up the heartbeat state on demand, so receiving a heartbeat costs the same for one
group as for a thousand. Acknowledgements also carry the promises on which leases rest (lease.py),
and list only the groups for which no promise is made.

A follower looks at the heartbeats of its leader's node only when its election timer expires. A
leader looks at its followers' responses only when it would otherwise step down.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import GroupId, ReplicaId, get_node_number
from mailraft.node.consensus.messages import NodeNumber
from mailraft.node.consensus.promise_length import PromiseLength
from mailraft.node.consensus.round_pacing import RoundQueue
from mailraft.node.consensus.send_window import SendWindow

NEVER_S = float("-inf")
# Leases are safe if no node's clock runs more than this many times as fast as another's.
CLOCK_RATE_RATIO_MAX = 1.25
SENT_HEARTBEATS_KEPT = 32  # The acknowledgement of an older heartbeat is too late for a lease.
ROUND_TRIPS_KEPT = 8


class LeaderClaim(NamedTuple):
    """What a heartbeat says about one group; see LedGroup in raft.proto."""

    term: int
    leader: ReplicaId
    follower: ReplicaId
    lease_number: int


LedGroups = Mapping[GroupId, LeaderClaim]


class _SentHeartbeat(NamedTuple):
    sent_s: float
    version: int
    led: LedGroups


class _ReceivedPromises(NamedTuple):
    """The promises of one acknowledgement, on which this node may rely until `until_s`."""

    led: LedGroups
    unpromised: frozenset[GroupId]
    until_s: float


@dataclass(slots=True)
class PromiseExpiry:
    """The expiry time that all promises for one set share, so that one assignment renews them."""

    at_s: float = NEVER_S


@dataclass(slots=True)
class OutgoingHeartbeats:
    """The heartbeat state for one peer: the groups led by this node that have a member there."""

    # The sequence number of the last heartbeat. It starts at a random number, so that a late
    # acknowledgement for an earlier run of this process is not mistaken for one for this run.
    sequence: int
    led: LedGroups = field(default_factory=dict)
    version: int = 0
    acknowledged_version: int = 0
    followed_s: float = NEVER_S  # The time at which the peer last acknowledged the current set.
    sent_s: float = NEVER_S
    acknowledged_s: float = NEVER_S  # When the last acknowledged heartbeat was sent.
    forgotten_sequence: int = 0  # No promise counts for the heartbeats up to this one.
    # The most recent heartbeats, newest first.
    recent: deque[_SentHeartbeat] = field(
        default_factory=lambda: deque(maxlen=SENT_HEARTBEATS_KEPT)
    )
    promises: _ReceivedPromises = field(
        default_factory=lambda: _ReceivedPromises({}, frozenset(), NEVER_S)
    )
    round_trips_s: deque[float] = field(default_factory=lambda: deque(maxlen=ROUND_TRIPS_KEPT))

    def update(self, led: LedGroups) -> None:
        if led != self.led or not self.version:
            self.led = led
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
        self.recent.appendleft(_SentHeartbeat(now, self.version, self.led))
        heartbeat = raft_pb2.Heartbeat(led_version=self.version, sequence=self.sequence)
        if self.acknowledged_version != self.version:
            heartbeat.complete = True
            for group, (term, leader, follower, number) in sorted(self.led.items()):
                heartbeat.led.add(
                    group=group, term=term, replica=leader, follower=follower, lease_number=number
                )
        return heartbeat

    def on_ack(self, ack: raft_pb2.HeartbeatAck, now: float) -> None:
        self.acknowledged_version = ack.led_version
        if ack.led_version == self.version:
            self.followed_s = now
        age = self.sequence - ack.sequence
        if not 0 <= age < len(self.recent):
            return
        sent = self.recent[age]
        self.round_trips_s.append(now - sent.sent_s)
        self.acknowledged_s = max(self.acknowledged_s, sent.sent_s)
        if not ack.promise_ms or ack.sequence <= self.forgotten_sequence:
            return
        # The peer made its promise at some time after the heartbeat was sent.
        until_s = sent.sent_s + ack.promise_ms / 1000 / CLOCK_RATE_RATIO_MAX
        if ack.led_version == sent.version and until_s > self.promises.until_s:
            self.promises = _ReceivedPromises(sent.led, frozenset(ack.unpromised_groups), until_s)

    def forget_promises(self) -> None:
        """Stop relying on the peer's promises, including those that are still in transit."""
        self.promises = _ReceivedPromises({}, frozenset(), NEVER_S)
        self.forgotten_sequence = self.sequence

    def reconnect(self) -> None:
        self.acknowledged_version = 0


@dataclass(slots=True)
class IncomingHeartbeats:
    """The heartbeat state received from one peer on its current stream."""

    peer: NodeNumber
    version: int = 0
    sequence: int = 0  # The sequence number of the last heartbeat.
    led: LedGroups = field(default_factory=dict)
    heard_s: float = NEVER_S  # The time of the last heartbeat that referred to the set stored here.
    # Groups that the peer leads and whose local replica does not follow it yet.
    unfollowed: set[GroupId] = field(default_factory=set)
    # Groups for which the peer requests a promise that no local replica has made yet.
    unpromised: set[GroupId] = field(default_factory=set)
    expiry: PromiseExpiry = field(default_factory=PromiseExpiry)

    def has_new_set(self, heartbeat: raft_pb2.Heartbeat) -> bool:
        """Return whether a heartbeat carries a new list of the groups that its sender leads."""
        return heartbeat.complete and heartbeat.led_version != self.version

    def replace_set(self, heartbeat: raft_pb2.Heartbeat) -> None:
        self.version = heartbeat.led_version
        self.led = {
            led.group: LeaderClaim(led.term, led.replica, led.follower, led.lease_number)
            for led in heartbeat.led
            if get_node_number(led.replica) == self.peer
        }
        self.unfollowed = set(self.led)
        self.unpromised = {group for group, claim in self.led.items() if claim.follower}
        self.expiry = PromiseExpiry()

    def on_heartbeat(self, heartbeat: raft_pb2.Heartbeat, now: float) -> bool:
        """Record a heartbeat, and return whether its set is known.

        A heartbeat with a known set counts as contact with all leaders in the set.
        """
        self.sequence = heartbeat.sequence
        is_current = self.version == heartbeat.led_version
        if is_current:
            self.heard_s = now
        return is_current

    def build_ack(self, now: float, promise_s: float) -> raft_pb2.HeartbeatAck:
        """Renew the promises for the known set, and return the acknowledgement that reports them.

        An acknowledgement with another version than the heartbeat's requests the full set.
        """
        # An earlier promise may last longer, if the election timeout has been lowered since.
        self.expiry.at_s = max(self.expiry.at_s, now + promise_s)
        return raft_pb2.HeartbeatAck(
            led_version=self.version,
            sequence=self.sequence,
            promise_ms=int(promise_s * 1000),
            unpromised_groups=sorted(self.unpromised),
        )


class PeerStates:
    """The connection and heartbeat state of all other nodes, shared by all local groups."""

    def __init__(self, window_bytes: int, promise_length: PromiseLength) -> None:
        self.promise_length = promise_length
        self.windows: dict[NodeNumber, SendWindow] = defaultdict(lambda: SendWindow(window_bytes))
        self.up: set[NodeNumber] = set()  # The peers whose streams are open.
        self.rounds = RoundQueue()
        self.full: set[NodeNumber] = set()  # The peers whose last heartbeat reported a full disk.
        # The nodes that should lead, which may include this one. It is empty if all are equal.
        self.preferred: frozenset[NodeNumber] = frozenset()
        self.outgoing: dict[NodeNumber, OutgoingHeartbeats] = {}
        self.incoming: dict[NodeNumber, IncomingHeartbeats] = {}
        # Whether the groups led here, or their members, changed since the last heartbeat.
        self.led_changed = True

    def heard_s(self, group: GroupId, term: int, leader: ReplicaId) -> float:
        """Return the time of the last heartbeat in which `leader` claimed the group in `term`."""
        incoming = self.incoming.get(get_node_number(leader))
        if incoming is None or incoming.led.get(group, ())[:2] != (term, leader):
            return NEVER_S
        return incoming.heard_s

    def followed_s(self, peer: NodeNumber) -> float:
        """Return the time at which a peer last acknowledged the set of groups led by this node."""
        outgoing = self.outgoing.get(peer)
        return outgoing.followed_s if outgoing is not None else NEVER_S

    def reliable_until_s(self, group: GroupId, claim: LeaderClaim) -> float:
        """Return the time until which this node may rely on the promise that `claim` requests."""
        outgoing = self.outgoing.get(get_node_number(claim.follower))
        if outgoing is None:
            return NEVER_S
        led, unpromised, until_s = outgoing.promises
        return until_s if led.get(group) == claim and group not in unpromised else NEVER_S

    def withdraw_promise(self, group: GroupId) -> None:
        """Exclude a group from the promises in later acknowledgements, until it makes a new one."""
        for incoming in self.incoming.values():
            if group in incoming.led and incoming.led[group].follower:
                incoming.unpromised.add(group)

    def recheck_leader(self, group: GroupId, term: int, leader: ReplicaId) -> None:
        """Reprocess heartbeats for a group whose local replica follows another leader, or none."""
        for incoming in self.incoming.values():
            if incoming.led.get(group, (term, leader))[:2] != (term, leader):
                incoming.unfollowed.add(group)
