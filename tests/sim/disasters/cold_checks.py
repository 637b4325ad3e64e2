"""The final checks of a history with a bucket, after all faults have ended."""

from __future__ import annotations

from random import Random

from tests.sim.cold.monitor import check_local_bodies
from tests.sim.disasters import cold_repair, cold_steps
from tests.sim.disasters.cold_cluster import get_cold
from tests.sim.disasters.cold_history import ColdHistory
from tests.sim.disasters.history import GuaranteeViolation, ViolationKind
from tests.sim.disasters.nodes import GROUP

from mailraft.node.mailstore.cold import rows

# Deleted mail is purged, collected, repacked and deleted on one day each.
SETTLE_DAYS_MAX = 12


async def end_faults(history: ColdHistory, rng: Random) -> None:
    """Repair the bucket, stop the old majority, and let all delayed requests take effect."""
    history.bucket.fault_rate = 0.0
    await cold_steps.heal_all(history, rng)
    history.old_majority = None


async def check_cold_storage(history: ColdHistory, rng: Random) -> None:
    """Check that all mail is readable, and that the bucket and the disks hold nothing else."""
    cluster = history.cluster
    await cold_steps.run_background_tasks(history)
    history.bucket.deliver_late_writes()
    if history.lost_monitors:
        await cold_repair.drop_unknown_packs(history)
    await cold_repair.repair_packs(history)
    if rng.random() < 0.3:
        cold_steps.set_recall(history, cluster, is_recalling=True)
    await _settle(history)
    history.counts.cold["recalls that emptied the bucket"] += cluster.settings.recall
    cluster.replicate_to_all()
    cluster.compact()
    members = cluster.list_full_members()
    if len({node.store.applied(GROUP) for node in members}) > 1:
        raise GuaranteeViolation(ViolationKind.LOST, "the digests of the replicas differ")
    for node in members:
        check_local_bodies(node.store, node.number)
    history.bucket.faults = 0
    for account, contents in history.timeline.now.accounts.items():
        for number in contents.messages:
            await history.fetch(rng.choice(members), account, number)


async def _settle(history: ColdHistory) -> None:
    """Run the background tasks for as many days as they need to reach their goal."""
    for _ in range(SETTLE_DAYS_MAX):
        history.clock.advance_ms(cold_steps.DAY_MS + 1)
        await cold_steps.run_background_tasks(history)
        if history.lost_monitors or history.bucket.recreated:
            await cold_repair.drop_unknown_packs(history)
        if not (unfinished := _find_unfinished_work(history)):
            return
    raise GuaranteeViolation(ViolationKind.NOT_CONVERGED, unfinished)


def _find_unfinished_work(history: ColdHistory) -> str:
    cluster, leader = history.cluster, history.cluster.leader
    assert leader is not None
    if problem := get_cold(leader).shard.problem:
        cold_repair.remove_named_marker(history, problem)
        return problem
    readings = [history.account_readings[account] for account in history.timeline.now.accounts]
    bodies = {position for reading in readings for position in reading.bodies.values()}
    expected = set() if cluster.settings.recall else bodies
    if difference := expected ^ cluster.monitor.locations.keys():
        return f"the bodies {sorted(difference)} are not where the settings require"
    shard = rows.read_shard(leader.replica.view)
    if shard is None or not shard.directory:
        return ""
    if shard.packs != len(cluster.monitor.needed):
        return f"the shard has {shard.packs} packs, but needs {len(cluster.monitor.needed)}"
    return cluster.monitor.find_leftover(shard.directory)
