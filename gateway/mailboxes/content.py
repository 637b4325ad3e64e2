"""Reads the bytes of a message in the form that IMAP sends, fetching no more than is needed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Sequence
from contextlib import suppress

from mailraft.client import AsyncClient, MessageView, errors
from mailraft.common.pacing import Pacer
from mailraft.gateway.mailboxes.line_ends import CrlfLayout
from mailraft.gateway.mailboxes.read_ahead import take_turn
from mailraft.gateway.mailboxes.section_spec import SectionSpec
from mailraft.mime.fields import find_body
from mailraft.mime.line_ends import convert_to_crlf
from mailraft.mime.raw_fields import normalize_names, select_fields
from mailraft.v1 import blob_pb2, message_pb2

CONCURRENT_READS = 32  # Messages read concurrently. The client batches them into one RPC.
SINGLE_READ_MAX_BYTES = 256 * 1024  # A message up to this size is read in one request.
# The gateway searches this much for the end of a header. The store locates the end of a longer one.
_HEADER_BYTES = 32 * 1024
READ_AHEAD_BYTES = 1024 * 1024  # The largest single request for a bigger message.
_STEP_BYTES = 64 * 1024  # Sending this much takes less than a time slice.

ByteRange = tuple[int, int]
"""The offset and the length of a byte range."""


class MessageContent:
    """The bytes of one message, fetched from the store on demand and with CRLF line endings.

    Sizes and offsets count a CR before each LF, whether or not it is stored. Long computations on
    the message await `checkpoint` between their steps. `stored` is the whole message, if a page
    has provided it.
    """

    def __init__(
        self,
        client: AsyncClient,
        account: str,
        message: message_pb2.Message,
        pacer: Pacer | None = None,
        stored: bytes | None = None,
    ) -> None:
        self._client, self._account, self.message = client, account, message
        self.checkpoint = (pacer or Pacer()).checkpoint
        self._is_small = message.size_bytes <= SINGLE_READ_MAX_BYTES
        # The leading bytes that have already been read.
        self._prefix = convert_to_crlf(message.header)
        self._header: bytes | None = None
        self._converted: bytes | None = None
        self._stored = stored
        self._layout: CrlfLayout | None = None

    @property
    def key(self) -> Hashable:
        """The cache key of the message's bytes. A recreated account never reuses a blob ID."""
        return self._account, self.message.blob_id, self.message.size_bytes

    async def read_size(self) -> int:
        """Return the RFC822.SIZE of the message, which counts each line ending as CRLF."""
        if self.message.crlf_size_bytes:
            return self.message.crlf_size_bytes
        if self._is_small:
            return len(await self._read_all())
        # For the layout, a node must parse the whole message, and it parses one at a time.
        summary = self.message.imap_summary
        if self._layout is None and not summary.size_bytes:
            page = await self._client.get_messages(
                self._account, [self.message.id], include_imap_summaries=True
            )
            summary.size_bytes = sum(each.imap_summary.size_bytes for each in page.messages)
        return summary.size_bytes or (await self.read_layout()).size

    async def read_structure(self) -> blob_pb2.BodyPart:
        """Return the tree of MIME parts of the message, with offsets that count CRLF line
        endings.
        """
        return (await self.read_layout()).root

    async def read(self, start: int, count: int) -> bytes:
        """Return `count` bytes of the message from offset `start`. The range must be within it."""
        if start + count <= len(self._prefix):
            return self._prefix[start : start + count]
        if self._is_small and count:
            return (await self._read_all())[start : start + count]
        return b"".join([each async for each in self.iter_chunks(start, count)])

    async def read_part_header(self, part: blob_pb2.BodyPart) -> bytes:
        """Return the header of an attached message, which the store keeps locally for cold mail.

        A small message that is not cold is read as a whole, because a digest would otherwise need
        one request for each of its parts.
        """
        start, count = part.header_offset_bytes, part.header_size_bytes
        layout = await self.read_layout()
        if not layout.is_cold or self._stored is not None or not self._is_small or not count:
            return await self.read(start, count)
        begin, end, skip = layout.to_stored_range(start, count)
        # A header begins after a line ending, so the preceding byte does not affect the conversion.
        return convert_to_crlf(await self._fetch(begin, end))[skip : skip + count]

    async def iter_chunks(self, start: int, count: int) -> AsyncIterator[bytes]:
        """Yield `count` bytes of the message from offset `start` in chunks, with CRLF line
        endings.
        """
        if not count:
            return
        if self._is_small:
            yield (await self._read_all())[start : start + count]
            return
        size_bytes = await self.read_size()
        as_stored = size_bytes == self.message.size_bytes
        if as_stored or count == size_bytes:
            begin, end, skip = start, min(start + count, self.message.size_bytes), 0
        else:
            begin, end, skip = (await self.read_layout()).to_stored_range(start, count)
        if as_stored:
            async for chunk in self.iter_stored_chunks(begin, end - begin):
                yield chunk
            return
        before = b"".join(await self._download(begin - 1, begin)) if begin else b""
        async for chunk in self.iter_stored_chunks(begin, end - begin):
            sent, before = convert_to_crlf(chunk, before), chunk[-1:]
            piece = sent[skip : skip + count]
            skip, count = max(skip - len(sent), 0), count - len(piece)
            yield piece

    async def iter_stored_chunks(self, start: int, count: int) -> AsyncIterator[bytes]:
        """Yield a range of the stored bytes, whose line ends are not converted.

        No call to the store is open while the consumer waits for its client. A slow client
        therefore neither runs into the deadline of a call nor occupies a stream of the store.
        """
        end = start + count
        if self._is_small:
            yield (await self._read_all_stored())[start:end]
            return
        while start < end:
            stop = min(end, (start // READ_AHEAD_BYTES + 1) * READ_AHEAD_BYTES)
            for chunk in await self._download(start, stop):
                for offset in range(0, len(chunk), _STEP_BYTES):
                    await self.checkpoint(is_long=True)
                    yield chunk[offset : offset + _STEP_BYTES]
            start = stop

    async def read_header(self) -> bytes:
        """Return the header of the message, including the empty line after it if there is one.

        The header ends where the store's MIME parser ends it, so that BODY[HEADER] and BODY[TEXT]
        agree with BODYSTRUCTURE, even for a malformed message.
        """
        if self._header is None:
            # The record's header runs to the first empty line, and nothing after that matters.
            is_complete = bool(self._prefix) or self._is_small
            if not self._prefix:
                self._prefix = await self._read_prefix()
            window = self._prefix[:_HEADER_BYTES]
            offsets = find_body(window, is_complete and len(window) == len(self._prefix))
            read_size = offsets[1] if offsets else (await self.read_structure()).body_offset_bytes
            self._header = await self.read(0, read_size)
        return self._header

    async def _read_prefix(self) -> bytes:
        if self._is_small:
            return await self._read_all()
        read_size = min(_HEADER_BYTES, self.message.size_bytes)
        return convert_to_crlf(
            b"".join([chunk async for chunk in self.iter_stored_chunks(0, read_size)])
        )

    async def locate_section(self, section: SectionSpec) -> ByteRange | None:
        """Return the offset and length of a FETCH section, or None if there is no such part.

        For HEADER.FIELDS, this is the range of the whole header.
        """
        if not section.path:
            read_header = 0 if not section.text else len(await self.read_header())
            if section.text.startswith("HEADER"):
                return 0, read_header
            return read_header, await self.read_size() - read_header
        part = find_part(await self.read_structure(), section.path)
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

    async def read_layout(self) -> CrlfLayout:
        """Return the MIME parts of the message, with the mapping from CRLF offsets to stored
        offsets.
        """
        if self._layout is None:
            read_structure = await self._client.get_structure(self._account, self.message.id)
            await self.checkpoint()
            self._layout = CrlfLayout(read_structure)
        return self._layout

    async def _read_all(self) -> bytes:
        if self._converted is None:
            stored = await self._read_all_stored()
            await self.checkpoint()
            converted = convert_to_crlf(stored)
            # Avoid a duplicate.
            self._converted = stored if len(converted) == len(stored) else converted
        return self._converted

    async def _read_all_stored(self) -> bytes:
        if self._stored is None:
            self._stored = await self._fetch(0, self.message.size_bytes)
        return self._stored

    async def _fetch(self, begin: int, end: int) -> bytes:
        if begin == end:  # The store would treat a length of 0 as the whole message.
            return b""
        return await self._client.fetch_body(
            self._account, self.message.id, offset=begin, length=end - begin
        )

    async def _download(self, begin: int, end: int) -> list[bytes]:
        if end - begin <= SINGLE_READ_MAX_BYTES:
            with suppress(errors.MessageNotFoundError):
                return [await self._fetch(begin, end)]
        # The blob outlives the message, so an expunge by another client does not cut a literal off.
        message = self.message
        stream = self._client.download(
            self._account, message.id, offset=begin, length=end - begin, blob_id=message.blob_id
        )
        try:
            async with take_turn(self._client, self._account):
                return [chunk async for chunk in stream]
        except errors.BlobNotFoundError:
            raise errors.MessageNotFoundError from None


async def read_each[T](
    client: AsyncClient,
    account: str,
    messages: Sequence[message_pb2.Message],
    read: Callable[[MessageContent], Awaitable[T]],
    *,
    add_headers: bool = False,
) -> list[tuple[MessageContent, T]]:
    """Call `read` on the content of each message concurrently, and return contents and results.

    Messages that have just been expunged are omitted. With `add_headers`, the fields of the view
    HEADER are read first, so that headers and sizes need no body, which may be in cold storage.
    """
    if add_headers:
        await load_headers(client, account, messages)
    pacer = Pacer()
    contents = [MessageContent(client, account, each, pacer) for each in messages]
    results = await asyncio.gather(*map(read, contents), return_exceptions=True)
    pairs = []
    for content, result in zip(contents, results, strict=True):
        if not isinstance(result, BaseException):
            pairs.append((content, result))
        elif not isinstance(result, errors.MessageNotFoundError):
            raise result
    return pairs


async def load_headers(
    client: AsyncClient, account: str, messages: Sequence[message_pb2.Message]
) -> None:
    """Add the fields of the view HEADER to messages that were read in another view."""
    by_id, token = {each.id: each for each in messages}, ""
    while by_id:
        page = await client.get_messages(
            account, list(by_id), view=MessageView.HEADER, page_token=token
        )
        for each in page.messages:
            message = by_id[each.id]
            message.header, message.crlf_size_bytes = each.header, each.crlf_size_bytes
        if not (token := page.next_page_token):
            return


def find_part(root: blob_pb2.BodyPart, path: tuple[int, ...]) -> blob_pb2.BodyPart | None:
    """Return the MIME part with an IMAP part number, or None (RFC 9051 section 6.4.5.1)."""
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


def select_named_fields(header: bytes, names: tuple[str, ...], negate: bool) -> bytes:
    """Return the named header fields, or all others if `negate` is set, and an empty line."""
    return select_fields(header, normalize_names(names), negate)
