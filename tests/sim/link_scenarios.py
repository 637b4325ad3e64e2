"""Directed scenarios for slow links and for a changing election timeout (see scenarios.py)."""

from __future__ import annotations

from dataclasses import replace

from tests.sim.scenarios import Scenario, expect
from tests.sim.scene import SETTINGS, TIMEOUT_S, Scene

from mailraft.internal.v1 import raft_pb2
from mailraft.node.consensus.messages import FrameReceived, PeerUp
from mailraft.node.consensus.promise_length import PROMISE_S
from mailraft.node.consensus.settings import RaftSettings

FACTOR = 10


def _start(settings: RaftSettings = SETTINGS) -> Scene:
    scene = Scene(3, settings=settings)
    scene.elect(1)
    scene.run_for(0.2)
    return scene


# ---- entries cross a link once -------------------------------------------------------------------


def slow_entries_are_sent_once() -> Scene:
    """Entries that are in transit for several election timeouts are not sent again."""
    scene = _start()
    scene.propose(1, b"a")
    scene.run_for(3 * TIMEOUT_S, 1, 2)
    expect(scene.values(1) == [b"a"], "progress: the slow follower delays no commit")
    scene.settle()
    expect(scene.values(3) == [b"a"], "progress: n3 catches up")
    expect(scene.entry_bytes[1, 3] == 1, "no needless traffic: the entry was sent again")
    return scene


def silently_lost_entries_are_sent_again() -> Scene:
    """An entry that is dropped on an open stream arrives without a further write."""
    scene = _start()
    scene.propose(1, b"a")
    scene.drop(3)
    scene.run_for(2 * TIMEOUT_S)
    expect(scene.values(3) == [b"a"], "progress: n3 catches up")
    return scene


def many_rejections_cause_one_probe() -> Scene:
    """All appends behind a lost one are rejected, and their entries are repeated only once."""
    scene = _start()
    scene.propose(1, b"a")
    scene.drop(3)
    for value in (b"b", b"c", b"d"):
        scene.propose(1, value)
    scene.settle()
    expect(len(scene.values(3)) == 4, "progress: n3 catches up")
    expect(scene.entry_bytes[1, 3] == 8, "no needless traffic: each rejection caused a probe")
    return scene


def late_acknowledgement_keeps_the_probe() -> Scene:
    """An acknowledgement that arrives together with a reconnection does not cancel the probe."""
    scene = _start()
    scene.flushing.discard(1)  # A new commit index would cause an append too.
    scene.propose(1, b"a")
    scene.deliver(1, 3)
    [late] = scene.take(3, 1)
    scene.propose(1, b"b")
    scene.drop(3)
    scene.step(1, PeerUp(3), FrameReceived(3, 1, raft_pb2.ExchangeRequest.FromString(late)))
    scene.settle(1, 3)
    expect(scene.log(3) == scene.log(1), "progress: n3 receives the lost entry")
    return scene


def delayed_append_removes_nothing() -> Scene:
    """An append that arrives again after its successor leaves the acknowledged log intact."""
    scene = _start()
    scene.propose(1, b"a")
    delayed = list(scene.links[1, 3])
    scene.propose(1, b"b")
    scene.put(1, 3, delayed)
    scene.deliver(1, 3)
    expect(scene.log(3) == scene.log(1), "durable majority: n3 has removed an acknowledged entry")
    return scene


def old_release_reports_no_position() -> Scene:
    """A follower that repeats no stream positions gets more than one window, even after a loss."""
    scene = _start(replace(SETTINGS, send_window_bytes=2, message_bytes=1))
    for value in (b"a", b"b", b"c"):
        scene.propose(1, value)
    scene.drop(3)
    scene.run_for(2 * TIMEOUT_S, 1, 2)
    for _ in range(8):
        scene.deliver(1, 3)
        for frame in map(raft_pb2.ExchangeRequest.FromString, scene.take(3, 1)):
            for envelope in frame.envelopes:
                envelope.append_reply.ClearField("stream_position")
            scene.step(1, FrameReceived(3, 1, frame))
    expect(scene.values(3) == [b"a", b"b", b"c"], "progress: n3 catches up")
    return scene


# ---- leases while the election timeout changes ---------------------------------------------------


def _start_with_long_promise(*, is_stored: bool = True) -> Scene:
    """Return a scene in which n1 and n2 have a long election timeout, of which n3 is unaware."""
    scene = _start()
    for number in (1, 2):
        scene.scale_timeouts(number, FACTOR)
    if is_stored:
        scene.store_promise_bound(2)
    scene.run_for(0.2)
    return scene


def _challenge_leader(scene: Scene) -> None:
    """Let n3 campaign once a default promise has expired. The scene checks the lease of n1."""
    scene.drop(1)
    scene.campaign(3)
    scene.settle(2, 3)


def _expect_long_lease(scene: Scene) -> None:
    _challenge_leader(scene)
    expect(scene.lease_index(1), "progress: the long promise supports the lease")
    scene.advance_time(FACTOR * PROMISE_S)
    _challenge_leader(scene)
    expect(scene.status(3).leading, "progress: n3 is elected once the promise has expired")


def long_promise_outlasts_a_restart() -> Scene:
    """A follower that restarts with the default timeout keeps the long promise of its last run."""
    scene = _start_with_long_promise()
    scene.power_cut(2)
    _expect_long_lease(scene)
    return scene


def long_promise_waits_for_the_disk() -> Scene:
    """A follower makes no long promise before its bound is stored, so a restart breaks none."""
    scene = _start_with_long_promise(is_stored=False)
    scene.power_cut(2)
    _challenge_leader(scene)
    expect(scene.status(3).leading, "progress: n3 is elected")
    return scene


def long_promise_outlasts_a_shorter_one() -> Scene:
    """A short promise after the timeout was lowered does not end the long one before it."""
    scene = _start_with_long_promise()
    scene.scale_timeouts(2, 1)
    scene.run_for(0.2)
    _expect_long_lease(scene)
    return scene


def bound_outlasts_the_long_promises() -> Scene:
    """A follower that restarts just after the timeout was lowered keeps its long promise."""
    scene = _start_with_long_promise()
    scene.scale_timeouts(2, 1)
    scene.run_for(0.2)
    scene.store_promise_bound(2)
    scene.power_cut(2)
    _expect_long_lease(scene)
    return scene


def lost_disk_ends_a_long_promise() -> Scene:
    """A leader does not rely on the long promises of a follower that has lost their bound."""
    scene = _start_with_long_promise()
    scene.run_for(0.2, 1)
    scene.deliver(1, 2)
    late = scene.take(2, 1)
    scene.lose_disk(2)
    scene.recall(2, 1)
    scene.run_for(0.5)
    scene.put(2, 1, late)
    scene.deliver(2, 1)
    _challenge_leader(scene)
    expect(scene.status(3).leading, "progress: n2 has rejoined, and elects n3")
    return scene


LINK_SCENARIOS: tuple[Scenario, ...] = (
    slow_entries_are_sent_once,
    silently_lost_entries_are_sent_again,
    many_rejections_cause_one_probe,
    late_acknowledgement_keeps_the_probe,
    delayed_append_removes_nothing,
    old_release_reports_no_position,
    long_promise_outlasts_a_restart,
    long_promise_waits_for_the_disk,
    long_promise_outlasts_a_shorter_one,
    bound_outlasts_the_long_promises,
    lost_disk_ends_a_long_promise,
)
