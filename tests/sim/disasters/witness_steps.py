"""The additional steps and final checks of a history with two full nodes and a witness."""

from __future__ import annotations

from collections.abc import Mapping
from random import Random
from typing import Final

from tests.sim.disasters import steps
from tests.sim.disasters.history import DisasterHistory, GuaranteeViolation, ViolationKind
from tests.sim.disasters.nodes import GROUP, SimulatedNode
from tests.sim.disasters.product import has_quarantined_copy

from mailraft.node.engine import keys


async def start_outage(history: DisasterHistory, rng: Random) -> bool:
    """Let a full follower miss some writes, so that the witness holds their second copy."""
    cluster = history.cluster
    followers = [each for each in cluster.list_full_members() if each is not cluster.leader]
    if not cluster.serves or not followers:
        return False
    absent = rng.choice(followers)
    cluster.unreachable = {absent.number}
    history.log(f"n{absent.number} is unreachable")
    await _run_clients(history, rng)
    if rng.random() < 0.5:
        await steps.compact_logs(history, rng)
    return True


async def lose_disk(history: DisasterHistory, rng: Random) -> bool:
    """Restart a node with an empty disk, often while a full replica lags."""
    node = await _choose_node_to_lose(history, rng)
    if node is None:
        return False
    history.cluster.erase(node)
    history.log(f"n{node.number} starts with an empty disk")
    _require_leader(history)
    if rng.random() < 0.7:
        await steps.refill(history, rng)
    return True


async def replace_node(history: DisasterHistory, rng: Random) -> bool:
    """Destroy a node, often while a full replica lags, and add a new one in its place.

    The new node is a witness unless the shard still has one.
    """
    cluster, node = history.cluster, await _choose_node_to_lose(history, rng)
    if node is None:
        return False
    cluster.lose([node])
    history.log(f"n{node.number} is permanently lost")
    _require_leader(history)
    await _run_clients(history, rng)
    needs_witness = len(cluster.list_full_members()) == len(cluster.members())
    new = cluster.replace(node, witness=needs_witness)
    history.log(f"n{new.number}{', a witness,' if needs_witness else ''} replaces n{node.number}")
    return True


async def promote(history: DisasterHistory, _rng: Random) -> bool:
    """Replace the witness with a full replica on the same node."""
    cluster = history.cluster
    witnesses = [each for each in cluster.members() if each.up and each.is_witness]
    if not witnesses or cluster.unreachable or not await steps.is_intact(history):
        return False
    cluster.promote(witnesses[0])
    history.log(f"n{witnesses[0].number} is promoted")
    return True


async def lose_node_during_repair(history: DisasterHistory, rng: Random) -> bool:
    """Destroy the leader while the other full replica is rebuilt, and recover by force.

    The latest writes survive only in the witness's log. That log continues a quarantined copy, but
    not always a partly rebuilt replica.
    """
    cluster = history.cluster
    await steps.heal_all(history, rng)
    if not await steps.is_intact(history):
        return False
    follower = rng.choice([e for e in cluster.list_full_members() if e is not cluster.leader])
    await rng.choice((steps.corrupt_store, steps.corrupt_replica, _erase))(history, rng, follower)
    if cluster.leader is None:
        raise GuaranteeViolation(ViolationKind.LOST, "a damaged follower has stopped the shard")
    await _run_clients(history, rng)
    if not follower.is_voting and len(cluster.list_full_members()) == 2:
        await steps.destroy_and_recover(history, [cluster.leader], rng)
    return True


async def _erase(history: DisasterHistory, rng: Random, node: SimulatedNode) -> bool:
    """Restart a follower with an empty disk, and send it a part of the log."""
    history.cluster.erase(node)
    history.cluster.refill(node, rng.random())
    history.log(f"n{node.number} has lost its disk, and has reached index {node.log_end[1]} again")
    return True


async def _run_clients(history: DisasterHistory, rng: Random) -> None:
    for name in rng.choices(steps.CLIENT_NAMES, k=rng.randrange(1, 6)):
        await steps.run_step(history, name, rng)
        await history.poll()


async def _choose_node_to_lose(history: DisasterHistory, rng: Random) -> SimulatedNode | None:
    """Choose the only node that fails permanently, or return None if another one has failed."""
    if not await steps.is_intact(history):
        return None
    if rng.random() < 0.6:
        await start_outage(history, rng)
    return rng.choice(history.cluster.members())


def _require_leader(history: DisasterHistory) -> None:
    """Reconnect the two remaining nodes, which must be able to continue without the third."""
    history.cluster.unreachable.clear()
    history.elect()
    if history.cluster.leader is None:
        raise GuaranteeViolation(ViolationKind.LOST, "no full replica can be brought up to date")


def check_disks_are_reclaimed(history: DisasterHistory) -> None:
    """Check that every repair has finished, and that the witness has discarded its whole log."""
    # These rounds stand for heartbeats. The first reports the full voters' progress to the leader,
    # and the second reports it to the witness.
    for _ in range(2):
        history.cluster.replicate_to_all()
    for node in history.cluster.members():
        base, last = node.store.log_range(GROUP)
        bodies = len(list(node.store._backend.scan(keys.BODY, b"", b"\xff" * 32)))
        if has_quarantined_copy(node):
            problem = "its quarantined copy"
        elif node.is_witness and (base < last or bodies):
            problem = f"{last - base} entries and {bodies} bodies"
        else:
            continue
        raise GuaranteeViolation(ViolationKind.NOT_RECLAIMED, f"n{node.number} keeps {problem}")


EVENTS: Final[Mapping[str, steps.StepFunction]] = {
    "outage": start_outage,
    "lost disk": lose_disk,
    "replacement": replace_node,
    "promotion": promote,
    "loss during repair": lose_node_during_repair,
}
