"""The additional steps of a history with a bucket."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from random import Random
from typing import Final

from tests.sim.cold.monitor import describe
from tests.sim.disasters import backup_steps, client_steps, cold_repair, fault_steps, recovery_steps
from tests.sim.disasters.clock import DAY_MS, HOUR_MS
from tests.sim.disasters.cluster import ClusterObserver, SimulatedCluster
from tests.sim.disasters.cold_history import ColdHistory
from tests.sim.disasters.cold_nodes import ColdObserver, SuspendableWorker
from tests.sim.disasters.history import format_node_names
from tests.sim.disasters.nodes import GROUP, SimulatedNode
from tests.sim.disasters.violations import GuaranteeViolation, ViolationKind

from mailraft.node.cold.session import LeaderSession
from mailraft.node.repair import pack_repair
from mailraft.node.runtime.loop import now_s
from mailraft.objects.s3 import BucketError
from mailraft.wire import errors

ColdStep = Callable[[ColdHistory, Random], Awaitable[bool]]
# The functions that run in a thread during an upload and during a deletion.
UPLOAD: Final = ("build_pack", "put_if", "get", "verify_pack")
DELETION: Final = ("check", "delete")

# ---- background work and readers -----------------------------------------------------------------


async def work(history: ColdHistory, rng: Random) -> bool:
    """Let time pass, run the background tasks of all nodes, and read some messages."""
    history.clock.skip_ms(rng.choice((1, 2, 26)) * HOUR_MS)
    history.bucket.deliver_late_writes(0.3)
    await run_background_tasks(history, rng)
    await read_messages(history, rng)
    return True


async def run_background_tasks(history: ColdHistory, rng: Random) -> None:
    """Run the background tasks of the shard, and those of an old majority that still runs."""
    cluster = history.cluster
    faults = history.bucket.faults
    locations = history.monitor.locations
    has_run = await _run_tasks_of(history, cluster)
    if history.monitor.locations != locations and rng.random() < 0.8:
        # A moved body stays on disk, where readers find it, until its entry leaves the log.
        await history.backups.poll()
        await cluster.compact()
    needed = history.monitor.needed
    history.log(f"{len(history.monitor.locations)} bodies are cold, in {len(needed)} packs")
    history.list_lost_packs()
    old = history.old_majority
    if old is None:
        return
    if history.fenced_packs is None and has_run and history.bucket.faults == faults:
        # The recovered shard has now had its chance to write the marker.
        history.fenced_packs = old.observer.monitor.needed & needed
    await _run_tasks_of(history, old)
    if old.leader is not None and "unsafe recover" in history.get_worker(old.leader).shard.problem:
        history.counts.details["deletions that the fence stopped"] += 1


async def _run_tasks_of(history: ColdHistory, cluster: SimulatedCluster) -> bool:
    """Run the work of every node that believes that it leads, and return whether a leader has."""
    is_settled = await cluster.settle()
    leader = cluster.leader
    if is_settled:
        await leader.run_task("housekeeper")
    for node in cluster.list_full_members():
        if node.serves and not history.get_worker(node).is_suspended:
            await history.get_worker(node).run_steps()
    return is_settled and leader is cluster.leader and not history.get_worker(leader).is_suspended


async def read_messages(history: ColdHistory, rng: Random) -> None:
    """Read a few messages, each from any full replica."""
    if not await history.cluster.settle():
        return  # A call that has timed out could still expunge the message.
    for _ in range(2):
        account = history.choose_account(rng)
        numbers = sorted(history.accounts[account].messages)
        nodes = [each for each in history.cluster.list_full_members() if each.serves]
        if numbers:
            await history.fetch(rng.choice(nodes), account, rng.choice(numbers))


async def _let_days_pass(history: ColdHistory, rng: Random, days: int) -> None:
    for _ in range(days):
        history.clock.skip_ms(DAY_MS + rng.randrange(HOUR_MS))
        await run_background_tasks(history, rng)


async def _expunge_some(history: ColdHistory, rng: Random) -> None:
    for _ in range(rng.randrange(1, 4)):
        await client_steps.expunge(history, rng)


async def _move_some(history: ColdHistory, rng: Random) -> None:
    """Make it likely that some bodies are cold."""
    if not history.monitor.locations:
        await client_steps.deliver_to_random_account(history, rng)
        await _let_days_pass(history, rng, 2)


# ---- the bucket ----------------------------------------------------------------------------------


async def degrade_bucket(history: ColdHistory, rng: Random) -> bool:
    """Let many requests fail for a few days."""
    normal_rate, history.bucket.fault_rate = history.bucket.fault_rate, rng.uniform(0.1, 0.3)
    history.log("many requests to the bucket fail")
    for _ in range(3):
        name = rng.choice(("delivery", "delivery", "expunge"))
        await history.run_step(name, client_steps.STEPS[name], rng)
        await _let_days_pass(history, rng, 1)
        await read_messages(history, rng)
    history.bucket.fault_rate = normal_rate
    return True


async def stop_bucket(history: ColdHistory, rng: Random) -> bool:
    """Start an outage of the bucket, during which new mail must be delivered and read."""
    history.bucket.is_down = True
    history.counts.details["outages"] += 1
    history.log("the bucket is down")
    await client_steps.deliver_to_random_account(history, rng)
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
    intact = sorted(history.monitor.needed - history.list_lost_packs())
    if not intact or history.old_majority is not None:
        return False
    name, objects = rng.choice(intact), history.bucket.objects
    history.former_objects[name] = objects.pop(name)
    history.damaged.add(name)
    if is_corrupt := rng.random() < 0.5:
        objects[name] = history.bucket.corrupt(history.former_objects[name])
    history.counts.details["corrupt objects" if is_corrupt else "missing objects"] += 1
    history.log(f"{describe(name)} {'is corrupted' if is_corrupt else 'disappears'}")
    await _expunge_some(history, rng)
    await work(history, rng)
    if rng.random() < 0.5:
        await backup_steps.backup(history, rng, full=True)
    await cold_repair.repair_packs(history)
    history.put_back(history.damaged)
    return True


# ---- the operator --------------------------------------------------------------------------------


async def toggle_recall(history: ColdHistory, rng: Random) -> bool:
    """Start a recall, or end it and move bodies again."""
    await _move_some(history, rng)
    is_recalling = not history.cluster.map.policy.cold_recall
    await set_recall(history, history.cluster, is_recalling=is_recalling)
    history.log("a recall begins" if is_recalling else "moving is enabled again")
    await work(history, rng)
    if rng.random() < 0.4:
        await set_recall(history, history.cluster, is_recalling=False)
    return True


async def set_recall(
    history: ColdHistory, cluster: SimulatedCluster, *, is_recalling: bool
) -> None:
    """Begin or end a recall, and wait until the nodes know."""
    if cluster.map.policy.cold_recall != is_recalling:
        history.set_recall(cluster, is_recalling=is_recalling)
        await cluster.wait_for_map()


async def rotate_key(history: ColdHistory, rng: Random) -> bool:
    """Add a key to the key files. For a while, one node may be left out."""
    storage, members = history.storage, history.cluster.list_full_members()
    await _move_some(history, rng)
    if members and rng.random() < 0.6:
        storage.outdated_keys[rng.choice(members).number] = storage.keys
    storage.rotate_key()
    history.log(f"the key is rotated, except on the nodes {sorted(storage.outdated_keys)}")
    await client_steps.deliver_to_random_account(history, rng)
    await _let_days_pass(history, rng, 2)
    storage.outdated_keys.clear()
    return True


# ---- suspended leaders ---------------------------------------------------------------------------


async def suspend_upload(history: ColdHistory, rng: Random) -> bool:
    """Suspend the leader in the middle of an upload, while the cluster continues."""
    await set_recall(history, history.cluster, is_recalling=False)
    for _ in range(2):
        await client_steps.deliver_to_random_account(history, rng)
    return await _suspend_leader(history, rng, UPLOAD, "uploads")


async def suspend_deletion(history: ColdHistory, rng: Random) -> bool:
    """Suspend the leader in the middle of a deletion, while the cluster continues."""
    await _move_some(history, rng)
    history.storage.rotate_key()  # Every pack is repacked, and then deleted.
    return await _suspend_leader(history, rng, DELETION, "deletions")


async def _suspend_leader(
    history: ColdHistory, rng: Random, functions: tuple[str, ...], operation: str
) -> bool:
    cluster = history.cluster
    point = rng.choice(functions), rng.random() < 0.5
    if not await cluster.settle() or history.get_worker(cluster.leader).is_suspended:
        return False
    leader = cluster.leader
    cold = history.get_worker(leader)
    for _ in range(3):
        history.clock.skip_ms(DAY_MS + 1)
        if await cold.run_until(lambda *at: at == point):
            break
    else:
        return False
    history.log(f"n{leader.number} is suspended {'after' if point[1] else 'before'} {point[0]}")
    history.counts.details[f"{operation} that were suspended"] += 1
    meanwhile = rng.choice((_depose, _depose, _depose, _expunge_meanwhile, _interrupt_commit))
    await meanwhile(history, rng, leader)
    if rng.random() < 0.7:
        await _resume(history, cold)
    return True


async def _depose(history: ColdHistory, rng: Random, leader: SimulatedNode) -> None:
    """Let another node lead for days. The suspended step may resume on a leader of a later term."""
    cluster = history.cluster
    cluster.isolate([leader], blocks_calls=False)
    await cluster.settle()
    if rng.random() < 0.6:
        # Only its thread stays suspended. While the replica is cut off, no pack is deleted.
        cluster.isolate(())
    await _expunge_some(history, rng)
    await _let_days_pass(history, rng, rng.choice((1, 2, 2, 3)))
    await read_messages(history, rng)
    if leader.number in cluster.unreachable:
        # An operator's request to drop unknown packs may have begun before the suspension too.
        with suppress(errors.UnavailableError, errors.DataLossError, BucketError):
            session = LeaderSession(leader.server.cold.context, leader.replica)
            await leader.run(pack_repair.drop_unknown_packs(session))
    if rng.random() < 0.5:
        cluster.isolate(())
        if await cluster.settle() and cluster.leader is not leader and leader.is_voting:
            successor = cluster.leader
            transfer = successor.runtime.transfer(GROUP, leader.member_id, deadline_s=now_s() + 2)
            await successor.run(transfer)
            await cluster.settle()
            history.log(f"n{leader.number} is offered the leadership again")


async def _expunge_meanwhile(history: ColdHistory, rng: Random, _leader: SimulatedNode) -> None:
    """Delete mail for good while the same leader may be about to locate it in a pack."""
    await _expunge_some(history, rng)
    await _let_days_pass(history, rng, 2)


async def _interrupt_commit(
    history: ColdHistory, rng: Random, leader: SimulatedNode, *, heals: bool = True
) -> None:
    """Let the leader continue without a majority, so that its next entries may be replaced."""
    cluster = history.cluster
    cluster.isolate([leader], blocks_calls=False)
    history.log(f"n{leader.number} is isolated")
    await _resume(history, history.get_worker(leader))
    history.counts.details["leaders that were isolated in a step"] += 1
    if heals and rng.random() < 0.5:
        cluster.isolate(())
    await cluster.settle()


async def _resume(history: ColdHistory, cold: SuspendableWorker) -> None:
    if cold.is_suspended and cold.node.up:
        is_deposed = cold.node is not cold.node.cluster.leader
        history.counts.details["steps that a deposed leader resumed"] += is_deposed
        history.log(f"n{cold.node.number}{', which is deposed,' if is_deposed else ''} resumes")
        await cold.resume()


async def heal_all(history: ColdHistory, rng: Random) -> bool:
    """End an outage of the bucket, resume all suspended steps, and heal the nodes."""
    _start_bucket(history)
    for cluster in filter(None, (history.cluster, history.old_majority)):
        for node in list(cluster.nodes.values()):
            await _resume(history, history.get_worker(node))
    return await fault_steps.heal_all(history, rng)


# ---- forced recoveries ---------------------------------------------------------------------------


async def recover_stale_replica(history: ColdHistory, rng: Random) -> bool:
    """Force a replica that has lagged for days.

    If the shard had stopped waiting for it, its packs were repacked and deleted meanwhile.
    """
    survivor = await _choose_survivor(history, rng)
    if survivor is None:
        return False
    cluster = history.cluster
    leader = cluster.leader
    if rng.random() < 0.8:
        history.storage.rotate_key()
    else:
        await set_recall(history, cluster, is_recalling=rng.random() < 0.5)
    if rng.random() < 0.5 and not history.get_worker(leader).is_suspended:
        # The survivor then knows the new pack as an open one, but not which bodies it holds.
        history.clock.skip_ms(HOUR_MS)
        await history.get_worker(leader).run_until(lambda name, _: name == "put_if")
    is_replaced = rng.random() < 0.8
    # A replaced node that saw the others serve would delete its replica.
    cluster.isolate([survivor], blocks_calls=is_replaced)
    history.log(f"n{survivor.number} is cut off{', and is replaced' if is_replaced else ''}")
    await _resume(history, history.get_worker(leader))
    if is_replaced:
        await cluster.replace(survivor.number, witness=False)
    await _expunge_some(history, rng)
    await _let_days_pass(history, rng, 3)
    await _recover_from(history, survivor, rng, is_complete=not is_replaced)
    await _let_days_pass(history, rng, rng.choice((0, 2)))
    await read_messages(history, rng)
    if rng.random() < 0.5:
        await cold_repair.repair_packs(history)
    return True


async def recover_deposed_leader(history: ColdHistory, rng: Random) -> bool:
    """Force a leader that was cut off for days, with an uncommitted move at the end of its log."""
    await heal_all(history, rng)
    cluster = history.cluster
    if not await fault_steps.make_intact(history):
        return False
    leader = cluster.leader
    await set_recall(history, cluster, is_recalling=False)
    await client_steps.deliver_to_random_account(history, rng)
    for _ in range(2):
        history.clock.skip_ms(DAY_MS)
        if await history.get_worker(leader).run_until(lambda name, _: name == "verify_pack"):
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
    await recovery_steps.destroy_and_recover(history, _list_others(history, survivor), rng)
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
    old = history.cluster.split_off(_list_others(history, survivor))
    old.observer = ColdObserver(history.monitor, ClusterObserver())
    history.old_majority = old
    history.log(f"the operator wrongly gives up {format_node_names(old.members())}")
    history.counts.details["old majorities that ran on"] += 1
    await recovery_steps.recover(history)
    await recovery_steps.replace_lost_nodes(history, rng)
    await old.replace(survivor.number, witness=False)  # Otherwise it would wait for the survivor.
    history.bucket.drops_next_upload = rng.random() < 0.3  # This hits the marker.
    await work(history, rng)
    history.bucket.drops_next_upload = False
    if rng.random() < 0.5:
        await set_recall(history, old, is_recalling=True)
    else:
        history.storage.rotate_key()
    await _let_days_pass(history, rng, 3)
    return True


async def _choose_survivor(history: ColdHistory, rng: Random) -> SimulatedNode | None:
    """Choose an intact full follower of a shard with three members, or return None."""
    await heal_all(history, rng)
    await _move_some(history, rng)
    cluster = history.cluster
    if not await fault_steps.make_intact(history):
        return None
    return rng.choice(cluster.list_followers())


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
STEPS: Final[Mapping[str, ColdStep]] = {WORK: work, fault_steps.HEAL: heal_all}
