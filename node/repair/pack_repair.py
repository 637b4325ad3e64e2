"""Repairs lost packs by recalling their bodies from other copies.

A lost pack dies with its last body, and the mover later writes the recalled bodies to new packs.
A repair never changes or deletes an object, so it can be interrupted and repeated at any time.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Collection, Sequence

from mailraft.internal.v1 import cold_pb2, record_pb2
from mailraft.node.cold import objects, pack, recall
from mailraft.node.cold.pack import PackBody
from mailraft.node.cold.session import ColdStepError, LeaderSession
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.cold import rows
from mailraft.node.mailstore.cold.rows import Position
from mailraft.node.repair.pack_check import PackCheck, read_pack
from mailraft.objects.encryption import NewerEncryptionError, UnknownKeyError
from mailraft.objects.s3 import ObjectMissingError
from mailraft.wire import bodies, errors

log = logging.getLogger(__name__)

_ROWS_PER_SLICE = 256  # The event loop runs other tasks after this many rows.
_UNREADABLE = (
    ObjectMissingError,
    pack.PackDamagedError,
    pack.NewerPackError,
    UnknownKeyError,
    NewerEncryptionError,
)


async def salvage(session: LeaderSession, lost_packs: Collection[bytes]) -> int:
    """Recall those bodies of lost packs that the bucket still has, and return their number.

    After a forced recovery, the state may refer to packs that the lost majority has repacked and
    deleted. Their bodies are then in packs of which the state knows nothing, and are found by the
    tables of those packs. Raises BucketError or MailraftError.
    """
    count, lost = 0, set(lost_packs)
    for pack_id in lost_packs:
        found = (await read_pack(session, pack_id)).found
        intact = [PackBody(*position, found[position]) for position in sorted(found)]
        count += (await restore_bodies(session, intact))[0]
    if not lost:
        return 0
    for name in await objects.find_packs(session, _may_hold_copies, include_released=True):
        copies = await _read_copies(session, name, lost)
        count += (await restore_bodies(session, copies))[0]
        if not any(holds_bodies(session.view, pack_id) for pack_id in lost):
            break
    if count:
        log.warning("shard %d: salvaged %d bodies of lost packs", session.group, count)
    return count


async def restore_bodies(
    session: LeaderSession, copies: Sequence[PackBody]
) -> tuple[int, list[Position]]:
    """Recall cold bodies from copies of any origin, after verifying each against its record.

    Returns the number of recalled bodies and the positions of the rejected copies. Raises
    BucketError or MailraftError.
    """
    verified, rejected = [], []
    for start in range(0, len(copies), _ROWS_PER_SLICE):
        batch = _attach_records(session.view, copies[start : start + _ROWS_PER_SLICE])
        matches: list[bool] = await session.context.run_in_thread(_verify_copies, batch)
        for (copy, _), is_match in zip(batch, matches, strict=True):
            if is_match:
                verified.append(copy)
            else:
                rejected.append((copy.log_index, copy.ordinal))
    if not verified:
        return 0, rejected
    # Until the log is compacted, a replica stores each recalled body twice.
    size_bytes = 2 * sum(len(each.stored) for each in verified)
    if problem := await session.context.find_space_problem(session.group, size_bytes):
        raise ColdStepError(f"the repair cannot continue, because {problem}")
    async with session.context.lock:
        return await recall.recall_bodies(session, verified), rejected


async def drop_unknown_packs(session: LeaderSession) -> int:
    """Delete or release the packs that have no record, and return their number.

    Raises DataLossError if a cold body cannot be read, because an unknown pack may then hold its
    only copy. Raises BucketError or another MailraftError.
    """
    unknown = await objects.find_unknown_packs(session)
    if unknown:
        async for lost in PackCheck(session, lambda _: True).iter_lost():
            raise errors.DataLossError(
                f"no pack of shard {session.group} was deleted, because {lost.problem}; repair it "
                "with `mailraft restore packs`"
            )
    return len(unknown) - len(await objects.delete(session, unknown, "swept"))


def holds_bodies(view: View, pack_id: bytes) -> bool:
    record = rows.read_pack(view, pack_id)
    return record is not None and record.live_bodies > 0


def _may_hold_copies(view: View, pack_id: bytes) -> bool:
    """Return whether a pack may contain cold bodies that are located in another pack."""
    record = rows.read_pack(view, pack_id)
    return record is None or record.keep_object or record.state != cold_pb2.PACK_STATE_SEALED


async def _read_copies(session: LeaderSession, name: str, lost: set[bytes]) -> list[PackBody]:
    """Return those bodies in an object that are located in one of the lost packs."""
    run, opened = session.context.run_in_thread, await session.open_bucket()
    try:
        data = (await run(opened.bucket.get, name)).data
        content = await run(pack.open_pack, opened.keys, name, data)
    except _UNREADABLE as error:
        log.warning("shard %d: cannot search the pack %s: %s", session.group, name, error)
        return []
    await session.context.pace(len(data), 0)
    copies = []
    for number, (entry, stored) in enumerate(content, 1):
        body = rows.read_body(session.view, entry.log_index, entry.ordinal)
        if body is not None and body.pack in lost:
            copies.append(PackBody(entry.log_index, entry.ordinal, stored))
        if not number % _ROWS_PER_SLICE:
            await asyncio.sleep(0)
    return copies


def _attach_records(
    view: View, copies: Sequence[PackBody]
) -> list[tuple[PackBody, record_pb2.BlobRecord]]:
    """Pair each copy with the record of its body, omitting the bodies that are not cold."""
    pairs = []
    for copy in copies:
        blob = view.get(keys.blob(copy.log_index, copy.ordinal))
        if blob is not None and view.get(keys.cold_body(copy.log_index, copy.ordinal)):
            pairs.append((copy, record_pb2.BlobRecord.FromString(blob)))
    return pairs


def _verify_copies(pairs: Sequence[tuple[PackBody, record_pb2.BlobRecord]]) -> list[bool]:
    return [matches_record(copy.stored, blob) for copy, blob in pairs]


def matches_record(stored: bytes, blob: record_pb2.BlobRecord) -> bool:
    """Return whether a stored body has the sizes and the hash that its record states."""
    # The first body of a multi-part blob has no hash of its own, only its sizes and its checksum.
    part = blob.parts[0] if blob.parts else blob
    try:
        raw = bodies.decode(stored, part.size_bytes)
    except bodies.BodyCorruptError:
        return False
    has_hash = bool(blob.parts) or hashlib.sha256(raw).digest() == blob.sha256
    return has_hash and len(stored) == part.stored_bytes
