"""A node learns of a newer cluster map even if the peer that it watches does not have it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from unittest import mock

import pytest

from mailraft.cluster.control.map_follower import MapFollower
from mailraft.cluster.control.member import ClusterMember
from mailraft.node.admin import voting
from mailraft.v1 import cluster_pb2
from site_builder import InProcessSite
from waiting import wait_until

pytestmark = pytest.mark.running_tasks("newer map")

RECOVERED_EPOCH = 1_000_000


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[InProcessSite]:
    """Yield three connected nodes, none of which watches the map of another."""
    with mock.patch.object(MapFollower, "_watch_one"):
        async with InProcessSite(tmp_path, 3, node_class=ClusterMember) as started:
            await wait_until(lambda: not any(n.checks()["links"] for n in started.running.values()))
            yield started


def copy_with_later_epoch(member: ClusterMember) -> cluster_pb2.ClusterMap:
    """Return a node's map with the epoch that follows a forced recovery."""
    later = cluster_pb2.ClusterMap()
    later.CopyFrom(member._maps.current())
    later.epoch = RECOVERED_EPOCH
    return later


@pytest.mark.slow
async def test_the_epoch_in_a_heartbeat_makes_a_node_fetch_the_map(site: InProcessSite) -> None:
    """The two other nodes have a majority and a leader, and no link is down."""
    survivor = site.running[3]
    with mock.patch("mailraft.node.admin.voting.VotingMonitor.is_silent", return_value=False):
        survivor._maps.install(copy_with_later_epoch(survivor))
        await wait_until(
            lambda: {n._maps.epoch for n in site.running.values()} == {RECOVERED_EPOCH}
        )


@pytest.mark.slow
async def test_removed_nodes_ask_the_peer_that_no_longer_calls_them(site: InProcessSite) -> None:
    """Each of the two removed nodes ends without an error."""
    survivor = site.running[3]
    later = copy_with_later_epoch(survivor)
    for node in later.nodes[:2]:
        node.state = cluster_pb2.NODE_STATE_REMOVED
    for group in (later.meta, *later.shards):
        [kept] = [each for each in group.replicas if each.node_id == 3]
        del group.replicas[:]
        group.replicas.append(kept)
    with mock.patch("mailraft.node.peers.streams.PeerStreams.send"):
        survivor._maps.install(later)
        await wait_until(lambda: site.running[1].failed.done() and site.running[2].failed.done())
    assert site.running[1].failed.exception() is None


async def test_a_peer_is_asked_once_it_is_silent(tmp_path: Path) -> None:
    """It has announced no epoch. A node that has just started first waits for its heartbeats."""
    before_start_s = voting.now_s()
    async with InProcessSite(tmp_path) as site:
        node = site.running[1]
        with mock.patch.object(voting, "now_s", return_value=before_start_s):
            assert not node.may_have_newer_map(2)
        with mock.patch.object(voting, "now_s", return_value=voting.now_s() + 5):
            assert node.may_have_newer_map(2)
