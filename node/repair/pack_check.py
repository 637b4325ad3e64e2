"""Finds the cold bodies of a shard that cannot be read from their packs.

One listing reveals the packs that are missing or have the wrong size. Other damage is found only by
reading a pack. A pack counts as lost only after a read, because a listing may be incomplete. A pack
whose key is missing counts as lost too, so that its bodies can be restored from a backup. So does
an inherited pack that a lost history has released, because another shard may delete it at any time.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass

from mailraft.node.cold import bulk, inherited
from mailraft.node.cold.ranges import PackObject
from mailraft.node.cold.session import COMMAND_DEADLINE_S, ColdStepError, LeaderSession
from mailraft.node.mailstore.cold import names, rows
from mailraft.node.mailstore.cold.rows import Position
from mailraft.node.mailstore.splits import ownership
from mailraft.objects.encryption import NewerEncryptionError, UnknownKeyError, read_key_id
from mailraft.v1 import common_pb2

_ROWS_PER_SLICE = 256  # The event loop runs other tasks after this many rows.


@dataclass(frozen=True, slots=True)
class LostPack:
    """A missing or damaged pack, and the positions of the bodies that cannot be read from it."""

    pack_id: bytes
    problem: str
    bodies: list[Position]


class PackCheck:
    """One check of the packs that hold cold bodies. `should_read` selects packs by their IDs."""

    def __init__(self, session: LeaderSession, should_read: Callable[[bytes], bool]) -> None:
        self._session, self._should_read = session, should_read
        self.packs = self.read_packs = 0

    async def iter_lost(self) -> AsyncIterator[LostPack]:
        """Run the check, and yield each lost pack. Raises BucketError or MailraftError."""
        session = self._session
        await _catch_up(session)
        # The records are read before the listing, so that every upload precedes it.
        shard, needed = rows.read_shard(session.view), await self._list_needed()
        if shard is None or not needed:
            return
        self.packs = len(needed)
        opened = await session.open_bucket()
        directories = (names.parse_directory(pack.name) for _, pack in needed)
        listing = await session.context.run_in_thread(
            inherited.PackListing, opened.bucket, directories
        )
        sizes, first_slot = listing.sizes, ownership.read_slots(session.view).start
        key_ids = {each.id for each in opened.keys.keys}
        for number, (pack_id, pack) in enumerate(needed, 1):
            if not number % _ROWS_PER_SLICE:
                await asyncio.sleep(0)
            if listing.is_released(pack.name, first_slot):
                await _catch_up(session)
                if located := await _list_locations(session, pack_id):
                    problem = f"the pack {pack.name} was released for deletion by a lost history"
                    yield LostPack(pack_id, problem, [each.position for each in located])
                continue
            is_listed = sizes.get(pack.name) == pack.size_bytes
            if is_listed and read_key_id(pack.header) in key_ids and not self._should_read(pack_id):
                continue
            self.read_packs += 1
            lost = await self._verify(pack_id)
            event = "verified" if lost is None else "damaged" if pack.name in sizes else "missing"
            session.context.metrics.packs.labels(event).inc()
            if lost is not None:
                yield lost

    async def _list_needed(self) -> list[tuple[bytes, PackObject]]:
        needed = []
        for number, (pack_id, pack) in enumerate(rows.scan_packs(self._session.view), 1):
            if pack.live_bodies:
                needed.append((pack_id, bulk.to_pack_object(pack)))
            if not number % _ROWS_PER_SLICE:
                await asyncio.sleep(0)
        return needed

    async def _verify(self, pack_id: bytes) -> LostPack | None:
        lost = (await read_pack(self._session, pack_id)).lost
        if not lost:
            return None
        # The pack may have been repacked and deleted meanwhile, even by another leader.
        await _catch_up(self._session)
        located = await _list_locations(self._session, pack_id)
        remaining = [each.position for each in located if each.position in lost]
        return LostPack(pack_id, lost[remaining[0]], remaining) if remaining else None


async def read_pack(session: LeaderSession, pack_id: bytes) -> bulk.BulkRead:
    """Read the cold bodies that are located in a pack. Raises BucketError."""
    locations, opened = await _list_locations(session, pack_id), await session.open_bucket()
    try:
        read: bulk.BulkRead = await session.context.run_in_thread(
            bulk.read_bodies, opened.bucket, opened.keys, locations
        )
    except UnknownKeyError as error:
        name = locations[0].pack.name
        cause = f"cold_key_file lacks the key {error.key_id}, which the pack {name} needs"
        return bulk.BulkRead(lost={each.position: cause for each in locations})
    except NewerEncryptionError as error:
        name = locations[0].pack.name
        raise ColdStepError(f"the pack {name} cannot be decrypted, because {error}") from error
    await session.context.pace(sum(map(len, read.found.values())), 0)
    return read


async def _list_locations(session: LeaderSession, pack_id: bytes) -> list[bulk.BodyLocation]:
    record = rows.read_pack(session.view, pack_id)
    if record is None:
        return []
    pack, locations = bulk.to_pack_object(record), []
    for number, position in enumerate(rows.scan_pack_members(session.view, pack_id), 1):
        body = rows.read_body(session.view, *position)
        if body is not None and body.pack == pack_id:
            locations.append(
                bulk.BodyLocation(pack, body.offset_bytes, body.length_bytes, position)
            )
        if not number % _ROWS_PER_SLICE:
            await asyncio.sleep(0)
    return locations


async def _catch_up(session: LeaderSession) -> None:
    deadline_s = session.context.now_s() + COMMAND_DEADLINE_S
    await session.replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=deadline_s)
