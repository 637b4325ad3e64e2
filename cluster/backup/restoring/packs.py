"""Repairs the lost packs of a shard from the bucket itself, and then from a backup store.

The leader verifies each copy before it stores it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial

from mailraft.cluster.backup.body_search import BodySearch
from mailraft.cluster.backup.format.store import BackupStore
from mailraft.cluster.backup.pack_client import PackClient
from mailraft.internal.v1 import pack_service_pb2 as pb
from mailraft.internal.v1.audit_service_pb2 import LostReference
from mailraft.node.admin.packs import RESTORED_BODIES_MAX
from mailraft.node.cold.batches import split_batches

REQUEST_BYTES_MAX = 1024 * 1024


@dataclass(slots=True)
class PackRepairResult:
    """What a repair found and restored in one shard. The counts after `lost_packs` are bodies."""

    shard: int
    lost_packs: int = 0
    lost: int = 0
    from_bucket: int = 0
    from_backup: int = 0
    remaining: int = 0
    problems: list[str] = field(default_factory=list)  # The packs that are still lost.
    notes: list[str] = field(default_factory=list)  # The damaged files of the backup store.
    # The first messages whose bodies are still lost.
    references: list[LostReference] = field(default_factory=list)


async def repair_packs(
    client: PackClient,
    group: int,
    store: BackupStore | None,
    cluster_id: str,
    *,
    read: bool = False,
    dry_run: bool = False,
) -> PackRepairResult:
    """Find and repair the lost packs of a shard. With `read`, every cold body is verified first.

    Raises MailraftError.
    """
    check = partial(client.check, group, list_messages=True)
    packs = await check(read=read)
    lost = packs.lost
    result = PackRepairResult(group, len(lost), _count_bodies(lost))
    if lost and not dry_run:
        await client.salvage(group)
        packs = await check()
        lost = packs.lost
        result.from_bucket = max(0, result.lost - _count_bodies(lost))
    if lost and not dry_run and store is not None:
        before = _count_bodies(lost)
        wanted = {(each.index, each.ordinal) for pack in lost for each in pack.bodies}
        search = BodySearch(store, client.nodes.map, group, wanted)
        await _restore_bodies(client, group, search, cluster_id)
        result.notes += search.notes
        packs = await check()
        lost = packs.lost
        result.from_backup = max(0, before - _count_bodies(lost))
    result.remaining, result.problems = _count_bodies(lost), [each.problem for each in lost]
    result.references = packs.references
    return result


def _count_bodies(lost: Iterable[pb.LostPack]) -> int:
    return sum(len(each.bodies) for each in lost)


async def _restore_bodies(
    client: PackClient, group: int, search: BodySearch, cluster_id: str
) -> None:
    """Send the wanted bodies from a backup store to the leader."""
    async for found in search.iter_copies(cluster_id):
        for batch in split_batches(
            found.items(), lambda each: len(each[1]), RESTORED_BODIES_MAX, REQUEST_BYTES_MAX
        ):
            rejected = await client.restore_bodies(group, dict(batch))
            search.wanted -= {position for position, _ in batch} - rejected
