"""The GetStructure RPC, which parses the MIME structure of a message on demand and caches it."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from cachetools import LRUCache

from mailraft.mime.chunked_bytes import ChunkedBytes
from mailraft.node.mailstore.queries import queries
from mailraft.node.services import read_levels, validate
from mailraft.node.services.base import Call
from mailraft.node.services.mime import parts as mime
from mailraft.node.services.reading import blob_source, line_ends
from mailraft.node.services.writing.content import INLINE_MAX_BYTES
from mailraft.v1 import blob_pb2 as pb
from mailraft.wire import errors, tokens

CACHE_MAX_BYTES = 8 * 1024 * 1024
_ENTRY_BYTES = 200  # The approximate overhead of a cache entry.
READ_TIMEOUT_S = 10.0  # How long a busy event loop may take to read one chunk.

_Key = tuple[int, int, int]  # The group, log index and ordinal of an immutable body.


class Structures:
    def __init__(self) -> None:
        self._cache = _Cache(CACHE_MAX_BYTES)
        self._large = asyncio.Lock()

    async def GetStructure(
        self, request: pb.GetStructureRequest, call: Call
    ) -> pb.GetStructureResponse:
        """Return the MIME structure of a message.

        Fails with BLOB_CORRUPT if the structure is not cached and this replica's copy of the body
        is corrupt.
        """
        validate.account_id(request.account_id)
        at = await read_levels.read(request.account_id, request.read_options, call)
        number = validate.message_id(request.message_id)
        row = queries.body_of_message(at.view, request.account_id, number)
        response = pb.GetStructureResponse(
            state=at.state, served=at.served, blob_id=tokens.blob_id(row.index, row.ordinal)
        )
        key = at.replica.group, row.index, row.ordinal
        known = self._cache.get(key)
        if known is None:
            known = await self._computed(at, row, call)
            self._cache.put(key, known)
        response.MergeFromString(known)
        return response

    async def _computed(self, at: read_levels.Reading, row: queries.BodyRow, call: Call) -> bytes:
        """Return the serialized GetStructureResponse fields that depend only on the message's
        bytes.
        """
        if row.parts:  # Parse one at a time, because each nesting level reads the chunks again.
            async with self._large:
                return await self._of_parts(at, row, call)
        raw = ChunkedBytes.of(await blob_source.opened(at.replica, row, call))
        if row.size_bytes <= INLINE_MAX_BYTES:
            return _serialized(raw)
        return await asyncio.to_thread(_serialized, raw)

    async def _of_parts(self, at: read_levels.Reading, row: queries.BodyRow, call: Call) -> bytes:
        """Parse a chunked message in a worker thread that holds at most two chunks in memory.

        The chunks are read from storage on the event loop's thread.
        """
        loop = asyncio.get_running_loop()
        wanted = True

        async def stored(part: queries.BodyRow) -> bytes:
            if not wanted:
                raise asyncio.CancelledError
            return blob_source.packed(at.replica, part, call)

        def opened(number: int) -> bytes:
            part = row.parts[number]
            future = asyncio.run_coroutine_threadsafe(stored(part), loop)
            try:
                packed = future.result(READ_TIMEOUT_S)
            except TimeoutError:
                raise errors.OverloadedError(
                    "timed out reading a large message because the node is busy"
                ) from None
            return blob_source.raw(at.replica, part, packed)

        pieces = ChunkedBytes([part.size_bytes for part in row.parts], opened)
        try:
            return await asyncio.to_thread(_serialized, pieces)
        finally:
            wanted = False


def _serialized(raw: ChunkedBytes) -> bytes:
    structure = mime.parse_chunked(raw)
    response = pb.GetStructureResponse(root=structure.root, truncated=structure.truncated)
    response.crlf_places.extend(line_ends.crlf_places(raw, structure.root))
    return response.SerializeToString()


class _Cache:
    """An LRU cache of serialized structures that is limited by their total size."""

    def __init__(self, max_bytes: int) -> None:
        self._entries = LRUCache[_Key, bytes](max_bytes, lambda value: len(value) + _ENTRY_BYTES)

    def get(self, key: _Key) -> bytes | None:
        return self._entries.get(key)

    def put(self, key: _Key, value: bytes) -> None:
        with suppress(ValueError):  # The value is larger than the whole cache.
            self._entries[key] = value
