"""One replica's Raft state as pysyncobj 0.3.17 keeps it, under the names of the paper (figure 2).

pysyncobj runs elections and terms, the voting rule, the order of a tick, the log and the command
queue. What surrounded it is taken away: sockets, threads, files, pickle. The other modules decide
which messages reach it, and correct what it gets wrong.

Private names that mailraft reads or replaces are listed once, in `Raft` and REPLACED;
tests/unit/node/consensus/test_pysyncobj.py holds them against the installed version, so that an upgrade
fails loudly.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from operator import attrgetter
from random import Random
from typing import TYPE_CHECKING, Any, Generic, NoReturn, TypeVar, overload

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, syncobj  # noqa: TID251
from pysyncobj.node import Node as PysyncobjNode  # noqa: TID251
from pysyncobj.transport import Transport  # noqa: TID251

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import Configuration, Entry, GroupId, ReplicaId
from mailraft.node.consensus.journal import Draft, Journal
from mailraft.node.consensus.settings import Settings

PYSYNCOBJ_VERSION = "0.3.17"

FOLLOWER, CANDIDATE, LEADER = 0, 1, 2

# Methods of SyncObj that Raft replaces or wraps (each says why where it does).
REPLACED = (
    "_SyncObj__applyLogEntries",
    "_SyncObj__doApplyCommand",
    "_SyncObj__generateRaftTimeout",
    "_SyncObj__sendAppendEntries",
    "_SyncObj__sendNextNodeIdx",
    "_SyncObj__tryLogCompaction",
)

# An election takes a flush at the candidate and one at the voter, each behind one under way.
FLUSHES_PER_ELECTION = 4
USUAL_FLUSH_S = 0.05  # up to here the settings' timeouts have room enough


class Surroundings:
    """Time and chance of the host whose turn it is: pysyncobj reads both from module globals.

    One process may run many hosts (the simulator does); each sets these before it steps.
    """

    def __init__(self) -> None:
        self.now = 0.0
        self.chance = Random(0)
        self.flush_s = 0.0  # how long a write took lately until it was durable

    def enter(self, now: float, chance: Random, flush_s: float = 0.0) -> None:
        self.now, self.chance, self.flush_s = now, chance, flush_s

    def monotonic(self) -> float:
        return self.now

    def random(self) -> float:  # pysyncobj calls random.random()
        return self.chance.random()


surroundings = Surroundings()


class _NoPickle:
    """Stands where pysyncobj would reach for pickle: nothing from a socket or a disk gets there."""

    @staticmethod
    def loads(*_: object) -> NoReturn:
        raise RuntimeError("unpickling is not part of mailraft")

    dumps = loads


class _NoPoller:
    """pysyncobj polls its own sockets at the end of a tick; there are none."""

    def poll(self, _timeout: float) -> None:
        return


# Replaced once, at import: module globals are the only seam pysyncobj offers for these.
syncobj.monotonicTime = surroundings.monotonic
syncobj.random = surroundings
syncobj.pickle = _NoPickle
syncobj.PIPE_NOTIFIER_ENABLED = False  # two descriptors a group, never closed
syncobj.createPoller = lambda _type: _NoPoller()
syncobj.createJournal = lambda journal: journal  # conf.journalFile is the journal object

T = TypeVar("T")


class Private(property, Generic[T]):
    """A private attribute of SyncObj under a readable name.

    A property around an attrgetter, so that reading one runs no Python: a turn reads hundreds.
    """

    def __init__(self, name: str) -> None:
        self.mangled = f"_SyncObj__{name}"
        super().__init__(attrgetter(self.mangled), self._store)

    def _store(self, obj: object, value: T) -> None:
        setattr(obj, self.mangled, value)

    if TYPE_CHECKING:

        @overload  # type: ignore[override]  # a property of T
        def __get__(self, obj: None, owner: type) -> Private[T]: ...
        @overload
        def __get__(self, obj: object, owner: type) -> T: ...
        def __get__(self, obj: object | None, owner: type) -> Private[T] | T: ...

        def __set__(self, obj: object, value: T) -> None: ...


class Node(int, PysyncobjNode):  # type: ignore[misc]  # pysyncobj has no types
    """A replica by its id, as pysyncobj wants it. A number itself: a turn looks up dozens by their
    hash, which is Python in pysyncobj's.
    """

    id = int.real  # the property of pysyncobj's

    def __init__(self, replica: ReplicaId) -> None:
        """The number is all there is."""


class Outbox(Transport):  # type: ignore[misc]  # pysyncobj has no types
    """The transport of a replica: keeps what pysyncobj sends until it is taken."""

    def __init__(self) -> None:
        super().__init__(None, None, None)
        self.messages: list[tuple[Node, dict[str, Any]]] = []

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        self.messages.append((node, message))
        return True

    def destroy(self) -> None:
        self.messages.clear()

    def take(self) -> list[tuple[Node, dict[str, Any]]]:
        taken, self.messages = self.messages, []
        return taken


class Raft(SyncObj):  # type: ignore[misc]  # pysyncobj has no types
    """What all parts of a replica share: its ids, its log, who its members are, its term and role,
    what a leader knows of the other logs, and the envelopes that it sends.
    """

    term: Private[int] = Private("raftCurrentTerm")
    voted_for: Private[int | None] = Private("votedForNodeId")
    role: Private[int] = Private("raftState")
    leader_node: Private[Node | None] = Private("raftLeader")
    commit_index: Private[int] = Private("raftCommitIndex")
    handed_index: Private[int] = Private("raftLastApplied")  # here: handed on to be applied
    next_index: Private[dict[Node, int]] = Private("raftNextIndex")
    match_index: Private[dict[Node, int]] = Private("raftMatchIndex")
    last_response: Private[dict[Node, float]] = Private("lastResponseTime")
    election_deadline: Private[float] = Private("raftElectionDeadline")
    append_deadline: Private[float] = Private("newAppendEntriesTime")
    transfer_in_progress: Private[bool] = Private("transferInProgress")
    other_nodes: Private[set[Node]] = Private("otherNodes")  # the other voters
    connected_nodes: Private[set[Node]] = Private("connectedNodes")
    votes_count: Private[int] = Private("votesCount")
    awaited_commits: Private[dict[int, list[Any]]] = Private("commandsWaitingCommit")

    def __init__(
        self, group: GroupId, replica: ReplicaId, journal: Journal, settings: Settings
    ) -> None:
        self.group, self.replica = group, replica
        self.journal, self.settings = journal, settings
        self.outbox = Outbox()
        self.envelopes: list[raft_pb2.Envelope] = []
        self.want_append = False  # followers lack something: send at the end of this turn
        # Followers that may have forgotten what they acknowledged (amnesia.py).
        self.uncounted: set[Node] = set()
        self.disk_hung = self.retiring = False  # this node's disk; it is about to stop
        self._accepted = False
        super().__init__(
            Node(replica),
            [],
            SyncObjConf(
                autoTick=False,  # the host ticks: no thread a group
                appendEntriesUseBatch=False,  # True waits for the heartbeat period
                journalFile=journal,
                raftMinTimeout=settings.election_timeout_min_s,
                raftMaxTimeout=settings.election_timeout_max_s,
                appendEntriesPeriod=settings.heartbeat_s,
                # A leader that hears no quorum for an election timeout steps down (thesis
                # section 6.2); pysyncobj's default is half a minute.
                leaderFallbackTimeout=settings.election_timeout_min_s,
                connectionTimeout=settings.election_timeout_max_s,
                commandsWaitLeader=False,
                commandsQueueSize=0,  # bounded by the caller, who hands on one entry a turn
                tcp_keepalive=None,
            ),
            transport=self.outbox,
        )
        self.set_members(journal.configuration)
        # What was applied was committed: nothing is applied again after a restart.
        self.handed_index = self.commit_index

    def __dir__(self) -> list[str]:
        # SyncObj looks through dir(self) for @replicated methods, reading every property.
        return []

    # ---- members --------------------------------------------------------------------------------

    def set_members(self, configuration: Configuration) -> None:
        self.configuration = configuration
        self.is_voter = self.replica in configuration.voters
        self.other_nodes = {Node(voter) for voter in configuration.voters if voter != self.replica}
        learners = {Node(learner) for learner in configuration.learners if learner != self.replica}
        # Ascending, so that every process walks them in one order: the other voters, and all
        # others that get entries.
        self.voters = tuple(sorted(self.other_nodes))
        self.peers = tuple(sorted(self.other_nodes | learners))

    def mark_connected(self, node: Node) -> None:
        """Record that messages can be sent to a peer."""
        self.connected_nodes.add(node)

    def mark_disconnected(self, node: Node) -> None:
        """Record that messages cannot be sent to a peer."""
        self.connected_nodes.discard(node)

    def reset_indexes(self, node: Node) -> None:
        """Set a follower's next index and match index to their initial values (Raft figure 2)."""
        self.next_index[node] = self.journal.last_index + 1
        self.match_index[node] = 0

    def track_follower(self, node: Node) -> None:
        """Start tracking a follower whose log is still unknown to this leader."""
        self.reset_indexes(node)
        self.last_response[node] = surroundings.now

    def untrack_follower(self, node: Node) -> None:
        """Stop tracking a follower that has left the configuration."""
        self.mark_disconnected(node)
        for by_node in (self.next_index, self.match_index, self.last_response):
            by_node.pop(node, None)

    def is_majority(self, replicas: Set[ReplicaId]) -> bool:
        """Whether these are more than half of the voters (others among them do not count)."""
        voters = self.configuration.voters
        return 2 * sum(voter in replicas for voter in voters) > len(voters)

    # ---- terms and roles ------------------------------------------------------------------------

    @property
    def leader(self) -> ReplicaId:
        """Replica id of the leader this replica follows or is; 0: none known."""
        node = self.leader_node
        return int(node.id) if node is not None else 0

    def set_term(self, term: int, voted_for: int | None) -> None:
        self._SyncObj__setCurrentTerm(term, voted_for)

    def follow_nobody(self) -> None:
        """Step down, without word of a new leader."""
        self.role, self.leader_node = FOLLOWER, None

    def follow(self, leader: ReplicaId) -> None:
        """Become a follower of `leader` in the current term."""
        self.role, self.leader_node = FOLLOWER, Node(leader)

    def abandon_candidacy(self) -> None:
        """Become a follower without changing which replica is known as the leader."""
        self.role = FOLLOWER

    def win_election(self, last_voter: Node) -> None:
        """Make this candidate the leader, once the caller has counted a majority of the votes."""
        self.votes_count = len(self.other_nodes) + 1
        self.receive(last_voter, {"type": "response_vote", "term": self.term})

    def election_timeout_s(self) -> float:
        """A random one, as Raft section 5.2 wants it."""
        return self._SyncObj__generateRaftTimeout()

    def _SyncObj__generateRaftTimeout(self) -> float:  # noqa: N802  # the name pysyncobj calls
        """A vote counts once it is on disk, at the candidate and at the voter: an election takes a
        few flushes, and its timeout must be longer (Raft section 5.6), also where a disk is slow.
        """
        timeout: float = super()._SyncObj__generateRaftTimeout()
        return timeout + FLUSHES_PER_ELECTION * max(0.0, surroundings.flush_s - USUAL_FLUSH_S)

    # ---- messages -------------------------------------------------------------------------------

    def send(self, to: ReplicaId, **body: Any) -> raft_pb2.Envelope:
        """Queue one envelope; `body` is one field of Envelope.body, unless the caller fills it."""
        envelope = raft_pb2.Envelope(
            group=self.group, from_replica=self.replica, to_replica=to, term=self.term, **body
        )
        self.envelopes.append(envelope)
        return envelope

    def take_envelopes(self) -> list[raft_pb2.Envelope]:
        """Return the queued envelopes and clear the queue."""
        taken, self.envelopes = self.envelopes, []
        return taken

    def receive(self, sender: Node, message: dict[str, Any]) -> None:
        """Hand pysyncobj a message, in its own format."""
        self._SyncObj__onMessageReceived(sender, message)

    def receive_entries(
        self,
        leader: Node,
        term: int,
        *,
        previous: tuple[int, int],
        entries: Sequence[Entry],
        commit_index: int,
    ) -> bool:
        """Whether the log holds `previous` (index, term). If so all behind it gives way to the
        entries: pysyncobj removes without looking, so the caller leaves out what is held already.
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
        _node: Node,
        reset: bool = False,
        nextNodeIdx: int | None = None,  # noqa: N803  # pysyncobj's name
        success: bool = False,
    ) -> None:
        """Here pysyncobj answers an append, with where its log happens to end; `Appends` answers
        with what the message proves.
        """
        self._accepted = success

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        """After each command pysyncobj wants to send; `Followers` does so once a turn."""
        self.append_deadline = surroundings.now + self.settings.heartbeat_s
        self.want_append = True

    # ---- entries --------------------------------------------------------------------------------

    def append(self, draft: Draft, on_discarded: Callable[[], None] | None = None) -> int:
        """Append one entry to a leader's log: its index. `on_discarded` is called if another entry
        is committed in its place.
        """

        def became(_result: object, reason: int) -> None:
            if reason == FAIL_REASON.DISCARDED and on_discarded is not None:
                on_discarded()

        self._applyCommand(draft, became)
        self._checkCommandsToApply()
        return self.journal.last_index

    def skip_applied(self, index: int) -> None:
        """Record that an installed snapshot contains every entry up to `index`."""
        self.handed_index = index
        # The snapshot does not reveal whether these proposals were committed or replaced.
        for covered in [each for each in self.awaited_commits if each <= index]:
            del self.awaited_commits[covered]

    def tick(self) -> None:
        """Let pysyncobj look at the time: elections, commit, stepping down, entries to apply."""
        self._commit_before_tick = self.commit_index
        self.doTick(0.0)

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802
        """Runs between pysyncobj's commit rule and its apply loop: puts the commit index right.

        pysyncobj counts the leader's own log before it is on disk. Its verdict is replaced by what
        durable copies carry.
        """
        if self.role == LEADER:
            index = self.quorum_index()
            if index > self._commit_before_tick and self.journal.term(index) == self.term:
                self.commit_index = index  # Raft section 5.4.2: only an entry of the own term
            else:
                self.commit_index = self._commit_before_tick
        more: bool = super()._SyncObj__applyLogEntries()
        return more

    def quorum_index(self) -> int:
        """Up to where a majority of the voters has the log on disk (Raft section 5.3): the
        majority-th largest of the own durable index and the others' match indexes.
        """
        indexes = [0 if n in self.uncounted else self.match_index[n] for n in self.voters]
        if self.is_voter:  # a leader that is being removed does not count itself
            indexes.append(self.journal.durable_index)
        if not indexes:
            return 0  # without voters nothing is ever committed
        indexes.sort()
        return indexes[(len(indexes) - 1) // 2]

    def _SyncObj__doApplyCommand(self, index: int) -> int:  # noqa: N802
        """Only the index is handed on. The entry is applied outside, where an exception stops the
        replica; pysyncobj would go on with the next entry.
        """
        return index

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        """There are no dumps: the state is on disk, and `Snapshots` compacts the log."""
