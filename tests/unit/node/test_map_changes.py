"""A node follows each change of the cluster map, and keeps a replica while it is needed."""

from __future__ import annotations

from unittest import mock

import pytest
from tests.unit.node.test_copies import VOTERS, running
from tests.unit.node.test_recovery_service import site  # noqa: F401  # a fixture

from backed_up_shard import GROUP
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.node.common.interfaces import Configuration, replica_id
from mailraft.node.consensus.forcing import FORCED_VERSION
from mailraft.node.engine.errors import CorruptionError
from mailraft.node.recovery.map_changes import MAP_WAIT_S, REMOVAL_POLL_S, MapAdopter
from mailraft.node.recovery.removal import RemovalPolicy
from mailraft.node.replica.shard import Leadership
from mailraft.v1 import cluster_pb2
from mailraft.wire import feature_levels


def copy_map(cluster_map):
    """Return a copy of a map, so that a node does not see later changes of it."""
    return cluster_pb2.ClusterMap.FromString(cluster_map.SerializeToString())


async def test_the_map_is_adopted_when_it_changes_or_work_is_pending(site):  # noqa: F811
    """The listeners run before and after a new replica is opened, and an idle node does nothing."""
    site.map.feature_level = feature_levels.FIRST
    maps = ClusterMaps(copy_map(site.map), 1)
    maps.wait_newer = mock.AsyncMock()
    streams = mock.Mock()
    removal = mock.Mock()
    removal.may_remove.return_value = False
    async with running(site.data_dir(1)) as node:
        node.hosting._view = maps
        notified = []
        listeners = [lambda: notified.append(GROUP in node.replicas)]
        adopter = MapAdopter(
            maps, node.runtime, node.hosting, removal, streams, listeners=listeners
        )

        async def adopt():
            """Return the longest wait of one round, and what its listener saw."""
            notified.clear()
            streams.reset_mock()
            maps.install(copy_map(site.map))
            await adopter.declare_task().run_round()
            assert streams.refresh.called == bool(notified)
            _, timeout_s = maps.wait_newer.await_args.args
            return timeout_s, notified

        assert await adopt() == (MAP_WAIT_S, [True, True])
        assert await adopt() == (MAP_WAIT_S, [])
        site.map.feature_level = feature_levels.LEVEL
        assert await adopt() == (MAP_WAIT_S, [True, True])
        node.hosting.awaited_forks = frozenset({2})
        assert await adopt() == (REMOVAL_POLL_S, [True, True])
        site.map.epoch += 1
        site.map.shards[0].configuration_version += 1
        site.map.shards[0].replicas[0].replica_id = replica_id(1, 2)
        assert await adopt() == (MAP_WAIT_S, [True, True])
        assert node.replicas[GROUP].replica == VOTERS[0]
        removal.may_remove.return_value = True
        assert await adopt() == (REMOVAL_POLL_S, [False, True])
        assert node.replicas[GROUP].replica == replica_id(1, 2)
        assert await adopt() == (MAP_WAIT_S, [])


@pytest.mark.parametrize(
    ("state", "history", "is_abandoned"),
    [
        ("running", 1, False),
        ("running", 2, True),
        ("quarantined", 1, False),
        ("quarantined", 2, True),
        ("unreadable", 1, True),
    ],
)
async def test_a_replica_is_abandoned_only_by_a_later_forced_recovery(
    site,  # noqa: F811
    monkeypatch,
    state,
    history,
    is_abandoned,
):
    """A replica of the current history waits for its peers. In case of doubt, a copy is kept."""
    with site.create_replica(members=Configuration(FORCED_VERSION, VOTERS)):
        pass
    node = await site.start()
    if state != "running":
        await node._hosting.quarantine(node._runtime.replicas[GROUP], "a test")
    if state != "quarantined":  # A running replica needs no read of the disk.
        monkeypatch.setattr(site.store, "measure_extent", mock.Mock(side_effect=CorruptionError))
    newer = copy_map(site.map)
    newer.shards[0].configuration_version = history * FORCED_VERSION + 1
    removal = RemovalPolicy(
        ClusterMaps(newer, 1), node._runtime, node.digest_exchange, node._copies
    )
    assert removal.may_remove(GROUP) is is_abandoned
    assert len(node._copies.kept_names) == is_abandoned


async def test_an_abandoned_replica_that_stays_directs_no_caller_to_its_leader(site):  # noqa: F811
    """The former leader belongs to a history that has ended."""
    node = await site.start()
    await site.hear_from()
    newer = copy_map(site.map)
    newer.shards[0].configuration_version = FORCED_VERSION
    removal = RemovalPolicy(
        ClusterMaps(newer, 1), node._runtime, node.digest_exchange, node._copies
    )
    with mock.patch.object(site.store, "copy_to", side_effect=OSError("the disk is full")):
        assert not removal.may_remove(GROUP)
    replica = node._runtime.replicas[GROUP]
    assert (replica.stopped, replica.leadership) == (True, Leadership())
    assert node._runtime.host.status(GROUP) is None
