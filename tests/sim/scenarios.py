"""Directed Raft scenarios.

Each scenario returns its Scene, whose transcript is stored in testdata/. Its docstring states the
property that it tests, and is the heading of the transcript. mutation.py checks that the scenarios
detect the defects of pysyncobj.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from tests.sim.scene import GROUP, SETTINGS, Scene
from tests.sim.watch import PropertyError

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import replica_id
from mailraft.node.consensus.messages import (
    FrameReceived,
    ProposalRejected,
    ReadReady,
    ReadRejected,
)

Scenario = Callable[[], Scene]


def expect(condition: object, promise: str) -> None:
    """Raise PropertyError with the text `promise` if the condition is false."""
    if not condition:
        raise PropertyError(promise)


# ---- logs --------------------------------------------------------------------------------------


def figure_7() -> Scene:
    """A leader makes its followers' logs match its own, whatever they contain (Raft figure 7)."""
    scene = Scene(
        7,
        logs={
            1: (1, 1, 1, 4, 4, 5, 5, 6, 6, 6),
            2: (1, 1, 1, 4, 4, 5, 5, 6, 6),  # (a)
            3: (1, 1, 1, 4),  # (b)
            4: (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6),  # (c)
            5: (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7),  # (d)
            6: (1, 1, 1, 4, 4, 4, 4),  # (e)
            7: (1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3),  # (f)
        },
        terms={1: 7},
    )
    scene.campaign(1)
    scene.settle()
    expect(scene.status(1).term == 8, "progress: n1 leads in term 8")
    for number in range(2, 8):
        expect(scene.log(number) == scene.log(1), f"log matching: n{number} has the leader's log")
    return scene


def figure_8_overwritten() -> Scene:
    """An entry of an earlier term is not committed by counting its replicas.

    A later leader may still overwrite it (Raft section 5.4.2, figure 8 c and d).
    """
    scene = _figure_8_until_c()
    expect(scene.status(1).commit_index < 3, "commit rule: an old term's entry counts by copies")
    scene.drop(1)
    scene.elect(5, 3, 4)  # (d)
    scene.settle(3, 5)
    expect(scene.log(3)[1] == scene.log(5)[1], "log matching: n3 has n5's entry at 3")
    expect(scene.values(5) == [], "state machine safety: nothing was applied")
    return scene


def figure_8_committed() -> Scene:
    """Committing an entry of the leader's term commits all earlier entries (Raft figure 8 e)."""
    scene = _figure_8_until_c()
    scene.settle(1, 2, 3)
    expect(scene.values(1) == [b"old"], "progress: the old entry is committed below the new one")
    scene.campaign(5)  # Its log is now older than those of a majority.
    scene.settle()
    expect(scene.leaders() == [1] or not scene.status(5).leading, "leader completeness: n5 leads")
    return scene


def _figure_8_until_c() -> Scene:
    scene = Scene(5, settings=replace(SETTINGS, message_bytes=1))  # Each message carries one entry.
    scene.elect(1)
    scene.run_for(0.2)
    scene.propose(1, b"old")  # (a): The entry reaches only n2.
    scene.deliver(1, 2)
    scene.drop(1, 2)
    scene.elect(5, 3, 4)  # (b): Its own entry at index 3 reaches no other node.
    scene.power_cut(5)
    scene.elect(1, 2, 3)  # (c): n1 is elected again.
    for _ in range(2):  # It learns that n3 lacks the old entry, and sends it.
        scene.deliver(1, 3)
        scene.deliver(3, 1)
    held = [number for number in (1, 2, 3) if (3, 1) in scene.log(number)]
    expect(held == [1, 2, 3], "progress: the old entry is on a majority")
    return scene


# ---- elections ---------------------------------------------------------------------------------


def returning_node() -> Scene:
    """A node that returns from a partition does not depose a healthy leader (thesis section
    9.6).
    """
    scene = Scene(3)
    scene.elect(1)
    scene.run_for(0.2)
    scene.run_for(0.4, 1, 2)  # n3 campaigns only after its promise has expired.
    for _ in range(3):
        scene.time_out(3)
        scene.drop(3)
        scene.run_for(0.6, 1, 2)
    scene.propose(1, b"meanwhile")
    scene.settle(1, 2)
    scene.drop(3)
    scene.time_out(3)
    scene.settle()
    expect(
        scene.leaders() == [1] and scene.status(1).term == 1,
        "no needless election: the healthy leader is deposed",
    )
    scene.run_for(0.6)
    expect(scene.values(3) == [b"meanwhile"], "progress: the node that came back follows")
    return scene


def lower_term_is_answered() -> Scene:
    """A leader with a lower term is notified of the higher term and steps down.

    Otherwise a node whose term rose in isolation would never follow again (Raft section 5.1).
    """
    scene = Scene(3)
    scene.elect(1)
    scene.run_for(0.2)
    scene.advance_time(0.1)
    scene.step(1)
    scene.deliver(1, 2)
    scene.advance_time(0.45)
    # This reply is slow, so n1 still leads although n2 has not heard from it for a while.
    scene.deliver(2, 1)
    scene.advance_time(0.1)
    scene.time_out(3)
    scene.deliver(3, 2)
    scene.deliver(2, 3)  # n2 would vote for n3, but never receives the vote request.
    scene.drop(3)
    expect(scene.status(3).term == 2, "progress: n3 is a candidate in term 2")
    scene.run_for(0.6)
    if not scene.leaders():
        scene.elect(1)
    scene.propose(scene.leaders()[0], b"together")
    scene.run_for(0.3)
    expect(
        scene.values(3) == [b"together"], "progress: the node with the higher term follows again"
    )
    return scene


def duplicate_votes(voters: int) -> Scene:
    """A vote that arrives twice is counted once (Raft section 5.2)."""
    scene = Scene(voters)
    for candidate in (1, 2):
        scene.campaign(candidate)
    for candidate in (1, 2):  # Both candidates win their pre-vote.
        for a_to_b in (True, False):
            for voter in (3, 4):
                scene.deliver(*((candidate, voter) if a_to_b else (voter, candidate)))
        scene.advance_time(2 * SETTINGS.heartbeat_s)
    scene.drop_between(1, 2)
    scene.deliver(1, 3)  # Both then request votes in the same term.
    scene.put(3, 1, 2 * scene.take(3, 1))
    scene.deliver(3, 1)
    for other in range(4, voters + 1):
        scene.deliver(2, other)
        scene.put(other, 2, (1 if voters == 5 else 2) * scene.take(other, 2))
        scene.deliver(other, 2)
    expect(
        scene.leaders() == ([2] if voters == 5 else []),
        f"election safety: {scene.leaders()} lead after a vote was counted twice",
    )
    return scene


def duplicate_votes_of_four() -> Scene:
    """A duplicated vote is counted once in a group of four voters, as exists during every move."""
    return duplicate_votes(4)


def duplicate_votes_of_five() -> Scene:
    """A duplicated vote is counted once in a group of five voters."""
    return duplicate_votes(5)


def vote_of_another_incarnation() -> Scene:
    """A vote from an incarnation that is not in the configuration does not count."""
    scene = Scene(3)
    scene.campaign(1)
    stranger = raft_pb2.Envelope(
        group=GROUP,
        from_replica=replica_id(2, 2),
        to_replica=replica_id(1, 1),
        vote_reply=raft_pb2.VoteReply(granted=True, pre_vote=True),
    )
    scene.step(1, FrameReceived(2, 1, raft_pb2.ExchangeRequest(envelopes=[stranger])))
    expect(scene.status(1).term == 0, "election safety: the vote of a non-member counts")
    return scene


def vote_waits_for_the_disk() -> Scene:
    """A vote is durable before it is sent, so that a power failure cannot cause a second vote."""
    scene = Scene(3)
    scene.flushing.discard(3)
    scene.campaign(1)
    scene.deliver(1, 3)
    scene.deliver(3, 1)  # A pre-vote does not wait for a flush.
    scene.deliver(1, 3)
    scene.deliver(3, 1)  # The vote does wait, and it is not durable yet.
    if not scene.leaders():
        scene.flush(3)
        scene.deliver(3, 1)
        expect(scene.leaders() == [1], "progress: the vote arrives once it is on disk")
        return scene
    scene.power_cut(3)
    scene.campaign(2)
    scene.settle(2, 3)
    raise PropertyError(f"durable vote: n3 voted twice in term 1, leaders {scene.leaders()}")


# ---- commits -----------------------------------------------------------------------------------


def stale_acknowledgement() -> Scene:
    """An acknowledgement from an earlier term commits nothing in this term (Raft section 5.3)."""
    scene = Scene(5)
    scene.elect(1)
    scene.run_for(0.2)
    for value in (b"a", b"b", b"c"):
        scene.propose(1, value)
    scene.deliver(1, 2)
    late = scene.take(2, 1)  # n2's acknowledgement of entries 3 to 5 in term 1 is delayed.
    scene.drop(1)
    scene.elect(3, 4, 5)  # This starts term 2.
    scene.settle(2, 3, 4, 5)  # n2's entries are overwritten.
    scene.deliver(3, 1)
    scene.settle(1, 3, 4, 5)
    scene.run_for(0.2)
    scene.elect(1, 3, 4, 5)  # This starts term 3, at index 4.
    scene.drop(2, 3, 5)
    scene.propose(1, b"d")
    scene.settle(1, 4)  # Two of the five voters have the entry.
    scene.put(2, 1, late)
    scene.deliver(2, 1)
    expect(scene.values(1) == [], "durable majority: an old acknowledgement counts")
    return scene


def single_voter_flushes_first() -> Scene:
    """A group with one voter commits an entry only after it is durable (Raft section 5.3)."""
    scene = Scene(1)
    scene.flushing.clear()
    scene.campaign(1)
    scene.flush(1)
    scene.propose(1, b"precious")
    scene.step(1)
    expect(scene.values(1) == [], "durable majority: committed before the flush")
    scene.flush(1)
    expect(scene.values(1) == [b"precious"], "progress: committed after the flush")
    return scene


def nothing_is_sent_twice() -> Scene:
    """Without faults, each entry is sent to each follower once, however late the replies are.

    Unmodified pysyncobj returns to the acknowledged index and resends the rest.
    """
    scene = Scene(3)
    scene.elect(1)
    scene.run_for(0.2)
    values = [b"%d" % number + bytes(100) for number in range(10)]
    scene.entry_bytes.clear()
    for value in values:
        scene.propose(1, value)
    for follower in (2, 3):
        scene.deliver(1, follower)
        scene.deliver(follower, 1)
    scene.settle()
    once = sum(map(len, values))
    expect(
        scene.entry_bytes == {(1, 2): once, (1, 3): once},
        f"nothing is sent twice: {scene.entry_bytes}, of {once} bytes",
    )
    expect(scene.values(3) == values, "progress: all values arrive")
    return scene


# ---- leadership --------------------------------------------------------------------------------


def stopped_leader() -> Scene:
    """A leader that was paused and resumed steps down within an election timeout."""
    scene = Scene(3)
    scene.elect(1)
    scene.run_for(0.2)
    scene.elect(2, 3)
    scene.drop(1)
    scene.step(1)
    expect(scene.leaders() == [2], "one leader: the stopped node still reports itself as leader")
    return scene


def hung_disk() -> Scene:
    """A leader with a hung disk transfers leadership, and its successor commits its entries."""
    scene = Scene(3)
    scene.elect(1)
    scene.run_for(0.2)
    scene.flushing.discard(1)
    scene.propose(1, b"value")
    scene.run_for(0.9)
    expect(scene.leaders() == [1], "progress: a briefly slow disk does not cause a transfer")
    scene.run_for(0.4)
    (leader,) = scene.leaders()
    expect(leader != 1, "progress: leadership moves")
    scene.run_for(0.2)
    expect(scene.values(leader) == [b"value"], "progress: the value is committed")
    return scene


def leader_is_found_again() -> Scene:
    """A follower that timed out learns its leader from the next heartbeat, and serves reads.

    This also works when nothing is being written.
    """
    scene = Scene(3)
    scene.elect(1)
    scene.run_for(0.2)
    scene.run_for(0.4, 1, 2)  # n3 campaigns only after its promise has expired.
    scene.drop(3)
    scene.time_out(3)
    scene.settle()
    scene.run_for(0.2)
    expect(scene.status(3).leader == replica_id(1, 1), "progress: n3 knows its leader again")
    token = scene.read(3)
    scene.settle()
    expect(isinstance(scene.outcomes[token][0], ReadReady), "progress: n3 serves a read")
    return scene


def transfer_under_load() -> Scene:
    """A leadership transfer loses no request (thesis section 3.10).

    The new leader commits earlier requests, and requests during the transfer are redirected to it.
    """
    scene = Scene(3)
    scene.elect(1)
    scene.run_for(0.2)
    scene.propose(1, b"before")  # The entry is in flight to n2, the transfer target.
    scene.transfer(1, 2)
    held = scene.propose(1, b"meanwhile")
    expect(not scene.outcomes.get(held), "transfer: a proposal is appended during the transfer")
    scene.settle()
    expect(scene.leaders() == [2], "progress: n2 leads")
    scene.run_for(0.2)
    expect(
        scene.outcomes[held] == [ProposalRejected(held, GROUP, replica_id(2, 1))],
        "transfer: the deferred request is redirected to the new leader",
    )
    expect(all(scene.values(n) == [b"before"] for n in (1, 2, 3)), "transfer: a request is lost")
    return scene


def transfer_to_a_dead_target() -> Scene:
    """A failed leadership transfer delays requests for at most one election timeout."""
    scene = Scene(3)
    scene.elect(1)
    scene.run_for(0.2)
    scene.transfer(1, 2)
    scene.drop(2)
    held = scene.propose(1, b"patient")
    scene.run_for(0.4, 1, 3)
    expect(not scene.outcomes.get(held), "transfer: the proposal waits")
    scene.run_for(0.3, 1, 3)
    expect(scene.leaders() == [1] and scene.appended(held), "progress: the leader continues")
    expect(scene.values(1) == [b"patient"], "progress: the proposal is committed")
    return scene


# ---- reads -------------------------------------------------------------------------------------


def read_at_a_deposed_leader() -> Scene:
    """A leader that does not know that it was deposed serves no read (thesis section 6.4)."""
    scene = Scene(3)
    scene.elect(1)
    scene.run_for(0.2)
    scene.transfer(1, 2)
    scene.deliver(1, 2)
    scene.settle(2, 3)
    scene.propose(2, b"newer")
    scene.settle(2, 3)
    expect(scene.leaders() == [1, 2] and scene.values(2) == [b"newer"], "progress: both lead")
    token = scene.read(1)
    expect(not scene.outcomes.get(token), "linearizability: a deposed leader answers a read")
    scene.settle()
    scene.run_for(0.2)
    expect(
        [type(outcome) for outcome in scene.outcomes[token]] == [ReadRejected],
        "linearizability: the read is rejected",
    )
    return scene


def read_at_a_new_leader() -> Scene:
    """A new leader serves no read until it has committed an entry in its own term.

    Until then it may not know everything that is committed (thesis section 6.4, step 1).
    """
    scene = Scene(3)
    scene.elect(1)
    scene.run_for(0.2)
    scene.propose(1, b"acknowledged")
    scene.deliver(1, 2)
    scene.deliver(2, 1)
    expect(scene.values(1) == [b"acknowledged"], "progress: n1 acknowledges")
    written = scene.status(1).commit_index
    scene.drop(1)
    scene.campaign(2)
    for a, b in ((2, 3), (3, 2)) * 2:
        scene.deliver(a, b)
    expect(scene.status(2).leading, "progress: n2 leads")
    token = scene.read(2)
    for a, b in ((2, 3), (3, 2)) * 3:
        scene.deliver(a, b)
    scene.settle(2, 3)
    indexes = [outcome.index for outcome in scene.outcomes[token] if isinstance(outcome, ReadReady)]
    expect(
        len(indexes) == 1 and indexes[0] >= written,
        f"linearizability: {scene.outcomes[token]} is answered, {written} was acknowledged",
    )
    return scene


def read_at_a_follower() -> Scene:
    """A follower gets a read index from its leader, and one round serves all waiting reads."""
    scene = Scene(3)
    scene.elect(1)
    scene.run_for(0.2)
    scene.propose(1, b"value")
    scene.settle()
    tokens = [scene.read(2), scene.read(3), scene.read(1), scene.read(1)]
    scene.settle()
    for token in tokens:
        expect(
            scene.outcomes[token] == [ReadReady(token, GROUP, scene.status(1).commit_index)],
            "progress: the read gets its index",
        )
    return scene


SCENARIOS: tuple[Scenario, ...] = (
    returning_node,
    figure_7,
    figure_8_overwritten,
    figure_8_committed,
    lower_term_is_answered,
    duplicate_votes_of_four,
    duplicate_votes_of_five,
    vote_of_another_incarnation,
    vote_waits_for_the_disk,
    stale_acknowledgement,
    single_voter_flushes_first,
    nothing_is_sent_twice,
    stopped_leader,
    hung_disk,
    leader_is_found_again,
    transfer_under_load,
    transfer_to_a_dead_target,
    read_at_a_deposed_leader,
    read_at_a_new_leader,
    read_at_a_follower,
)
