"""All groups of one node behind one function: step(now, inbox, durable) -> Ready.

The shape is etcd-io/raft's: the caller writes, flushes, sends, applies and tells the time. Nothing
in here waits, and nothing leaves before what it rests on is durable, except entries on their way to
followers, whose own copies count separately.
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

FLUSH_MEMORY = 0.9  # of the longest wait, with each write that took less


class Host:
    """Every group that this node has a replica of. Not thread safe; one turn at a time.

    `seed` makes election timeouts repeatable. All times are seconds of one clock that never jumps
    back and counts while the machine sleeps.
    """

    def __init__(self, node: NodeNumber, *, seed: int, settings: Settings | None = None) -> None:
        self.node = node
        self._settings = settings or Settings()
        self._chance = Random(seed)
        self._groups: dict[GroupId, Group] = {}
        self._peers = Peers()
        self._sessions: dict[NodeNumber, int] = {}
        self._sequence = self._durable = 0
        # Writes that are not durable yet: sequence, whose, and since when.
        self._unflushed: deque[tuple[int, Group, float]] = deque()
        self._flush_s = 0.0  # the longest wait for durability lately
        self._awaiting_flush = AwaitingFlush()
        self._next_heartbeat = 0.0
        self._timers = Timers()
        self._soon_s: dict[GroupId, float] = {}  # who wants a turn before the next tick
        self._disk_hung = self._retiring = False
        self._reported: dict[GroupId, GroupStatus] = {}
        # This turn's, emptied by each Ready.
        self._touched: dict[GroupId, Group] = {}  # something happened to them
        self._outcomes: list[Outcome] = []
        self._stopped: list[Stopped] = []
        self._committed: list[Committed] = []
        self._snapshots_taken: list[SnapshotTaken] = []
        self._heartbeat_acks: list[tuple[NodeNumber, raft_pb2.HeartbeatAck]] = []

    def add_group(self, now: float, group: GroupId, stored: StoredLog, reader: LogReader) -> None:
        """Start the replica that lies on disk as `stored`."""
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
        """This node was busy, or stopped, and missed turns for so long. What others said meanwhile
        may not have been read yet, so that time makes nobody silent: as in etcd, where a timeout is
        a number of ticks.
        """
        surroundings.enter(now, self._chance, self._flush_s)
        for group in self._groups.values():
            if group.raft.role == LEADER:
                group.followers.forgive(missed_s)
            elif group.raft.leader_node is not None:
                group.election.call_in(group.election.due_s() + missed_s - now)

    # ---- a turn ---------------------------------------------------------------------------------

    def step(self, now: float, inbox: Sequence[Event], durable: int) -> Ready:
        """One turn. `durable` is the highest Ready.sequence whose writes are on disk."""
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
        """Between two turns: the frames that waited for this flush, if that is all that follows
        from it. None: a turn is due, and sends them.
        """
        surroundings.enter(now, self._chance, self._flush_s)
        self._on_durable(durable)
        if all(group.waits_for_peers() for group in self._touched.values()):
            return self._frames()
        return None

    def can_wait(self, frame: raft_pb2.ExchangeRequest) -> bool:
        """Whether a frame needs no turn of its own: it acknowledges what is committed already."""
        for envelope in frame.envelopes:
            led, reply = self._led(envelope.group), envelope.append_reply
            if led is None or not reply.success or led.transfers.pending or led.reads.pending:
                return False
            if not led.followers.is_settled_by(envelope.from_replica, reply.match_index):
                return False
        return not (frame.HasField("heartbeat") or frame.HasField("heartbeat_ack"))

    def _touch(self, group: Group) -> None:
        """It gets its turn at the end of this step."""
        self._touched[group.id] = group

    def _guard(self, group: Group, work: Callable[..., None], *arguments: object) -> None:
        """One group's exception stops that replica, loudly, and not its neighbours."""
        try:
            work(*arguments)
        except DamagedEntryError:
            pass  # as if the message had been lost: it is sent again
        except Exception as error:  # noqa: BLE001  # whatever it is, the neighbours go on
            self.remove_group(group.id)
            self._stopped.append(Stopped(group.id, f"{type(error).__name__}: {error}"))
        if group.outcomes:
            self._outcomes += group.outcomes
            group.outcomes.clear()
        if group.snapshots_taken:
            self._snapshots_taken += group.snapshots_taken
            group.snapshots_taken.clear()

    # ---- 1. what is on disk ---------------------------------------------------------------------

    def _on_durable(self, durable: int) -> None:
        if durable > self._sequence:
            raise AssertionError(
                f"{durable} cannot be durable: only {self._sequence} was handed out"
            )
        self._durable = max(self._durable, durable)
        while self._unflushed and self._unflushed[0][0] <= self._durable:
            _, group, since_s = self._unflushed.popleft()
            self._flush_s = max(surroundings.now - since_s, FLUSH_MEMORY * self._flush_s)
            group.journal.on_durable(self._durable)
            if self._groups.get(group.id) is group:  # else it was removed meanwhile
                self._touch(group)

    # ---- 2. events ------------------------------------------------------------------------------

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
        if event.group not in self._groups:  # it never was here, or has stopped over this
            self._refuse(event)

    def _refuse(self, event: GroupEvent) -> None:
        match event:
            case Propose():
                self._outcomes.append(Rejected(event.token, event.group, 0))
            case ReadIndex():
                self._outcomes.append(ReadRefused(event.token, event.group, 0))
            case ChangeConfiguration():
                reason = "no replica of this group is here"
                self._outcomes.append(ChangeRefused(event.token, event.group, reason))
            case SnapshotArrived(group, _, generation, base):
                self._snapshots_taken.append(
                    SnapshotTaken(group, generation, base.index, installed=False)
                )
            case _:
                pass  # nobody waits for an answer

    def _receive(self, event: Received) -> None:
        session = self._sessions.get(event.peer, -1)
        if event.session < session:
            return  # from a connection that has been replaced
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
        """Before what a peer says it leads is replaced."""
        incoming = self._peers.incoming.get(peer)
        for number in incoming.led if incoming is not None else ():
            if number in self._groups:
                self._groups[number].election.keep_heard()

    # ---- 3. what is due -------------------------------------------------------------------------

    def _touch_due_groups(self) -> None:
        """Heartbeats may have put off when a group is due since that was asked."""
        for number in self._timers.take(surroundings.now):
            if number in self._touched:
                continue  # it has its turn; and it may be half way to another role
            group = self._groups[number]
            due_s = group.due_s()
            if due_s > surroundings.now:
                self._timers.set(number, due_s)
            else:
                self._touch(group)

    def _watch_disk(self) -> None:
        """A hung disk must not keep its leaders: followers have the entries, since those travel
        while the leader flushes. So it hands over, sends no heartbeats, and gives no pre-votes.
        """
        waited_s = surroundings.now - self._unflushed[0][2] if self._unflushed else 0.0
        hung = waited_s > self._settings.disk_hung_s
        if hung or self._disk_hung:  # nearly never: no walk over all groups else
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

    # ---- 4. Ready -------------------------------------------------------------------------------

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
            # A replica that has stopped since has written nothing.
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
        """Whether a group has another leader or term than was reported."""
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
        """Envelopes that may leave, heartbeats and their answers, a frame or more per peer."""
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
        """What is led here that has a member at a peer."""
        return [
            (group.id, group.raft.term, group.replica)
            for group in self._groups.values()
            if group.raft.role == LEADER and any(node_of(n.id) == peer for n in group.raft.peers)
        ]

    # ---- questions, between two turns: of a group without a replica here nothing is known --------

    def groups(self) -> tuple[GroupId, ...]:
        return tuple(sorted(self._groups))

    @property
    def full_peers(self) -> Set[NodeNumber]:
        """Nodes whose disks are full, as they said last."""
        return self._peers.full

    def status(self, group: GroupId) -> GroupStatus | None:
        found = self._groups.get(group)
        return found.status() if found is not None else None

    def configuration(self, group: GroupId) -> Configuration | None:
        """The latest in the replica's log, committed or not."""
        found = self._groups.get(group)
        return found.raft.configuration if found is not None else None

    def configuration_at(self, group: GroupId, index: int) -> Configuration | None:
        """In force at an applied index."""
        found = self._groups.get(group)
        return found.journal.configuration_at(index) if found is not None else None

    def leader_heard_s(self, group: GroupId) -> float:
        """When a follower last heard its leader, on the host's clock; long ago when never."""
        found = self._groups.get(group)
        return found.election.leader_heard_s() if found is not None else -math.inf

    def log_end(self, group: GroupId) -> tuple[int, int]:
        """Term and index of the last entry."""
        found = self._groups.get(group)
        return found.journal.end if found is not None else (0, 0)

    def log_bytes(self, group: GroupId) -> int:
        """About what the log takes, without bodies."""
        found = self._groups.get(group)
        return found.journal.sizes.size_bytes if found is not None else 0

    def has_committed_more(self, group: GroupId) -> bool:
        """Whether entries are committed beyond those that were handed on to be applied."""
        found = self._groups.get(group)
        return found is not None and found.has_committed_more

    def position(self, group: GroupId, applied_index: int) -> Position | None:
        """How far the replica here is, which has applied so much."""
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

    # ---- questions that only the leader of a group can answer ------------------------------------

    def _led(self, group: GroupId) -> Group | None:
        found = self._groups.get(group)
        return found if found is not None and found.raft.role == LEADER else None

    def has_heir(self, group: GroupId) -> bool:
        """Whether another voter is there to take over."""
        led = self._led(group)
        return led is not None and bool(led.followers.heirs())

    def match_indexes(self, group: GroupId) -> dict[int, int]:
        """Durable index per voter, the leader's own included."""
        led = self._led(group)
        if led is None:
            return {}
        matches = {int(node.id): led.raft.match_index[node] for node in led.raft.voters}
        if led.raft.is_voter:
            matches[led.replica] = led.journal.durable_index
        return matches

    def progress(self, group: GroupId) -> dict[int, int]:
        """Durable index of every other member, learners too."""
        led = self._led(group)
        return {int(n.id): led.raft.match_index[n] for n in led.raft.peers} if led else {}

    def in_contact(self, group: GroupId) -> frozenset[ReplicaId]:
        """The voters that were heard lately, the leader included."""
        led = self._led(group)
        if led is None:
            return frozenset()
        heard = frozenset(int(n.id) for n in led.followers.heard() & led.raft.other_nodes)
        return heard | {led.replica} if led.raft.is_voter else heard


class Timers:
    """Which groups are due, without asking each of them: one time per group, the earliest that was
    set since it was last taken.
    """

    def __init__(self) -> None:
        self._heap: list[tuple[float, GroupId]] = []
        self._due_s: dict[GroupId, float] = {}

    def set(self, group: GroupId, due_s: float) -> None:
        """Due at due_s, or before that if it was so already."""
        if due_s < self._due_s.get(group, math.inf):
            self._due_s[group] = due_s
            heapq.heappush(self._heap, (due_s, group))

    def take(self, now: float) -> Iterator[GroupId]:
        """Those that are due, each once; they have no time then."""
        while self._heap and self._heap[0][0] <= now:
            due_s, group = heapq.heappop(self._heap)
            if self._due_s.get(group) == due_s:
                del self._due_s[group]
                yield group

    def drop(self, group: GroupId) -> None:
        self._due_s.pop(group, None)
