"""Reads all cold bodies of a pack, in order to repack or recall them."""

from __future__ import annotations

import asyncio
from itertools import islice
from typing import NamedTuple

from mailraft.internal.v1 import cold_pb2
from mailraft.node.cold import pack
from mailraft.node.cold.access import OpenBucket
from mailraft.node.cold.session import ColdStepError, LeaderSession
from mailraft.node.mailstore.cold import rows
from mailraft.node.mailstore.cold.rows import Position
from mailraft.objects.encryption import (
    SEGMENT_BYTES,
    DecryptionError,
    NewerEncryptionError,
    UnknownKeyError,
    locate_segments,
)
from mailraft.objects.s3 import ObjectMissingError

SCAN_ROWS = 256  # The event loop runs other tasks after this many rows.
# A pack that could not be read completely is left alone for this long, so that others proceed.
RETRY_AFTER_MS = 10 * 60 * 1000


class _Location(NamedTuple):
    position: Position
    offset_bytes: int
    length_bytes: int


class PackReader:
    """Reads the packs of one shard, and remembers those that are missing or damaged."""

    def __init__(self) -> None:
        self._failures: dict[bytes, tuple[int, str]] = {}  # The time of the retry, and the cause.

    def is_postponed(self, pack_id: bytes, now_ms: int) -> bool:
        if pack_id not in self._failures:
            return False
        # A clock that was set back must not postpone the retry.
        return 0 < self._failures[pack_id][0] - now_ms <= RETRY_AFTER_MS

    def list_failed_packs(self) -> list[bytes]:
        return list(self._failures)

    def forget_failure(self, pack_id: bytes) -> None:
        self._failures.pop(pack_id, None)

    def find_problem(self, session: LeaderSession) -> str:
        """Describe a pack that could not be read and is still needed, or return ""."""
        while self._failures:
            pack_id, (_, cause) = next(iter(self._failures.items()))
            record = rows.read_pack(session.view, pack_id)
            if record is not None and record.live_bodies:
                return cause
            del self._failures[pack_id]
        return ""

    async def read(self, session: LeaderSession, pack_id: bytes) -> list[pack.PackBody]:
        """Return the bodies that are located in a pack and can be read. Raises BucketError."""
        record = rows.read_pack(session.view, pack_id)
        locations = await _list_locations(session, pack_id)
        if record is None or not locations:
            return []
        run, opened = session.context.run_in_thread, await session.open_bucket()
        self.forget_failure(pack_id)
        try:
            data = (await run(opened.bucket.get, record.name)).data
        except ObjectMissingError:
            self._postpone(session, pack_id, f"the pack {record.name} is missing from the bucket")
            return []
        try:
            found: list[pack.PackBody] = await run(_extract, opened, record.name, data, locations)
        except UnknownKeyError as error:
            self._postpone(session, pack_id, f"the pack {record.name} cannot be read: {error}")
            return []
        except (pack.PackDamagedError, pack.NewerPackError, NewerEncryptionError) as error:
            self._postpone(session, pack_id, str(error))
            found = await run(_salvage, opened, record, data, locations)
        await session.context.pace(record.size_bytes, 0)
        return found

    def _postpone(self, session: LeaderSession, pack_id: bytes, cause: str) -> None:
        self._failures[pack_id] = session.context.stamp_ms() + RETRY_AFTER_MS, cause


async def _list_locations(session: LeaderSession, pack_id: bytes) -> list[_Location]:
    members, locations = rows.scan_pack_members(session.view, pack_id), []
    while positions := list(islice(members, SCAN_ROWS)):
        for position in positions:
            body = rows.read_body(session.view, *position)
            if body is not None and body.pack == pack_id:
                locations.append(_Location(position, body.offset_bytes, body.length_bytes))
        await asyncio.sleep(0)
    return locations


def _extract(
    opened: OpenBucket, name: str, data: bytes, locations: list[_Location]
) -> list[pack.PackBody]:
    content = {
        _Location((entry.log_index, entry.ordinal), entry.offset_bytes, entry.length_bytes): stored
        for entry, stored in pack.open_pack(opened.keys, name, data)
    }
    if not all(location in content for location in locations):
        raise ColdStepError(f"the table of the pack {name} does not match the shard's state")
    return [pack.PackBody(*location.position, content[location]) for location in locations]


def _salvage(
    opened: OpenBucket, record: cold_pb2.PackRecord, data: bytes, locations: list[_Location]
) -> list[pack.PackBody]:
    """Return the intact bodies of a damaged pack, whose segments are authenticated separately."""
    found = []
    for position, offset_bytes, length_bytes in locations:
        start, end = locate_segments(record.size_bytes, offset_bytes, length_bytes)
        try:
            segments = opened.keys.decrypt_segments(
                record.name, record.encryption_header, record.size_bytes, start, data[start:end]
            )
        except DecryptionError, NewerEncryptionError, UnknownKeyError:
            continue
        stored = segments[offset_bytes % SEGMENT_BYTES :][:length_bytes]
        if len(stored) == length_bytes:
            found.append(pack.PackBody(*position, stored))
    return found
