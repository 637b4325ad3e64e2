"""Prepares the values of the FETCH items that are read from the bytes of a message."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import NamedTuple

from mailraft.gateway.imap.grammar.fetch import FetchItem
from mailraft.gateway.imap.grammar.output import NIL, format_literal, replace_nul
from mailraft.gateway.imap.message import decoded, values
from mailraft.gateway.imap.message.header_fields import FieldIndex
from mailraft.gateway.mailboxes.content import ByteRange, MessageContent
from mailraft.gateway.mailboxes.section_spec import SectionSpec
from mailraft.mime.raw_fields import normalize_names, select_fields

HELD_MAX_BYTES = 256 * 1024  # Literal bytes buffered per message. The rest is streamed.
_INDEXED_ABOVE_BYTES = 16 * 1024


class StreamedLiteral(NamedTuple):
    """An IMAP literal whose bytes are read from the store while it is being sent."""

    prefix: bytes
    chunks: Callable[[], AsyncIterator[bytes]]


FetchValue = bytes | StreamedLiteral


async def start_first_literal(fetch_values: list[FetchValue]) -> None:
    """Read the first chunk of the first streamed literal of a response, and keep it in the list.

    Once a literal has been announced, an error can only close the connection. An error here, such
    as an outage of cold storage, can still be sent as a NO response.
    """
    streams = (each for each in enumerate(fetch_values) if isinstance(each[1], StreamedLiteral))
    position, literal = next(streams, (0, None))
    if not isinstance(literal, StreamedLiteral):
        return
    chunks = literal.chunks()
    first = await anext(chunks, b"")

    async def resume() -> AsyncIterator[bytes]:
        yield first
        async for chunk in chunks:
            yield chunk

    fetch_values[position] = StreamedLiteral(literal.prefix, resume)


class ContentItems:
    """The items of one FETCH command that require reading the bytes of a message."""

    def __init__(self, items: Sequence[FetchItem], cache: decoded.CheckpointCache) -> None:
        self.items, self.cache = items, cache
        self.field_names = [
            normalize_names(each.section.fields if each.section else ()) for each in items
        ]
        self.all_field_names = frozenset[bytes]().union(*self.field_names)

    async def prepare(self, content: MessageContent) -> list[FetchValue]:
        """Return the value of each FETCH item for one message.

        Any NoError is raised here, before part of the response has been written.
        """
        reader = _ItemReader(content, self)
        return [
            await reader.read_value(*each)
            for each in zip(self.items, self.field_names, strict=True)
        ]


class _ItemReader:
    """Reads the FETCH items of one message, and buffers at most HELD_MAX_BYTES of them."""

    def __init__(self, content: MessageContent, request: ContentItems) -> None:
        self._content, self._request = content, request
        self._free_bytes = HELD_MAX_BYTES
        self._binary: dict[tuple[int, ...], decoded.BinarySection | None] = {}
        self._indexed: tuple[ByteRange, FieldIndex] | None = None

    async def read_value(self, item: FetchItem, field_names: frozenset[bytes]) -> FetchValue:
        await self._content.checkpoint()
        section = item.section
        if section is None:
            return await values.read_content_value(item.name, self._content)
        if item.name.startswith("BINARY"):
            return await self._read_binary_value(item, section)
        byte_range = await self._content.locate_section(section)
        if byte_range is None:
            return NIL
        if section.fields:
            negate = section.text.endswith("NOT")
            read = partial(self._read_header_fields, item, byte_range, field_names, negate)
            return await self._measure_literal(read, binary=False)
        start = min(item.start, byte_range[1])
        count = min(_get_end_offset(item), byte_range[1]) - start
        if count > self._free_bytes:
            read = partial(self._content.iter_chunks, byte_range[0] + start, count)
            return StreamedLiteral(b"{%d}\r\n" % count, partial(_replace_nul_in_chunks, read))
        self._free_bytes -= count
        return format_literal(await self._content.read(byte_range[0] + start, count))

    async def _read_binary_value(self, item: FetchItem, section: SectionSpec) -> FetchValue:
        if section.path not in self._binary:
            cache = self._request.cache
            self._binary[section.path] = await decoded.open_section(
                self._content, section.path, cache
            )
        part = self._binary[section.path]
        if item.name == "BINARY.SIZE[]":
            return b"%d" % (0 if part is None else await part.read_size())
        if part is None:
            return NIL
        return await self._measure_literal(
            partial(part.iter_chunks, item.start, _get_end_offset(item)), binary=True
        )

    async def _measure_literal(
        self, read: Callable[[], AsyncIterator[bytes]], binary: bool
    ) -> FetchValue:
        """Read a value once to learn the size that its literal must announce.

        A small value is kept and returned. A large value is returned as a stream that reads it
        again.
        """
        size, has_nul, held = 0, False, []
        async for chunk in read():
            size, has_nul = size + len(chunk), has_nul or b"\0" in chunk
            if size <= self._free_bytes:
                held.append(chunk)
        # Only data that contains NUL is sent as a literal8 (RFC 3516 section 4.3).
        prefix = (b"~{%d}\r\n" if binary and has_nul else b"{%d}\r\n") % size
        if size > self._free_bytes:
            return StreamedLiteral(
                prefix, read if binary else partial(_replace_nul_in_chunks, read)
            )
        self._free_bytes -= size
        data = b"".join(held)
        return prefix + (data if binary else replace_nul(data))

    async def _read_header_fields(
        self, item: FetchItem, byte_range: ByteRange, names: frozenset[bytes], negate: bool
    ) -> AsyncIterator[bytes]:
        if byte_range[1] <= _INDEXED_ABOVE_BYTES:
            data = select_fields(await self._content.read(*byte_range), names, negate)
        else:
            if self._indexed is None or self._indexed[0] != byte_range:
                index = FieldIndex(await self._content.read(*byte_range), self._content.checkpoint)
                await index.build(self._request.all_field_names)
                self._indexed = byte_range, index
            data = await self._indexed[1].select(names, negate)
        yield data[item.start : _get_end_offset(item)]


def _get_end_offset(item: FetchItem) -> int:
    return decoded.END if item.count is None else item.start + item.count


async def _replace_nul_in_chunks(read: Callable[[], AsyncIterator[bytes]]) -> AsyncIterator[bytes]:
    async for chunk in read():
        yield replace_nul(chunk)
