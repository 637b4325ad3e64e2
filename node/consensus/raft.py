"""One replica's Raft state in pysyncobj 0.3.17, exposed under the paper's names (figure 2).

pysyncobj provides elections and terms, the voting rule, the sequence of a tick, the log and the
command queue. Its sockets, threads, files and use of pickle are disabled. The other modules of this
package decide which messages reach it, and correct its defects.

All private pysyncobj names that mailraft reads or overrides are listed in `Raft` and REPLACED.
test_pysyncobj.py checks them against the installed version, so that an incompatible upgrade fails
visibly.

To upgrade pysyncobj:

1. Read the whole diff of syncobj.py between the two versions.
2. Run test_pysyncobj.py, test_corrections.py, `make sim SEEDS=2000` and `make mutants`.
3. If a defect has been fixed upstream, remove its correction and its item in __init__.py.
4. Update PYSYNCOBJ_VERSION and pyproject.toml.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from operator import attrgetter
from random import Random
from typing import TYPE_CHECKING, Any, NoReturn, overload

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, syncobj  # noqa: TID251
from pysyncobj.node import Node as PysyncobjNode  # noqa: TID251
from pysyncobj.transport import Transport  # noqa: TID251

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import Configuration, Entry, GroupId, ReplicaId, is_witness
from mailraft.node.consensus.journal import EntryDraft, Journal
from mailraft.node.consensus.settings import RaftSettings

PYSYNCOBJ_VERSION = "0.3.17"

FOLLOWER, CANDIDATE, LEADER = 0, 1, 2

# The methods of SyncObj that Raft overrides or wraps. Each override explains why.
REPLACED = (
    "_SyncObj__applyLogEntries",
    "_SyncObj__doApplyCommand",
    "_SyncObj__generateRaftTimeout",
    "_SyncObj__sendAppendEntries",
    "_SyncObj__sendNextNodeIdx",
    "_SyncObj__tryLogCompaction",
)

# An election needs one flush on the candidate and one on the voter, and each of them may have to
# wait for a flush in progress.
FLUSHES_PER_ELECTION = 4
NORMAL_FLUSH_S = 0.05  # The configured timeouts already allow for flushes of this duration.


class Environment:
    """The clock and the random number generator of the host that is currently running a step.

    pysyncobj reads both from module globals. One process can run many hosts, as the simulator does,
    so each host sets these values before it runs a step.
    """

    def __init__(self) -> None:
        self.now = 0.0
        self.rng = Random(0)
        self.flush_s = 0.0  # The recent time from a write until it is durable.

    def enter(self, now: float, rng: Random, flush_s: float = 0.0) -> None:
        self.now, self.rng, self.flush_s = now, rng, flush_s

    def monotonic(self) -> float:
        return self.now

    def random(self) -> float:  # pysyncobj calls random.random().
        return self.rng.random()


environment = Environment()


class _NoPickle:
    """Replaces the pickle module in pysyncobj, so that no external data is ever unpickled."""

    @staticmethod
    def loads(*_: object) -> NoReturn:
        raise RuntimeError("pysyncobj tried to use pickle, which mailraft disables")

    dumps = loads


class _NoPoller:
    """A no-op replacement for the socket poller that pysyncobj calls at the end of each tick."""

    def poll(self, _timeout: float) -> None:
        return


# Module globals are pysyncobj's only extension point for these, so they are replaced once, at
# import time.
syncobj.monotonicTime = environment.monotonic
syncobj.random = environment
syncobj.pickle = _NoPickle
syncobj.PIPE_NOTIFIER_ENABLED = False  # It would leak two file descriptors per group.
syncobj.createPoller = lambda _type: _NoPoller()
syncobj.createJournal = lambda journal: journal  # conf.journalFile holds the journal object itself.


class PrivateAttribute[T](property):
    """A property that exposes a private attribute of SyncObj under a readable name.

    The getter is an attrgetter, so a read executes no Python code. One step makes hundreds of
    reads.
    """

    def __init__(self, name: str) -> None:
        self.mangled = f"_SyncObj__{name}"
        super().__init__(attrgetter(self.mangled), self._store)

    def _store(self, obj: object, value: T) -> None:
        setattr(obj, self.mangled, value)

    if TYPE_CHECKING:

        @overload  # type: ignore[override]  # a property of T
        def __get__(self, obj: None, owner: type) -> PrivateAttribute[T]: ...
        @overload
        def __get__(self, obj: object, owner: type) -> T: ...
        def __get__(self, obj: object | None, owner: type) -> PrivateAttribute[T] | T: ...

        def __set__(self, obj: object, value: T) -> None: ...


class RaftNode(int, PysyncobjNode):  # type: ignore[misc]  # pysyncobj has no types
    """A replica id in the form of the node object that pysyncobj expects.

    The class derives from int because one step hashes dozens of nodes, and pysyncobj implements its
    own hash in Python.
    """

    id = int.real  # Overrides the `id` property of pysyncobj's Node.

    def __init__(self, replica: ReplicaId) -> None:
        """Do nothing, because the integer value is the only state."""


class RaftOutbox(Transport):  # type: ignore[misc]  # pysyncobj has no types
    """A pysyncobj transport that buffers outgoing messages until the caller collects them."""

    def __init__(self) -> None:
        super().__init__(None, None, None)
        self.messages: list[tuple[RaftNode, dict[str, Any]]] = []

    def send(self, node: RaftNode, message: dict[str, Any]) -> bool:
        self.messages.append((node, message))
        return True

    def destroy(self) -> None:
        self.messages.clear()

    def take(self) -> list[tuple[RaftNode, dict[str, Any]]]:
        taken, self.messages = self.messages, []
        return taken


class Raft(SyncObj):  # type: ignore[misc]  # pysyncobj has no types
    """The Raft state that all components of a replica share.

    It consists of the replica's ids, log, configuration, term and role, the leader's knowledge of
    the other logs, and the outgoing Raft messages.
    """

    term: PrivateAttribute[int] = PrivateAttribute("raftCurrentTerm")
    voted_for: PrivateAttribute[int | None] = PrivateAttribute("votedForNodeId")
    role: PrivateAttribute[int] = PrivateAttribute("raftState")
    leader_node: PrivateAttribute[RaftNode | None] = PrivateAttribute("raftLeader")
    commit_index: PrivateAttribute[int] = PrivateAttribute("raftCommitIndex")
    # The last index that pysyncobj has released to be applied.
    released_index: PrivateAttribute[int] = PrivateAttribute("raftLastApplied")
    next_index: PrivateAttribute[dict[RaftNode, int]] = PrivateAttribute("raftNextIndex")
    match_index: PrivateAttribute[dict[RaftNode, int]] = PrivateAttribute("raftMatchIndex")
    last_response: PrivateAttribute[dict[RaftNode, float]] = PrivateAttribute("lastResponseTime")
    election_deadline: PrivateAttribute[float] = PrivateAttribute("raftElectionDeadline")
    append_deadline: PrivateAttribute[float] = PrivateAttribute("newAppendEntriesTime")
    transfer_in_progress: PrivateAttribute[bool] = PrivateAttribute("transferInProgress")
    # The other voters.
    other_nodes: PrivateAttribute[set[RaftNode]] = PrivateAttribute("otherNodes")
    connected_nodes: PrivateAttribute[set[RaftNode]] = PrivateAttribute("connectedNodes")
    votes_count: PrivateAttribute[int] = PrivateAttribute("votesCount")
    awaited_commits: PrivateAttribute[dict[int, list[Any]]] = PrivateAttribute(
        "commandsWaitingCommit"
    )

    def __init__(
        self, group: GroupId, replica: ReplicaId, journal: Journal, settings: RaftSettings
    ) -> None:
        self.group, self.replica = group, replica
        self.journal, self.settings = journal, settings
        self.outbox = RaftOutbox()
        self.envelopes: list[raft_pb2.Envelope] = []
        self.append_pending = False  # Set when appends should be sent at the end of this step.
        # The rejoining followers, which may have forgotten what they acknowledged (see rejoin.py).
        self.rejoining_followers: set[RaftNode] = set()
        # Whether this node's disk is hung, and whether the node is shutting down.
        self.disk_hung = self.shutting_down = False
        self.is_witness = is_witness(replica)
        # On a witness: the highest index that a leader has found on every full voter.
        self.replicated_index = 0
        self._accepted = False
        super().__init__(
            RaftNode(replica),
            [],
            SyncObjConf(
                autoTick=False,  # The host drives the ticks, so no thread per group is needed.
                appendEntriesUseBatch=False,  # True would delay appends until the next heartbeat.
                journalFile=journal,
                raftMinTimeout=settings.election_timeout_min_s,
                raftMaxTimeout=settings.election_timeout_max_s,
                appendEntriesPeriod=settings.heartbeat_s,
                # A leader that has no contact with a quorum for an election timeout steps down
                # (thesis section 6.2). pysyncobj's default is 30 seconds.
                leaderFallbackTimeout=settings.election_timeout_min_s,
                connectionTimeout=settings.election_timeout_max_s,
                commandsWaitLeader=False,
                commandsQueueSize=0,  # The caller limits the queue by proposing one entry per step.
                tcp_keepalive=None,
            ),
            transport=self.outbox,
        )
        self.set_members(journal.configuration)
        # Applied entries are known to be committed, and must not be applied again after a restart.
        self.released_index = self.commit_index

    def __dir__(self) -> list[str]:
        # SyncObj searches dir(self) for @replicated methods, which would evaluate every property.
        return []

    def change_settings(self, settings: RaftSettings) -> None:
        """Replace the settings, including the timeouts that pysyncobj has copied."""
        self.settings = settings
        self.conf.raftMinTimeout = settings.election_timeout_min_s
        self.conf.raftMaxTimeout = settings.election_timeout_max_s
        self._update_step_down_timeout()

    @property
    def step_down_timeout_s(self) -> float:
        """The time after which a leader without responses from a majority steps down."""
        return float(self.conf.leaderFallbackTimeout)

    def _update_step_down_timeout(self) -> None:
        """Add the grace period while open streams suggest that a silent majority has paused."""
        timeout_s = self.settings.election_timeout_min_s
        if self.is_majority({self.replica, *self.connected_nodes}):
            timeout_s += self.settings.silence_grace_s
        self.conf.leaderFallbackTimeout = timeout_s

    # ---- members ---------------------------------------------------------------------------------

    def set_members(self, configuration: Configuration) -> None:
        self.configuration = configuration
        self.is_voter = self.replica in configuration.voters
        self.other_nodes = {
            RaftNode(voter) for voter in configuration.voters if voter != self.replica
        }
        learners = {
            RaftNode(learner) for learner in configuration.learners if learner != self.replica
        }
        # `voters` holds the other voters, and `peers` all other members. Both are sorted so that
        # every process iterates over them in the same order.
        self.voters = tuple(sorted(self.other_nodes))
        self.peers = tuple(sorted(self.other_nodes | learners))
        self.witnesses = frozenset(node for node in self.peers if is_witness(node))
        self._update_step_down_timeout()

    def mark_connected(self, node: RaftNode) -> None:
        """Record that messages can be sent to a peer."""
        self.connected_nodes.add(node)
        self._update_step_down_timeout()

    def mark_disconnected(self, node: RaftNode) -> None:
        """Record that messages cannot be sent to a peer."""
        self.connected_nodes.discard(node)
        self._update_step_down_timeout()

    def reset_indexes(self, node: RaftNode) -> None:
        """Set a follower's next index and match index to their initial values (Raft figure 2)."""
        self.next_index[node] = self.journal.last_index + 1
        self.match_index[node] = 0

    def track_follower(self, node: RaftNode) -> None:
        """Start tracking a follower whose log is still unknown to this leader."""
        self.reset_indexes(node)
        self.last_response[node] = environment.now

    def untrack_follower(self, node: RaftNode) -> None:
        """Stop tracking a follower that has left the configuration."""
        self.mark_disconnected(node)
        for by_node in (self.next_index, self.match_index, self.last_response):
            by_node.pop(node, None)

    def is_majority(self, replicas: Set[ReplicaId]) -> bool:
        """Return whether `replicas` includes more than half of the voters.

        Non-voters are ignored.
        """
        voters = self.configuration.voters
        return 2 * sum(voter in replicas for voter in voters) > len(voters)

    # ---- terms and roles -------------------------------------------------------------------------

    @property
    def leader(self) -> ReplicaId:
        """The replica id of the current leader, which may be this replica, or 0 if it is
        unknown.
        """
        node = self.leader_node
        return int(node.id) if node is not None else 0

    def set_term(self, term: int, voted_for: int | None) -> None:
        self._SyncObj__setCurrentTerm(term, voted_for)

    def step_down(self) -> None:
        """Become a follower that does not know the current leader."""
        self.role, self.leader_node = FOLLOWER, None

    def follow(self, leader: ReplicaId) -> None:
        """Become a follower of `leader` in the current term."""
        self.role, self.leader_node = FOLLOWER, RaftNode(leader)

    def abandon_candidacy(self) -> None:
        """Become a follower without changing which replica is known as the leader."""
        self.role = FOLLOWER

    def win_election(self, last_voter: RaftNode) -> None:
        """Make this candidate the leader, once the caller has counted a majority of the votes."""
        self.votes_count = len(self.other_nodes) + 1
        self.receive(last_voter, {"type": "response_vote", "term": self.term})

    def election_timeout_s(self) -> float:
        """Return a randomized election timeout (Raft section 5.2)."""
        return self._SyncObj__generateRaftTimeout()

    def _SyncObj__generateRaftTimeout(self) -> float:  # noqa: N802  # the name pysyncobj calls
        """Return a randomized election timeout, extended if the disk has recently been slow.

        A vote counts only when it is durable on both the candidate and the voter. An election
        therefore takes several flushes, and the timeout must be longer than that (Raft section
        5.6). A witness waits until the timeouts of all full voters have expired.
        """
        timeout: float = super()._SyncObj__generateRaftTimeout()
        if self.is_witness:
            timeout += self.settings.election_timeout_max_s - self.settings.election_timeout_min_s
        return timeout + FLUSHES_PER_ELECTION * max(0.0, environment.flush_s - NORMAL_FLUSH_S)

    # ---- messages --------------------------------------------------------------------------------

    def send(self, to: ReplicaId, **body: Any) -> raft_pb2.Envelope:
        """Queue a Raft message for the replica `to`, and return its Envelope.

        `body` sets one field of Envelope.body. Without it, the caller fills in the returned
        envelope.
        """
        envelope = raft_pb2.Envelope(
            group=self.group, from_replica=self.replica, to_replica=to, term=self.term, **body
        )
        self.envelopes.append(envelope)
        return envelope

    def take_envelopes(self) -> list[raft_pb2.Envelope]:
        """Return the queued outgoing Raft messages and clear the queue."""
        taken, self.envelopes = self.envelopes, []
        return taken

    def receive(self, sender: RaftNode, message: dict[str, Any]) -> None:
        """Pass a message to pysyncobj, in pysyncobj's dictionary format."""
        self._SyncObj__onMessageReceived(sender, message)

    def receive_entries(
        self,
        leader: RaftNode,
        term: int,
        *,
        previous: tuple[int, int],
        entries: Sequence[Entry],
        commit_index: int,
    ) -> bool:
        """Pass entries to pysyncobj, and return whether the log contains `previous` (index, term).

        If it does, the entries replace everything after `previous`. pysyncobj truncates without
        comparing terms, so the caller must omit the entries that the log already has.
        """
        self.receive(
            leader,
            {
                "type": "append_entries",
                "term": term,
                "commit_index": commit_index,
                "prevLogIdx": previous[0],
                "prevLogTerm": previous[1],
                "entries": [(entry, entry.index, entry.term) for entry in entries],
            },
        )
        return self._accepted

    def _SyncObj__sendNextNodeIdx(  # noqa: N802
        self,
        _node: RaftNode,
        reset: bool = False,
        nextNodeIdx: int | None = None,  # noqa: N803  # pysyncobj's name
        success: bool = False,
    ) -> None:
        """Record whether pysyncobj accepted an append, instead of sending its reply.

        pysyncobj would reply with the current end of its log. `AppendReceiver` instead replies with
        the index up to which the message proves that the logs match.
        """
        self._accepted = success

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        """Defer sending appends to the end of the step; pysyncobj would send after each command."""
        self.append_deadline = environment.now + self.settings.heartbeat_s
        self.append_pending = True

    # ---- entries ---------------------------------------------------------------------------------

    def append(self, draft: EntryDraft, on_discarded: Callable[[], None] | None = None) -> int:
        """Append one entry to the leader's log, and return its index.

        `on_discarded` is called if a different entry is committed at that index.
        """

        def on_result(_result: object, reason: int) -> None:
            if reason == FAIL_REASON.DISCARDED and on_discarded is not None:
                on_discarded()

        self._applyCommand(draft, on_result)
        self._checkCommandsToApply()
        return self.journal.last_index

    def skip_applied(self, index: int) -> None:
        """Record that an installed snapshot contains every entry up to `index`."""
        self.released_index = index
        # The snapshot does not reveal whether these proposals were committed or replaced.
        for covered in [each for each in self.awaited_commits if each <= index]:
            del self.awaited_commits[covered]

    def tick(self) -> None:
        """Run one pysyncobj tick, which may campaign, commit, step down or release entries."""
        self._commit_before_tick, self._led_before_tick = self.commit_index, self.role == LEADER
        if self.role != LEADER and environment.now <= self.election_deadline:
            # Until its election deadline, the tick of such a replica only releases entries.
            self._SyncObj__applyLogEntries()
            return
        if self.is_witness and self._led_before_tick:
            # pysyncobj would read the term of every uncommitted entry in each tick, and after a
            # restart that is a witness's whole log. The commit index is recomputed within the tick.
            self.commit_index = self.journal.last_index
        self.doTick(0.0)

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802
        """Correct the commit index between pysyncobj's commit rule and its apply loop.

        pysyncobj counts the leader's own log before it is durable. This method recomputes the
        commit index from durable copies only, even if the leader has stepped down in this tick.
        """
        if self.role == LEADER or self._led_before_tick:
            index = self.quorum_index()
            if index > self._commit_before_tick and self.journal.term(index) == self.term:
                # Only an entry of the current term is committed directly (Raft section 5.4.2).
                self.commit_index = index
            else:
                self.commit_index = self._commit_before_tick
        if self.is_witness:
            return False  # A witness releases no entries to be applied.
        more: bool = super()._SyncObj__applyLogEntries()
        return more

    def quorum_index(self) -> int:
        """Return the highest log index that is durable on a majority of voters (Raft section 5.3).

        The index is computed from the leader's own durable index and the match indexes of the other
        voters.
        """
        indexes = [0 if n in self.rejoining_followers else self.match_index[n] for n in self.voters]
        if self.is_voter:  # A leader that is being removed does not count itself.
            indexes.append(self.journal.durable_index)
        if not indexes:
            return 0  # A group without voters never commits anything.
        indexes.sort()
        return indexes[(len(indexes) - 1) // 2]

    def compute_replicated_index(self) -> int:
        """Return the highest committed index that this leader knows to be on every full voter."""
        indexes = [self.get_durable_index(voter) for voter in self.list_full_voters()]
        return min(self.commit_index, *indexes)

    def list_full_voters(self) -> list[ReplicaId]:
        return [voter for voter in self.configuration.voters if not is_witness(voter)]

    def get_durable_index(self, member: ReplicaId) -> int:
        """Return the index up to which this leader may count on a member's copy of the log."""
        if member == self.replica:
            return self.journal.durable_index
        node = RaftNode(member)
        return 0 if node in self.rejoining_followers else self.match_index[node]

    def _SyncObj__doApplyCommand(self, index: int) -> int:  # noqa: N802
        """Return the entry's index instead of applying the entry.

        The runtime applies entries itself, so that an exception stops the replica. pysyncobj would
        continue with the next entry.
        """
        return index

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        """Disable pysyncobj's dumps: the state is on disk, and `Snapshots` compacts the log."""
