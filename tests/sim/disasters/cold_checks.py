"""The final checks of a history with a bucket, after all faults have ended."""

from __future__ import annotations

from random import Random

from tests.sim.cold.monitor import check_local_bodies
from tests.sim.disasters import cold_repair, cold_steps, fault_steps
from tests.sim.disasters.clock import DAY_MS
from tests.sim.disasters.cold_history import ColdHistory
from tests.sim.disasters.nodes import GROUP
from tests.sim.disasters.violations import GuaranteeViolation, ViolationKind

from mailraft.node.mailstore.cold import rows

# Deleted mail is purged, collected, repacked and deleted on one day each.
SETTLE_DAYS_MAX = 12


async def end_faults(history: ColdHistory, rng: Random) -> None:
    """Repair the bucket, stop the old majority, and let all delayed requests take effect."""
    history.bucket.fault_rate = 0.0
    await cold_steps.heal_all(history, rng)
    if history.old_majority is not None:
        await history.old_majority.stop()
        history.old_majority = None


async def check_cold_storage(history: ColdHistory, rng: Random) -> None:
    """Check that all mail is readable, and that the bucket and the disks hold nothing else."""
    cluster = history.cluster
    await cold_steps.run_background_tasks(history, rng)
    history.bucket.deliver_late_writes()
    if history.lost_monitors:
        await cold_repair.drop_unknown_packs(history)
    await cold_repair.repair_packs(history)
    if rng.random() < 0.3:
        await cold_steps.set_recall(history, cluster, is_recalling=True)
    await _settle(history, rng)
    history.counts.details["recalls that emptied the bucket"] += cluster.map.policy.cold_recall
    await fault_steps.wait_for_repairs(history)
    await cluster.compact()
    await fault_steps.wait_for_repairs(history)
    members = cluster.list_full_members()
    if len({node.store.applied(GROUP) for node in members}) > 1:
        raise GuaranteeViolation(ViolationKind.LOST, "the digests of the replicas differ")
    for node in members:
        check_local_bodies(node.store, node.number)
    history.bucket.faults = 0
    for account, contents in history.accounts.items():
        for number in contents.messages:
            await history.fetch(rng.choice(members), account, number)


async def _settle(history: ColdHistory, rng: Random) -> None:
    """Run the background tasks for as many days as they need to reach their goal."""
    for _ in range(SETTLE_DAYS_MAX):
        history.clock.skip_ms(DAY_MS + 1)
        await cold_steps.run_background_tasks(history, rng)
        if history.lost_monitors or history.bucket.recreated:
            await cold_repair.drop_unknown_packs(history)
        await history.cluster.settle()
        if not (unfinished := _find_unfinished_work(history)):
            return
    raise GuaranteeViolation(ViolationKind.NOT_CONVERGED, unfinished)


def _find_unfinished_work(history: ColdHistory) -> str:
    cluster, leader = history.cluster, history.cluster.leader
    assert leader is not None
    if problem := history.get_worker(leader).shard.problem:
        cold_repair.remove_named_marker(history, problem)
        return problem
    readings = history.model.readings.values()
    bodies = {position for reading in readings for position in reading.bodies.values()}
    expected = set() if cluster.map.policy.cold_recall else bodies
    if difference := expected ^ history.monitor.locations.keys():
        return f"the bodies {sorted(difference)} are not where the settings require"
    shard = rows.read_shard(leader.replica.view)
    if shard is None or not shard.directory:
        return ""
    if shard.packs != len(history.monitor.needed):
        return f"the shard has {shard.packs} packs, but needs {len(history.monitor.needed)}"
    return history.monitor.find_leftover(shard.directory)
