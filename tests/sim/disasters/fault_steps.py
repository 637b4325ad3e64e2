"""The steps in which nodes crash, are cut off or find damage, and those in which they return."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from random import Random
from typing import Final

from tests.sim.disasters import client_steps
from tests.sim.disasters.clock import MINUTE_MS
from tests.sim.disasters.history import DisasterHistory, StepFunction, format_node_names
from tests.sim.disasters.nodes import GROUP, SimulatedNode

from mailraft.node.engine.files import quarantine


async def crash(history: DisasterHistory, rng: Random) -> bool:
    """Cut the power of a random node, or of all nodes, often in the middle of a client's call."""
    cluster = history.cluster
    running = [each for each in cluster.members() if each.up]
    if not running:
        return False
    victims = running if rng.random() < 0.15 else [rng.choice(running)]
    calls = [client_steps.STEPS[rng.choice(client_steps.NAMES)](history, rng)]
    await asyncio.gather(*calls, _cut_power(history, victims, rng))
    await cluster.settle()
    return True


async def _cut_power(history: DisasterHistory, nodes: list[SimulatedNode], rng: Random) -> None:
    await asyncio.sleep(rng.choice((0.02, 0.02, 0.2)) * rng.random())
    for node in nodes:
        role = ", the leader," if node is history.cluster.leader else ""
        node.crash()
        history.log(f"n{node.number}{role} loses power")
    if len(nodes) > 1:
        await history.cluster.heal()


async def heal_all(history: DisasterHistory, _rng: Random | None = None) -> bool:
    """Start all stopped nodes and make every node reachable."""
    cluster = history.cluster
    if all(each.up for each in cluster.members()) and not cluster.unreachable:
        return False
    await cluster.heal()
    history.log("all nodes are up and reachable")
    await cluster.wait_for_map()
    await cluster.settle()
    return True


async def partition(history: DisasterHistory, rng: Random) -> bool:
    """Cut off some nodes, so that they lag or no majority remains."""
    members = history.cluster.members()
    if len(members) < 2:
        return False
    some = rng.sample(members, rng.choice((1, 1, 2)))
    history.cluster.isolate(some, blocks_calls=rng.random() < 0.5)
    history.log(f"cut off: {format_node_names(some)}")
    await history.cluster.settle()
    return True


async def corrupt_store(
    history: DisasterHistory, rng: Random, node: SimulatedNode | None = None
) -> bool:
    """Damage a node's store, so that the node restarts with an empty store and is rebuilt."""
    node = node or await _choose_node_to_damage(history, rng)
    if node is None:
        return False
    await restart_with_damaged_store(node)
    history.log(f"the store of n{node.number} is damaged; it is quarantined and replaced")
    await interrupt_rebuild(history, node, rng)
    return True


async def restart_with_damaged_store(node: SimulatedNode) -> None:
    """Restart a node, which then quarantines its store."""
    node.store.flush()
    node.quarantined_log_end = node.log_end
    quarantine.mark_damaged(node.directory, "a file is damaged")
    node.crash()
    await node.start()


async def corrupt_replica(
    history: DisasterHistory, rng: Random, node: SimulatedNode | None = None
) -> bool:
    """Report one replica as damaged, so that it is quarantined and rebuilt."""
    if history.cluster.unreachable:
        return False  # The replica would be kept.
    node = node or await _choose_node_to_damage(history, rng)
    if node is None:
        return False
    damaged = node.replica
    await node.repairs.on_damaged(GROUP, "a row is damaged")
    await history.cluster.wait_until(
        lambda: node.replica is not damaged, "giving up a damaged replica", pause_s_max=0.02
    )
    history.log(f"the replica of n{node.number} is damaged; it is quarantined and replaced")
    await interrupt_rebuild(history, node, rng)
    return True


async def interrupt_rebuild(history: DisasterHistory, node: SimulatedNode, rng: Random) -> None:
    """Usually cut off a node whose replica is empty, before or while it receives the data."""
    cluster = history.cluster
    if rng.random() < 0.7:
        wanted = rng.choice((0, rng.randint(1, len(history.timeline.histories[-1]))))
        first = node.log_end[1]
        for _ in range(400):
            if not node.serves or node.log_end[1] >= first + wanted or node.is_voting:
                break
            await asyncio.sleep(0.003)
        cut_off = [each for each in cluster.members() if each.number in cluster.unreachable]
        cluster.isolate((*cut_off, node))
        await asyncio.sleep(0.05)  # It stores the frames that were on their way.
        history.log(f"n{node.number} is cut off, and its log ends at index {node.log_end[1]}")
    await cluster.settle()


async def wait_for_repairs(history: DisasterHistory) -> None:
    """Wait until all members, which must be connected, are level and have no quarantine."""
    cluster = history.cluster

    def is_repaired() -> bool:
        return cluster.is_level and not any(each.has_quarantine for each in cluster.members())

    await cluster.wait_until(is_repaired, "the end of all repairs")


async def make_intact(history: DisasterHistory) -> bool:
    """Heal the cluster, wait for its repairs, and return whether the shard has three members."""
    await heal_all(history)
    await wait_for_repairs(history)
    return len(history.cluster.members()) == 3


async def _choose_node_to_damage(history: DisasterHistory, rng: Random) -> SimulatedNode | None:
    """Choose a node to damage, while all three members vote and have no quarantine."""
    members = history.cluster.members()
    is_healthy = all(each.is_voting and not each.has_quarantine for each in members)
    if not is_healthy:
        await make_intact(history)
    return rng.choice(members) if len(members) == 3 else None


async def jump_clocks(history: DisasterHistory, rng: Random) -> bool:
    """Move all clocks forward or back by up to five minutes."""
    by_ms = rng.choice((-1, 1)) * rng.randrange(1, 5 * MINUTE_MS)
    history.clock.jump_ms(by_ms)
    history.log(f"the clocks jump by {by_ms / 1000:+.0f} s")
    return True


async def compact_logs(history: DisasterHistory, _rng: Random) -> bool:
    """Compact the logs, which leaves a gap in the archive if entries were not yet archived."""
    await history.cluster.compact()
    history.log("the logs are compacted")
    return True


EVENTS: Final[Mapping[str, StepFunction]] = {
    "crash": crash,
    "partition": partition,
    "damaged store": corrupt_store,
    "damaged replica": corrupt_replica,
    "clock jump": jump_clocks,
    "compaction": compact_logs,
}
HEAL: Final = "comes back"
