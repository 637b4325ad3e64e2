"""The GetDisplayMessage and DownloadPart RPCs, which decode the parts of a message on demand."""

from __future__ import annotations

import copy
import functools
import math
import re
from collections.abc import AsyncIterator
from contextlib import aclosing
from dataclasses import replace

import google_crc32c

from mailraft.mime import display_text
from mailraft.mime.html_lines import convert_to_lines
from mailraft.mime.transfer_streams import DECODERS, PartDecoder
from mailraft.node.mailstore.queries import queries
from mailraft.node.services import convert, read_levels, validate
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.mime import display_parts
from mailraft.node.services.reading import blob_source, display_headers, nested_messages
from mailraft.node.services.reading.nested_messages import ReadablePart
from mailraft.node.services.reading.part_reader import PartReader
from mailraft.node.services.reading.structure import StructureService
from mailraft.v1 import blob_pb2, message_pb2
from mailraft.v1 import display_pb2 as pb
from mailraft.wire import errors, limits
from mailraft.wire.caches import BudgetedLruCache
from mailraft.wire.fairness.slots import FairSlots

# A response has two bodies, and lists a part at most twice, so these add up to 3 MiB.
BODY_TEXT_MAX_BYTES = 1024 * 1024
DESCRIPTIONS_MAX_BYTES = 512 * 1024
CACHED_SIZES_MAX = 10_000

_PART_ID = re.compile(r"[0-9]{1,9}(?:\.[0-9]{1,9}){0,63}")
_BlobKey = tuple[int, int, int]  # The group, log index and ordinal of an immutable body.


class DisplayHandler:
    def __init__(self, structures: StructureService) -> None:
        self._structures = structures
        # The decoded size of a part, and whether it is malformed, take a pass over all its bytes.
        self._sizes = BudgetedLruCache[tuple[_BlobKey, str], tuple[int, bool]](
            "part_sizes", CACHED_SIZES_MAX
        )
        self._thread_lock = FairSlots(1, 1)

    async def GetDisplayMessage(
        self, request: pb.GetDisplayMessageRequest, call: HandlerCall
    ) -> pb.GetDisplayMessageResponse:
        if request.part_id:
            _check_part_id(request.part_id)
        display_headers.check_names(request.header_names)
        reading, number, row = await _find_message(request, call)
        return await self.display(reading, number, row, request, call)

    async def display(
        self,
        reading: read_levels.AccountReadView,
        number: int,
        row: queries.BodyRow,
        request: pb.GetDisplayMessageRequest,
        call: HandlerCall,
    ) -> pb.GetDisplayMessageResponse:
        """Decode a message that the caller may read."""
        view = reading.view
        converter = convert.MessageConverter(
            view, request.account_id, row.creation_index, message_pb2.MESSAGE_VIEW_FULL
        )
        response = pb.GetDisplayMessageResponse(
            state=reading.state,
            served=reading.served,
            message=converter.to_proto(queries.get_message(view, request.account_id, number)),
        )
        structure = await self._structures.load(reading, row, call)
        key = reading.replica.group, row.index, row.ordinal
        with PartReader(reading.replica, row, call, self._thread_lock) as reader:
            root = ReadablePart(structure.root, reader, structure.truncated)
            if request.part_id:
                root = await _open_attached(root, request.part_id)
            await display_headers.add_headers(root, request, response)
            content = await nested_messages.open_signed(root)
            await self._add_parts(key, content or root, request, response, call)
            if content is not None:  # The caller needs this part to verify the signature.
                response.attachments.append(await self._describe(key, root.part, root.reader))
        return response

    async def _add_parts(
        self,
        key: _BlobKey,
        root: ReadablePart,
        request: pb.GetDisplayMessageRequest,
        response: pb.GetDisplayMessageResponse,
        call: HandlerCall,
    ) -> None:
        response.truncated |= root.is_truncated
        selection = display_parts.select_bodies(root.part)
        text = _Body(selection.text_ids, request.max_text_bytes, converts_html=request.convert_html)
        html = _Body(selection.html_ids, request.max_text_bytes, converts_html=False)
        described_bytes = 0
        for part in display_parts.iter_leaves(root.part):
            await call.step.checkpoint()
            described = await self._describe(key, part, root.reader)
            described_bytes += described.ByteSize()
            if described_bytes > DESCRIPTIONS_MAX_BYTES:
                response.truncated = True
                break
            if bodies := [each for each in (text, html) if part.part_id in each.part_ids]:
                await _add_to_bodies(bodies, part, described, root.reader)
            if selection.is_attachment(part.part_id, part.type):
                response.attachments.append(described)
        response.text_body.extend(text.parts)
        response.html_body.extend(html.parts)

    async def DownloadPart(
        self, request: pb.DownloadPartRequest, call: HandlerCall
    ) -> AsyncIterator[pb.DownloadPartResponse]:
        _check_part_id(request.part_id)
        reading, _, row = await _find_message(request, call)
        structure = await self._structures.load(reading, row, call)
        # The client sets the pace of a download, and each wait for the bucket has its own limit.
        call = replace(call, deadline_s=math.inf)
        with PartReader(reading.replica, row, call, self._thread_lock) as stored:
            found = await nested_messages.find_part(
                ReadablePart(structure.root, stored), request.part_id
            )
            if found is None:
                raise errors.BlobNotFoundError(
                    f"message {request.message_id} has no part {request.part_id} to download; "
                    "GetDisplayMessage lists its parts"
                )
            part = found.part
            reader = found.reader
            key = reading.replica.group, row.index, row.ordinal
            header = pb.DownloadPartHeader(
                state=reading.state,
                served=reading.served,
                part=await self._describe(key, part, reader),
                blob_id=blob_source.format_blob_id(row),
            )
            pieces = reader.read(part, PartDecoder(part.encoding), request.offset_bytes)
            is_long = part.body_size_bytes > limits.CHUNK_BYTES
            async with aclosing(pieces):
                # A router tries another replica only until it has received the header.
                piece = await anext(pieces, None)
                yield pb.DownloadPartResponse(header=header)
                while piece is not None:
                    for begin in range(0, len(piece), limits.CHUNK_BYTES):
                        await call.step.checkpoint(is_long=is_long)
                        data = piece[begin : begin + limits.CHUNK_BYTES]
                        chunk = blob_pb2.BlobChunk(data=data, crc32c=google_crc32c.value(data))
                        yield pb.DownloadPartResponse(chunk=chunk)
                    piece = await anext(pieces, None)

    async def _describe(
        self, key: _BlobKey, part: blob_pb2.BodyPart, reader: PartReader
    ) -> pb.DisplayPart:
        """Return a DisplayPart with its decoded size, but without its text."""
        decoder = PartDecoder(part.encoding)
        measured = self._sizes.get((key, part.part_id))
        if part.encoding not in DECODERS:
            measured = part.body_size_bytes, decoder.has_problem
        elif measured is None:
            size_bytes = sum([len(piece) async for piece in reader.read(part, decoder)])
            measured = self._sizes[key, part.part_id] = size_bytes, decoder.has_problem
        described = display_parts.describe_part(part)
        described.size_bytes, described.encoding_problem = measured
        return described


class _Body:
    """Collects the parts of text_body or html_body, and limits their text."""

    def __init__(self, part_ids: set[str], part_max_bytes: int, *, converts_html: bool) -> None:
        self._converts_html = converts_html
        self.part_ids = part_ids
        self.parts: list[pb.DisplayPart] = []
        self._part_max_bytes = part_max_bytes or BODY_TEXT_MAX_BYTES
        self._remaining_bytes = BODY_TEXT_MAX_BYTES

    @property
    def next_max_bytes(self) -> int:
        return min(self._part_max_bytes, self._remaining_bytes)

    def count_needed_bytes(self, part: blob_pb2.BodyPart) -> int:
        """Return how much of a part's text is needed. The text of HTML can follow long styles."""
        is_converted = self._converts_html and part.subtype == "html"
        return BODY_TEXT_MAX_BYTES if is_converted and self.next_max_bytes else self.next_max_bytes

    def add_text(self, described: pb.DisplayPart, value: display_text.DisplayText) -> None:
        part = copy.copy(described)
        if self._converts_html and part.media_type == "text/html":
            value = value._replace(text=convert_to_lines(value.text))
            part.media_type = "text/plain"
        is_html = part.media_type == "text/html"
        value = display_text.truncate_text(value, self.next_max_bytes, is_html=is_html)
        self._remaining_bytes -= len(value.text.encode())
        part.text = value.text
        part.text_truncated = value.is_truncated
        part.encoding_problem |= value.has_problem
        self.parts.append(part)


async def _add_to_bodies(
    bodies: list[_Body], part: blob_pb2.BodyPart, described: pb.DisplayPart, reader: PartReader
) -> None:
    if part.type != "text":
        for body in bodies:
            body.parts.append(described)
        return
    charset = display_parts.get_charset(part)
    max_bytes = max(body.count_needed_bytes(part) for body in bodies)
    content = await reader.read_prefix(part, display_text.count_source_bytes(max_bytes, charset))
    decode = functools.partial(
        display_text.decode_for_display,
        content,
        charset,
        is_html=part.subtype == "html",
        is_complete=len(content) == described.size_bytes,
    )
    value = await reader.run(decode, len(content))
    if part.subtype == "plain":
        parameters = display_parts.get_parameters(part)
        unwrap = functools.partial(display_text.unwrap_text, value.text, parameters)
        value = value._replace(text=await reader.run(unwrap, len(content)))
    for body in bodies:
        await reader.run(functools.partial(body.add_text, described, value), len(content))


def _check_part_id(part_id: str) -> None:
    if not _PART_ID.fullmatch(part_id):
        raise validate.bad_field_error(
            "part_id", 'must be a part_id that GetDisplayMessage returned, such as "1.2"'
        )


async def _open_attached(root: ReadablePart, part_id: str) -> ReadablePart:
    found = await nested_messages.find_part(root, part_id)
    attached = await nested_messages.open_attached(found) if found else None
    if attached is None:
        raise errors.BlobNotFoundError(
            f"part {part_id} is not an attached message, or is encoded and larger than "
            f"{nested_messages.DECODED_MAX_BYTES} bytes"
        )
    return attached


async def _find_message(
    request: pb.GetDisplayMessageRequest | pb.DownloadPartRequest, call: HandlerCall
) -> tuple[read_levels.AccountReadView, int, queries.BodyRow]:
    """Return the view of the account, the number of the message, and the location of its blob."""
    validate.check_account_id(request.account_id)
    reading = await read_levels.read_account(request.account_id, request.read_options, call)
    number = validate.parse_message_id(request.message_id)
    row = queries.get_message_body(reading.view, request.account_id, number, reading.account)
    return reading, number, row
