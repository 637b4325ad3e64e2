"""What the operator of a history does about lost packs, and about the remains of lost histories."""

from __future__ import annotations

import re

from tests.sim.disasters.cold_history import ColdHistory
from tests.sim.disasters.nodes import GROUP

from mailraft.cluster.backup.pack_client import PackClient
from mailraft.cluster.backup.restoring import packs
from mailraft.wire import errors


async def repair_packs(history: ColdHistory) -> None:
    """Recall the bodies of lost packs, first from the bucket and then from the backups."""
    cluster = history.cluster
    counts = history.counts.details
    if not history.list_lost_packs() or not await cluster.settle():
        return
    if history.get_worker(cluster.leader).is_suspended:
        return  # The repair would wait for the end of that step.
    client = PackClient(cluster.connect_backup())
    faults = history.bucket.faults
    try:
        result = await packs.repair_packs(client, GROUP, None, cluster.id, read=True)
        counts["bodies salvaged from the bucket"] += result.from_bucket
        if history.bucket.faults > faults:
            return
        lost = history.list_lost_packs() - history.damaged
        for position, name in history.monitor.locations.items():
            if name in lost:
                history.check_loss_is_permitted(position, name)
        result = await packs.repair_packs(
            client, GROUP, history.backups.store, cluster.id, read=True
        )
    except errors.UnavailableError:
        # A recall needs the free space of every member.
        if history.bucket.faults == faults and cluster.is_level:
            raise
        return
    counts["bodies repaired from a backup"] += result.from_backup
    history.log(f"the lost packs are repaired, except for {result.remaining} bodies")
    history.put_back_lost_packs()


async def drop_unknown_packs(history: ColdHistory) -> None:
    """Delete the packs that lost histories have left, unless the product refuses."""
    client = PackClient(history.cluster.connect_backup())
    try:
        count = await client.drop_unknown(GROUP, dry_run=False)
    except errors.DataLossError:
        assert history.list_lost_packs()
        history.counts.details["refusals to delete unknown packs"] += 1
    except errors.UnavailableError as error:
        remove_named_marker(history, str(error))
    else:
        history.counts.details["unknown packs that the operator deleted"] += count


def remove_named_marker(history: ColdHistory, problem: str) -> None:
    """Follow an error message that asks for the marker of a stopped history to be deleted."""
    if match := re.search(r"delete (\S+/fences/\w+)", problem):
        history.bucket.objects.pop(match[1], None)
        history.counts.details["markers that the operator deleted"] += 1
