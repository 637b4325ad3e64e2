"""The bytes of one message as they are sent, of which as little is read as an answer needs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Sequence
from contextlib import suppress
from typing import TypeVar

from mailraft.client import AsyncClient, errors
from mailraft.gateway.common.pacing import Pacer
from mailraft.gateway.imap.grammar.fetch import Section
from mailraft.gateway.imap.message.header_fields import normalize_names, select_fields
from mailraft.gateway.imap.message.line_ends import Layout, with_crlf
from mailraft.v1 import blob_pb2, message_pb2

T = TypeVar("T")
AT_ONCE = 32  # messages that are read at the same time: the client asks for them in one call
WHOLE_BYTES = 256 * 1024  # a message up to here is read at once
_HEADER_BYTES = 16 * 1024  # of a larger one, what its header most probably fits in
_HEADER_MAX_BYTES = 2 * 1024 * 1024
READ_AHEAD_BYTES = 1024 * 1024  # of a larger message, the most that is requested at once

Place = tuple[int, int]
"""Where bytes begin, and how many there are."""


class _SharedPacer:
    """Gives concurrent tasks one time slice per iteration of the event loop, not one each."""

    def __init__(self) -> None:
        self._pacer, self._lock = Pacer(), asyncio.Lock()

    async def checkpoint(self) -> None:
        async with self._lock:
            await self._pacer.checkpoint()


class Content:
    """Sizes and places count a CR before each LF, whether it is stored or not.

    Long computations on the message await `checkpoint` between their steps.
    """

    def __init__(
        self,
        mail: AsyncClient,
        account: str,
        message: message_pb2.Message,
        pacer: _SharedPacer | None = None,
    ) -> None:
        self._mail, self._account, self.message = mail, account, message
        self.checkpoint = (pacer or _SharedPacer()).checkpoint
        self._small = message.size_bytes <= WHOLE_BYTES
        self._header = with_crlf(message.header)
        self._whole: bytes | None = None
        self._whole_stored: bytes | None = None
        self._layout: Layout | None = None

    @property
    def key(self) -> Hashable:
        """Identifies these bytes in caches. A blob id is never reused for a later account."""
        return self._account, self.message.blob_id, self.message.size_bytes

    async def size(self) -> int:
        """RFC822.SIZE."""
        if self.message.crlf_size_bytes:
            return self.message.crlf_size_bytes
        return len(await self._all()) if self._small else (await self.layout()).size

    async def structure(self) -> blob_pb2.BodyPart:
        """The parts with their places."""
        return (await self.layout()).root

    async def read(self, start: int, count: int) -> bytes:
        """Some of the bytes that it has."""
        if start + count <= len(self._header):
            return self._header[start : start + count]
        return b"".join([each async for each in self.chunks(start, count)])

    async def chunks(self, start: int, count: int) -> AsyncIterator[bytes]:
        """The same of any size, piece by piece."""
        if not count:
            return
        if self._small:
            yield (await self._all())[start : start + count]
            return
        layout = await self.layout()
        begin, end, skip = layout.stored(start, count)
        if layout.as_stored:
            async for chunk in self.stored_chunks(begin, end - begin):
                yield chunk
            return
        before = b"".join(await self._download(begin - 1, begin)) if begin else b""
        async for chunk in self.stored_chunks(begin, end - begin):
            sent, before = with_crlf(chunk, before), chunk[-1:]
            piece = sent[skip : skip + count]
            skip, count = max(skip - len(sent), 0), count - len(piece)
            yield piece

    async def stored_chunks(self, start: int, count: int) -> AsyncIterator[bytes]:
        """Yield a range of the stored bytes, whose line ends are not converted.

        No call to the store is open while the consumer waits for its client. A slow client
        therefore neither runs into the deadline of a call nor occupies a stream of the store.
        """
        end = start + count
        if self._small:
            yield (await self._all_stored())[start:end]
            return
        while start < end:
            stop = min(end, (start // READ_AHEAD_BYTES + 1) * READ_AHEAD_BYTES)
            for chunk in await self._download(start, stop):
                await self.checkpoint()
                yield chunk
            start = stop

    async def header(self) -> bytes:
        """Return the header with its empty line. One without an end is cut off at a limit."""
        if not self._header:
            limit, count = min(self.message.size_bytes, _HEADER_MAX_BYTES), _HEADER_BYTES
            data = await self._all() if self._small else b""
            offset = limit if self._small else 0
            while (end := _header_end(data)) is None and offset < limit:
                async for chunk in self.stored_chunks(offset, min(count, limit) - offset):
                    data += with_crlf(chunk, data[-1:])
                offset, count = count, count * 8
            self._header = data[:end]
        return self._header

    async def place(self, section: Section) -> Place | None:
        """Where the bytes of a section are; those of HEADER.FIELDS are chosen from HEADER. None:
        there is no such part.
        """
        if not section.path:
            header = 0 if not section.text else len(await self.header())
            if section.text.startswith("HEADER"):
                return 0, header
            return header, await self.size() - header
        part = find_part(await self.structure(), section.path)
        if part is None:
            return None
        if section.text == "MIME":
            return part.header_offset_bytes, part.header_size_bytes
        if section.text:
            if not part.parts or part.type == "multipart":
                return None
            part = part.parts[0]
            if section.text.startswith("HEADER"):
                return part.header_offset_bytes, part.header_size_bytes
        return part.body_offset_bytes, part.body_size_bytes

    async def layout(self) -> Layout:
        """Return the parts, and how their places relate to the stored bytes."""
        if self._layout is None:
            structure = await self._mail.get_structure(self._account, self.message.id)
            await self.checkpoint()
            self._layout = Layout(structure)
        return self._layout

    async def _all(self) -> bytes:
        if self._whole is None:
            stored = await self._all_stored()
            await self.checkpoint()
            converted = with_crlf(stored)
            self._whole = stored if len(converted) == len(stored) else converted  # saves a copy
        return self._whole

    async def _all_stored(self) -> bytes:
        if self._whole_stored is None:
            self._whole_stored = await self._fetch(0, self.message.size_bytes)
        return self._whole_stored

    async def _fetch(self, begin: int, end: int) -> bytes:
        if begin == end:  # to the store a length of 0 means all
            return b""
        return await self._mail.fetch_body(
            self._account, self.message.id, offset=begin, length=end - begin
        )

    async def _download(self, begin: int, end: int) -> list[bytes]:
        if end - begin <= WHOLE_BYTES:
            with suppress(errors.MessageNotFoundError):
                return [await self._fetch(begin, end)]
        # The blob outlives the message, so an expunge by another client does not cut a literal off.
        message = self.message
        stream = self._mail.download(
            self._account, message.id, offset=begin, length=end - begin, blob_id=message.blob_id
        )
        try:
            return [chunk async for chunk in stream]
        except errors.BlobNotFoundError:
            raise errors.MessageNotFoundError from None


def _header_end(data: bytes) -> int | None:
    """Return the offset after the first empty line, in data whose lines end with CRLF."""
    if data.startswith(b"\r\n"):
        return 2
    found = data.find(b"\n\r\n")
    return None if found < 0 else found + 3


async def of_each(
    mail: AsyncClient,
    account: str,
    messages: Sequence[message_pb2.Message],
    read: Callable[[Content], Awaitable[T]],
) -> list[tuple[Content, T]]:
    """Reads them at the same time. Those that went just now are left out."""
    pacer = _SharedPacer()
    contents = [Content(mail, account, each, pacer) for each in messages]
    results = await asyncio.gather(*map(read, contents), return_exceptions=True)
    found = []
    for content, result in zip(contents, results, strict=True):
        if not isinstance(result, BaseException):
            found.append((content, result))
        elif not isinstance(result, errors.MessageNotFoundError):
            raise result
    return found


def find_part(root: blob_pb2.BodyPart, path: tuple[int, ...]) -> blob_pb2.BodyPart | None:
    """The part of that number (RFC 9051 section 6.4.5.1). root: the message."""
    part, is_message = root, True
    for number in path:
        if not is_message and part.type != "multipart":
            if not part.parts:
                return None
            part, is_message = part.parts[0], True
        if part.type == "multipart":
            if not 0 < number <= len(part.parts):
                return None
            part = part.parts[number - 1]
        elif number != 1:
            return None
        is_message = False
    return part


def chosen_fields(header: bytes, names: tuple[str, ...], others: bool) -> bytes:
    """The fields with these names, or all others, and the empty line."""
    return select_fields(header, normalize_names(names), others)
