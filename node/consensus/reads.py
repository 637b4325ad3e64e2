"""ReadIndex: linearizable reads that need no log entry (Raft thesis section 6.4).

The leader records its commit index and asks the voters whether they are still in its term. A newer
leader would need a majority with a higher term, and any two majorities intersect. If a majority
confirms the term after the read arrived, no newer entry can have been committed before the read.
The protocol uses no clocks, unlike the leases of lease.py.

Only one confirmation round is in progress at a time, and reads that arrive during a round share the
next one. A follower requests the index from its leader, waits until it has applied that index, and
serves the read itself.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import ReplicaId
from mailraft.node.consensus.messages import ReadReady, ReadRejected, Token
from mailraft.node.consensus.raft import LEADER, Raft, RaftNode, environment
from mailraft.node.consensus.replication import ProgressTracker

# The leader remembers this many requests per follower. A follower shares one request among all its
# readers.
REQUESTS_PER_FOLLOWER_MAX = 8
QUERY_ALL_EVERY_ROUNDS = 16  # Every sixteenth round queries all voters.


@dataclass(frozen=True, slots=True)
class _WaitingReader:
    """A party that waits for a read index: a local caller's token, or a follower's request."""

    replica: ReplicaId
    number: int


@dataclass(slots=True)
class _ConfirmationRound:
    """One round of leadership confirmation, and the readers that wait for its result."""

    number: int
    term: int
    index: int
    voters: tuple[ReplicaId, ...]
    readers: list[_WaitingReader]
    retry_s: float  # The time at which all voters that have not replied are queried.
    confirmed: set[ReplicaId] = field(default_factory=set)


@dataclass(slots=True)
class _ForwardedRequest:
    """A pending ReadIndex request that this follower has sent to its leader."""

    token: Token
    leader: ReplicaId
    sent_s: float


class ReadIndexTracker:
    def __init__(self, raft: Raft, followers: ProgressTracker) -> None:
        self._raft, self._settings, self._followers = raft, raft.settings, followers
        self.outcomes: list[ReadReady | ReadRejected] = []
        # The readers that arrived after the current round started.
        self._readers: list[_WaitingReader] = []
        self._round: _ConfirmationRound | None = None
        self._round_number = 0
        # The voters that replied in the previous round, fastest first.
        self._fastest: list[RaftNode] = []
        self._forwarded: dict[int, _ForwardedRequest] = {}
        # Start at a random number, so that a late reply to an earlier process run is not mistaken
        # for a reply to this one.
        self._request = int(environment.random() * (1 << 52))

    @property
    def pending(self) -> bool:
        return bool(self._readers or self._round or self._forwarded)

    def next_retry_s(self) -> float:
        """Return the time at which the current round queries the voters that have not replied."""
        return self._round.retry_s if self._round is not None else math.inf

    # ---- requesting a read index -----------------------------------------------------------------

    def request_index(self, token: Token) -> None:
        """Request a read index. The index, or a rejection, is later added to `outcomes`."""
        if self._raft.is_witness:
            self._reject(token)
        elif self._raft.role == LEADER:
            self._readers.append(_WaitingReader(self._raft.replica, token))
        elif self._raft.leader:
            self._request += 1
            self._forwarded[self._request] = _ForwardedRequest(
                token, self._raft.leader, environment.now
            )
            self._send_request(self._raft.leader, self._request)
        else:
            self._reject(token)

    def _send_request(self, leader: ReplicaId, request: int) -> None:
        self._raft.send(leader, read_index_request=raft_pb2.ReadIndexRequest(request=request))

    def on_request(self, sender: RaftNode, request: raft_pb2.ReadIndexRequest) -> None:
        if self._raft.role != LEADER:
            self._reply_to_reader(_WaitingReader(sender.id, request.request), 0)
            return
        reader = _WaitingReader(sender.id, request.request)
        if reader in self._readers or (self._round is not None and reader in self._round.readers):
            return  # The follower repeated a request that is still pending.
        waiting = [
            waiting_reader
            for waiting_reader in self._readers
            if waiting_reader.replica == sender.id
        ]
        if len(waiting) >= REQUESTS_PER_FOLLOWER_MAX:
            self._readers.remove(waiting[0])
        self._readers.append(reader)

    def on_reply(self, sender: RaftNode, reply: raft_pb2.ReadIndexReply) -> None:
        forwarded = self._forwarded.get(reply.request)
        if forwarded is None or forwarded.leader != sender.id:
            return
        del self._forwarded[reply.request]
        if reply.index:
            self.outcomes.append(ReadReady(forwarded.token, self._raft.group, reply.index))
        else:
            self._reject(forwarded.token)

    # ---- the confirmation round ------------------------------------------------------------------

    def on_confirm(self, sender: RaftNode, message: raft_pb2.ConfirmLeader) -> None:
        """Confirm the sender's leadership; the caller has checked that the terms are equal.

        The reply is sent once the term is durable.
        """
        if self._raft.journal.rejoining:
            return  # It may have voted for a newer leader before it lost its disk.
        self._raft.send(sender.id, confirm_reply=raft_pb2.ConfirmReply(round=message.round))

    def on_confirm_reply(self, sender: RaftNode, term: int, reply: raft_pb2.ConfirmReply) -> None:
        current = self._round
        if current is not None and reply.round == current.number and term == current.term:
            if not current.confirmed:
                self._fastest = []
            current.confirmed.add(sender.id)
            self._fastest.append(sender)

    def advance(self) -> None:
        """At the end of a step, complete or reject pending reads and start a round for the rest."""
        if self._raft.role != LEADER:
            self._reject_readers()
            self._retry_forwarded()
            return
        if self._forwarded:
            self._adopt_forwarded()
        if self._round is not None:
            self._finish_round(self._round)
        if self._round is None and self._readers and self._has_committed_in_term():
            self._round_number += 1
            readers, self._readers = self._readers, []
            self._round = _ConfirmationRound(
                self._round_number,
                self._raft.term,
                self._raft.commit_index,
                self._raft.configuration.voters,
                readers,
                environment.now + self._settings.read_hedge_delay_s,
            )
            self._request_confirmation(self._round, self._choose_first_voters())
            self._finish_round(self._round)  # A single voter completes the round immediately.
        elif self._round is not None and environment.now >= self._round.retry_s:
            self._round.retry_s = environment.now + self._settings.heartbeat_s
            self._request_confirmation(self._round, self._raft.voters)

    def _has_committed_in_term(self) -> bool:
        """Return whether this leader has committed an entry in its current term.

        Until it has, older entries may be committed without the leader knowing it.
        """
        return self._raft.journal.term(self._raft.commit_index) == self._raft.term

    def _choose_first_voters(self) -> Sequence[RaftNode]:
        """Return the voters to query first: the fastest ones that complete a majority.

        Occasionally all voters are queried, because a slow voter may have become fast.
        """
        voters, active = self._raft.voters, self._followers.list_recently_active()
        needed = (len(voters) + 1) // 2
        likely = [node for node in (*self._fastest, *voters) if node in active and node in voters]
        first = list(dict.fromkeys(likely))[:needed]
        return (
            first
            if len(first) == needed and self._round_number % QUERY_ALL_EVERY_ROUNDS
            else voters
        )

    def _request_confirmation(
        self, current: _ConfirmationRound, voters: Sequence[RaftNode]
    ) -> None:
        for node in voters:
            if node.id not in current.confirmed:
                self._raft.send(
                    node.id, confirm_leader=raft_pb2.ConfirmLeader(round=current.number)
                )

    def _finish_round(self, current: _ConfirmationRound) -> None:
        if current.term != self._raft.term or current.voters != self._raft.configuration.voters:
            # Leadership was lost and regained within one step, or the voters have changed.
            self._readers = current.readers + self._readers
            self._round = None
            return
        if self._raft.is_majority(current.confirmed | {self._raft.replica}):
            self._round = None
            for reader in current.readers:
                self._reply_to_reader(reader, current.index)

    def _reply_to_reader(self, reader: _WaitingReader, index: int) -> None:
        if reader.replica != self._raft.replica:
            reply = raft_pb2.ReadIndexReply(request=reader.number, index=index)
            self._raft.send(reader.replica, read_index_reply=reply)
            if index:
                self._followers.expedite_commit(RaftNode(reader.replica))
        elif index:
            self.outcomes.append(ReadReady(reader.number, self._raft.group, index))
        else:
            self._reject(reader.number)

    # ---- rejections and retries ------------------------------------------------------------------

    def _reject(self, token: Token) -> None:
        self.outcomes.append(ReadRejected(token, self._raft.group, self._raft.leader))

    def _reject_readers(self) -> None:
        readers = self._readers
        if self._round is not None:
            readers, self._round = self._round.readers + readers, None
        self._readers = []
        for reader in readers:
            self._reply_to_reader(reader, 0)

    def _adopt_forwarded(self) -> None:
        """Take over the requests that this leader has sent to its predecessor.

        A sole voter is elected within one step, so no step without a leader has rejected them.
        """
        for forwarded in self._forwarded.values():
            self._readers.append(_WaitingReader(self._raft.replica, forwarded.token))
        self._forwarded.clear()

    def _retry_forwarded(self) -> None:
        for request, forwarded in list(self._forwarded.items()):
            if forwarded.leader != self._raft.leader:
                del self._forwarded[request]
                self._reject(forwarded.token)
            elif self._is_overdue(forwarded.sent_s):
                forwarded.sent_s = environment.now
                self._send_request(forwarded.leader, request)

    def _is_overdue(self, since_s: float) -> bool:
        return environment.now - since_s >= self._settings.heartbeat_s
