"""Directed scenarios for leader leases (see scenarios.py and node/consensus/lease.py).

After every step, the scene itself checks that no node holds a lease once a newer leader exists.
"""

from __future__ import annotations

from dataclasses import replace

from tests.sim.scenarios import Scenario, expect
from tests.sim.scene import GROUP, SETTINGS, Scene

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import HardState, SaveHardState, replica_id
from mailraft.node.consensus.frames import is_bulk
from mailraft.node.consensus.heartbeat import CLOCK_RATE_RATIO_MAX
from mailraft.node.consensus.messages import FrameReceived
from mailraft.node.consensus.promise_length import PROMISE_S

parse_frame = raft_pb2.ExchangeRequest.FromString


def _start_with_lease(*, spares: int = 0) -> Scene:
    """Return a scene in which n1 holds a lease that n2 and n3 have just renewed."""
    scene = Scene(3, spares=spares)
    scene.elect(1)
    scene.run_for(0.2)
    expect(scene.lease_index(1), "progress: n1 holds a lease")
    return scene


def _start_with_one_promise() -> Scene:
    """Return a scene in which the lease of n1 rests on n2, while n3 would vote for anybody."""
    scene = _start_with_lease()
    _run_without(scene, 3, 0.6)
    expect(scene.lease_index(1), "progress: one follower is enough for a lease")
    return scene


def _run_without(scene: Scene, absent: int, seconds: float) -> None:
    scene.run_for(seconds, *(number for number in scene.hosts if number != absent))
    scene.drop(absent)


def _replace_leader(scene: Scene) -> None:
    """Cut n1 off, and let n2 and n3 elect n3 as soon as their promises have expired."""
    scene.drop(1)
    scene.break_streams(1, 2, 3)
    scene.advance_time(PROMISE_S + 0.001)
    scene.time_out(3)
    scene.settle(2, 3)
    expect(scene.status(3).leading, "progress: n3 is elected once the promises have expired")


def _expect_undisturbed(scene: Scene) -> None:
    scene.settle(2, 3)
    expect(scene.leaders() == [1] and scene.lease_index(1), "lease: n1 keeps its lease")


# ---- the follower's promise ----------------------------------------------------------------------


def promise_outlasts_a_broken_stream() -> Scene:
    """A follower whose stream to the leader broke grants no pre-vote and does not campaign."""
    scene = _start_with_one_promise()
    scene.break_streams(1, 2)
    for number in (3, 2):
        scene.time_out(number)
        _expect_undisturbed(scene)
    expect(scene.status(3).term == 1, "no needless election: n3 has won a pre-vote")
    return scene


def promise_binds_a_vote_after_the_pre_vote() -> Scene:
    """A follower that makes a promise between its pre-vote and its vote withholds the vote.

    It also does so after it has adopted the candidate's term.
    """
    scene = _start_with_lease()
    scene.break_streams(1, 2, 3)
    scene.advance_time(PROMISE_S + 0.01)
    scene.time_out(3)
    scene.deliver(3, 2)
    scene.deliver(2, 3)
    requests = scene.take(3, 2)
    expect(scene.status(3).term == 2, "progress: n3 is a candidate")
    scene.reconnect(1, 2)
    scene.step(1)
    scene.settle(1, 2)
    scene.break_streams(1, 2)
    scene.put(3, 2, requests)
    _expect_undisturbed(scene)
    notice = parse_frame(requests[0])
    notice.envelopes[0].term_notice.SetInParent()
    scene.put(3, 2, [notice.SerializeToString(), *requests])
    _expect_undisturbed(scene)
    expect(scene.status(2).term == 2, "progress: n2 has adopted the term")
    return scene


def promise_outlasts_a_restart() -> Scene:
    """A restarted follower withholds its vote, because it may have promised that before."""
    scene = _start_with_one_promise()
    scene.power_cut(2)
    scene.drop(1)
    scene.time_out(3)
    _expect_undisturbed(scene)
    return scene


def promise_outlasts_a_short_election_timeout() -> Scene:
    """Followers whose election timeout is shorter than a promise keep the promise."""
    scene = _start_with_lease()
    scene.settings = replace(
        SETTINGS, heartbeat_s=0.01, election_timeout_min_s=0.04, election_timeout_max_s=0.08
    )
    scene.power_cut(2, 3)
    scene.run_for(0.5)
    scene.run_for(0.2, 2, 3)
    _expect_undisturbed(scene)
    return scene


def later_promise_does_not_delay_a_failover() -> Scene:
    """If only one follower got the last heartbeat, it is elected when its promise has expired.

    The other follower campaigns too early, and must not insist on its own candidacy afterwards.
    """
    scene = _start_with_lease()
    _run_without(scene, 2, 0.1)
    scene.break_streams(1, 2, 3)
    scene.advance_time(PROMISE_S - 0.02)
    scene.time_out(2)
    scene.settle(2, 3)
    expect(scene.leaders() == [1], "lease: n3 votes during its promise")
    scene.advance_time(0.04)
    scene.time_out(3)
    scene.settle(2, 3)
    expect(scene.status(3).leading, "progress: n3 is elected at its first attempt")
    return scene


# ---- which acknowledgements count ----------------------------------------------------------------


def lease_counts_from_the_heartbeat() -> Scene:
    """A delayed acknowledgement does not renew a lease after its promise has expired."""
    scene = _start_with_lease()
    scene.advance_time(SETTINGS.heartbeat_s)
    scene.step(1)
    scene.deliver(1, 2)
    delayed = scene.take(2, 1)
    _replace_leader(scene)
    scene.put(2, 1, delayed)
    scene.deliver(2, 1)
    expect(scene.status(1).leading, "progress: n1 still believes that it leads")
    return scene


def follower_of_a_newer_leader_promises_nothing() -> Scene:
    """The acknowledgement of a follower in a higher term does not renew the old leader's lease.

    The follower's term notice waits for a flush, so the acknowledgement arrives first. The second
    heartbeat arrives on a new stream, on which the follower does not know the set of groups yet.
    """
    scene = _start_with_lease()
    _replace_leader(scene)
    scene.flushing.discard(2)
    scene.propose(3, b"unflushed")
    scene.deliver(3, 2)
    scene.reconnect(1, 2)
    for session in (1, 2):
        scene.step(1)
        for frame in scene.take(1, 2):
            scene.step(2, FrameReceived(1, session, parse_frame(frame)))
        expect(scene.links[2, 1], "progress: n2 acknowledges the heartbeat")
        scene.deliver(2, 1)
        expect(scene.status(1).leading, "progress: n1 still believes that it leads")
        scene.advance_time(SETTINGS.heartbeat_s)
    return scene


def rejoining_follower_promises_nothing() -> Scene:
    """A follower that has lost its disk supports no lease, because it may have voted already."""
    scene = _start_with_one_promise()
    scene.lose_disk(2)
    scene.recall(2, 1)
    _run_without(scene, 3, 0.4)
    expect(scene.status(2).leader and scene.leaders() == [1], "progress: n2 follows n1")
    expect(not scene.lease_index(1), "lease: it rests on a rejoining follower")
    return scene


def replaced_follower_promises_nothing() -> Scene:
    """A node supports no lease once the voter on it was removed, or replaced by a forced one."""
    scene = _start_with_one_promise()
    host, disk = scene.hosts[2], scene.disks[2]
    host.remove_group(GROUP)
    for _ in range(3):
        scene.advance_time(SETTINGS.heartbeat_s)
        scene.step(1)
        heartbeats = [FrameReceived(1, 1, parse_frame(each)) for each in scene.take(1, 2)]
        for _, frame in host.step(scene.now, heartbeats, 0).messages:
            scene.step(1, FrameReceived(2, 1, frame))
    expect(scene.status(1).leading, "progress: n1 still leads")
    expect(not scene.lease_index(1), "lease: it rests on a removed replica")
    disk.remove_group(GROUP)
    disk.create_group(GROUP, replica_id(2, 2), scene.initial_configuration)
    disk.write([SaveHardState(GROUP, HardState(1))])
    host.add_group(scene.now, GROUP, disk.load(GROUP), disk.log(GROUP))
    _run_without(scene, 3, 0.3)
    expect(scene.status(2).leader and scene.leaders() == [1], "progress: n2 follows n1")
    expect(not scene.lease_index(1), "lease: it rests on another incarnation")
    return scene


def old_release_promises_nothing() -> Scene:
    """The acknowledgements of release 0.4.0 keep a leader in office, but support no lease."""
    scene = _start_with_one_promise()
    for _ in range(7):
        scene.advance_time(SETTINGS.heartbeat_s)
        scene.step(1)
        scene.deliver(1, 2)
        for frame in map(parse_frame, scene.take(2, 1)):
            frame.heartbeat_ack.ClearField("promise_ms")
            scene.step(1, FrameReceived(2, 1, frame))
    expect(scene.status(1).leading, "progress: n1 still leads")
    expect(not scene.lease_index(1), "lease: it rests on a follower that promised nothing")
    return scene


def acknowledgement_for_an_earlier_run() -> Scene:
    """Acknowledgements of the heartbeats that a leader sent before a restart support no lease."""
    scene = _start_with_lease()
    delayed: list[bytes] = []
    for _ in range(8):
        scene.run_for(SETTINGS.heartbeat_s, 1, 3)
        scene.deliver(1, 2)
        delayed += scene.take(2, 1)
    scene.seeds[1] = 100
    scene.power_cut(1)
    scene.elect(1)
    scene.settle()
    scene.run_for(0.4, 1)
    scene.drop(1)
    scene.put(2, 1, delayed)
    scene.deliver(2, 1)
    expect(scene.status(1).leading, "progress: n1 leads again")
    expect(not scene.lease_index(1), "lease: it rests on promises to an earlier run")
    return scene


def no_lease_before_the_first_commit() -> Scene:
    """A new leader holds no lease until it has committed an entry, and so knows all commits."""
    scene = Scene(3)
    scene.elect(1)
    for _ in range(3):
        scene.advance_time(SETTINGS.heartbeat_s)
        scene.step(1)
        scene.put(1, 2, [each for each in scene.take(1, 2) if not is_bulk(parse_frame(each))])
        scene.settle(1, 2)
    expect(not scene.lease_index(1), "lease: the leader has committed nothing in its term")
    scene.deliver(1, 3)
    scene.deliver(3, 1)
    expect(scene.lease_index(1) == scene.status(1).last_index, "progress: n1 holds a lease")
    return scene


def lease_needs_a_majority_of_the_latest_voters() -> Scene:
    """Neither a learner nor a leader that is being removed counts towards a lease."""
    scene = _start_with_lease(spares=1)
    scene.change(1, voters=(1, 2, 3), learners=(4,))
    scene.run_for(0.2)
    scene.run_for(0.3, 1, 4)
    expect(not scene.lease_index(1), "lease: it rests on a learner")
    scene.drop(3)
    _run_without(scene, 3, 0.1)
    expect(scene.lease_index(1), "progress: n1 and n2 are a majority")
    scene.change(1, voters=(2, 3), learners=(4,))
    expect(scene.voters(1) == [2, 3], "progress: n1 is being removed")
    expect(not scene.lease_index(1), "lease: it rests on one of two voters")
    return scene


# ---- leadership transfers ------------------------------------------------------------------------


def transfer_ends_the_lease() -> Scene:
    """A transfer does not wait for the promises, so the leader gives up its lease first.

    The old promises support no new lease either, if the leader then abandons the transfer.
    """
    scene = _start_with_lease()
    scene.transfer(1, 2)
    scene.deliver(1, 2)
    scene.settle(2, 3)
    expect(scene.leaders() == [1, 2], "progress: n2 is elected, and n1 does not know it")
    scene.break_streams(2, 1)
    return scene


def _abandon_transfer(scene: Scene, absent: int) -> list[bytes]:
    """Let n1 abandon a transfer to n2 and get a new lease, and return the delayed TimeoutNow."""
    scene.transfer(1, 2)
    delayed = scene.take(1, 2)
    scene.break_streams(2, 1)
    scene.reconnect(2, 1)
    _run_without(scene, absent, 0.6)
    expect(scene.lease_index(1), "progress: n1 holds a lease after the abandoned transfer")
    return delayed


def voter_ignores_an_abandoned_transfer() -> Scene:
    """A follower that supports a new lease does not vote in a transfer that was abandoned."""
    scene = _start_with_lease()
    scene.put(1, 2, _abandon_transfer(scene, absent=2))
    scene.deliver(1, 2)
    expect(scene.status(2).term == 2, "progress: n2 campaigns")
    _expect_undisturbed(scene)
    return scene


def target_ignores_an_abandoned_transfer() -> Scene:
    """A follower that supports a new lease ignores a delayed TimeoutNow, also after a restart.

    A later transfer still succeeds without delay.
    """
    scene = _start_with_lease()
    delayed = _abandon_transfer(scene, absent=3)
    scene.put(1, 2, delayed)
    scene.deliver(1, 2)
    _expect_undisturbed(scene)
    scene.power_cut(2)
    scene.put(1, 2, delayed)
    scene.deliver(1, 2)
    _expect_undisturbed(scene)
    expect(scene.status(2).leader, "progress: n2 knows its leader")
    scene.run_for(0.4)
    scene.transfer(1, 2)
    scene.deliver(1, 2)
    scene.settle(2, 3)
    expect(scene.status(2).leading, "transfer: the promises for the new lease prevent it")
    return scene


def timeout_now_ends_with_its_term() -> Scene:
    """A TimeoutNow from an earlier leader does not override the promises to the current one."""
    scene = _start_with_lease()
    scene.transfer(1, 2)
    [timeout_now] = scene.take(1, 2)
    scene.transfer(1, 3)
    scene.settle(1, 3)
    append = next(each for each in map(parse_frame, scene.take(3, 2)) if is_bulk(each))
    _run_without(scene, 2, 0.2)
    scene.step(2, FrameReceived(1, 1, parse_frame(timeout_now)), FrameReceived(3, 1, append))
    scene.time_out(2)
    scene.settle(1, 2)
    expect(scene.leaders() == [3] and scene.lease_index(3), "lease: n3 keeps its lease")
    return scene


# ---- clocks --------------------------------------------------------------------------------------


def slow_clock_within_the_bound() -> Scene:
    """A lease ends before the promises do, even if the leader's clock is as slow as allowed."""
    scene = _start_with_lease()
    scene.clock_rates[1] = 1 / CLOCK_RATE_RATIO_MAX
    _replace_leader(scene)
    expect(scene.status(1).leading, "progress: n1 still believes that it leads")
    return scene


def slow_clock_beyond_the_bound() -> Scene:
    """A leader whose clock runs at half speed serves a stale LEASE read, but no stale ReadIndex.

    This shows the limit of the guarantee.
    """
    scene = _start_with_lease()
    scene.clock_rates[1], scene.watch.checks_leases = 0.5, False
    _replace_leader(scene)
    scene.propose(3, b"new")
    scene.settle(2, 3)
    expect(scene.values(3) == [b"new"], "progress: n3 acknowledges a write")
    expect(0 < scene.lease_index(1) < scene.status(3).commit_index, "the lease read is stale")
    token = scene.read(1)
    expect(token not in scene.outcomes, "linearizability: n1 serves a read without a majority")
    return scene


LEASE_SCENARIOS: tuple[Scenario, ...] = (
    promise_outlasts_a_broken_stream,
    promise_binds_a_vote_after_the_pre_vote,
    promise_outlasts_a_restart,
    promise_outlasts_a_short_election_timeout,
    later_promise_does_not_delay_a_failover,
    lease_counts_from_the_heartbeat,
    follower_of_a_newer_leader_promises_nothing,
    rejoining_follower_promises_nothing,
    replaced_follower_promises_nothing,
    old_release_promises_nothing,
    acknowledgement_for_an_earlier_run,
    no_lease_before_the_first_commit,
    lease_needs_a_majority_of_the_latest_voters,
    transfer_ends_the_lease,
    voter_ignores_an_abandoned_transfer,
    target_ignores_an_abandoned_transfer,
    timeout_now_ends_with_its_term,
    slow_clock_within_the_bound,
    slow_clock_beyond_the_bound,
)
