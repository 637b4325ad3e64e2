"""Lists the packs of a shard in the bucket, and deletes them. Every deletion starts here."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence

from mailraft.node.cold import fence, inherited
from mailraft.node.cold.session import COMMAND_DEADLINE_S, ColdStepError, LeaderSession
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.cold import names, rows
from mailraft.node.mailstore.splits import ownership
from mailraft.node.replica.durability import all_voters
from mailraft.v1 import common_pb2
from mailraft.wire import errors

log = logging.getLogger(__name__)

_LOOKUPS_PER_SLICE = 256
_REPLICATION_WAIT_S = 2.0


async def find_packs(
    session: LeaderSession,
    select: Callable[[View, bytes], bool],
    directories: Collection[str] = (),
    *,
    include_released: bool = False,
) -> list[str]:
    """Return the names of the shard's packs in the bucket for whose IDs `select` returns True.

    `select` receives a view that is newer than the listing. It therefore contains the registration
    of every listed pack that this history has registered. By default, the shard's whole directory
    is listed. Raises BucketError or MailraftError.
    """
    shard, context = rows.read_shard(session.view), session.context
    if shard is None or not shard.directory:
        return []
    bucket = (await session.open_bucket()).bucket
    listing = await context.run_in_thread(
        inherited.PackListing, bucket, directories or [shard.directory]
    )
    deadline_s = context.now_s() + COMMAND_DEADLINE_S
    await session.replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=deadline_s)
    selected: list[str] = []
    slots = ownership.read_slots(session.view)
    for number, name in enumerate(listing.list_packs(), 1):
        pack_id = names.parse_pack_name(name)
        is_own = names.overlaps(name, slots) and (
            include_released or not listing.is_released(name, slots[-1])
        )
        if pack_id is not None and is_own and select(session.view, pack_id):
            selected.append(name)
        if not number % _LOOKUPS_PER_SLICE:
            await asyncio.sleep(0)
    return selected


async def find_abandoned_packs(session: LeaderSession) -> list[str]:
    """Return the names of the packs whose uploads completed after they were forgotten."""
    shard, directories = rows.read_shard(session.view), set[str]()
    if shard is not None and ownership.read_slots(session.view) != ownership.ALL_SLOTS:
        # The whole directory also holds the packs of all other descendants of the first shard.
        for history in filter(None, (*shard.earlier_histories, shard.history)):
            directories.add(f"{shard.directory}/{history.hex()}")
        for number, (_, value) in enumerate(session.view.scan(*keys.ABANDONED_PACKS), 1):
            if value.decode().startswith(f"{shard.directory}/"):
                directories.add(value.decode())
            if not number % _LOOKUPS_PER_SLICE:
                await asyncio.sleep(0)
    return await find_packs(session, rows.is_abandoned, directories)


async def find_unknown_packs(session: LeaderSession) -> list[str]:
    """Return the names of the packs in the shard's directory that have no record.

    After a forced recovery, such a pack may hold the only copy of bodies whose recorded pack is
    missing. Delete it only at an operator's request, and after every cold body was verified.
    """
    return await find_packs(session, lambda view, pack_id: rows.read_pack(view, pack_id) is None)


async def delete(session: LeaderSession, object_names: Sequence[str], event: str) -> set[str]:
    """Delete packs, unless another history or cluster may need them. Raises BucketError.

    The caller has chosen the packs by the applied state. `event` is the label under which they are
    counted. Inherited packs are released, and those that must wait for another shard are returned.
    """
    shard, context = rows.read_shard(session.view), session.context
    if shard is None or not object_names:
        return set()
    inherited.check_not_splitting(session)
    slots = ownership.read_slots(session.view)
    await _wait_for_all_replicas(session)
    bucket = (await session.open_bucket()).bucket
    await context.run_in_thread(fence.check, bucket, shard, slots)
    await context.guard.confirm_exclusive_use(session)
    if exclusive := [name for name in object_names if not names.is_inherited(name, slots)]:
        await context.run_in_thread(bucket.delete, exclusive)
    waiting = set(object_names).difference(exclusive)
    if waiting:
        directories = [names.parse_directory(name) for name in waiting]
        listing = await context.run_in_thread(inherited.PackListing, bucket, directories)
        for name in sorted(waiting):
            if await context.run_in_thread(inherited.release, bucket, listing, name, slots):
                waiting.remove(name)
    done = (name for name in object_names if name not in waiting)
    if count := sum(names.parse_slots(name).stop <= slots.stop for name in done):
        context.metrics.packs.labels(event).inc(count)
        log.info("shard %d: %s %d packs in cold storage", session.group, event, count)
    return waiting


async def _wait_for_all_replicas(session: LeaderSession) -> None:
    """Raise ColdStepError unless every full voter has the applied entries on its disk.

    A forced recovery may continue from any of them. One that lacks the death of a pack still needs
    that pack, or applies an uncommitted move to it and so drops its own copies of the bodies.
    """
    replica, deadline_s = session.replica, session.context.now_s() + _REPLICATION_WAIT_S
    try:
        replica.check_contact(all_voters)
    except errors.QuorumUnavailableError:
        met = common_pb2.LEVEL_MET_NO
    else:
        met = await replica.wait_durable(replica.applied_index, all_voters, deadline_s=deadline_s)
    if met != common_pb2.LEVEL_MET_YES:
        raise ColdStepError("no pack is deleted while a full replica of the shard is down or lags")
