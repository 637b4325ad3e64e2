"""Elections: who may vote, how often, and when one is worth holding.

pysyncobj runs the election itself (its tick, its voting rule, its majority); this module decides
which messages reach it and adds the round before it: a replica asks who would vote for it before
its term rises, so that one that was cut off does not depose a healthy leader when it comes back
(PreVote, thesis section 9.6).
"""

from __future__ import annotations

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import ReplicaId
from mailraft.node.consensus.heartbeat import Peers
from mailraft.node.consensus.raft import CANDIDATE, FOLLOWER, LEADER, Node, Raft, surroundings

_AT_ONCE = -1.0  # a delay that has always passed


class Election:
    """Raft sections 5.2 and 5.4.1, thesis sections 3.10 (transfer) and 9.6 (PreVote)."""

    def __init__(self, raft: Raft, peers: Peers) -> None:
        self._raft, self._settings, self._peers = raft, raft.settings, peers
        self._votes: set[ReplicaId] = set()
        self._votes_term = -1
        self._pre_votes: set[ReplicaId] = set()
        self._favours: ReplicaId = 0  # whose pre-vote was the last given, or asked for
        self._favours_since_s = float("-inf")
        self._pre_vote_won = False
        self._asked_by_leader = False
        # When the leader was heard by a message of this group.
        self._heard_s = surroundings.now - self._settings.election_timeout_min_s
        self._lost_s = float("-inf")  # what is heard until then was said before the stream broke
        self.put_off()

    # ---- the time for one -----------------------------------------------------------------------

    def leader_heard_s(self) -> float:
        """When the leader last gave a sign of life; its heartbeats are for all its groups."""
        raft = self._raft
        if raft.leader_node is None:
            return self._heard_s
        beat_s = self._peers.heard_s(raft.group, raft.term, raft.leader)
        return max(self._heard_s, beat_s)

    def due_s(self) -> float:
        """The deadline, or later: each heartbeat since it was set puts the election off."""
        deadline_s, heard_s = self._raft.election_deadline, self.leader_heard_s()
        heard_since = heard_s > max(self._deadline_set_s, self._lost_s)
        if heard_since and not self._raft.transfer_in_progress:
            return max(deadline_s, heard_s + self._timeout_s)
        return deadline_s

    def put_off(self) -> None:
        self._timeout_s = self._raft.election_timeout_s()
        self.call_in(self._timeout_s)

    def call_in(self, delay_s: float) -> None:
        """Unless the leader is heard until then."""
        self._deadline_set_s = surroundings.now
        self._raft.election_deadline = surroundings.now + delay_s

    def on_leader_lost(self) -> None:
        """The stream to its node broke: a process that was killed says no more than that.

        One that lives is heard again within a heartbeat, and keeps its followers; so do those
        whose own streams hold, by refusing the pre-vote (thesis section 9.6).
        """
        if self._raft.role != FOLLOWER or self._raft.leader_node is None:
            return
        left_s = self.due_s() - surroundings.now
        self._lost_s = surroundings.now + self._settings.in_flight_s
        self.call_in(min(left_s, self._short_timeout_s()))

    def _short_timeout_s(self) -> float:
        low_s, high_s = self._settings.leader_lost_min_s, self._settings.leader_lost_max_s
        return low_s + (high_s - low_s) * surroundings.random()

    # ---- starting one ---------------------------------------------------------------------------

    def may_campaign(self) -> bool:
        """A voter, or one that is being removed: until that is committed its log may be needed
        to elect anyone (thesis section 4.2.2). None that may have forgotten, or is about to stop.
        """
        raft, journal = self._raft, self._raft.journal
        if journal.amnesic or raft.retiring:
            return False
        index = journal.configuration_index
        if raft.is_voter or index <= raft.commit_index:
            return raft.is_voter
        return raft.replica in journal.configuration_at(index - 1).voters

    def prepare(self) -> None:
        """Before a tick, in which pysyncobj holds an election once the deadline has passed: see
        whether there should be one, and ask for pre-votes first.
        """
        raft, due_s = self._raft, self.due_s()
        if not self.may_campaign():
            self.put_off()
        elif due_s >= surroundings.now or (raft.other_nodes and not raft.connected_nodes):
            raft.election_deadline = due_s
        elif not (self._pre_vote_won or self._asked_by_leader) and raft.other_nodes:
            self._ask_pre_votes()
        else:
            self._pre_vote_won = False

    def _ask_pre_votes(self) -> None:
        """Ask who would vote for this replica before the term rises."""
        self.put_off()
        self._raft.follow_nobody()
        self._pre_votes = {self._raft.replica}
        self._favour(self._raft.replica)
        for node in self._raft.voters:
            self._raft.send(node.id, request_vote=self._vote_request(pre_vote=True))

    def _vote_request(self, *, pre_vote: bool) -> raft_pb2.RequestVote:
        last_term, last_index = self._raft.journal.end
        return raft_pb2.RequestVote(
            last_log_index=last_index,
            last_log_term=last_term,
            pre_vote=pre_vote,
            transfer=self._asked_by_leader and not pre_vote,
        )

    def send_votes(self) -> None:
        """What pysyncobj has to say: it asks for votes, and gives them."""
        for node, message in sorted(self._raft.outbox.take(), key=lambda sent: int(sent[0].id)):
            match message["type"]:
                case "request_vote":
                    self._raft.send(node.id, request_vote=self._vote_request(pre_vote=False))
                case "response_vote":
                    self.heard_leader()  # a vote given puts the own election off
                    self._raft.send(node.id, vote_reply=raft_pb2.VoteReply(granted=True))
                case other:  # apply_command and its kin never leave a node: they are pickles
                    raise AssertionError(f"pysyncobj sends {other}")
        if self._raft.role != FOLLOWER:
            self._asked_by_leader = False

    def on_timeout_now(self, sender: Node, term: int) -> None:
        """Thesis section 3.10: the leader hands over; only its own word counts."""
        raft = self._raft
        able = not raft.journal.amnesic and not raft.retiring
        if term == raft.term and raft.leader_node == sender and able:
            raft.receive(sender, {"type": "timeout_now", "term": term})
            self.call_in(_AT_ONCE)
            self._asked_by_leader = True

    # ---- answering one --------------------------------------------------------------------------

    def on_request_vote(self, sender: Node, term: int, request: raft_pb2.RequestVote) -> None:
        raft = self._raft
        if raft.journal.amnesic:
            return  # it may have given this vote already
        if request.pre_vote:
            self._answer_pre_vote(sender, request)
            return
        if self._leader_is_alive() and not request.transfer and term > raft.term:
            return  # it won its pre-vote from others, or lost its reason since (thesis 4.2.3)
        if raft.voted_for == sender.id and term == raft.term and raft.role == FOLLOWER:
            # The first answer may have been lost; the same vote again is the same vote.
            raft.send(sender.id, vote_reply=raft_pb2.VoteReply(granted=True))
            return
        raft.receive(
            sender,
            {
                "type": "request_vote",
                "term": term,
                "last_log_index": request.last_log_index,
                "last_log_term": request.last_log_term,
            },
        )

    def _answer_pre_vote(self, sender: Node, request: raft_pb2.RequestVote) -> None:
        granted = (
            # Raft section 5.4.1: its log is at least as up to date as the own one.
            (request.last_log_term, request.last_log_index) >= self._raft.journal.end
            and not self._leader_is_alive()
            and not self._favours_another(sender, request)
            and not self._raft.disk_hung  # a vote could not be kept: better none is counted on
        )
        if granted:
            self._favour(sender.id)
            if not self._raft.transfer_in_progress:
                # An election of its own would take votes from the one that asked.
                left_s = self.due_s() - surroundings.now
                self.call_in(max(left_s, self._settings.leader_lost_max_s))
        reply = raft_pb2.VoteReply(granted=granted, pre_vote=True)
        self._raft.send(sender.id, vote_reply=reply)

    def _favours_another(self, sender: Node, request: raft_pb2.RequestVote) -> bool:
        """Two candidates at once share the votes: of equals, who asked first is to be elected, and
        of two that ask each other, the lower id.

        Only for a moment: one that asks and gets no answer must not be in the other's way.
        """
        own = self._raft.replica
        return (
            surroundings.now - self._favours_since_s < self._settings.heartbeat_s
            and self._favours not in (0, sender.id)
            and (self._favours != own or own < sender.id)
            and (request.last_log_term, request.last_log_index) == self._raft.journal.end
        )

    def _favour(self, candidate: ReplicaId) -> None:
        self._favours, self._favours_since_s = candidate, surroundings.now

    def _leader_is_alive(self) -> bool:
        if self._raft.role == LEADER:
            return True
        heard_s = self.leader_heard_s()
        lately = surroundings.now - heard_s < self._settings.election_timeout_min_s
        return heard_s > self._lost_s and lately

    # ---- counting -------------------------------------------------------------------------------

    def on_vote_reply(self, sender: Node, term: int, reply: raft_pb2.VoteReply) -> None:
        raft = self._raft
        if reply.pre_vote and term > raft.term:
            self.on_higher_term(term)
        if not reply.granted or raft.role == LEADER or sender not in raft.other_nodes:
            return
        if reply.pre_vote:
            if self._pre_votes and term <= raft.term:
                self._pre_votes.add(sender.id)
                if raft.is_majority(self._pre_votes):
                    self._pre_votes = set()
                    self._pre_vote_won = True
                    self.call_in(_AT_ONCE)
            return
        if raft.role != CANDIDATE or term != raft.term:
            return
        if self._votes_term != term:
            self._votes, self._votes_term = set(), term
        self._votes.add(sender.id)
        # pysyncobj counts answers, so one voter that answers twice would count twice. It hears of
        # them when they are of a majority of the voters.
        if raft.is_majority(self._votes | {raft.replica}):
            raft.win_election(sender)

    # ---- terms and leaders ----------------------------------------------------------------------

    def on_higher_term(self, term: int) -> None:
        """Raft section 5.1: whoever sees a higher term adopts it and follows."""
        self._raft.set_term(term, None)
        self._raft.follow_nobody()
        self._asked_by_leader = False

    def answer_lower_term(self, to: ReplicaId) -> None:
        """With the own term, which the envelope carries. Without an answer a leader of a lower
        term never steps down, and a node whose term rose alone never follows again (Raft 5.1).
        """
        self._raft.send(to, term_notice=raft_pb2.TermNotice())

    def heard_leader(self) -> None:
        """The leader of this term gave a sign of life: put the next election off."""
        self._heard_s = surroundings.now
        self._pre_votes.clear()
        if surroundings.now <= self._lost_s:
            self.call_in(self._short_timeout_s())
        elif not self._raft.transfer_in_progress:
            self.put_off()

    def keep_heard(self) -> None:
        """What was heard stays heard, although heartbeats will say something else from now on."""
        self._heard_s = self.leader_heard_s()

    def on_heartbeat(self, term: int, leader: ReplicaId) -> bool:
        """A heartbeat says who leads a term: in this very one there is one (Raft section 5.2).

        Whether this replica follows it now; if not, the next heartbeat says it again.
        """
        raft = self._raft
        if raft.term > term:
            self.answer_lower_term(leader)
        if raft.term != term or raft.role == LEADER:
            return False
        raft.follow(leader)
        self.heard_leader()
        return True
