"""The GetStructure RPC, which parses the MIME structure of a message on demand and caches it."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from cachetools import LRUCache

from mailraft.mime.chunked_bytes import ChunkedBytes
from mailraft.node.mailstore.cold import rows as cold_rows
from mailraft.node.mailstore.queries import queries
from mailraft.node.services import read_levels, validate
from mailraft.node.services.base import ColdStorageHost, HandlerCall
from mailraft.node.services.mime import parts as mime
from mailraft.node.services.reading import blob_source, line_ends
from mailraft.node.services.writing.content import INLINE_MAX_BYTES
from mailraft.v1 import blob_pb2 as pb
from mailraft.wire import errors
from mailraft.wire.fairness.account_shares import current_account
from mailraft.wire.fairness.slots import FairSlots
from mailraft.wire.memory import process_budget

CACHE_MAX_BYTES = 8 * 1024 * 1024
_ENTRY_BYTES = 200  # The approximate overhead of a cache entry.
READ_TIMEOUT_S = 10.0  # How long a busy event loop may take to read one chunk.

_Key = tuple[int, int, int]  # The group, log index and ordinal of an immutable body.


class StructureService:
    def __init__(self) -> None:
        self._cache = _Cache(process_budget.scale(CACHE_MAX_BYTES))
        self._large_message_lock = FairSlots(1, 1)

    async def GetStructure(
        self, request: pb.GetStructureRequest, call: HandlerCall
    ) -> pb.GetStructureResponse:
        """Return the MIME structure of a message.

        Fails with BLOB_CORRUPT if the structure is not cached and this replica's copy of the body
        is corrupt.
        """
        validate.check_account_id(request.account_id)
        reading = await read_levels.read_account(request.account_id, request.read_options, call)
        number = validate.parse_message_id(request.message_id)
        row = queries.get_message_body(reading.view, request.account_id, number)
        response = pb.GetStructureResponse(
            state=reading.state,
            served=reading.served,
            blob_id=blob_source.format_blob_id(row),
        )
        if isinstance(call.node, ColdStorageHost) and call.node.cold_reader.is_configured:
            response.cold = cold_rows.read_body(reading.view, row.index, row.ordinal) is not None
        response.MergeFrom(await self.load(reading, row, call))
        return response

    async def load(
        self, reading: read_levels.AccountReadView, row: queries.BodyRow, call: HandlerCall
    ) -> pb.GetStructureResponse:
        """Return the fields that depend only on the message's bytes, from the cache if possible."""
        key = reading.replica.group, row.index, row.ordinal
        serialized = self._cache.get(key)
        if serialized is None:
            serialized = await self._compute_structure(reading, row, call)
            self._cache.put(key, serialized)
        return pb.GetStructureResponse.FromString(serialized)

    async def _compute_structure(
        self, reading: read_levels.AccountReadView, row: queries.BodyRow, call: HandlerCall
    ) -> bytes:
        """Return the serialized GetStructureResponse fields that depend only on the message's
        bytes.
        """
        stored, summary = blob_source.read_local_or_summary(reading.replica, row, call)
        if summary is not None and summary.structure:
            return summary.structure
        if row.parts:  # Parse one at a time, because each nesting level reads the chunks again.
            async with self._large_message_lock.hold(current_account.get()):
                # The recipients of one message often ask for it at the same time.
                cached = self._cache.get((reading.replica.group, row.index, row.ordinal))
                return cached or await self._parse_in_chunks(reading, row, call)
        raw = ChunkedBytes.from_bytes(
            await blob_source.read_body(reading.replica, row, call, stored)
        )
        if row.size_bytes <= INLINE_MAX_BYTES:
            return serialize_structure(raw)
        return await asyncio.to_thread(serialize_structure, raw)

    async def _parse_in_chunks(
        self, reading: read_levels.AccountReadView, row: queries.BodyRow, call: HandlerCall
    ) -> bytes:
        """Parse a chunked message in a worker thread that holds at most two chunks in memory.

        The chunks are read from storage on the event loop's thread.
        """
        loop = asyncio.get_running_loop()
        is_active = True

        async def read_compressed(part: queries.BodyRow) -> bytes:
            if not is_active:
                raise asyncio.CancelledError
            return await blob_source.read_compressed(reading.replica, part, call)

        def load_chunk(number: int) -> bytes:
            part = row.parts[number]
            future = asyncio.run_coroutine_threadsafe(read_compressed(part), loop)
            try:
                compressed = future.result(READ_TIMEOUT_S)
            except TimeoutError:
                raise errors.OverloadedError(
                    "timed out reading a large message because the node is busy"
                ) from None
            return blob_source.decompress(reading.replica, part, compressed)

        pieces = ChunkedBytes([part.size_bytes for part in row.parts], load_chunk)
        try:
            return await asyncio.to_thread(serialize_structure, pieces)
        finally:
            is_active = False


def serialize_structure(raw: ChunkedBytes) -> bytes:
    """Return the GetStructureResponse fields that depend only on the bytes of a message."""
    structure = mime.parse_chunked(raw)
    response = pb.GetStructureResponse(root=structure.root, truncated=structure.truncated)
    response.crlf_places.extend(line_ends.map_crlf_offsets(raw, structure.root))
    return response.SerializeToString()


class _Cache:
    """An LRU cache of serialized structures that is limited by their total size."""

    def __init__(self, max_bytes: int) -> None:
        self._entries = LRUCache[_Key, bytes](max_bytes, lambda value: len(value) + _ENTRY_BYTES)
        process_budget.register(
            "structure_cache", self, lambda self: self._entries.currsize, max_bytes
        )

    def get(self, key: _Key) -> bytes | None:
        return self._entries.get(key)

    def put(self, key: _Key, value: bytes) -> None:
        with suppress(ValueError):  # The value is larger than the whole cache.
            self._entries[key] = value
