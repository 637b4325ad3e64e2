"""Reads the bodies that accompany the messages of a page of BatchGetMessages.

A body that cannot be read is omitted and never fails the page. The caller then uses GetBlob, which
reports the cause for that message alone, and which is retried at another replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from mailraft.node.cold.ranges import PackObject, find_pack
from mailraft.node.cold.reader import ColdReader, PackUnreadableError
from mailraft.node.mailstore.cold import rows as cold_rows
from mailraft.node.mailstore.queries.queries import BodyRow
from mailraft.node.replica.shard import Replica
from mailraft.node.services.base import ColdStorageHost, HandlerCall
from mailraft.node.services.reading import blob_source
from mailraft.objects.encryption import SEGMENT_BYTES
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import bodies, errors, limits

# These limit the concurrent requests to the bucket for one page, and their total size.
COLD_REQUESTS_MAX, COLD_MAX_BYTES = 16, 4 * 1024 * 1024


@dataclass(slots=True)
class _PackRange:
    """A range of a pack that one request reads, and the offset of each wanted body in the pack."""

    pack: PackObject
    start: int
    end: int
    wanted: list[tuple[int, BodyRow, pb.MessageBody]]


def fits_in_page(size_bytes: int) -> bool:
    """Return whether a page may contain the body of a message of this size."""
    return size_bytes <= limits.BODY_IN_PAGE_MAX_BYTES


class PageBodyReader:
    """Adds the bodies to one response."""

    def __init__(
        self, replica: Replica, request: pb.BatchGetMessagesRequest, call: HandlerCall
    ) -> None:
        self._replica, self._request, self._call = replica, request, call
        self._ranges: list[_PackRange] = []

    async def add_to(self, response: pb.BatchGetMessagesResponse, rows: Sequence[BodyRow]) -> None:
        """Add an entry to `bodies` for as many of the rows as possible, and at least for the first.

        Raises COLD_READ_DEFERRED if the request does not allow waiting for the bucket.
        """
        included = [row for row in rows if not row.parts and fits_in_page(row.size_bytes)]
        # For one small body, the switch to a thread usually costs more than the read.
        if len(included) > 1:
            await blob_source.prefetch(self._replica, included)
        for row in rows:
            await self._call.step.checkpoint()
            body = response.bodies.add()
            if row.parts or not fits_in_page(row.size_bytes):
                continue
            try:
                stored = blob_source.read_local(self._replica, row, self._call)
            except errors.BlobCorruptError:
                continue
            if stored is not None:
                self._fill(body, row, stored)
            elif not self._plan_cold_read(body, row, is_first=len(response.bodies) == 1):
                del response.bodies[-1]
                break
        if self._ranges and isinstance(node := self._call.node, ColdStorageHost):
            await asyncio.gather(*(self._read(node.cold_reader, each) for each in self._ranges))

    def _plan_cold_read(self, body: pb.MessageBody, row: BodyRow, *, is_first: bool) -> bool:
        """Add a body to the ranges to read, or return False if the page must end before it."""
        cold = cold_rows.read_body(self._replica.view, row.index, row.ordinal)
        if cold is None:
            return True
        # The recent mail at the start of a page must not wait for the bucket.
        if not is_first and not self._ranges:
            return False
        if sum(each.end - each.start for each in self._ranges) >= COLD_MAX_BYTES:
            return False
        pack = find_pack(self._replica.view, cold.pack)
        start, end = cold.offset_bytes, cold.offset_bytes + cold.length_bytes
        for each in self._ranges:
            # Reading a small gap is cheaper than another request.
            if each.pack == pack and max(start - each.end, each.start - end) <= SEGMENT_BYTES:
                each.start, each.end = min(each.start, start), max(each.end, end)
                each.wanted.append((start, row, body))
                return True
        if len(self._ranges) == COLD_REQUESTS_MAX:
            return False
        self._ranges.append(_PackRange(pack, start, end, [(start, row, body)]))
        return True

    async def _read(self, reader: ColdReader, span: _PackRange) -> None:
        with suppress(errors.ColdStorageUnavailableError, PackUnreadableError):
            data = await reader.read(
                span.pack,
                span.start,
                span.end - span.start,
                self._call.deadline_s,
                defer=self._request.defer_cold_read,
            )
            for offset, row, body in span.wanted:
                await self._call.step.checkpoint()
                begin = offset - span.start
                self._fill(body, row, data[begin : begin + row.stored_bytes])

    def _fill(self, body: pb.MessageBody, row: BodyRow, stored: bytes) -> None:
        request = self._request
        try:
            if request.accept_zstd and (
                frame := bodies.extract_zstd_frame(stored, request.accept_dictionary)
            ):
                zstd = body.content.zstd
                zstd.data, zstd.dictionary = frame
                zstd.size_bytes = row.size_bytes
            else:
                body.content.raw = blob_source.decompress(self._replica, row, stored)
        except bodies.BodyCorruptError, errors.BlobCorruptError:
            return
        body.sha256 = row.sha256
