"""The rounds of many groups are spread over time, and those of a few groups are not delayed."""

from __future__ import annotations

from collections import Counter

import pytest
from tests.sim.disk import SimDisk

from mailraft.node.common.interfaces import Configuration, replica_id
from mailraft.node.consensus import round_pacing
from mailraft.node.consensus.host import RaftHost
from mailraft.node.consensus.messages import PeerUp
from mailraft.node.consensus.settings import RaftSettings
from mailraft.node.peers.clocks import SILENCE_S_MAX


@pytest.mark.parametrize("rejoining", [False, True])
def test_every_group_gets_its_turn_at_a_bounded_rate(rejoining, monkeypatch):
    """No peer answers, so all groups keep asking for further rounds."""
    monkeypatch.setattr("mailraft.node.consensus.election.ELECTION_S", 0.05)
    monkeypatch.setattr("mailraft.node.consensus.rejoin.REJOIN_QUERY_S", 0.05)
    disk, host, rounds = SimDisk(), RaftHost(1, seed=1), Counter()
    members = Configuration(1, tuple(replica_id(node, 1) for node in (1, 2, 3)))
    for group in range(1, 51):
        disk.create_group(group, members.voters[0], members, rejoining=rejoining)
        host.add_group(0.0, group, disk.load(group), disk.log(group))
    now_s, events = 0.0, [PeerUp(2)]
    while now_s < 4:
        ready, events = host.step(now_s, events, 0), []
        rounds.update(each.group for _, frame in ready.messages for each in frame.envelopes)
        assert rounds.total() <= (now_s + round_pacing.BURST_S) / 0.05 + 1
        now_s = ready.next_step_s + 0.001
    assert len(rounds) == 50


def test_idle_heartbeats_are_paced_but_keep_the_clocks_compared():
    """Their rate does not grow from 25 peers to 100, and no peer counts as silent."""
    interval_s = RaftSettings().get_idle_heartbeat_s
    assert [peers / interval_s(peers) for peers in (2, 25, 100)] == [2, 25, 25]
    assert 2 * interval_s(10_000) < SILENCE_S_MAX


def test_the_groups_of_an_ordinary_node_start_at_once():
    """A failover is therefore as fast as without pacing."""
    queue = round_pacing.RoundQueue()
    turns = [round_pacing.RoundTurn(queue, round_pacing.ELECTION_S) for _ in range(60)]
    assert not any(turn.request(now_s) for now_s in (0.0, 0.4, 0.8) for turn in turns)
