"""The steps in which a shard loses its majority, and the operator forces a survivor."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from random import Random
from typing import Final

from tests.sim.disasters import backup_steps, client_steps, rename_steps
from tests.sim.disasters.account_model import get_user
from tests.sim.disasters.history import USERS, DisasterHistory, StepFunction, format_node_names
from tests.sim.disasters.nodes import GROUP, SimulatedNode
from tests.sim.disasters.shard_model import LogEnd
from tests.sim.disasters.violations import (
    GuaranteeViolation,
    ViolationKind,
    collect_message_numbers,
)

from mailraft.cluster.ops.nodes import NodePool
from mailraft.cluster.ops.recovery import ForcedRecovery, LostGroup
from mailraft.node.common.interfaces import get_node_number, is_witness
from mailraft.node.consensus.forcing import count_forced_recoveries, first_index
from mailraft.node.consensus.settings import RaftSettings
from mailraft.node.recovery.service import LEADER_CONTACT_S
from mailraft.wire.credentials import Insecure


class ShardDestroyedError(Exception):
    """No replica or copy with the accounts remains, so only the backups can restore the shard."""


async def lose_majority(history: DisasterHistory, rng: Random) -> bool:
    """Destroy a majority of the nodes with their disks, and force a survivor, which may lag."""
    cluster = history.cluster
    members = cluster.members()
    if len(members) < 3:
        return False
    destroyed = rng.sample(members, len(members) // 2 + 1)
    if all(each.is_voting for each in destroyed) and rng.random() < 0.6:
        cluster.isolate(each for each in members if each not in destroyed)
        await cluster.settle()
        for _ in range(rng.randint(1, 3)):
            await client_steps.run_some(history, rng)
            if rng.random() < 0.6:
                await backup_steps.backup(history, rng)
    await destroy_and_recover(history, destroyed, rng)
    return True


async def destroy_and_recover(
    history: DisasterHistory, destroyed: list[SimulatedNode], rng: Random
) -> None:
    """Destroy nodes without which the shard has no majority, and force a survivor."""
    history.cluster.lose(destroyed)
    history.log(f"permanently lost: {format_node_names(destroyed)}")
    await recover(history)
    await replace_lost_nodes(history, rng)


async def replace_lost_nodes(history: DisasterHistory, rng: Random) -> None:
    """Remove all nodes but the forced one, and usually add two new ones."""
    cluster = history.cluster
    cluster.lose([each for each in cluster.nodes.values() if not each.member_id])
    cluster.remove_lost_nodes()
    await cluster.wait_for_map()
    # The recovery may have lost the entry that rewound the shard's clock.
    await cluster.leader.run_task("shard clocks")
    await rename_steps.resume_renames(history)
    if rng.random() < 0.5:
        await client_steps.run_some(history, rng)
    if rng.random() < 0.8:
        await cluster.add_node()
        await cluster.add_node(witness=history.uses_witness)
        history.log(f"the shard has replicas on {format_node_names(cluster.members())}")


async def recover(history: DisasterHistory) -> None:
    """Run `mailraft unsafe recover`. Raise ShardDestroyedError if nothing can be recovered."""
    cluster = history.cluster
    await cluster.heal()
    await cluster.wait_until(lambda: cluster.leader is None, "the end of the old leadership")
    await asyncio.sleep(0.05)  # The frames that were on their way arrive.
    if history.uses_witness:
        await asyncio.sleep(RaftSettings().witness_discard_s)  # It discards what was replicated.
    history.clock.skip_ms(int(1000 * LEADER_CONTACT_S) + 1)
    best = max(_list_log_ends(history), default=(0, 0))
    async with NodePool(cluster.map, Insecure()) as pool:
        recovery = ForcedRecovery(pool)
        plan = await recovery.make_plan()
        lost = next((each for each in plan.lost if each.group == GROUP), None)
        chosen = _check_plan(history, lost, best)
        number = get_node_number(lost.survivor.replica_id)
        history.log(f"the operator forces n{number}, with a log that ends at index {chosen[1]}")
        history.counts.details["forced recoveries with the log of a witness"] += bool(
            lost.witness_span
        )
        history.counts.details["forced recoveries from a quarantine"] += bool(lost.survivor.copy)
        before = history.accounts
        readings = history.model.readings
        history.backups.on_forced(history.timeline.histories[-1], first_index(lost.generation))
        history.model.forced_log_end = chosen
        await recovery.force(lost)
    await cluster.settle()
    history.model.record_twins(readings)
    history.counts.allowed_losses += len(
        collect_message_numbers(before) - collect_message_numbers(history.accounts)
    )
    await history.reconnect()


def _check_plan(history: DisasterHistory, lost: LostGroup | None, best: LogEnd) -> LogEnd:
    """Check that a plan loses no more than it must, and return the end of the log that it uses."""
    if lost is None:
        raise GuaranteeViolation(ViolationKind.STUCK, "the recovery misses the lost majority")
    if not best[0] and lost.survivor is None:
        history.log("no full replica remains")
        raise ShardDestroyedError
    kept, _ = history.model.split_log(best)
    numbers = collect_message_numbers(kept.accounts)
    if lost.survivor is None:
        description = f"the recovery finds no survivor, although a log reaches index {best[1]}"
        raise GuaranteeViolation(ViolationKind.LOST, description, len(numbers))
    if is_witness(lost.survivor.replica_id):
        raise GuaranteeViolation(ViolationKind.LOST, "the recovery would continue from a witness")
    source = lost.leading_witness if lost.witness_span else lost.survivor
    chosen = source.last_term, source.last_index
    if chosen < best:
        gone = numbers - collect_message_numbers(history.model.split_log(chosen)[0].accounts)
        description = (
            f"the recovery omits the entries up to {best[1]}, with messages {sorted(gone)}"
        )
        raise GuaranteeViolation(ViolationKind.LOST, description, len(gone))
    for node in history.cluster.members():
        is_ahead = is_witness(node.member_id) and node.serves and node.log_end > chosen
        if is_ahead and not lost.discards_witness_entries:
            description = f"the log of the witness n{node.number} is silently discarded"
            raise GuaranteeViolation(ViolationKind.LOST, description)
    if not set(map(get_user, kept.accounts)) >= set(USERS):
        history.log("the only remaining replica is from before the accounts were created")
        raise ShardDestroyedError
    return chosen


def _list_log_ends(history: DisasterHistory) -> list[LogEnd]:
    """Return the end of every remaining copy of the log since the last forced recovery.

    A witness's log counts only if it continues a full replica or a copy of one.
    """
    cluster = history.cluster
    ends = []
    for node in cluster.nodes.values():
        if node.has_replica and not node.replica.is_witness:
            ends.append(node.log_end)
            if node.has_quarantine:
                ends.append(node.quarantined_log_end)
    first = first_index(count_forced_recoveries(cluster.configuration.version))
    ends = [each for each in ends if each[1] >= first]
    witnesses = [each for each in cluster.members() if is_witness(each.member_id) and each.serves]
    return ends + [
        witness.log_end
        for witness in witnesses
        if any(term and witness.term_at(index) == term for term, index in ends)
    ]


LOST_MAJORITY: Final = "lost majority"
EVENTS: Final[Mapping[str, StepFunction]] = {LOST_MAJORITY: lose_majority}
