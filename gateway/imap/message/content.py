"""The bytes of one message as they are sent, of which as little is read as an answer needs."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import TypeVar

from mailraft.client import AsyncClient, errors
from mailraft.gateway.imap.grammar.fetch import Section
from mailraft.gateway.imap.message.line_ends import Layout, with_crlf
from mailraft.v1 import blob_pb2, message_pb2

T = TypeVar("T")
AT_ONCE = 32  # messages that are read at the same time: the client asks for them in one call
WHOLE_BYTES = 256 * 1024  # a message up to here is read at once
_HEADER_BYTES = 16 * 1024  # of a larger one, what its header most probably fits in
_HEADER_MAX_BYTES = 2 * 1024 * 1024
_HEADER_END = re.compile(rb"(?:\A|\n)\r?\n")
_FIELD = re.compile(rb"^(([!-9;-~]++)[ \t]*+:.*\n?(?:[ \t].*\n?)*)", re.MULTILINE)

Place = tuple[int, int]
"""Where bytes begin, and how many there are."""


class Content:
    """Sizes and places count a CR before each LF, whether it is stored or not."""

    def __init__(self, mail: AsyncClient, account: str, message: message_pb2.Message) -> None:
        self._mail, self._account, self.message = mail, account, message
        self._small = message.size_bytes <= WHOLE_BYTES
        self._header = with_crlf(message.header)
        self._whole: bytes | None = None
        self._layout: Layout | None = None

    async def size(self) -> int:
        """RFC822.SIZE."""
        if self.message.crlf_size_bytes:
            return self.message.crlf_size_bytes
        return len(await self._all()) if self._small else (await self._laid_out()).size

    async def structure(self) -> blob_pb2.BodyPart:
        """The parts with their places."""
        return (await self._laid_out()).root

    async def read(self, start: int, count: int) -> bytes:
        """Some of the bytes that it has."""
        if start + count <= len(self._header):
            return self._header[start : start + count]
        return b"".join([each async for each in self.chunks(start, count)])

    async def chunks(self, start: int, count: int) -> AsyncIterator[bytes]:
        """The same of any size, piece by piece."""
        if self._small:
            yield (await self._all())[start : start + count]
            return
        layout = await self._laid_out()
        begin, end, skip = layout.stored(start, count)
        if layout.as_stored:
            async for chunk in self._stored(begin, end):
                yield chunk
            return
        before = await self._fetch(max(begin - 1, 0), begin)
        async for chunk in self._stored(begin, end):
            sent, before = with_crlf(chunk, before), chunk[-1:]
            piece = sent[skip : skip + count]
            skip, count = max(skip - len(sent), 0), count - len(piece)
            yield piece

    async def as_stored(self, part: blob_pb2.BodyPart) -> bytes:
        """The body of a part that has no lines."""
        layout = await self._laid_out()
        begin, end, _ = layout.stored(part.body_offset_bytes, part.body_size_bytes)
        return await self._fetch(begin, end)

    async def header(self) -> bytes:
        """All of it with its empty line; one without end is told up to a limit."""
        if not self._header:
            size = self.message.size_bytes
            count = size if self._small else _HEADER_BYTES
            while True:
                data = await self._all() if self._small else with_crlf(await self._fetch(0, count))
                found = _HEADER_END.search(data)
                if found or count >= min(size, _HEADER_MAX_BYTES):
                    break
                count *= 8
            self._header = data[: found.end()] if found else data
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

    async def _laid_out(self) -> Layout:
        if self._layout is None:
            self._layout = Layout(await self._mail.get_structure(self._account, self.message.id))
        return self._layout

    async def _all(self) -> bytes:
        if self._whole is None:
            self._whole = with_crlf(await self._fetch(0, self.message.size_bytes))
        return self._whole

    async def _fetch(self, begin: int, end: int) -> bytes:
        if begin == end:  # to the store a length of 0 means all
            return b""
        return await self._mail.fetch_body(
            self._account, self.message.id, offset=begin, length=end - begin
        )

    async def _stored(self, begin: int, end: int) -> AsyncIterator[bytes]:
        if end - begin <= WHOLE_BYTES:
            yield await self._fetch(begin, end)
            return
        async for chunk in self._mail.download(
            self._account, self.message.id, offset=begin, length=end - begin
        ):
            yield chunk


async def of_each(
    mail: AsyncClient,
    account: str,
    messages: Sequence[message_pb2.Message],
    read: Callable[[Content], Awaitable[T]],
) -> list[tuple[Content, T]]:
    """Reads them at the same time. Those that went just now are left out."""
    contents = [Content(mail, account, each) for each in messages]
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
    wanted = {name.lower().encode() for name in names}
    found = [whole for whole, name in _FIELD.findall(header) if (name.lower() in wanted) != others]
    return b"".join(found) + b"\r\n"
