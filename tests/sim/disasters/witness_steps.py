"""The additional steps and final checks of a history with two full nodes and a witness."""

from __future__ import annotations

from collections.abc import Mapping
from random import Random
from typing import Final

from tests.sim.disasters import client_steps, fault_steps, recovery_steps
from tests.sim.disasters.history import DisasterHistory, StepFunction
from tests.sim.disasters.nodes import GROUP, SimulatedNode
from tests.sim.disasters.violations import GuaranteeViolation, ViolationKind

from mailraft.node.common.interfaces import is_witness
from mailraft.node.engine import keys


async def start_outage(history: DisasterHistory, rng: Random) -> bool:
    """Let a full follower miss some writes, so that the witness holds their second copy."""
    cluster = history.cluster
    if not await cluster.settle() or not cluster.list_followers():
        return False
    absent = rng.choice(cluster.list_followers())
    cluster.isolate([absent])
    history.log(f"n{absent.number} is cut off")
    await client_steps.run_some(history, rng)
    if rng.random() < 0.5:
        await fault_steps.compact_logs(history, rng)
    return True


async def lose_disk(history: DisasterHistory, rng: Random) -> bool:
    """Restart a node with an empty disk, often while a full replica lags."""
    node = await _choose_node_to_lose(history, rng)
    if node is None:
        return False
    await history.cluster.erase(node)
    history.log(f"n{node.number} starts with an empty disk")
    await _require_leader(history)
    return True


async def replace_node(history: DisasterHistory, rng: Random) -> bool:
    """Destroy a node, often while a full replica lags, and add a new one in its place.

    The new node is a witness unless the shard still has one.
    """
    cluster = history.cluster
    node = await _choose_node_to_lose(history, rng)
    if node is None:
        return False
    cluster.lose([node])
    history.log(f"n{node.number} is permanently lost")
    await _require_leader(history)
    await client_steps.run_some(history, rng)
    needs_witness = len(cluster.list_full_members()) == len(cluster.members())
    new = await cluster.replace(node.number, witness=needs_witness)
    history.log(f"n{new.number}{', a witness,' if needs_witness else ''} replaces n{node.number}")
    return True


async def promote(history: DisasterHistory, _rng: Random) -> bool:
    """Replace the witness with a full replica on the same node."""
    witnesses = [each for each in history.cluster.members() if is_witness(each.member_id)]
    if not witnesses or not await fault_steps.make_intact(history):
        return False
    await history.cluster.promote(witnesses[0])
    history.log(f"n{witnesses[0].number} is promoted")
    return True


async def lose_node_during_repair(history: DisasterHistory, rng: Random) -> bool:
    """Destroy the leader while the other full replica is rebuilt, and recover by force.

    The latest writes survive only in the witness's log. That log continues a quarantined copy, but
    not always a partly rebuilt replica.
    """
    cluster = history.cluster
    if not await fault_steps.make_intact(history):
        return False
    follower = rng.choice(cluster.list_followers())
    damage = rng.choice((fault_steps.corrupt_store, fault_steps.corrupt_replica, _erase))
    await damage(history, rng, follower)
    if not await cluster.settle():
        raise GuaranteeViolation(ViolationKind.LOST, "a damaged follower has stopped the shard")
    await client_steps.run_some(history, rng)
    is_rebuilding = not follower.is_voting and follower.number in cluster.unreachable
    if is_rebuilding and len(cluster.list_full_members()) == 2:
        others = [each for each in cluster.list_full_members() if each is not follower]
        await recovery_steps.destroy_and_recover(history, others, rng)
    return True


async def _erase(history: DisasterHistory, rng: Random, node: SimulatedNode) -> bool:
    """Restart a follower with an empty disk, and send it a part of the log."""
    await history.cluster.erase(node)
    history.log(f"n{node.number} starts with an empty disk")
    await history.cluster.wait_until(lambda: node.serves, "an empty replica")
    await fault_steps.interrupt_rebuild(history, node, rng)
    return True


async def _choose_node_to_lose(history: DisasterHistory, rng: Random) -> SimulatedNode | None:
    """Choose the only node that fails permanently, or return None if no node can be spared."""
    if not await fault_steps.make_intact(history):
        return None
    if rng.random() < 0.6:
        await start_outage(history, rng)
    return rng.choice(history.cluster.members())


async def _require_leader(history: DisasterHistory) -> None:
    """Reconnect the two remaining nodes, which must be able to continue without the third."""
    history.cluster.isolate(())
    if not await history.cluster.settle():
        raise GuaranteeViolation(ViolationKind.LOST, "no full replica can be brought up to date")


async def check_disks_are_reclaimed(history: DisasterHistory) -> None:
    """Check that the witness discards its whole log, once all members are level."""
    for node in history.cluster.members():
        if is_witness(node.member_id):
            await history.cluster.wait_until(
                lambda node=node: not _count_kept_rows(node),
                f"the discarding of the log of n{node.number}",
                kind=ViolationKind.NOT_RECLAIMED,
            )


def _count_kept_rows(node: SimulatedNode) -> int:
    base, last = node.store.log_range(GROUP)
    return last - base + len(node.store._backend.live[keys.BODY].values)


EVENTS: Final[Mapping[str, StepFunction]] = {
    "outage": start_outage,
    "lost disk": lose_disk,
    "replacement": replace_node,
    "promotion": promote,
    "loss during repair": lose_node_during_repair,
}
