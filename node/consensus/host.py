"""Runs all Raft groups of a node behind one function: step(now, inbox, durable) -> Ready.

The design follows etcd-io/raft: the caller writes, flushes, sends, applies and supplies the time.
Nothing in this module blocks. No message is released before the writes that it depends on are
durable, except entries sent to followers, because each copy of an entry is counted separately.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence, Set
from dataclasses import replace
from random import Random

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import (
    Configuration,
    GroupId,
    LogReader,
    LogWrite,
    ReplicaId,
    StoredLog,
    node_of,
)
from mailraft.node.consensus.frames import AwaitingFlush, Frames
from mailraft.node.consensus.group import Group
from mailraft.node.consensus.heartbeat import Incoming, Outgoing, Peers
from mailraft.node.consensus.messages import (
    ChangeConfiguration,
    ChangeRefused,
    Committed,
    DamagedEntryError,
    Event,
    GroupEvent,
    GroupStatus,
    NodeNumber,
    Outcome,
    PeerDown,
    PeerUp,
    Propose,
    ReadIndex,
    ReadRefused,
    Ready,
    Received,
    Rejected,
    Retire,
    SnapshotArrived,
    SnapshotTaken,
    SnapshotWanted,
    Stopped,
)
from mailraft.node.consensus.quorum_reads import Position
from mailraft.node.consensus.raft import LEADER, surroundings
from mailraft.node.consensus.settings import Settings

FLUSH_MEMORY = 0.9  # The longest recent flush time decays by this factor with each faster write.


class Host:
    """Drives every Raft group that has a replica on this node.

    The class is not thread safe, and steps must not overlap. `seed` makes election timeouts
    reproducible. All times are seconds on one monotonic clock that keeps counting while the machine
    is suspended.
    """

    def __init__(self, node: NodeNumber, *, seed: int, settings: Settings | None = None) -> None:
        self.node = node
        self._settings = settings or Settings()
        self._chance = Random(seed)
        self._groups: dict[GroupId, Group] = {}
        self._peers = Peers()
        self._sessions: dict[NodeNumber, int] = {}
        self._sequence = self._durable = 0
        # The writes that are not durable yet, as (sequence, group, time of the write).
        self._unflushed: deque[tuple[int, Group, float]] = deque()
        self._flush_s = 0.0  # The longest recent wait for durability.
        self._awaiting_flush = AwaitingFlush()
        self._next_heartbeat = 0.0
        self._timers = Timers()
        self._soon_s: dict[GroupId, float] = {}  # The groups that need a step before the next tick.
        self._disk_hung = self._retiring = False
        self._reported: dict[GroupId, GroupStatus] = {}
        # The following fields collect the results of one step and are cleared by each Ready.
        self._touched: dict[GroupId, Group] = {}  # The groups affected by this step.
        self._outcomes: list[Outcome] = []
        self._stopped: list[Stopped] = []
        self._committed: list[Committed] = []
        self._snapshots_taken: list[SnapshotTaken] = []
        self._heartbeat_acks: list[tuple[NodeNumber, raft_pb2.HeartbeatAck]] = []

    def add_group(self, now: float, group: GroupId, stored: StoredLog, reader: LogReader) -> None:
        """Start a replica from `stored`, the state that was loaded from disk."""
        surroundings.enter(now, self._chance)
        added = Group(group, stored, reader, self._settings, self._peers)
        self._groups[group] = added
        self._peers.expect_news(group, added.raft.term, 0)
        self._touch(added)

    def remove_group(self, group: GroupId) -> None:
        self._groups.pop(group, None)
        self._touched.pop(group, None)
        self._reported.pop(group, None)
        self._timers.drop(group)
        self._soon_s.pop(group, None)
        self._awaiting_flush.drop(group)
        self._peers.led_changed = True

    def held_up(self, now: float, missed_s: float) -> None:
        """Extend all timeouts by `missed_s`, the time for which this node was stalled.

        Messages that peers sent during the stall may not have been read yet, so the stall must not
        count as silence of a peer. etcd achieves the same by counting timeouts in ticks.
        """
        surroundings.enter(now, self._chance, self._flush_s)
        for group in self._groups.values():
            if group.raft.role == LEADER:
                group.followers.forgive(missed_s)
            elif group.raft.leader_node is not None:
                group.election.call_in(group.election.due_s() + missed_s - now)

    # ---- one step --------------------------------------------------------------------------------

    def step(self, now: float, inbox: Sequence[Event], durable: int) -> Ready:
        """Process the events in `inbox`, advance the affected groups and return the work to do.

        `durable` is the highest `Ready.sequence` whose writes are on disk.
        """
        surroundings.enter(now, self._chance, self._flush_s)
        self._on_durable(durable)
        for event in inbox:
            self._handle(event)
        self._touch_due_groups()
        self._watch_disk()
        if self._retiring or self._disk_hung:
            self._hand_over_all()
        for group in list(self._touched.values()):
            self._guard(group, self._advance, group)
        return self._ready()

    def flushed(
        self, now: float, durable: int
    ) -> list[tuple[NodeNumber, raft_pb2.ExchangeRequest]] | None:
        """Process a finished flush between two steps, and return the frames that waited for it.

        Returns None if the flush has further consequences. The caller must then run a step, which
        also returns the frames.
        """
        surroundings.enter(now, self._chance, self._flush_s)
        self._on_durable(durable)
        if all(group.waits_for_peers() for group in self._touched.values()):
            return self._frames()
        return None

    def can_wait(self, frame: raft_pb2.ExchangeRequest) -> bool:
        """Return whether a frame needs no immediate step: it only acknowledges committed
        entries.
        """
        for envelope in frame.envelopes:
            led, reply = self._led(envelope.group), envelope.append_reply
            if led is None or not reply.success or led.transfers.pending or led.reads.pending:
                return False
            if not led.followers.is_settled_by(envelope.from_replica, reply.match_index):
                return False
        return not (frame.HasField("heartbeat") or frame.HasField("heartbeat_ack"))

    def _touch(self, group: Group) -> None:
        """Mark a group to be advanced at the end of this step."""
        self._touched[group.id] = group

    def _guard(self, group: Group, work: Callable[..., None], *arguments: object) -> None:
        """Run `work` for one group. An exception stops and reports that replica, but no other."""
        try:
            work(*arguments)
        except DamagedEntryError:
            pass  # Treat the corrupt message as lost; the leader sends it again.
        except Exception as error:  # noqa: BLE001  # whatever it is, the neighbours go on
            self.remove_group(group.id)
            self._stopped.append(Stopped(group.id, f"{type(error).__name__}: {error}"))
        if group.outcomes:
            self._outcomes += group.outcomes
            group.outcomes.clear()
        if group.snapshots_taken:
            self._snapshots_taken += group.snapshots_taken
            group.snapshots_taken.clear()

    # ---- 1. durable writes -----------------------------------------------------------------------

    def _on_durable(self, durable: int) -> None:
        if durable > self._sequence:
            raise AssertionError(
                f"write sequence {durable} cannot be durable: the last one issued is "
                f"{self._sequence}"
            )
        self._durable = max(self._durable, durable)
        while self._unflushed and self._unflushed[0][0] <= self._durable:
            _, group, since_s = self._unflushed.popleft()
            self._flush_s = max(surroundings.now - since_s, FLUSH_MEMORY * self._flush_s)
            group.journal.on_durable(self._durable)
            # Otherwise the group was removed in the meantime.
            if self._groups.get(group.id) is group:
                self._touch(group)

    # ---- 2. events -------------------------------------------------------------------------------

    def _handle(self, event: Event) -> None:
        match event:
            case Received():
                self._receive(event)
            case PeerUp(peer):
                self._peers.up.add(peer)
                self._peers.led_changed = True
                self._peers.outgoing.setdefault(peer, Outgoing()).reconnect()
                self._on_peer(peer, up=True)
            case PeerDown(peer):
                self._peers.up.discard(peer)
                self._on_peer(peer, up=False)
            case Retire():
                self._retiring = True
                for group in self._groups.values():
                    group.raft.retiring = True
            case _:
                self._handle_for_group(event)

    def _on_peer(self, peer: NodeNumber, *, up: bool) -> None:
        for group in self._groups.values():
            group.on_peer(peer, up=up)
            self._touch(group)

    def _handle_for_group(self, event: GroupEvent) -> None:
        group = self._groups.get(event.group)
        if group is not None:
            self._touch(group)
            self._guard(group, group.handle, event)
        # The group was never here, or this event has stopped it.
        if event.group not in self._groups:
            self._refuse(event)

    def _refuse(self, event: GroupEvent) -> None:
        match event:
            case Propose():
                self._outcomes.append(Rejected(event.token, event.group, 0))
            case ReadIndex():
                self._outcomes.append(ReadRefused(event.token, event.group, 0))
            case ChangeConfiguration():
                reason = "this node has no replica of the group"
                self._outcomes.append(ChangeRefused(event.token, event.group, reason))
            case SnapshotArrived(group, _, generation, base):
                self._snapshots_taken.append(
                    SnapshotTaken(group, generation, base.index, installed=False)
                )
            case _:
                pass  # No caller waits for the outcome of the other events.

    def _receive(self, event: Received) -> None:
        session = self._sessions.get(event.peer, -1)
        if event.session < session:
            return  # The frame comes from a connection that has been replaced.
        if event.session > session:
            self._sessions[event.peer] = event.session
            self._keep_heard(event.peer)
            self._peers.incoming[event.peer] = Incoming(event.peer)
        frame = event.frame
        for envelope in frame.envelopes:
            group = self._groups.get(envelope.group)
            if group is not None and node_of(envelope.from_replica) == event.peer:
                self._touch(group)
                self._guard(group, group.receive, envelope)
        if frame.HasField("heartbeat"):
            self._on_heartbeat(event.peer, frame.heartbeat)
        if frame.HasField("heartbeat_ack"):
            outgoing = self._peers.outgoing.setdefault(event.peer, Outgoing())
            outgoing.acknowledged(frame.heartbeat_ack, surroundings.now)

    def _on_heartbeat(self, peer: NodeNumber, beat: raft_pb2.Heartbeat) -> None:
        (self._peers.full.add if beat.disk_full else self._peers.full.discard)(peer)
        incoming = self._peers.incoming[peer]
        if incoming.is_news(beat):
            self._keep_heard(peer)
            incoming.learn(beat)
        known, ack = incoming.take(beat, surroundings.now)
        self._heartbeat_acks.append((peer, ack))
        for number in sorted(incoming.unfollowed) if known else ():
            group = self._groups.get(number)
            if group is not None:
                self._touch(group)
            if group is None or group.election.on_heartbeat(*incoming.led[number]):
                incoming.unfollowed.discard(number)

    def _keep_heard(self, peer: NodeNumber) -> None:
        """Save the last leader contact of each group that a peer leads, before its set is
        replaced.
        """
        incoming = self._peers.incoming.get(peer)
        for number in incoming.led if incoming is not None else ():
            if number in self._groups:
                self._groups[number].election.keep_heard()

    # ---- 3. timers -------------------------------------------------------------------------------

    def _touch_due_groups(self) -> None:
        """Mark the groups whose timers have expired, unless a heartbeat has extended the
        deadline.
        """
        for number in self._timers.take(surroundings.now):
            if number in self._touched:
                # It will be advanced anyway, and it may be in the middle of a role change.
                continue
            group = self._groups[number]
            due_s = group.due_s()
            if due_s > surroundings.now:
                self._timers.set(number, due_s)
            else:
                self._touch(group)

    def _watch_disk(self) -> None:
        """Detect a hung disk, so that this node gives up leadership of its groups.

        The followers have the entries, because entries are sent while the leader flushes. A node
        with a hung disk transfers leadership, sends no heartbeats and grants no pre-votes.
        """
        waited_s = surroundings.now - self._unflushed[0][2] if self._unflushed else 0.0
        hung = waited_s > self._settings.disk_hung_s
        # This is rare, so the common case does not iterate over all groups.
        if hung or self._disk_hung:
            self._disk_hung = hung
            for group in self._groups.values():
                group.raft.disk_hung = hung

    def _hand_over_all(self) -> None:
        for group in self._groups.values():
            if group.raft.role == LEADER:
                group.transfers.begin_once()
                self._touch(group)

    def _advance(self, group: Group) -> None:
        group.advance()
        committed = group.take_committed()
        if committed is not None:
            self._committed.append(committed)

    # ---- 4. Ready --------------------------------------------------------------------------------

    def _ready(self) -> Ready:
        writes = self._take_writes()
        changed: list[GroupStatus] = []
        snapshots_wanted: list[SnapshotWanted] = []
        for group in self._touched.values():
            for envelope, until in group.take_envelopes():
                self._awaiting_flush.put(envelope, until)
            self._outcomes += group.reads.outcomes
            group.reads.outcomes.clear()
            snapshots_wanted += group.take_snapshots_wanted()
            status = group.status()
            if self._is_news(status):
                changed.append(status)
            self._set_timer(group)
        ready = Ready(
            sequence=self._sequence,
            writes=writes,
            messages=tuple(self._frames()),
            committed=tuple(self._committed),
            outcomes=tuple(self._outcomes),
            changed=tuple(changed),
            stopped=tuple(self._stopped),
            snapshots_wanted=tuple(snapshots_wanted),
            # A replica that stopped during this step has written nothing.
            snapshots_taken=tuple(
                taken if taken.group in self._groups else replace(taken, installed=False)
                for taken in self._snapshots_taken
            ),
            soon_s=min(self._soon_s.values(), default=math.inf),
        )
        self._touched = {}
        self._committed, self._outcomes, self._stopped, self._snapshots_taken = [], [], [], []
        return ready

    def _take_writes(self) -> tuple[LogWrite, ...]:
        sequence = self._sequence + 1
        writes: list[LogWrite] = []
        for group in self._touched.values():
            own = group.take_writes(sequence)
            if own:
                writes += own
                self._unflushed.append((sequence, group, surroundings.now))
        if writes:
            self._sequence = sequence
        return tuple(writes)

    def _is_news(self, status: GroupStatus) -> bool:
        """Record a group's status, and return whether its leader or term has changed."""
        before = self._reported.get(status.group)
        if before is not None and (before.leader, before.term, before.leading) == (
            status.leader,
            status.term,
            status.leading,
        ):
            return False
        self._reported[status.group] = status
        self._peers.led_changed = True
        self._peers.expect_news(status.group, status.term, status.leader)
        return True

    def _set_timer(self, group: Group) -> None:
        next_tick_s = surroundings.now + self._settings.tick_s
        soon_s = group.soon_s()
        if soon_s < math.inf:
            self._soon_s[group.id] = soon_s
        else:
            self._soon_s.pop(group.id, None)
        self._timers.set(group.id, min(soon_s, max(next_tick_s, group.due_s())))

    def _frames(self) -> list[tuple[NodeNumber, raft_pb2.ExchangeRequest]]:
        """Return the frames to send: released envelopes, heartbeats and their acknowledgements."""
        frames = Frames()
        for envelope in self._awaiting_flush.take(self._durable):
            peer = node_of(envelope.to_replica)
            if peer in self._peers.up:
                frames.add(peer, envelope)
        for peer, ack in self._heartbeat_acks:
            if peer in self._peers.up:
                frames.open(peer).heartbeat_ack.CopyFrom(ack)
        self._heartbeat_acks = []
        if surroundings.now >= self._next_heartbeat and not self._disk_hung:
            self._next_heartbeat = surroundings.now + self._settings.heartbeat_s
            self._add_heartbeats(frames)
        return frames.done

    def _add_heartbeats(self, frames: Frames) -> None:
        for peer, outgoing in sorted(self._peers.outgoing.items()):
            if self._peers.led_changed:
                outgoing.update(self._led_for(peer))
            idle_s = self._settings.idle_heartbeat_s
            if peer in self._peers.up and outgoing.is_due(surroundings.now, idle_s):
                frames.open(peer).heartbeat.CopyFrom(outgoing.beat(surroundings.now))
        self._peers.led_changed = False

    def _led_for(self, peer: NodeNumber) -> list[tuple[GroupId, int, ReplicaId]]:
        """Return the groups that this node leads and that have a member on `peer`."""
        return [
            (group.id, group.raft.term, group.replica)
            for group in self._groups.values()
            if group.raft.role == LEADER and any(node_of(n.id) == peer for n in group.raft.peers)
        ]

    # ---- queries between steps; a group without a local replica yields a default -----------------

    def groups(self) -> tuple[GroupId, ...]:
        return tuple(sorted(self._groups))

    @property
    def full_peers(self) -> Set[NodeNumber]:
        """The peer nodes whose last heartbeat reported a full disk."""
        return self._peers.full

    def status(self, group: GroupId) -> GroupStatus | None:
        found = self._groups.get(group)
        return found.status() if found is not None else None

    def configuration(self, group: GroupId) -> Configuration | None:
        """Return the latest configuration in the local replica's log, even if uncommitted."""
        found = self._groups.get(group)
        return found.raft.configuration if found is not None else None

    def configuration_at(self, group: GroupId, index: int) -> Configuration | None:
        """Return the configuration that was in effect at an applied log index."""
        found = self._groups.get(group)
        return found.journal.configuration_at(index) if found is not None else None

    def leader_heard_s(self, group: GroupId) -> float:
        """Return the time of the local replica's last contact with its leader.

        The time is on the host's clock, and lies far in the past if there was no contact.
        """
        found = self._groups.get(group)
        return found.election.leader_heard_s() if found is not None else -math.inf

    def log_end(self, group: GroupId) -> tuple[int, int]:
        """Return the term and the index of the last entry in a group's log."""
        found = self._groups.get(group)
        return found.journal.end if found is not None else (0, 0)

    def log_bytes(self, group: GroupId) -> int:
        """Return the approximate size of a group's log, without message bodies."""
        found = self._groups.get(group)
        return found.journal.sizes.size_bytes if found is not None else 0

    def has_committed_more(self, group: GroupId) -> bool:
        """Return whether a group has committed entries that were not yet passed on to be
        applied.
        """
        found = self._groups.get(group)
        return found is not None and found.has_committed_more

    def position(self, group: GroupId, applied_index: int) -> Position | None:
        """Return the local replica's position for a QUORUM read, given its applied index."""
        found = self._groups.get(group)
        if found is None:
            return None
        configuration = found.raft.configuration
        return Position(
            found.replica,
            applied_index,
            found.journal.last_index,
            configuration.version,
            configuration.voters,
            found.journal.amnesic,
        )

    # ---- queries that only the leader of a group can answer --------------------------------------

    def _led(self, group: GroupId) -> Group | None:
        found = self._groups.get(group)
        return found if found is not None and found.raft.role == LEADER else None

    def has_heir(self, group: GroupId) -> bool:
        """Return whether this node leads the group and another voter can take over leadership."""
        led = self._led(group)
        return led is not None and bool(led.followers.heirs())

    def match_indexes(self, group: GroupId) -> dict[int, int]:
        """Return the last durable log index of each voter, including the leader itself."""
        led = self._led(group)
        if led is None:
            return {}
        matches = {int(node.id): led.raft.match_index[node] for node in led.raft.voters}
        if led.raft.is_voter:
            matches[led.replica] = led.journal.durable_index
        return matches

    def progress(self, group: GroupId) -> dict[int, int]:
        """Return the last durable log index of every other member, including learners."""
        led = self._led(group)
        return {int(n.id): led.raft.match_index[n] for n in led.raft.peers} if led else {}

    def in_contact(self, group: GroupId) -> frozenset[ReplicaId]:
        """Return the voters that responded recently, including the leader itself."""
        led = self._led(group)
        if led is None:
            return frozenset()
        heard = frozenset(int(n.id) for n in led.followers.heard() & led.raft.other_nodes)
        return heard | {led.replica} if led.raft.is_voter else heard


class Timers:
    """A timer queue that finds the groups with an expired deadline without polling each group.

    Each group has one deadline: the earliest that was set since its timer last expired.
    """

    def __init__(self) -> None:
        self._heap: list[tuple[float, GroupId]] = []
        self._due_s: dict[GroupId, float] = {}

    def set(self, group: GroupId, due_s: float) -> None:
        """Set a group's deadline to `deadline_s`, unless it already has an earlier one."""
        if due_s < self._due_s.get(group, math.inf):
            self._due_s[group] = due_s
            heapq.heappush(self._heap, (due_s, group))

    def take(self, now: float) -> Iterator[GroupId]:
        """Yield each group whose deadline has passed once, and clear its deadline."""
        while self._heap and self._heap[0][0] <= now:
            due_s, group = heapq.heappop(self._heap)
            if self._due_s.get(group) == due_s:
                del self._due_s[group]
                yield group

    def drop(self, group: GroupId) -> None:
        self._due_s.pop(group, None)
