"""A node that was damaged or down distinguishes its new replicas from those that lost data."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest
from tests.sim.disk import SimDisk

from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.node.common.interfaces import replica_id
from mailraft.node.consensus.host import RaftHost
from mailraft.node.replica.changes import ReplicaChanges
from mailraft.node.runtime.hosting import ReplicaManager
from mailraft.v1 import cluster_pb2

NODES = [
    cluster_pb2.Node(id=number, name=f"n{number}", address=f"n{number}:1", weight_milli=1000)
    for number in range(1, 5)
]


def build_runtime(store, host):
    """Return the parts of a Runtime that opening a replica needs."""
    return SimpleNamespace(
        store=store,
        host=host,
        replicas={},
        unreadable_replicas={},
        changes=ReplicaChanges(),
        observe_command=lambda *_: None,
    )


def test_only_replicas_of_the_damaged_store_count_as_lost() -> None:
    """A replica that was placed on a damaged node while it was down is new, and can be promoted."""
    before = mapfile.make(NODES, 8)
    held = {each.id for each in before.shards if any(r.node_id == 4 for r in each.replicas)}
    placed = next(each.id for each in before.shards if each.id not in held)
    current = cluster_pb2.ClusterMap()
    current.CopyFrom(before)
    current.epoch += 1
    shard = current.shards[placed - 1]
    shard.configuration_version += 1
    shard.replicas.add(
        replica_id=replica_id(4, 2), node_id=4, role=cluster_pb2.REPLICA_ROLE_LEARNER
    )
    store, host = SimDisk(node=4), RaftHost(4, seed=1)
    maps = ClusterMaps(current, 4, stored_map=before)
    runtime = build_runtime(store, host)
    ReplicaManager(maps, cast("Any", runtime), rebuilds=True).start()
    assert held
    for group in held:
        assert store.load(group).lost
        assert store.load(group).rejoining
    assert not store.load(placed).rejoining
    assert not store.load(placed).lost


@pytest.mark.parametrize("seen", [False, True])
def test_a_shard_that_moved_away_and_back_while_the_node_was_down(seen) -> None:
    """A replica that moved away and back is new, although it is created after the old one is gone.

    It starts as rejoining if the node has seen it in a map before, or if it is created again.
    """
    before = mapfile.make(NODES, 1)
    current = cluster_pb2.ClusterMap()
    current.CopyFrom(before)
    [shard] = current.shards
    shard.configuration_version += 4
    moved = shard.replicas[0]
    node = moved.node_id
    moved.replica_id, moved.role = replica_id(node, 2), cluster_pb2.REPLICA_ROLE_LEARNER
    store = SimDisk(node=node)
    for maps in (
        ClusterMaps(before, node),
        ClusterMaps(current, node, stored_map=current if seen else before),
    ):
        host = RaftHost(node, seed=1)
        runtime = build_runtime(store, host)
        hosting = ReplicaManager(maps, runtime)
        hosting.start()
    hosting.apply_map(lambda _: False)
    assert store.load(shard.id).replica == replica_id(node, 1)
    hosting.apply_map(lambda _: True)
    assert store.load(shard.id).replica == moved.replica_id
    assert store.load(shard.id).rejoining == seen
    hosting.remove(shard.id)
    hosting.apply_map(lambda _: True)
    assert store.load(shard.id).rejoining


async def test_a_new_replica_is_opened_only_after_it_and_the_map_are_durable(tmp_path) -> None:
    """Applying a map waits for no disk, and the replica takes no part until the map is saved."""
    before = mapfile.make(NODES, 1)
    [node] = {1, 2, 3, 4} - {each.node_id for each in before.shards[0].replicas}
    current = cluster_pb2.ClusterMap()
    current.CopyFrom(before)
    current.epoch += 1
    [shard] = current.shards
    shard.configuration_version += 1
    shard.replicas.add(
        replica_id=replica_id(node, 2), node_id=node, role=cluster_pb2.REPLICA_ROLE_LEARNER
    )
    file = tmp_path / "map.json"
    maps = ClusterMaps(before, node, file=file)
    store = SimDisk(node=node)
    host = RaftHost(node, seed=1)
    seen = []

    def record(event: str) -> None:
        seen.append((event, mapfile.load(file, sealed=True).epoch, host.groups()))

    async def wait_durable() -> None:
        record("flush")
        store.flush()
        later = cluster_pb2.ClusterMap()
        later.CopyFrom(current)
        later.epoch += 1
        maps.install(later)  # This map is not applied yet, so it must not be saved.

    async def run_between_steps(work) -> None:
        record("open")
        work()

    runtime = build_runtime(store, host)
    runtime.wait_durable = wait_durable
    runtime.run_between_steps = run_between_steps
    hosting = ReplicaManager(maps, runtime)
    hosting.start()
    maps.install(current)
    hosting.apply_map(lambda _: True)
    assert store.unflushed_bytes
    await hosting.finish_adoption()
    assert seen == [("flush", before.epoch, ()), ("open", current.epoch, ())]
    assert host.groups() == (shard.id,)
    assert not store.load(shard.id).rejoining
