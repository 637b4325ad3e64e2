"""Reads the MIME parts of one stored message, and removes their transfer encoding."""

from __future__ import annotations

import asyncio
import copy
import functools
from bisect import bisect_right
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from itertools import accumulate
from typing import Self

from mailraft.mime.transfer_streams import DECODERS, PartDecoder
from mailraft.node.mailstore.queries import queries
from mailraft.node.replica.shard import Replica
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.reading import blob_source
from mailraft.v1.blob_pb2 import BodyPart
from mailraft.wire.fairness.account_shares import current_account
from mailraft.wire.fairness.slots import FairSlots

DECODE_INLINE_MAX_BYTES = 32 * 1024  # More than this is decoded in a thread.
# A message of 50 MiB consists of 100 stored bodies. If they are cold, reading them one after
# another would take 100 round trips to the bucket.
READ_AHEAD_BODIES = 3


class PartReader:
    """A context manager that reads parts with only a few stored bodies of the message in memory.

    All readers of a node share `thread_lock`, because every decoding thread competes with the event
    loop for the GIL. The lock is not held while a reader waits for the bucket or for its client.
    """

    def __init__(
        self, replica: Replica, row: queries.BodyRow, call: HandlerCall, thread_lock: FairSlots
    ) -> None:
        self._replica, self._call, self._thread_lock = replica, call, thread_lock
        self._bodies = blob_source.list_bodies(row)
        self._starts = list(accumulate((each.size_bytes for each in self._bodies), initial=0))
        self._current = -1, b""  # Neighbouring parts often share a stored body.
        self._ahead: dict[int, asyncio.Task[bytes]] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._discard_reads_except(range(0))

    async def read(
        self, part: BodyPart, decoder: PartDecoder, skip_bytes: int = 0
    ) -> AsyncGenerator[bytes]:
        """Yield the decoded bytes of a part after the first `skip_bytes`. A piece may be empty."""
        begin, end = part.body_offset_bytes, part.body_offset_bytes + part.body_size_bytes
        if part.encoding not in DECODERS:
            begin, skip_bytes = begin + skip_bytes, 0
        last = bisect_right(self._starts, end - 1) - 1
        while begin < end:
            number = bisect_right(self._starts, begin) - 1
            start = self._starts[number]
            encoded = (await self._load(number, last))[begin - start : end - start]
            decoded = await self.run(functools.partial(decoder.feed, encoded), len(encoded))
            yield decoded[skip_bytes:]
            begin, skip_bytes = self._starts[number + 1], max(0, skip_bytes - len(decoded))
        yield decoder.finish()[skip_bytes:]

    async def read_prefix(self, part: BodyPart, max_bytes: int) -> bytes:
        """Return the first `max_bytes` of the decoded bytes of a part."""
        content = bytearray()
        async with aclosing(self.read(part, PartDecoder(part.encoding))) as pieces:
            async for piece in pieces:
                content += piece[: max_bytes - len(content)]
                if len(content) == max_bytes:
                    break
        return bytes(content)

    def for_content(self, content: bytes) -> Self:
        """Return a reader for the parts of a nested message that has been decoded in memory."""
        reader = copy.copy(self)
        reader._starts = [0, len(content)]
        reader._current = 0, content
        return reader

    async def run[T](self, decode: Callable[[], T], size_bytes: int) -> T:
        """Run a function that processes `size_bytes`, without blocking the event loop for long."""
        if size_bytes <= DECODE_INLINE_MAX_BYTES:
            await self._call.step.checkpoint()
            return decode()
        async with self._thread_lock.hold(current_account.get()):
            return await asyncio.to_thread(decode)

    async def _load(self, number: int, last: int) -> bytes:
        """Return a stored body. If it is cold, also request the next ones, up to body `last`."""
        if self._current[0] != number:
            replica, call, body = self._replica, self._call, self._bodies[number]
            stored = blob_source.read_local(replica, body, call)
            if stored is None:
                wanted = range(number, min(number + READ_AHEAD_BODIES, last) + 1)
                self._discard_reads_except(wanted)
                for each in wanted:
                    if each not in self._ahead:
                        read = blob_source.read_compressed(replica, self._bodies[each], call)
                        self._ahead[each] = asyncio.create_task(read, name="read ahead")
                stored = await self._ahead.pop(number)
            self._current = number, await blob_source.read_body(replica, body, call, stored)
        return self._current[1]

    def _discard_reads_except(self, wanted: range) -> None:
        for number in self._ahead.keys() - wanted:
            task = self._ahead.pop(number)
            if not task.cancel() and not task.cancelled():
                task.exception()  # Otherwise asyncio logs the error of a read that nobody needs.
