"""Encodes the binary parts of a message that is appended as a literal8 (RFC 3516).

FETCH BODY[] cannot carry NUL or bare line endings, so a client without the BINARY extension could
not read such a part. Only parts that have no transfer encoding yet are converted, and they
decode to exactly the bytes that were sent. The rest of the message is not touched.
"""

from __future__ import annotations

import base64
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Final

from mailraft.common.pacing import Pacer
from mailraft.gateway.common.spool import Spool, SpooledMessage, SpoolExtent

# Parts beyond these limits are stored as they were sent.
DEPTH_MAX: Final = 20
PARTS_MAX: Final = 1_000
HEADER_MAX_BYTES: Final = 64 * 1024
_CHUNK_BYTES: Final = 57 * 2_048  # One line of base64 encodes 57 bytes.
_DELIMITER_MAX_BYTES: Final = 512
_HEADER_END = re.compile(rb"(?:\A|\n)\r?\n")
_FLAGS = re.IGNORECASE | re.MULTILINE
_CONTENT_TYPE = re.compile(rb"^content-type[ \t]*+:\s*+(.*+(?:\n[ \t].*+)*+)", _FLAGS)
_ENCODING = re.compile(rb"^content-transfer-encoding[ \t]*+:\s*+([\w-]*+)", _FLAGS)
_BOUNDARY = re.compile(rb';\s*+boundary\s*+=\s*+(?:"([^"]{1,200})"|([^\s;"]{1,200}))', _FLAGS)


@dataclass(frozen=True, slots=True)
class _BinaryPart:
    """The offsets of a MIME part that must be encoded in base64.

    `label` names the new transfer encoding, and replaces the header bytes from `label_start` to
    `label_end`.
    """

    label: bytes
    label_start: int
    label_end: int
    body_start: int
    body_end: int


async def encode_binary_parts(message: SpooledMessage, spool: Spool) -> SpooledMessage:
    """Return the message with its binary parts encoded in base64.

    The encoded data is written to the spool. Raises SpoolFullError if the spool has no capacity.
    """
    finder, pacer = _BinaryPartFinder(message), Pacer()
    await finder.visit(0, len(message), 0)
    segments: list[bytes | SpoolExtent] = []
    position = 0
    for part in finder.binary_parts:
        encoded_start = len(spool)
        for offset in range(part.body_start, part.body_end, _CHUNK_BYTES):
            chunk = message.read(offset, min(_CHUNK_BYTES, part.body_end - offset))
            await spool.write(base64.encodebytes(chunk).replace(b"\n", b"\r\n"))
            await pacer.checkpoint()
        segments += message.segments(position, part.label_start)
        segments.append(part.label)
        segments += message.segments(part.label_end, part.body_start)
        segments.append(spool.get_extent_from(encoded_start))
        position = part.body_end
    return SpooledMessage([*segments, *message.segments(position, len(message))])


class _BinaryPartFinder:
    """Finds the binary parts of a message, with at most one chunk of the message in memory."""

    def __init__(self, message: SpooledMessage) -> None:
        self.binary_parts: list[_BinaryPart] = []
        self._message, self._pacer = message, Pacer()
        self._part_count = 0

    async def visit(self, start: int, end: int, depth: int) -> None:
        self._part_count += 1
        await self._pacer.checkpoint()
        head = self._message.read(start, min(HEADER_MAX_BYTES, end - start))
        header_end = _HEADER_END.search(head)
        if header_end is None or depth > DEPTH_MAX:
            return
        header, body_start = head[: header_end.end()], start + header_end.end()
        type_match = _CONTENT_TYPE.search(header)
        content_type = type_match[1] if type_match else b""
        if content_type.lower().startswith(b"multipart/"):
            if boundary := _BOUNDARY.search(content_type):
                async for child in self._iter_child_ranges(
                    boundary[1] or boundary[2], body_start, end
                ):
                    await self.visit(*child, depth + 1)
        elif content_type.lower().startswith(b"message/"):
            # RFC 2046 section 5.2 does not allow base64 for these types.
            await self.visit(body_start, end, depth + 1)
        else:
            await self._visit_leaf(header, start, end)

    async def _visit_leaf(self, header: bytes, start: int, end: int) -> None:
        body_start = start + len(header)
        field = _ENCODING.search(header)
        encoding = field[1].lower() if field else b"7bit"
        if encoding not in (b"7bit", b"8bit", b"binary"):
            return
        if field and _ENCODING.search(header, field.end()):
            return  # Mail clients disagree about which of two such fields applies.
        if not await self._needs_encoding(body_start, end, has_lines=encoding != b"binary"):
            return
        if field:
            label, label_start, label_end = b"base64", start + field.start(1), start + field.end(1)
        else:
            label = b"Content-Transfer-Encoding: base64\r\n"
            label_start = label_end = body_start - (2 if header.endswith(b"\r\n") else 1)
        self.binary_parts.append(_BinaryPart(label, label_start, label_end, body_start, end))

    async def _iter_child_ranges(
        self, boundary: bytes, start: int, end: int
    ) -> AsyncIterator[tuple[int, int]]:
        delimiter = re.compile(rb"\n--%b(--)?[ \t]{0,200}+\r?(?=\n|\Z)" % re.escape(boundary))
        child_start = None
        # The first delimiter may directly follow the line feed that ends the header.
        for offset in range(start - 1, end, _CHUNK_BYTES):
            chunk = self._message.read(
                offset, min(_CHUNK_BYTES + _DELIMITER_MAX_BYTES, end - offset)
            )
            for delimiter_match in delimiter.finditer(chunk):
                if delimiter_match.start() >= _CHUNK_BYTES:
                    break
                if child_start is not None:
                    line_feed = offset + delimiter_match.start()
                    child_end = line_feed - (self._message.read(line_feed - 1, 1) == b"\r")
                    yield child_start, max(child_start, child_end)
                if delimiter_match[1] or self._part_count >= PARTS_MAX:
                    return
                child_start = offset + delimiter_match.end() + 1
            await self._pacer.checkpoint()
        if child_start is not None and child_start < end:
            yield child_start, end

    async def _needs_encoding(self, start: int, end: int, has_lines: bool) -> bool:
        """Return whether a part's body has a NUL, or has a bare CR or LF and is not text lines."""
        pairs = line_ends = 0
        for offset in range(start, end, _CHUNK_BYTES):
            chunk = self._message.read(offset, min(_CHUNK_BYTES + 1, end - offset))
            if b"\0" in chunk:
                return True
            pairs += chunk.count(b"\r\n")
            line_ends += chunk.count(b"\r", 0, _CHUNK_BYTES) + chunk.count(b"\n", 0, _CHUNK_BYTES)
            await self._pacer.checkpoint()
        return not has_lines and line_ends != 2 * pairs
