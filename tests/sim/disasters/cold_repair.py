"""What the operator of a history does about lost packs, and about the remains of lost histories."""

from __future__ import annotations

import re
from collections.abc import Iterable

from tests.sim.cold.monitor import describe
from tests.sim.disasters import product
from tests.sim.disasters.cold_cluster import get_cold
from tests.sim.disasters.cold_history import ColdHistory

from mailraft.wire import errors


async def repair_packs(history: ColdHistory) -> None:
    """Recall the bodies of lost packs, first from the bucket and then from the backups."""
    cluster, leader, counts = history.cluster, history.cluster.leader, history.counts.cold
    if not history.list_lost_packs() or leader is None or not cluster.serves:
        return
    if get_cold(leader).is_suspended:  # The repair would wait for the end of that step.
        return
    faults = history.bucket.faults
    try:
        result = await history.backups.repair_packs(cluster, use_store=False)
        counts["bodies salvaged from the bucket"] += result.from_bucket
        if history.bucket.faults > faults:
            return
        lost = history.list_lost_packs() - history.damaged
        for position, name in cluster.monitor.locations.items():
            if name in lost:
                history.check_loss_is_permitted(position, name)
        result = await history.backups.repair_packs(cluster, use_store=True)
    except errors.UnavailableError:
        if history.bucket.faults == faults:
            raise
        return
    counts["bodies repaired from a backup"] += result.from_backup
    history.log(f"the lost packs are repaired, except for {result.remaining} bodies")
    put_back(history, history.list_lost_packs())


def put_back(history: ColdHistory, names: Iterable[str]) -> None:
    """Restore needed objects as if the bucket kept old versions, so that the history continues."""
    for name in sorted(names):
        history.damaged.discard(name)
        if name in history.cluster.monitor.needed or name in history.bucket.objects:
            history.log(f"{describe(name)} is put back")
            history.bucket.objects[name] = history.former_objects[name]


async def drop_unknown_packs(history: ColdHistory) -> None:
    """Delete the packs that lost histories have left, unless the product refuses."""
    try:
        count = await product.drop_unknown_packs(history.cluster)
    except errors.DataLossError:
        assert history.list_lost_packs()
        history.counts.cold["refusals to delete unknown packs"] += 1
    except errors.UnavailableError as error:
        remove_named_marker(history, str(error))
    else:
        history.counts.cold["unknown packs that the operator deleted"] += count


def remove_named_marker(history: ColdHistory, problem: str) -> None:
    """Follow an error message that asks for the marker of a stopped history to be deleted."""
    if match := re.search(r"delete (\S+/fences/\w+)", problem):
        history.bucket.objects.pop(match[1], None)
        history.counts.cold["markers that the operator deleted"] += 1
