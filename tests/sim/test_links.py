"""Simulates ordered streams over slow and lossy links. All times are simulated."""

from __future__ import annotations

from collections import defaultdict

import pytest
from tests.sim.world import World

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import EntryKind
from mailraft.node.consensus.frames import is_bulk
from mailraft.node.consensus.messages import Propose
from mailraft.node.consensus.settings import RaftSettings

# These are about a hundredth of the real sizes and of 20 Mbit/s.
BODY_BYTES = 5_000
SETTINGS = RaftSettings(send_window_bytes=40_000, message_bytes=10_000)
SLOW_BYTES_PER_S = 25_000
RETRANSMISSION_MIN_S = 0.2


class StreamWorld(World):
    """Three nodes whose frames arrive in order, as over TCP. At first, n1 leads every group."""

    def __init__(self, groups: int) -> None:
        self.round_trips_s: dict[frozenset[int], float] = {}
        self.loss = 0.0
        self.sent_bytes = 0  # This counts the appends to n3, whose link is slow.
        self.backlog_bytes_max = 0.0
        self._busy_until_s = 0.0
        self._arrivals_s: dict[tuple[int, int, bool], float] = defaultdict(float)
        super().__init__(1, groups=groups, settings=SETTINGS)
        self.run(2)
        for group in self.groups:
            self.transfer(group, 1)
        self.run(1)

    def _send(self, a: int, b: int, frame: raft_pb2.ExchangeRequest) -> None:
        data = frame.SerializeToString()
        round_trip_s = self.round_trips_s.get(frozenset((a, b)), 0.002)
        delay_s = round_trip_s * self.rng.uniform(0.45, 0.55)
        retransmission_s = RETRANSMISSION_MIN_S + round_trip_s
        while self.rng.random() < self.loss:
            delay_s += retransmission_s
            retransmission_s *= 2
        if is_bulk(frame) and b == 3:
            self.sent_bytes += len(data)
            self._busy_until_s = max(self.now, self._busy_until_s) + len(data) / SLOW_BYTES_PER_S
            backlog_s = self._busy_until_s - self.now
            self.backlog_bytes_max = max(self.backlog_bytes_max, backlog_s * SLOW_BYTES_PER_S)
            delay_s += backlog_s
        stream = a, b, is_bulk(frame)
        self._arrivals_s[stream] = max(self._arrivals_s[stream] + 1e-6, self.now + delay_s)
        arrival = a, b, self._sessions[a, b], self.nodes[b].run_number, data
        self.after(self._arrivals_s[stream] - self.now, lambda: self._arrive(*arrival))

    def write(self, group: int, count: int) -> None:
        """Propose `count` entries with one body each, without waiting for them."""
        for token in range(count):
            payload = b"alice:%d" % self.rng.getrandbits(32)
            bodies = (bytes(BODY_BYTES),)
            self.deliver_event(1, Propose(group, token, EntryKind.COMMAND, payload, bodies))
        self.run(0.01)

    def has_applied_all(self, number: int, group: int) -> bool:
        """Return whether a node has applied the whole log of n1."""
        _, last_index = self.nodes[1].disk.log_range(group)
        return self.nodes[number].disk.applied(group)[0] == last_index


def test_all_groups_share_one_window_on_a_slow_link() -> None:
    """A slow follower delays no commit, gets each entry once, and has one window in transit."""
    world = StreamWorld(groups=4)
    for group in world.groups:
        world.write(group, 10)
    world.run(0.2)
    assert all(world.has_applied_all(1, group) for group in world.groups)
    mail_bytes = 40 * BODY_BYTES
    world.run(1.1 * mail_bytes / SLOW_BYTES_PER_S)
    assert all(world.has_applied_all(3, group) for group in world.groups)
    assert world.sent_bytes < 1.05 * mail_bytes
    assert world.backlog_bytes_max < SETTINGS.send_window_bytes + 2 * SETTINGS.message_bytes


def test_backlogs_do_not_starve_another_group() -> None:
    """The groups take turns in the window."""
    world = StreamWorld(groups=3)
    world.write(1, 30)
    world.write(2, 30)
    world.write(3, 1)
    world.run_until(lambda: world.has_applied_all(3, 3), 6, "the small write reaches n3")
    assert not world.has_applied_all(3, 1)


def test_a_silent_replica_does_not_block_the_window() -> None:
    """Entries that are never acknowledged stop counting once another group gets a reply."""
    world = StreamWorld(groups=2)
    host = world.nodes[3].host
    assert host is not None
    host.remove_group(1)
    world.write(1, 20)
    world.write(2, 1)
    world.run(3)
    assert world.has_applied_all(3, 2)


@pytest.mark.slow
@pytest.mark.parametrize(("factor", "is_stable"), [(1, False), (5, True)])
def test_a_longer_timeout_suits_lossy_links(factor: int, is_stable: bool) -> None:
    """Three regions with packet loss keep their leader and its lease at 2 s, but not at 400 ms."""
    world = StreamWorld(groups=1)
    for number in world.nodes:
        world.scale_timeouts(number, factor)
    world.run(1)
    world.round_trips_s = {frozenset((2, 3)): 0.07, frozenset((1, 2)): 0.14, frozenset((1, 3)): 0.2}
    world.loss = 0.01
    terms = len(world.watch.leaders)
    lease_misses = 0
    for _ in range(600):
        world.run(1)
        lease_misses += not world.lease_index(world.nodes[1], 1)
    assert (len(world.watch.leaders) == terms) == is_stable
    assert (lease_misses == 0) == is_stable


def test_changing_the_timeout_causes_no_election() -> None:
    """The nodes may learn of a change at different times, and failover is fast again afterwards."""
    world = StreamWorld(groups=1)
    terms = len(world.watch.leaders)
    for factor in (10, 1):
        for number in world.nodes:
            world.scale_timeouts(number, factor)
            world.run(1.5)
    world.run(3)
    assert len(world.watch.leaders) == terms
    world.crash(1, unnoticed=True)
    world.run_until(lambda: world.leader(1) is not None, 1, "a follower takes over")
