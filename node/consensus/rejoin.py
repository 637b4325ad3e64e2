"""Lets a voter that may have lost its disk rejoin without breaking its earlier promises.

A node that starts on an empty data directory cannot distinguish a first start from a lost disk. If
it ran before, it may have voted in a term and acknowledged entries. Voting again in that term, or
forgetting those entries, can elect two leaders or lose mail. Every replica therefore starts in the
*rejoining* state. It accepts entries and snapshots, but it grants no vote or pre-vote, does not
campaign, and does not confirm a leader for reads. Its acknowledgements are marked, and the leader
does not count them. This module decides when that state ends.

Let R be the replica, n the number of voters, and m the size of a majority. R queries all other
voters, using a request number that is unique to this process run. Each voter replies once its term
is durable. A leader that receives the query also forgets what R has acknowledged to it, and from
then on drops messages that arrive on R's earlier connections. R waits until *all* other voters have
replied, all replies carry R's own configuration C, and R's term is at least as high as each of
theirs. Call R's term t. R then uses its vote in t for itself, unless its disk records one. One
of two conditions must hold.

A. *The logs of R and of all other voters are empty.* An entry that was committed with R's help was
stored on m disks, m - 1 of which belong to other voters. All of those are empty, so either no such
entry ever existed, or a majority of the disks is lost.

B. *Another voter, L, is the leader of term t; fewer than m voters (including R) are rejoining; L
has proven to R, in t, that R's log matches L's up to the index at which L's log ended when L
replied; and R has learned from L that C is committed.*

  1. Votes. Suppose that R voted for X in a term u. X was in term u when it requested the vote, so
     its reply carries a term of at least u (or X has crashed since, which ended its candidacy).
     Hence u <= t, and R votes only in terms above t.
   2. Terms. Suppose that R acknowledged anything to X, the leader of a term u. X was elected by m
      voters and fewer than m are rejoining, so a voter that remembers u has replied. Hence u <= t.
      The same argument applies if R itself was the leader of u.
   3. Entries of terms below t. If such an entry was committed before L was elected, with R among
      the m voters that stored it, then L has the entry, as in ordinary Raft. If R had already lost
      its disk at that election, R did not vote. The m voters that elected L are then among the n -
      1 others, of which m - 1 stored the entry. Since 2m - 1 > n - 1, the two sets intersect, and
      again L has the entry. Each further rejoining voter subtracts the same number from both sides.
      A delayed acknowledgement cannot commit such an entry later: m voters are in term t, and a
      leader that counted the acknowledgement would need one of them.
   4. Entries of term t. R acknowledged these entries to L, whose log only grows during t. They
      therefore lie at or below the index at which L's log ended.
   5. Configuration changes. The membership may have changed since R lost its disk, by one voter at
      a time. Until now R is equivalent to a voter that crashed at that moment: it has promised
      nothing since, and no leader counts it. Raft's own argument therefore holds (thesis section
      4.1): any leader elected in a term u > t, whether R voted for it or followed it, has
      everything that was committed in t or earlier, including C. Its electors were a majority of C,
      or of a later configuration, and one of them remembers u and has replied. If C were not
      committed, the electors could be a majority of the configuration before C, which R does not
      query. With an even number of voters the argument has a gap: a change may add one more voter,
      and the electors may be half of C plus that voter. If C was appended after R was created, C
      must therefore have an odd number of voters.
   6. Conclusion. R stores every entry that was or can be committed with its earlier help, and it
      knows a term that is at least as high as every term in which it made a promise. R again
      satisfies Raft's assumptions about a voter.

The protocol has costs. The first start of a group needs all voters to be up once, and so does
recovery from a lost disk. A group of two with one lost disk stays without a leader, which is
correct because the other voter may not have every entry. If a majority of the disks is lost, no
leader is elected any more. A learner stays in the rejoining state, because the argument covers only
voters, and a leader never promotes a rejoining learner. Such a learner is removed and added again
with a new incarnation.

A replica that was quarantined, because it was corrupt or had diverged from its peers, restarts in
the same way but knows that it once held data (`Journal.lost`). Its log never counts as empty, so
condition A cannot hold while the data is merely quarantined.
"""

from __future__ import annotations

from dataclasses import dataclass

from mailraft.internal.v1 import raft_pb2
from mailraft.node.consensus.raft import LEADER, Raft, RaftNode, environment
from mailraft.node.consensus.replication import AppendReceiver, ProgressTracker
from mailraft.node.consensus.round_pacing import REJOIN_QUERY_S, RoundQueue, RoundTurn


@dataclass(frozen=True, slots=True)
class _RecallResponse:
    term: int
    reply: raft_pb2.RecallReply


class Rejoin:
    def __init__(
        self, raft: Raft, appends: AppendReceiver, followers: ProgressTracker, rounds: RoundQueue
    ) -> None:
        self._turn = RoundTurn(rounds, REJOIN_QUERY_S)
        self._raft, self._appends, self._followers = raft, appends, followers
        # The request number is unique to this process run, because a reply to an earlier run proves
        # nothing.
        self._initial_configuration_version = raft.configuration.version
        self._request = int(environment.random() * (1 << 52)) + 1
        self._responses: dict[RaftNode, _RecallResponse] = {}
        self._catch_up_target: tuple[RaftNode, int, int] | None = (
            None  # The leader, its term and its last index.
        )
        # The last request that this leader has answered, by sender.
        self._last_request_by_sender: dict[RaftNode, int] = {}
        self._last_queried_leader: RaftNode | None = None
        self.next_query_s = float("-inf")  # The time at which the query is sent again.

    # ---- the rejoining replica -------------------------------------------------------------------

    def advance(self) -> None:
        """End rejoining if the replies are sufficient; otherwise resend the query when it is
        time.
        """
        raft = self._raft
        if not raft.journal.rejoining:
            return
        if self._can_finish():
            # The replica may have voted in this term or an earlier one, so it uses up this term's
            # vote on itself. An old copy of its disk may still have the real vote, which must stay.
            raft.set_term(raft.term, raft.voted_for or raft.replica)
            raft.journal.end_rejoin()
            # The leader learns that rejoining has ended from an acknowledgement, but an idle leader
            # requests none, so send one now.
            proven = self._appends.get_proven_index(raft.term)
            if proven and raft.leader_node is not None:
                self._appends.acknowledge(raft.leader_node, proven)
        elif environment.now >= self.next_query_s or self._has_new_unlisted_leader():
            self._last_queried_leader = raft.leader_node
            wait_s = self._turn.request(environment.now)
            self.next_query_s = environment.now + (wait_s or raft.settings.heartbeat_s)
            for node in () if wait_s else self._list_queried():
                request = raft_pb2.RecallRequest(request=self._request)
                raft.send(node.id, recall_request=request)

    def _has_new_unlisted_leader(self) -> bool:
        leader = self._raft.leader_node
        return leader not in (None, self._last_queried_leader, *self._raft.voters)

    def _list_queried(self) -> tuple[RaftNode, ...]:
        """Return the other voters, and a leader that an outdated configuration does not list.

        That leader would otherwise rely on the lost acknowledgements, and never send the log again.
        """
        leader = self._raft.leader_node
        if leader is None or leader in self._raft.voters:
            return self._raft.voters
        return (*self._raft.voters, leader)

    def on_reply(self, sender: RaftNode, term: int, reply: raft_pb2.RecallReply) -> None:
        if self._raft.journal.rejoining and reply.request == self._request:
            self._responses[sender] = _RecallResponse(term, reply)

    def _can_finish(self) -> bool:
        raft = self._raft
        if not raft.is_voter:
            return False  # A learner cannot finish rejoining; it needs a new incarnation.
        changed = raft.configuration.version != self._initial_configuration_version
        if changed and not len(raft.configuration.voters) % 2:
            return False
        responses = [self._responses[node] for node in raft.voters if node in self._responses]
        if len(responses) < len(raft.voters) or any(
            response.reply.configuration_version != raft.configuration.version
            or response.term > raft.term
            for response in responses
        ):
            return False
        if all(response.reply.empty for response in responses):
            return raft.journal.is_pristine
        rejoining = {
            raft.replica,
            *(node for node in raft.voters if self._responses[node].reply.amnesic),
        }
        return (
            not raft.is_majority(rejoining)
            and raft.journal.configuration_index <= raft.commit_index
            and self._has_leader_log()
        )

    def _has_leader_log(self) -> bool:
        raft, target = self._raft, self._catch_up_target
        if target is None or target[1] != raft.term:
            # The leader's first reply fixes the target. That reply is already newer than the query,
            # so later replies need not raise the target.
            leading = [
                (node, response.term, response.reply.last_index)
                for node, response in self._responses.items()
                if response.reply.leading and response.term == raft.term
            ]
            target = self._catch_up_target = leading[0] if leading else None
        if target is None:
            return False
        leader, term, last_index = target
        return raft.leader_node == leader and self._appends.get_proven_index(term) >= last_index

    # ---- the voters that it queries --------------------------------------------------------------

    def on_request(self, sender: RaftNode, request: raft_pb2.RecallRequest) -> None:
        raft = self._raft
        if raft.role == LEADER and self._last_request_by_sender.get(sender) != request.request:
            # Acknowledgements from before the sender's restart no longer count.
            self._last_request_by_sender[sender] = request.request
            self._followers.forget_acknowledged(sender)
        raft.send(
            sender.id,
            recall_reply=raft_pb2.RecallReply(
                request=request.request,
                leading=raft.role == LEADER,
                last_index=raft.journal.last_index,
                empty=raft.journal.is_pristine,
                amnesic=raft.journal.rejoining,
                configuration_version=raft.configuration.version,
            ),
        )
