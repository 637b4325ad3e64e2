"""Demonstrates the defects of uncorrected pysyncobj, which justify each correction.

`BareRaft` is pysyncobj's own SyncObj on an in-memory journal. If one of these tests fails after an
upgrade, the defect was fixed upstream and its correction can be removed.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from random import Random

import pytest
from pysyncobj import SyncObj, SyncObjConf  # noqa: TID251

from mailraft.node.common.interfaces import (
    Configuration,
    Entry,
    EntryKind,
    HardState,
    LogBase,
    StoredLog,
    TruncateLog,
)
from mailraft.node.consensus.journal import EntryDraft, Journal
from mailraft.node.consensus.raft import (
    CANDIDATE,
    FOLLOWER,
    LEADER,
    REPLACED,
    Raft,
    RaftNode,
    environment,
)
from mailraft.node.consensus.settings import RaftSettings


class NoLog:
    """A LogReader for an empty stored log; all entries are in the journal's tail."""

    def entries(self, first: int, last: int, max_bytes: int) -> Sequence[Entry]:
        return ()

    def term(self, index: int) -> int | None:
        return None


class BareRaft(Raft):
    """Replica 1 of a group of `voters` voters, with pysyncobj's original methods restored."""

    def __init__(self, voters: int) -> None:
        environment.enter(0.0, Random(1))
        configuration = Configuration(1, tuple(range(1, voters + 1)))
        stored = StoredLog(1, LogBase(1, 0, configuration), HardState(), 1, 0, 1)
        super().__init__(1, 1, Journal(1, stored, NoLog()), RaftSettings())
        self.connected_nodes.update(self.peers)

    for name in REPLACED:
        locals()[name] = getattr(SyncObj, name)

    # The original method would unpickle the command.
    def _SyncObj__doApplyCommand(self, index: int) -> int:
        return index

    # The original method needs the serialized size of the entries.
    def _SyncObj__sendAppendEntries(self) -> None:
        for node in self.other_nodes:
            self.next_index[node] = self.journal.last_index + 1

    def tick_at(self, now_s: float) -> None:
        environment.enter(now_s, Random(1))
        self.doTick(0.0)

    def receive_message(self, sender: int, kind: str, **message: object) -> None:
        self.receive(RaftNode(sender), {"type": kind, **message})

    def become_leader(self) -> None:
        self.tick_at(10.0)
        for voter in range(2, len(self.configuration.voters) + 1):
            self.receive_message(voter, "response_vote", term=self.term)
        assert self.role == LEADER


def entry(index: int, term: int) -> tuple[Entry, int, int]:
    """Return a log entry in the form that pysyncobj's messages use."""
    return (Entry(index, term, EntryKind.COMMAND, b"x"), index, term)


def test_an_append_removes_entries_that_match() -> None:
    """In pysyncobj, a duplicated append deletes everything after prevLogIdx, even if it matches."""
    bare = BareRaft(3)
    append = {
        "term": 1,
        "commit_index": 1,
        "prevLogIdx": 1,
        "prevLogTerm": 0,
        "entries": [entry(2, 1)],
    }
    bare.receive_message(2, "append_entries", **append)
    bare.receive_message(
        2,
        "append_entries",
        **{**append, "prevLogIdx": 2, "prevLogTerm": 1, "entries": [entry(3, 1)]},
    )
    bare.journal.take_writes()
    bare.receive_message(2, "append_entries", **append)
    assert any(isinstance(write, TruncateLog) for write in bare.journal.take_writes())
    assert bare.journal.last_index == 2


def test_an_acknowledgement_moves_next_index_back() -> None:
    """In pysyncobj, an acknowledgement causes the later entries in flight to be sent again."""
    bare = BareRaft(3)
    bare.become_leader()
    for _ in range(5):
        bare._applyCommand(EntryDraft(EntryKind.COMMAND, b"x"), None)
    bare._checkCommandsToApply()
    sent = bare.next_index[RaftNode(2)]
    assert sent == bare.journal.last_index + 1
    bare.receive_message(2, "next_node_idx", next_node_idx=3, reset=False, success=True)
    assert bare.next_index[RaftNode(2)] == 3 < sent


def test_an_acknowledgement_has_no_term() -> None:
    """In pysyncobj, an acknowledgement from any earlier term counts."""
    bare = BareRaft(3)
    bare.become_leader()
    bare.receive_message(2, "next_node_idx", next_node_idx=3, reset=False, success=True)
    assert bare.match_index[RaftNode(2)] == 2


def test_a_single_voter_commits_before_its_flush() -> None:
    """In pysyncobj, the leader's own log counts as durable immediately."""
    bare = BareRaft(1)
    bare.election_deadline = -1.0
    bare._SyncObj__raftState = CANDIDATE  # connectedToAnyone() is never true for a single node.
    bare.set_term(1, 1)
    bare._SyncObj__onBecomeLeader()
    bare.tick_at(1.0)
    assert bare.commit_index == bare.journal.last_index
    # These committed writes have not even been passed to the disk.
    assert bare.journal.take_writes()


def test_a_vote_counts_as_often_as_it_arrives() -> None:
    """In pysyncobj, one voter of five can elect a leader by replying twice."""
    bare = BareRaft(5)
    bare.tick_at(10.0)
    for _ in range(2):
        bare.receive_message(2, "response_vote", term=bare.term)
    assert bare.role == LEADER


def test_a_non_member_has_a_vote() -> None:
    """In pysyncobj, the vote of a node that is not a member counts."""
    bare = BareRaft(3)
    bare.tick_at(10.0)
    bare.receive_message(99, "response_vote", term=bare.term)
    assert bare.role == LEADER


def test_a_higher_term_deposes_a_healthy_leader() -> None:
    """In pysyncobj, one partitioned node that timed out can depose a healthy leader."""
    bare = BareRaft(3)
    bare.become_leader()
    bare.receive_message(3, "request_vote", term=bare.term + 5, last_log_index=1, last_log_term=0)
    assert bare.role == FOLLOWER


def test_a_lower_term_gets_no_response() -> None:
    """In pysyncobj, a leader with a stale term gets no reply, so it never learns of the new
    term.
    """
    bare = BareRaft(3)
    bare.set_term(9, None)
    bare.outbox.take()
    bare.receive_message(
        2, "append_entries", term=1, commit_index=1, prevLogIdx=1, prevLogTerm=0, entries=[]
    )
    assert bare.outbox.take() == []


def test_pysyncobj_keeps_an_isolated_leader_for_30_seconds() -> None:
    """By default, pysyncobj lets an isolated leader stay in office for 30 seconds."""
    assert SyncObjConf().leaderFallbackTimeout == 30.0


def test_a_transfer_needs_an_idle_moment() -> None:
    """In pysyncobj, a leadership transfer is rejected while any entry is in flight."""
    bare = BareRaft(3)
    bare.become_leader()
    rejections: list[object] = []
    bare.transferLeadership(RaftNode(2), lambda _, reason: rejections.append(reason))
    assert rejections


@pytest.mark.parametrize("name", ["addNodeToCluster", "removeNodeFromCluster"])
def test_pysyncobj_membership_commands_are_unavailable(name: str) -> None:
    """The membership commands of pysyncobj are pickles, so mailraft cannot create them."""
    with pytest.raises(Exception, match=r"disabled|which mailraft disables"):
        getattr(BareRaft(3), name)(RaftNode(4))


@pytest.mark.parametrize("is_corrected", [False, True])
def test_a_leader_that_steps_down_counts_its_unflushed_copy(is_corrected: bool) -> None:
    """Pysyncobj commits and steps down in one tick, so the correction must cover a follower too."""
    raft = BareRaft(3)
    raft.become_leader()
    if is_corrected:
        raft._SyncObj__applyLogEntries = partial(Raft._SyncObj__applyLogEntries, raft)
    index = raft.journal.last_index
    assert raft.journal.durable_index < index
    raft.match_index[RaftNode(2)] = index
    environment.enter(100.0, Random(1))
    raft.tick()
    assert raft.role == FOLLOWER
    assert (raft.commit_index < index) == is_corrected
