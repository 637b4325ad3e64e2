"""The additional steps of a history with a bucket."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import Final

from tests.sim.cold.monitor import describe
from tests.sim.cold.storage import HOUR_MS
from tests.sim.disasters import cold_repair, steps
from tests.sim.disasters.cold_cluster import ColdCluster, SuspendableColdNode, get_cold
from tests.sim.disasters.cold_history import ColdHistory
from tests.sim.disasters.history import (
    ACCOUNTS,
    GuaranteeViolation,
    ViolationKind,
    format_node_names,
)
from tests.sim.disasters.nodes import SimulatedNode

from mailraft.node.cold.session import LeaderSession
from mailraft.node.repair import pack_repair
from mailraft.objects.s3 import BucketError
from mailraft.wire import errors

ColdStep = Callable[[ColdHistory, Random], Awaitable[bool]]
DAY_MS: Final = 24 * HOUR_MS
# The functions that run in a thread during an upload and during a deletion.
UPLOAD: Final = ("build_pack", "put_if", "get", "verify_pack")
DELETION: Final = ("check", "delete")

# ---- background work and readers -----------------------------------------------------------------


async def work(history: ColdHistory, rng: Random) -> bool:
    """Let time pass, run the background tasks of all nodes, and read some messages."""
    history.clock.advance_ms(rng.choice((1, 2, 26)) * HOUR_MS)
    history.bucket.deliver_late_writes(0.3)
    await run_background_tasks(history)
    await read_messages(history, rng)
    return True


async def run_background_tasks(history: ColdHistory) -> None:
    """Run the background tasks of the shard, and those of an old majority that still runs."""
    cluster, old, faults = history.cluster, history.old_majority, history.bucket.faults
    locations = cluster.monitor.locations
    await cluster.run_background_tasks()
    if cluster.monitor.locations != locations and cluster.rng.random() < 0.8:
        # A moved body stays on disk, where readers find it, until its entry leaves the log.
        await history.poll()
        cluster.compact()
    leader, needed = cluster.leader, cluster.monitor.needed
    history.log(f"{len(cluster.monitor.locations)} bodies are cold, in {len(needed)} packs")
    history.list_lost_packs()
    if old is None:
        return
    has_run = leader is not None and cluster.serves and not get_cold(leader).is_suspended
    if history.fenced_packs is None and has_run and history.bucket.faults == faults:
        # The recovered shard has now had its chance to write the marker.
        history.fenced_packs = old.monitor.needed & needed
    await old.run_background_tasks()
    if old.leader is not None and "unsafe recover" in get_cold(old.leader).shard.problem:
        history.counts.cold["deletions that the fence stopped"] += 1


async def read_messages(history: ColdHistory, rng: Random) -> None:
    """Read a few messages, each from any full replica."""
    for _ in range(2):
        account = rng.choice(ACCOUNTS)
        numbers = sorted(history.account_readings[account].messages)
        nodes = [each for each in history.cluster.list_full_members() if each.serves]
        if numbers and nodes:
            await history.fetch(rng.choice(nodes), account, rng.choice(numbers))


async def _let_days_pass(history: ColdHistory, rng: Random, days: int) -> None:
    for _ in range(days):
        history.clock.advance_ms(DAY_MS + rng.randrange(HOUR_MS))
        await run_background_tasks(history)


async def _expunge_some(history: ColdHistory, rng: Random) -> None:
    for _ in range(rng.randrange(1, 4)):
        await steps.expunge(history, rng)


async def _move_some(history: ColdHistory, rng: Random) -> None:
    """Make it likely that some bodies are cold."""
    if not history.cluster.monitor.locations:
        await steps.deliver_to_random_account(history, rng)
        await _let_days_pass(history, rng, 2)


# ---- the bucket ----------------------------------------------------------------------------------


async def degrade_bucket(history: ColdHistory, rng: Random) -> bool:
    """Let many requests fail for a few days."""
    normal_rate, history.bucket.fault_rate = history.bucket.fault_rate, rng.uniform(0.1, 0.3)
    history.log("many requests to the bucket fail")
    for _ in range(3):
        await steps.run_step(history, rng.choice(("delivery", "delivery", "expunge")), rng)
        await _let_days_pass(history, rng, 1)
        await read_messages(history, rng)
    history.bucket.fault_rate = normal_rate
    return True


async def stop_bucket(history: ColdHistory, rng: Random) -> bool:
    """Start an outage of the bucket, during which new mail must be delivered and read."""
    history.bucket.is_down = True
    history.counts.cold["outages"] += 1
    history.log("the bucket is down")
    await steps.deliver_to_random_account(history, rng)
    await work(history, rng)
    if rng.random() < 0.6:
        _start_bucket(history)
    return True


def _start_bucket(history: ColdHistory) -> None:
    if history.bucket.is_down:
        history.bucket.is_down = False
        history.log("the bucket is up")


async def damage_pack(history: ColdHistory, rng: Random) -> bool:
    """Remove or corrupt an object that holds cold bodies. The operator often repairs it soon."""
    await _move_some(history, rng)
    intact = sorted(history.cluster.monitor.needed - history.list_lost_packs())
    if not intact or history.old_majority is not None:
        return False
    name, objects = rng.choice(intact), history.bucket.objects
    history.former_objects[name] = objects.pop(name)
    history.damaged.add(name)
    if is_corrupt := rng.random() < 0.5:
        objects[name] = history.bucket.corrupt(history.former_objects[name])
    history.counts.cold["corrupt objects" if is_corrupt else "missing objects"] += 1
    history.log(f"{describe(name)} {'is corrupted' if is_corrupt else 'disappears'}")
    await _expunge_some(history, rng)
    await work(history, rng)
    if rng.random() < 0.5:
        await steps.backup(history, rng, full=True)
    await cold_repair.repair_packs(history)
    cold_repair.put_back(history, history.damaged)
    return True


# ---- the operator --------------------------------------------------------------------------------


async def toggle_recall(history: ColdHistory, rng: Random) -> bool:
    """Start a recall, or end it and move bodies again."""
    await _move_some(history, rng)
    is_recalling = not history.cluster.settings.recall
    set_recall(history, history.cluster, is_recalling=is_recalling)
    history.log("a recall begins" if is_recalling else "moving is enabled again")
    await work(history, rng)
    if rng.random() < 0.4:
        set_recall(history, history.cluster, is_recalling=False)
    return True


def set_recall(history: ColdHistory, cluster: ColdCluster, *, is_recalling: bool) -> None:
    """Change a cluster's settings as `mailraft cold recall` or `mailraft cold enable` does."""
    settings = history.initial_settings
    cluster.settings = replace(settings, after_ms=0, recall=True) if is_recalling else settings


async def rotate_key(history: ColdHistory, rng: Random) -> bool:
    """Add a key to the key files. For a while, one node may be left out."""
    storage, members = history.storage, history.cluster.list_full_members()
    await _move_some(history, rng)
    if members and rng.random() < 0.6:
        storage.outdated_keys[rng.choice(members).number] = storage.keys
    storage.rotate_key()
    history.log(f"the key is rotated, except on the nodes {sorted(storage.outdated_keys)}")
    await steps.deliver_to_random_account(history, rng)
    await _let_days_pass(history, rng, 2)
    storage.outdated_keys.clear()
    return True


# ---- suspended leaders ---------------------------------------------------------------------------


async def suspend_upload(history: ColdHistory, rng: Random) -> bool:
    """Suspend the leader in the middle of an upload, while the cluster continues."""
    set_recall(history, history.cluster, is_recalling=False)
    for _ in range(2):
        await steps.deliver_to_random_account(history, rng)
    return await _suspend_leader(history, rng, UPLOAD, "uploads")


async def suspend_deletion(history: ColdHistory, rng: Random) -> bool:
    """Suspend the leader in the middle of a deletion, while the cluster continues."""
    await _move_some(history, rng)
    history.storage.rotate_key()  # Every pack is repacked, and then deleted.
    return await _suspend_leader(history, rng, DELETION, "deletions")


async def _suspend_leader(
    history: ColdHistory, rng: Random, functions: tuple[str, ...], operation: str
) -> bool:
    cluster, point = history.cluster, (rng.choice(functions), rng.random() < 0.5)
    leader = cluster.leader
    if leader is None or not cluster.serves or get_cold(leader).is_suspended:
        return False
    cold = get_cold(leader)
    for _ in range(3):
        history.clock.advance_ms(DAY_MS + 1)
        if await cold.run_until(lambda *at: at == point):
            break
    else:
        return False
    history.log(f"n{leader.number} is suspended {'after' if point[1] else 'before'} {point[0]}")
    history.counts.cold[f"{operation} that were suspended"] += 1
    meanwhile = rng.choice((_depose, _depose, _depose, _expunge_meanwhile, _interrupt_commit))
    # The model has no place for an unacknowledged call that survives only on a deposed leader.
    has_uncommitted_calls = leader.log_end[1] > leader.commit
    await (_expunge_meanwhile if has_uncommitted_calls else meanwhile)(history, rng, leader)
    if rng.random() < 0.7:
        await _resume(history, cold)
    return True


async def _depose(history: ColdHistory, rng: Random, leader: SimulatedNode) -> None:
    """Let another node lead for days. The suspended step may resume on a leader of a later term."""
    cluster = history.cluster
    cluster.unreachable = {leader.number}
    history.elect()
    if rng.random() < 0.6:
        # Only its thread stays suspended. While the replica is cut off, no pack is deleted.
        cluster.unreachable.clear()
        cluster.replicate_to_all()
    await _expunge_some(history, rng)
    await _let_days_pass(history, rng, rng.choice((1, 2, 2, 3)))
    await read_messages(history, rng)
    if leader.number in cluster.unreachable:
        # An operator's request to drop unknown packs may have begun before the suspension too.
        with suppress(errors.UnavailableError, errors.DataLossError, BucketError):
            session = LeaderSession(get_cold(leader).context, leader.replica)
            await pack_repair.drop_unknown_packs(session)
    if rng.random() < 0.5:
        cluster.unreachable.clear()
        history.elect()
        if cluster.serves and cluster.leader is not leader and leader.is_voting:
            cluster.transfer_leadership(leader)
            history.log(f"n{leader.number} is the leader again")


async def _expunge_meanwhile(history: ColdHistory, rng: Random, _leader: SimulatedNode) -> None:
    """Delete mail for good while the same leader may be about to locate it in a pack."""
    await _expunge_some(history, rng)
    await _let_days_pass(history, rng, 2)


async def _interrupt_commit(
    history: ColdHistory, rng: Random, leader: SimulatedNode, *, heals: bool = True
) -> None:
    """Let the leader continue without a majority, so that its next entries may be replaced."""
    cluster = history.cluster
    cluster.unreachable = {each.number for each in cluster.members() if each is not leader}
    history.log(f"n{leader.number} is isolated")
    await _resume(history, get_cold(leader))
    history.counts.cold["leaders that were isolated in a step"] += 1
    cluster.unreachable = set() if heals and rng.random() < 0.5 else {leader.number}
    history.elect()


async def _resume(history: ColdHistory, cold: SuspendableColdNode) -> None:
    if cold.is_suspended:
        is_deposed = cold.node is not cold.owner.leader
        history.counts.cold["steps that a deposed leader resumed"] += is_deposed
        history.log(f"{cold.node_name}{', which is deposed,' if is_deposed else ''} resumes")
        await cold.resume()


async def heal_all(history: ColdHistory, rng: Random) -> bool:
    """End an outage of the bucket, resume all suspended steps, and heal the nodes."""
    _start_bucket(history)
    for cluster in filter(None, (history.cluster, history.old_majority)):
        for node in list(cluster.nodes.values()):
            await _resume(history, get_cold(node))
    has_healed = await steps.heal_all(history, rng)
    if history.cluster.leader is None:
        history.elect()
    return has_healed


# ---- forced recoveries ---------------------------------------------------------------------------


async def recover_stale_replica(history: ColdHistory, rng: Random) -> bool:
    """Force a replica that has lagged for days.

    If the shard had stopped waiting for it, its packs were repacked and deleted meanwhile.
    """
    survivor = await _choose_survivor(history, rng)
    if survivor is None:
        return False
    cluster, leader = history.cluster, history.cluster.leader
    assert leader is not None
    if rng.random() < 0.8:
        history.storage.rotate_key()
    else:
        set_recall(history, cluster, is_recalling=rng.random() < 0.5)
    if rng.random() < 0.5 and not get_cold(leader).is_suspended:
        # The survivor then knows the new pack as an open one, but not which bodies it holds.
        history.clock.advance_ms(HOUR_MS)
        await get_cold(leader).run_until(lambda name, _: name == "put_if")
    cluster.unreachable = {survivor.number}
    cluster.given_up = {survivor.number} if rng.random() < 0.8 else set()
    history.log(f"n{survivor.number} is {'given up' if cluster.given_up else 'unreachable'}")
    await _resume(history, get_cold(leader))
    await _expunge_some(history, rng)
    await _let_days_pass(history, rng, 3)
    is_complete, cluster.given_up = not cluster.given_up, set()
    await _recover_from(history, survivor, rng, is_complete=is_complete)
    await _let_days_pass(history, rng, rng.choice((0, 2)))
    await read_messages(history, rng)
    if rng.random() < 0.5:
        await cold_repair.repair_packs(history)
    return True


async def recover_deposed_leader(history: ColdHistory, rng: Random) -> bool:
    """Force a leader that was cut off for days, with an uncommitted move at the end of its log."""
    await heal_all(history, rng)
    cluster, leader = history.cluster, history.cluster.leader
    if leader is None or not await steps.is_intact(history):
        return False
    set_recall(history, cluster, is_recalling=False)
    await steps.deliver_to_random_account(history, rng)
    for _ in range(2):
        history.clock.advance_ms(DAY_MS)
        if await get_cold(leader).run_until(lambda name, _: name == "verify_pack"):
            break
    else:
        return False
    await _interrupt_commit(history, rng, leader, heals=False)
    await _let_days_pass(history, rng, 2)
    await _recover_from(history, leader, rng, is_complete=True)
    return True


async def _recover_from(
    history: ColdHistory, survivor: SimulatedNode, rng: Random, *, is_complete: bool
) -> None:
    """Destroy all other nodes. With `is_complete`, the bucket must have the survivor's packs."""
    await steps.destroy_and_recover(history, _list_others(history, survivor), rng)
    missing = history.list_lost_packs()
    # The packs that an earlier recovery has lost may still be missing.
    if is_complete and missing and len(history.lost_monitors) == 1:
        description = f"n{survivor.number} needs {describe(min(missing))}, which was deleted"
        raise GuaranteeViolation(ViolationKind.LOST, description, 1)


async def recover_beside_majority(history: ColdHistory, rng: Random) -> bool:
    """Force a replica although the majority is only cut off, and let that majority run on."""
    survivor = await _choose_survivor(history, rng)
    if survivor is None or history.old_majority is not None:
        return False
    old = history.old_majority = history.cluster.split_off(_list_others(history, survivor))
    history.log(f"the operator wrongly gives up {format_node_names(old.members())}")
    history.counts.cold["old majorities that ran on"] += 1
    old.replace(survivor, witness=False)  # Otherwise it would wait for the survivor.
    history.elect()
    await history.recover()
    history.cluster.grow(2, witness=history.uses_witness)
    history.bucket.drops_next_upload = rng.random() < 0.3  # This hits the marker.
    await work(history, rng)
    history.bucket.drops_next_upload = False
    if rng.random() < 0.5:
        set_recall(history, old, is_recalling=True)
    else:
        history.storage.rotate_key()
    await _let_days_pass(history, rng, 3)
    return True


async def _choose_survivor(history: ColdHistory, rng: Random) -> SimulatedNode | None:
    """Choose an intact full follower of a shard with three members, or return None."""
    await heal_all(history, rng)
    await _move_some(history, rng)
    cluster = history.cluster
    if not await steps.is_intact(history):
        return None
    cluster.replicate_to_all()
    return rng.choice([each for each in cluster.list_full_members() if each is not cluster.leader])


def _list_others(history: ColdHistory, node: SimulatedNode) -> list[SimulatedNode]:
    return [each for each in history.cluster.members() if each is not node]


EVENTS: Final[Mapping[str, ColdStep]] = {
    "failing requests": degrade_bucket,
    "bucket outage": stop_bucket,
    "damaged pack": damage_pack,
    "recall": toggle_recall,
    "key rotation": rotate_key,
    "suspended upload": suspend_upload,
    "suspended deletion": suspend_deletion,
    "stale survivor": recover_stale_replica,
    "deposed survivor": recover_deposed_leader,
    "old majority": recover_beside_majority,
}
WORK: Final = "background work"
STEPS: Final[Mapping[str, ColdStep]] = {**EVENTS, WORK: work, "comes back": heal_all}
