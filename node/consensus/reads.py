"""ReadIndex: linearizable reads that need no log entry (Raft thesis section 6.4).

The leader records its commit index and asks the voters whether they are still in its term. A newer
leader would need a majority with a higher term, and any two majorities intersect. If a majority
confirms the term after the read arrived, no newer entry can have been committed before the read.
The protocol uses no clocks and no leases.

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
from mailraft.node.consensus.messages import ReadReady, ReadRefused, Token
from mailraft.node.consensus.raft import LEADER, Node, Raft, surroundings
from mailraft.node.consensus.replication import Followers

# The leader remembers this many requests per follower. A follower shares one request among all its
# readers.
REQUESTS_A_FOLLOWER_MAX = 8
ALL_ASKED_EVERY = 16  # Every sixteenth round queries all voters.


@dataclass(frozen=True, slots=True)
class _Reader:
    """A party that waits for a read index: a local caller's token, or a follower's request."""

    replica: ReplicaId
    number: int


@dataclass(slots=True)
class _Round:
    """One round of leadership confirmation, and the readers that wait for its result."""

    number: int
    term: int
    index: int
    voters: tuple[ReplicaId, ...]
    readers: list[_Reader]
    again_s: float  # The time at which all voters that have not replied are queried.
    confirmed: set[ReplicaId] = field(default_factory=set)


@dataclass(slots=True)
class _Asked:
    """A pending ReadIndex request that this follower has sent to its leader."""

    token: Token
    leader: ReplicaId
    asked_s: float


class Reads:
    def __init__(self, raft: Raft, followers: Followers) -> None:
        self._raft, self._settings, self._followers = raft, raft.settings, followers
        self.outcomes: list[ReadReady | ReadRefused] = []
        # The readers that arrived after the current round started.
        self._readers: list[_Reader] = []
        self._round: _Round | None = None
        self._round_number = 0
        # The voters that replied in the previous round, fastest first.
        self._quickest: list[Node] = []
        self._asked: dict[int, _Asked] = {}
        # Start at a random number, so that a late reply to an earlier process run is not mistaken
        # for a reply to this one.
        self._request = int(surroundings.random() * (1 << 52))

    @property
    def pending(self) -> bool:
        return bool(self._readers or self._round or self._asked)

    def due_s(self) -> float:
        """Return the time at which the current round queries the voters that have not replied."""
        return self._round.again_s if self._round is not None else math.inf

    # ---- requesting a read index -----------------------------------------------------------------

    def ask(self, token: Token) -> None:
        """Request a read index. The index, or a rejection, is later added to `outcomes`."""
        if self._raft.role == LEADER:
            self._readers.append(_Reader(self._raft.replica, token))
        elif self._raft.leader:
            self._request += 1
            self._asked[self._request] = _Asked(token, self._raft.leader, surroundings.now)
            self._send_request(self._raft.leader, self._request)
        else:
            self._refuse(token)

    def _send_request(self, leader: ReplicaId, request: int) -> None:
        self._raft.send(leader, read_index_request=raft_pb2.ReadIndexRequest(request=request))

    def on_request(self, sender: Node, request: raft_pb2.ReadIndexRequest) -> None:
        if self._raft.role != LEADER:
            self._answer_reader(_Reader(sender.id, request.request), 0)
            return
        reader = _Reader(sender.id, request.request)
        if reader in self._readers or (self._round is not None and reader in self._round.readers):
            return  # The follower repeated a request that is still pending.
        waiting = [known for known in self._readers if known.replica == sender.id]
        if len(waiting) >= REQUESTS_A_FOLLOWER_MAX:
            self._readers.remove(waiting[0])
        self._readers.append(reader)

    def on_reply(self, sender: Node, reply: raft_pb2.ReadIndexReply) -> None:
        asked = self._asked.get(reply.request)
        if asked is None or asked.leader != sender.id:
            return
        del self._asked[reply.request]
        if reply.index:
            self.outcomes.append(ReadReady(asked.token, self._raft.group, reply.index))
        else:
            self._refuse(asked.token)

    # ---- the confirmation round ------------------------------------------------------------------

    def on_confirm(self, sender: Node, message: raft_pb2.ConfirmLeader) -> None:
        """Confirm the sender's leadership; the caller has checked that the terms are equal.

        The reply is sent once the term is durable.
        """
        if self._raft.journal.amnesic:
            return  # It may have voted for a newer leader before it lost its disk.
        self._raft.send(sender.id, confirm_reply=raft_pb2.ConfirmReply(round=message.round))

    def on_confirm_reply(self, sender: Node, term: int, reply: raft_pb2.ConfirmReply) -> None:
        current = self._round
        if current is not None and reply.round == current.number and term == current.term:
            if not current.confirmed:
                self._quickest = []
            current.confirmed.add(sender.id)
            self._quickest.append(sender)

    def advance(self) -> None:
        """At the end of a step, complete or reject pending reads and start a round for the rest."""
        if self._raft.role != LEADER:
            self._refuse_readers()
            self._ask_leader_again()
            return
        if self._round is not None:
            self._finish_round(self._round)
        if self._round is None and self._readers and self._commit_is_of_own_term():
            self._round_number += 1
            readers, self._readers = self._readers, []
            self._round = _Round(
                self._round_number,
                self._raft.term,
                self._raft.commit_index,
                self._raft.configuration.voters,
                readers,
                surroundings.now + self._settings.read_patience_s,
            )
            self._ask(self._round, self._first_asked())
            self._finish_round(self._round)  # A single voter completes the round immediately.
        elif self._round is not None and surroundings.now >= self._round.again_s:
            self._round.again_s = surroundings.now + self._settings.heartbeat_s
            self._ask(self._round, self._raft.voters)

    def _commit_is_of_own_term(self) -> bool:
        """Return whether this leader has committed an entry in its current term.

        Until it has, older entries may be committed without the leader knowing it.
        """
        return self._raft.journal.term(self._raft.commit_index) == self._raft.term

    def _first_asked(self) -> Sequence[Node]:
        """Return the voters to query first: the fastest ones that complete a majority.

        Occasionally all voters are queried, because a slow voter may have become fast.
        """
        voters, heard = self._raft.voters, self._followers.heard()
        needed = (len(voters) + 1) // 2
        likely = [node for node in (*self._quickest, *voters) if node in heard and node in voters]
        first = list(dict.fromkeys(likely))[:needed]
        return first if len(first) == needed and self._round_number % ALL_ASKED_EVERY else voters

    def _ask(self, current: _Round, voters: Sequence[Node]) -> None:
        for node in voters:
            if node.id not in current.confirmed:
                self._raft.send(
                    node.id, confirm_leader=raft_pb2.ConfirmLeader(round=current.number)
                )

    def _finish_round(self, current: _Round) -> None:
        if current.term != self._raft.term or current.voters != self._raft.configuration.voters:
            # Leadership was lost and regained within one step, or the voters have changed.
            self._readers = current.readers + self._readers
            self._round = None
            return
        if self._raft.is_majority(current.confirmed | {self._raft.replica}):
            self._round = None
            for reader in current.readers:
                self._answer_reader(reader, current.index)

    def _answer_reader(self, reader: _Reader, index: int) -> None:
        if reader.replica != self._raft.replica:
            reply = raft_pb2.ReadIndexReply(request=reader.number, index=index)
            self._raft.send(reader.replica, read_index_reply=reply)
            if index:
                self._followers.hurry_commit(Node(reader.replica))
        elif index:
            self.outcomes.append(ReadReady(reader.number, self._raft.group, index))
        else:
            self._refuse(reader.number)

    # ---- rejections and retries ------------------------------------------------------------------

    def _refuse(self, token: Token) -> None:
        self.outcomes.append(ReadRefused(token, self._raft.group, self._raft.leader))

    def _refuse_readers(self) -> None:
        readers = self._readers
        if self._round is not None:
            readers, self._round = self._round.readers + readers, None
        self._readers = []
        for reader in readers:
            self._answer_reader(reader, 0)

    def _ask_leader_again(self) -> None:
        for request, asked in list(self._asked.items()):
            if asked.leader != self._raft.leader:
                del self._asked[request]
                self._refuse(asked.token)
            elif self._is_overdue(asked.asked_s):
                asked.asked_s = surroundings.now
                self._send_request(asked.leader, request)

    def _is_overdue(self, since_s: float) -> bool:
        return surroundings.now - since_s >= self._settings.heartbeat_s
