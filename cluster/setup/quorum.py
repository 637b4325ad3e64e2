"""Decides whether a node can be restarted while each of its shards keeps a majority.

The installer runs the check of `mailraft check safe-to-stop` through this module, with the node's
settings and certificate, so a host needs no admin key. Installers on several hosts must not all see
a healthy cluster and then all restart a node. They have no common lock, but their clocks are
synchronized, so each host has a recurring time slot in which it may check and stop a node.
"""

from __future__ import annotations

import asyncio
import dataclasses
import json
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from mailraft.cluster.control.safe_to_stop import check_stop
from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.cluster.errors import ClusterError
from mailraft.cluster.ops.nodes import NodePool
from mailraft.cluster.ops.stop_check import describe_obstacles
from mailraft.cluster.process import compose, settings
from mailraft.internal.v1 import control_pb2_grpc
from mailraft.v1 import admin_pb2, cluster_pb2
from mailraft.wire.credentials import AnyCredentials

SLOT_S = 10.0
# No node is stopped in this last part of a slot. It covers clock skew, and the second in which a
# stopping node transfers its leaderships and still responds.
GUARD_S = 4.0
_SHARDS_PER_EXTRA_SECOND = 64
_WARNINGS = {
    admin_pb2.STOP_OBSTACLE_KIND_TOO_FEW_VOTERS: (
        "with fewer than three replicas, mail is unavailable while {name} restarts"
    ),
    admin_pb2.STOP_OBSTACLE_KIND_UNAVAILABLE: "some shards have no majority even with {name}",
    admin_pb2.STOP_OBSTACLE_KIND_UNVERIFIED: (
        "the peers of {name} are up to date, but their release cannot test the links between them"
    ),
}


@dataclass(frozen=True, slots=True)
class QuorumVerdict:
    """The node may be stopped before the time `valid_until` if there is no `obstacle`."""

    obstacle: str = ""
    warning: str = ""
    valid_until: float = 0.0


def find_slot(cluster_map: cluster_pb2.ClusterMap, node: int, now: float) -> tuple[float, float]:
    """Return the start and end of the next period in which the node's host may stop a node."""
    hosts = {
        each.id: split_address(each.address)[0]
        for each in cluster_map.nodes
        if each.state != cluster_pb2.NODE_STATE_REMOVED or each.id == node
    }
    order = sorted(set(hosts.values()))
    slot_s = SLOT_S + len(cluster_map.shards) // _SHARDS_PER_EXTRA_SECOND
    start = now + (order.index(hosts[node]) * slot_s - now) % (len(order) * slot_s)
    return start, start + slot_s - GUARD_S


def judge(name: str, obstacles: Sequence[admin_pb2.StopObstacle]) -> QuorumVerdict:
    """Decide whether the installer restarts a node. It waits only where waiting can help."""
    blocking = [each for each in obstacles if each.kind not in _WARNINGS]
    if blocking:
        causes = "; ".join(describe_obstacles(blocking))
        return QuorumVerdict(f"a shard would lose its majority ({causes})")
    kinds = sorted({each.kind for each in obstacles})
    return QuorumVerdict(warning="; ".join(_WARNINGS[each].format(name=name) for each in kinds))


async def check(pool: NodePool, node: int) -> QuorumVerdict:
    """Query all nodes, and decide whether one of them may be restarted."""
    obstacles = await check_stop(
        pool.map, node, lambda peer: control_pb2_grpc.ControlServiceStub(pool.channel(peer))
    )
    return judge(pool.names.get(node, f"node {node}"), obstacles)


async def wait_for_permission(
    load_map: Callable[[], cluster_pb2.ClusterMap],
    node: int,
    credentials: AnyCredentials,
    timeout_s: float,
) -> QuorumVerdict:
    """Check in each of the host's slots until the node may be stopped or the timeout has passed."""
    deadline = time.time() + timeout_s
    while True:
        start, end = find_slot(load_map(), node, time.time())
        await asyncio.sleep(start - time.time())
        # The map is loaded again because replicas may have moved. New channels avoid the
        # reconnection backoff of those to a node that was down.
        async with NodePool(load_map(), credentials) as pool:
            verdict = await check(pool, node)
        if not verdict.obstacle or time.time() >= deadline:
            return dataclasses.replace(verdict, valid_until=end)


def main(config: str, timeout_s: str) -> None:
    """Print the verdict for the node that the file `config` configures, as JSON."""
    try:
        loaded = settings.load(settings.NodeSettings, Path(config))
        credentials = compose.load_credentials(loaded)
        map_file = loaded.map_file
        node = loaded.node
        if map_file is None or node is None:
            sys.exit(f"{config} has the setting join, which bundles do not use")

        def load_map() -> cluster_pb2.ClusterMap:
            return ClusterMaps.open(map_file, node, loaded.data_dir).current()

        waiting = wait_for_permission(load_map, node, credentials, float(timeout_s))
        verdict = asyncio.run(waiting)
    except ClusterError as error:
        sys.exit(error.message)
    sys.stdout.write(json.dumps(dataclasses.asdict(verdict)) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
