"""Decides whether a node can be restarted while each of its shards keeps a majority.

The installer runs this module with the node's settings and certificate, so a host needs no admin
key. Installers on several hosts must not all see a healthy cluster and then all restart a node.
They have no common lock, but their clocks are synchronized, so each host has a recurring time slot
in which it may check the other replicas and stop a node.
"""

from __future__ import annotations

import asyncio
import dataclasses
import json
import sys
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import grpc

from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.cluster.errors import ClusterError
from mailraft.cluster.ops.nodes import NodePool
from mailraft.cluster.process import compose, settings
from mailraft.internal.v1 import peer_service_pb2, peer_service_pb2_grpc
from mailraft.node.common.interfaces import is_witness
from mailraft.v1 import cluster_pb2, cluster_pb2_grpc
from mailraft.wire.credentials import AnyCredentials

SLOT_S = 10.0
# No node is stopped in this last part of a slot. It covers clock skew, and the second in which a
# stopping node transfers its leaderships and still responds.
GUARD_S = 4.0
CALL_TIMEOUT_S = 1.5
CATCH_UP_S = 0.5  # A replica is up to date if it lags by less than this.
_SHARDS_PER_EXTRA_SECOND = 64

# The position of each replica that has responded, by shard and node.
Positions = Mapping[tuple[int, int], peer_service_pb2.GetPositionResponse]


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


def judge(
    cluster_map: cluster_pb2.ClusterMap,
    node: int,
    earlier: Positions,
    later: Positions,
    leaderless: Collection[int],
) -> QuorumVerdict:
    """Decide from two samples of the other replicas' positions whether the node may be stopped.

    `leaderless` are the shards for which the node itself reports that it knows no leader.
    """
    names = {each.id: each.name for each in cluster_map.nodes}
    warning = ""
    for shard, others in _list_other_voters(cluster_map, node).items():
        majority = (len(others) + 1) // 2 + 1
        responding = [each for each in others if (shard, each) in later]
        if len(others) < majority:
            warning = (
                f"with fewer than three replicas, mail is unavailable while {names[node]} restarts"
            )
            continue
        # The node must confirm this, because the calls of this process may fail for other reasons.
        if len(responding) + 1 < majority and shard in leaderless:
            continue  # The shard has no majority with this node either.
        target = max(
            (_get_progress(earlier[shard, n]) for n in others if (shard, n) in earlier), default=0
        )
        problems = {each: _find_problem(later.get((shard, each)), target) for each in others}
        if sum(not each for each in problems.values()) < majority:
            reasons = ", ".join(f"{names[each]} {text}" for each, text in problems.items() if text)
            return QuorumVerdict(f"shard {shard} would lose its majority, because {reasons}")
    return QuorumVerdict(warning=warning)


async def check(pool: NodePool, node: int) -> QuorumVerdict:
    """Ask the other voters of the node's shards for their positions, and judge the responses."""
    earlier, leaderless = await asyncio.gather(
        _fetch_positions(pool, node), _fetch_leaderless_shards(pool, node)
    )
    await asyncio.sleep(CATCH_UP_S)
    return judge(pool.map, node, earlier, await _fetch_positions(pool, node), leaderless)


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


def _list_other_voters(cluster_map: cluster_pb2.ClusterMap, node: int) -> dict[int, list[int]]:
    """Return the other nodes that vote in each shard in which the node votes."""
    voters = {
        shard.id: {r.node_id for r in shard.replicas if r.role == cluster_pb2.REPLICA_ROLE_VOTER}
        for shard in (cluster_map.meta, *cluster_map.shards)
    }
    return {shard: sorted(nodes - {node}) for shard, nodes in voters.items() if node in nodes}


def _get_progress(position: peer_service_pb2.GetPositionResponse) -> int:
    """Return the applied index, or the end of the log for a witness, which applies nothing."""
    return position.last_index if is_witness(position.replica) else position.applied_index


def _find_problem(position: peer_service_pb2.GetPositionResponse | None, target: int) -> str:
    if position is None:
        return "does not respond"
    if position.amnesic:
        return "is rejoining"
    return "is catching up" if _get_progress(position) < target else ""


async def _fetch_positions(pool: NodePool, node: int) -> Positions:
    positions = {}

    async def fetch(shard: int, peer: int) -> None:
        request = peer_service_pb2.GetPositionRequest(
            cluster_id=pool.map.cluster_id, from_node=node, to_node=peer, group=shard
        )
        stub = peer_service_pb2_grpc.PeerServiceStub(pool.channel(peer))
        with suppress(grpc.aio.AioRpcError):
            positions[shard, peer] = await stub.GetPosition(request, timeout=CALL_TIMEOUT_S)

    voters = _list_other_voters(pool.map, node)
    await asyncio.gather(*(fetch(shard, peer) for shard in voters for peer in voters[shard]))
    return positions


async def _fetch_leaderless_shards(pool: NodePool, node: int) -> set[int]:
    stub, leaderless = cluster_pb2_grpc.ClusterServiceStub(pool.channel(node)), set()

    async def fetch(shard: int) -> None:
        request = cluster_pb2.GetShardRequest(shard=shard)
        with suppress(grpc.aio.AioRpcError):
            if not (await stub.GetShard(request, timeout=CALL_TIMEOUT_S)).shard.available:
                leaderless.add(shard)

    await asyncio.gather(*map(fetch, _list_other_voters(pool.map, node)))
    return leaderless


def main(config: str, timeout_s: str) -> None:
    """Print the verdict for the node that the file `config` configures, as JSON."""
    try:
        loaded = settings.load(settings.NodeSettings, Path(config))
        credentials = compose.load_credentials(loaded)

        def load_map() -> cluster_pb2.ClusterMap:
            return ClusterMaps.open(loaded.map_file, loaded.node, loaded.data_dir).current()

        waiting = wait_for_permission(load_map, loaded.node, credentials, float(timeout_s))
        verdict = asyncio.run(waiting)
    except ClusterError as error:
        sys.exit(error.message)
    sys.stdout.write(json.dumps(dataclasses.asdict(verdict)) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
