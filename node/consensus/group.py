"""One replica of one group: events and envelopes in; writes, envelopes and committed entries out.

Each part owns its state, and is given the parts that it needs:

    raft         terms, roles, the log and the commit index, as pysyncobj keeps them
    election     who may vote, and when an election is worth holding
    appends      a follower's half of replication
    followers    a leader's half
    snapshots    where the log begins, and what replaces it
    reads        linearizable reads
    transfers    leadership handed over
    membership   changes of the configuration
    amnesia      a voter that may have forgotten its promises
"""

from __future__ import annotations

import math

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import (
    GroupId,
    LogReader,
    LogWrite,
    SaveHardState,
    StoredLog,
    node_of,
)
from mailraft.node.consensus.amnesia import Amnesia
from mailraft.node.consensus.election import Election
from mailraft.node.consensus.heartbeat import Peers
from mailraft.node.consensus.journal import Draft, Journal
from mailraft.node.consensus.membership import Membership
from mailraft.node.consensus.messages import (
    Appended,
    AppliedUpTo,
    ChangeConfiguration,
    ChangeRefused,
    Committed,
    Discarded,
    GroupEvent,
    GroupStatus,
    NodeNumber,
    Outcome,
    Propose,
    ReadIndex,
    Rejected,
    SnapshotArrived,
    SnapshotSent,
    SnapshotTaken,
    SnapshotWanted,
    Transfer,
)
from mailraft.node.consensus.raft import LEADER, Node, Raft, surroundings
from mailraft.node.consensus.reads import Reads
from mailraft.node.consensus.replication import Appends, Followers
from mailraft.node.consensus.settings import Settings
from mailraft.node.consensus.snapshots import Snapshots
from mailraft.node.consensus.transfer import Transfers

# Whoever asks these may be a member by a configuration that is not here yet (thesis section 4.1);
# what answers them counts for members only.
_FROM_ANYBODY = frozenset({"request_vote", "append_entries", "timeout_now", "confirm_leader"})
# Those of a lower term are answered with this replica's; answers of one are dropped.
_REQUESTS = _FROM_ANYBODY | {"read_index_request", "recall_request"}
_RAISE_TERM_THEMSELVES = frozenset({"request_vote", "append_entries"})
# Acknowledgements and votes wait until what they rest on is on disk; these do not.
_RESTS_ON_NOTHING_NEW = frozenset(
    {"append_entries", "timeout_now", "confirm_leader", "read_index_request", "read_index_reply"}
)
_RESTS_ON_TERM = frozenset({"confirm_reply"})


class Group:
    def __init__(
        self,
        group: GroupId,
        stored: StoredLog,
        reader: LogReader,
        settings: Settings,
        peers: Peers,
    ) -> None:
        self.id, self.replica = group, stored.replica
        self._peers = peers
        self.journal = Journal(group, stored, reader)
        self.raft = Raft(group, stored.replica, self.journal, settings)
        self.election = Election(self.raft, peers)
        self.appends = Appends(self.raft)
        self.followers = Followers(self.raft, peers)
        self.snapshots = Snapshots(self.raft, self.appends, self.followers)
        self.reads = Reads(self.raft, self.followers)
        self.transfers = Transfers(self.raft, self.followers)
        self.membership = Membership(self.raft, self.followers)
        self.amnesia = Amnesia(self.raft, self.appends, self.followers)
        # What became of events, until the host takes it.
        self.outcomes: list[Outcome] = []
        self.snapshots_taken: list[SnapshotTaken] = []
        self._taken_index = self.raft.handed_index  # handed on to the caller
        self._applied_index = self._taken_index  # ... and known to be applied
        self._last_write = 0  # the host's sequence of this group's last write
        self._last_state_write = 0  # ... and of its last term or vote
        self.connect_members()

    # ---- events ---------------------------------------------------------------------------------

    def handle(self, event: GroupEvent) -> None:
        match event:
            case Propose():
                self._propose(event)
            case AppliedUpTo(_, index):
                if index <= self._taken_index:  # else an earlier life of this replica applied it
                    self._applied_index = max(self._applied_index, index)
            case ReadIndex():
                self.reads.ask(event.token)
            case ChangeConfiguration():
                self._change_configuration(event)
            case SnapshotArrived():
                self._install_snapshot(event)
            case SnapshotSent():
                self.snapshots.on_sent(event.replica)
            case Transfer():
                self.transfers.begin(event.target)

    def _propose(self, event: Propose) -> None:
        if self.transfers.keep(event):
            return
        if self.raft.role != LEADER:
            self.outcomes.append(Rejected(event.token, self.id, self.raft.leader))
            return
        index = self.raft.append(
            Draft(event.kind, event.payload, event.bodies),
            lambda: self.outcomes.append(Discarded(event.token, self.id)),
        )
        self.outcomes.append(Appended(event.token, self.id, index, self.raft.term))

    def _change_configuration(self, event: ChangeConfiguration) -> None:
        index = self.membership.change(event)
        if isinstance(index, str):
            self.outcomes.append(ChangeRefused(event.token, self.id, index))
        else:
            self.outcomes.append(Appended(event.token, self.id, index, self.raft.term))

    def _install_snapshot(self, event: SnapshotArrived) -> None:
        """Installed: its generation goes live with this turn's writes."""
        installed = self.snapshots.install(event)
        if installed:
            self._taken_index = self._applied_index = event.base.index
            self.membership.adopt()
        self.snapshots_taken.append(
            SnapshotTaken(self.id, event.generation, event.base.index, installed=installed)
        )

    def on_peer(self, peer: NodeNumber, *, up: bool) -> None:
        """The stream to a node opened or broke."""
        for node in self.raft.peers:
            if node_of(node.id) == peer:
                if up:
                    self._connect(node)
                else:
                    self.raft.mark_disconnected(node)
        if not up and node_of(self.raft.leader) == peer:
            self.election.on_leader_lost()

    def _connect(self, node: Node) -> None:
        self.raft.mark_connected(node)
        self.followers.ask_again(node)

    # ---- messages -------------------------------------------------------------------------------

    def receive(self, envelope: raft_pb2.Envelope) -> None:
        """Take one envelope. Raises ConsensusError, or DamagedEntryError for the message alone."""
        raft, sender, term = self.raft, Node(envelope.from_replica), envelope.term
        kind = envelope.WhichOneof("body")
        if envelope.to_replica != self.replica:
            return  # for another life of this replica
        if kind not in _FROM_ANYBODY and sender not in raft.peers:
            return  # of another configuration
        is_pre_vote = kind in ("request_vote", "vote_reply") and getattr(envelope, kind).pre_vote
        if term < raft.term and not is_pre_vote:
            if kind in _REQUESTS:
                self.election.answer_lower_term(sender.id)
            return
        if term > raft.term and not is_pre_vote and kind not in _RAISE_TERM_THEMSELVES:
            self.election.on_higher_term(term)
        self._dispatch(kind, sender, envelope)
        self.election.send_votes()

    def _dispatch(self, kind: str | None, sender: Node, envelope: raft_pb2.Envelope) -> None:
        term = envelope.term
        match kind:
            case "append_entries":
                self.appends.receive(sender, term, envelope.append_entries)
                self.membership.adopt()
                self.election.heard_leader()
            case "append_reply":
                self.followers.on_append_reply(sender, term, envelope.append_reply)
            case "request_vote":
                self.election.on_request_vote(sender, term, envelope.request_vote)
            case "vote_reply":
                self.election.on_vote_reply(sender, term, envelope.vote_reply)
            case "timeout_now":
                self.election.on_timeout_now(sender, term)
            case "read_index_request":
                self.reads.on_request(sender, envelope.read_index_request)
            case "read_index_reply":
                self.reads.on_reply(sender, envelope.read_index_reply)
            case "confirm_leader":
                self.reads.on_confirm(sender, envelope.confirm_leader)
            case "confirm_reply":
                self.reads.on_confirm_reply(sender, term, envelope.confirm_reply)
            case "recall_request":
                self.amnesia.on_request(sender, envelope.recall_request)
            case "recall_reply":
                self.amnesia.on_reply(sender, term, envelope.recall_reply)
            case _:
                pass  # a kind of a later release, or a TermNotice, whose term was all it said

    # ---- a turn ---------------------------------------------------------------------------------

    def advance(self) -> None:
        """Look at the time, and do what is due: the end of each turn in which something happened
        to this group.
        """
        raft = self.raft
        if raft.role == LEADER:
            self.followers.count_heartbeats()
        else:
            self.election.prepare()
        raft.tick()
        self.election.send_votes()
        self.followers.begin_leading()
        self.membership.leave_if_removed()
        self.transfers.advance()
        self.reads.advance()
        self.snapshots.compact_if_due(self._applied_index)
        self.amnesia.advance()
        if self.membership.changed:
            self.connect_members()
        for event in self.transfers.take_kept():
            self._propose(event)
        if raft.want_append or (raft.role == LEADER and not self.followers.all_caught_up()):
            self.followers.send_appends()

    def connect_members(self) -> None:
        """Those of the configuration in force whose nodes can be reached."""
        self.membership.changed = False
        self._peers.led_changed = True
        for node in self.raft.peers:
            if node_of(node.id) in self._peers.up and node not in self.raft.connected_nodes:
                self._connect(node)

    def waits_for_peers(self) -> bool:
        """Whether what has reached the own disk leads to nothing but acknowledgements."""
        if self.raft.role == LEADER:
            return self.raft.quorum_index() <= self.raft.commit_index
        return self.raft.leader_node is not None and not self.journal.amnesic

    def due_s(self) -> float:
        """When this replica wants a turn although nothing reaches it before."""
        if self.reads.pending or self.transfers.pending:
            return surroundings.now
        if self.journal.amnesic:
            return self.amnesia.due_s
        if self.raft.role != LEADER:
            return self.election.due_s()
        return self.followers.fallback_s() if self.followers.all_caught_up() else surroundings.now

    def soon_s(self) -> float:
        """When this replica wants a turn that must not wait for the host's next tick."""
        if self.raft.role != LEADER:
            return math.inf
        return min(self.followers.commit_due_s(), self.reads.due_s())

    # ---- what a turn hands out ------------------------------------------------------------------

    @property
    def has_committed_more(self) -> bool:
        """Whether there is more to hand on, once what was handed on is applied."""
        return self._taken_index < self.raft.handed_index

    def take_committed(self) -> Committed | None:
        """The next entries to apply, once the ones before them are."""
        if self._taken_index > self._applied_index or not self.has_committed_more:
            return None
        entries = self.journal.entries(
            self._taken_index + 1, self.raft.handed_index, self.raft.settings.apply_bytes
        )
        self._taken_index = entries[-1].index
        return Committed(self.id, tuple(entries))

    def take_writes(self, sequence: int) -> tuple[LogWrite, ...]:
        """This turn's writes, which the caller carries out as part of `sequence`."""
        writes = self.journal.take_writes()
        if writes:
            self._last_write = sequence
            self.journal.written(sequence)
            if any(isinstance(write, SaveHardState) for write in writes):
                self._last_state_write = sequence
        return writes

    def take_envelopes(self) -> list[tuple[raft_pb2.Envelope, int]]:
        """Envelopes to send, each with the write sequence that has to be on disk first."""
        return [(envelope, self._rests_on(envelope)) for envelope in self.raft.take_envelopes()]

    def _rests_on(self, envelope: raft_pb2.Envelope) -> int:
        """Nothing is promised before it is durable. Entries may leave at once: the leader's own
        copy counts separately, and followers answer when theirs is on disk.
        """
        kind = envelope.WhichOneof("body")
        if kind in _RESTS_ON_NOTHING_NEW:
            return 0
        return self._last_state_write if kind in _RESTS_ON_TERM else self._last_write

    def take_snapshots_wanted(self) -> list[SnapshotWanted]:
        return self.snapshots.take_wanted(self._applied_index)

    def status(self) -> GroupStatus:
        raft = self.raft
        return GroupStatus(
            group=self.id,
            replica=self.replica,
            leader=raft.leader,
            term=raft.term,
            leading=raft.role == LEADER,
            commit_index=raft.commit_index,
            last_index=self.journal.last_index,
        )
