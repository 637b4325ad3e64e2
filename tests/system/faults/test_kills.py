"""Fault tests in which node processes are killed, restarted and frozen."""

from __future__ import annotations

import asyncio
import signal
import time

import pytest
from tests.system.faults.armed import ArmedChild
from tests.system.faults.load import Load, wait_until_serving
from tests.system.faults.rows import verify_run
from tests.system.quorum.level_faults import frozen

from mailraft.cluster.local.cluster import LocalCluster
from mailraft.node.common import failpoints
from mailraft.node.common.interfaces import META_GROUP
from mailraft.node.engine.store import NodeStore

pytestmark = [pytest.mark.timeout(400), pytest.mark.slow]

DEAD_S = 1.5
# This generous limit covers Python's startup on a loaded machine with two cores.
SERVES_LIMIT_S = 30.0
# With a short log, a node also needs snapshots. They grow with the load, and a busy leader is slow.
SNAPSHOTS_LIMIT_S = 120.0


async def test_kill_each_node_in_turn(cluster: LocalCluster) -> None:
    """SIGKILL of each node in sequence loses no write, and each node serves again."""
    served_s: list[float] = []
    async with Load(cluster, seed=1) as load:
        await load.wait_for_more(300)
        for node in cluster.nodes:
            with load.history.fault():
                cluster.kill(node)
                await asyncio.sleep(DEAD_S)
                cluster.start(node)
                served_s.append(await wait_until_serving(cluster, node, SERVES_LIMIT_S))
            await load.wait_for_more(200)
        remark = f"serves again after {max(served_s):.1f} s"
        await verify_run("kill -9 of each node", cluster, load, remark)


def has_tunnel_to(node: int, load: Load) -> bool:
    """Return whether a client has an open tunnel to the node, which killing the node will break."""
    for client in load._clients:
        if dispatcher := client._transport.dispatcher:
            address = dispatcher.table.topology.nodes[node].address
            tunnel = dispatcher.nodes.pool.get_connection(address)._tunnel
            if tunnel is not None and tunnel.accepts(0):
                return True
    return False


async def test_kill_a_leader_under_recorded_load(cluster: LocalCluster) -> None:
    """After SIGKILL of a leader, the history is linearizable and no write is lost or duplicated."""
    async with Load(cluster, seed=1) as load:
        await load.wait_for_more(300)
        leader = await cluster.leader_of(1)
        assert leader is not None
        while not has_tunnel_to(leader, load):
            await load.wait_for_more(20)
        with load.history.fault():
            cluster.kill(leader)
            await load.wait_for_more(300)
            cluster.start(leader)
            await cluster.wait_ready()
        await load.wait_for_more(350)
        await verify_run("kill -9 of a leader", cluster, load)


def choose_hit(point: str) -> int:
    """Return the hit at which to kill, which is later for failpoints that every entry passes."""
    return 30 if point.startswith(("send.", "journal.", "apply.")) else 1


@pytest.mark.timeout(900)  # Each failpoint needs two restarts.
async def test_kill_at_failpoints(armed: LocalCluster) -> None:
    """No write is lost when a node is killed at each failpoint while it catches up or serves."""
    missed: list[str] = []
    served_s: list[float] = []
    async with Load(armed, seed=2) as load:
        await load.wait_for_more(200)
        for position, point in enumerate(failpoints.NAMES):
            node = armed.nodes[position % len(armed.nodes)]
            child = next(each for each in armed.children() if each.name == f"n{node}")
            assert isinstance(child, ArmedChild)
            with load.history.fault():
                armed.kill(node)
                if point.startswith("snapshot."):
                    await load.wait_for_more(500)  # This exceeds the log retention.
                child.failpoints = f"{point}=kill@{choose_hit(point)}"
                armed.start(node)
                if not await _wait_for_kill(child, 30.0):
                    missed.append(point)
                    armed.kill(node)
                child.failpoints = ""
                armed.start(node)
                served_s.append(await wait_until_serving(armed, node, SNAPSHOTS_LIMIT_S))
        hit = len(failpoints.NAMES) - len(missed)
        remark = f"{hit} of {len(failpoints.NAMES)} points; serves again <= {max(served_s):.1f} s"
        await verify_run("kill -9 at failpoints", armed, load, remark)
    assert not missed, f"never reached: {missed}"


async def _wait_for_kill(child: ArmedChild, deadline_s: float) -> bool:
    until_s = time.monotonic() + deadline_s
    while child.running:
        if time.monotonic() > until_s:
            return False
        await asyncio.sleep(0.02)
    assert child.exit_status == -signal.SIGKILL, child.read_log_tail()
    return True


ROUNDS = 6


async def test_all_nodes_restarted_together(cluster: LocalCluster) -> None:
    """Repeatedly killing all nodes loses no write, lowers no term and leaves equal digests."""
    terms: dict[int, int] = {}
    async with Load(cluster, seed=3) as load:
        await load.wait_for_more(300)
        for _ in range(ROUNDS):
            with load.history.fault():
                cluster.kill_all_nodes()
                assert len(cluster.ended()) == len(cluster.nodes)
                for node in cluster.nodes:
                    cluster.start(node)
                await cluster.wait_ready()
                await load.wait_for_more(30)
            for shard, hint in (await cluster.hints()).items():  # tidy: a plain dict
                assert hint.term >= terms.get(shard, 0), f"the term of shard {shard} decreased"
                terms[shard] = hint.term
            await load.wait_for_more(150)
        remark = f"{ROUNDS} rounds, highest term {max(terms.values())}"  # tidy: a plain dict
        await verify_run("all nodes restarted", cluster, load, remark)
    await _check_digests(cluster)


async def _check_digests(cluster: LocalCluster) -> None:
    """Kill the idle cluster and assert that all stores have the same applied state."""
    await asyncio.sleep(2.0)
    cluster.kill_all_nodes()
    applied: dict[int, set[tuple[int, int, bytes]]] = {}
    for node in cluster.nodes:
        store = NodeStore.open(
            cluster.data_folder(node), cluster_id=cluster.map.cluster_id, node=node
        )
        try:
            for group, _ in store.groups():
                applied.setdefault(group, set()).add(store.applied(group))
        finally:
            store.close()
    assert sorted(applied) == [META_GROUP, *(shard.id for shard in cluster.map.shards)]
    for group, positions in applied.items():  # tidy: a plain dict
        assert len(positions) == 1, f"replicas of shard {group} differ: {positions}"


FROZEN_S = 5.0


async def test_a_frozen_leader(cluster: LocalCluster) -> None:
    """No linearizable read is stale when a leader is frozen for 5 s, even at that leader."""
    async with Load(cluster, seed=5) as load:
        await load.wait_for_more(300)
        for _ in range(2):
            leader = await cluster.leader_of(1)
            child = next(each for each in cluster.children() if each.name == f"n{leader}")
            with load.history.fault():
                with frozen(child.pid):
                    await asyncio.sleep(FROZEN_S)
                await asyncio.sleep(1.0)
            await load.wait_for_more(150)
        reads = [each for each in load.history.overlapping() if each.linearizable]
        pinned = sum(bool(each.replica) for each in reads)
        remark = f"twice; {len(reads)} linearizable reads during the fault, {pinned} pinned"
        await verify_run("SIGSTOP of a leader, 5 s", cluster, load, remark)
