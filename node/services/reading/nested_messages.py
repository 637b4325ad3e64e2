"""Opens the messages within a stored message: attached ones, and the content of signed ones."""

from __future__ import annotations

import functools
from typing import Final, NamedTuple

from mailraft.mime import signed
from mailraft.node.services.mime import display_parts, parts
from mailraft.node.services.reading.part_reader import PartReader
from mailraft.v1.blob_pb2 import BodyPart

# A message that has a transfer encoding or a signature around it is decoded in memory.
DECODED_MAX_BYTES: Final = 16 * 1024 * 1024
_DECODINGS_MAX: Final = 3


class ReadablePart(NamedTuple):
    """A part with the reader of the bytes to which its offsets refer."""

    part: BodyPart
    reader: PartReader
    is_truncated: bool = False
    decodings: int = 0


async def find_part(root: ReadablePart, part_id: str) -> ReadablePart | None:
    """Return the part with an ID, also within a nested message, unless it is a multipart."""
    for part in display_parts.iter_leaves(root.part):
        leaf = root._replace(part=part)
        if part.part_id == part_id:
            return leaf
        if part_id.startswith(f"{part.part_id}."):
            inner = await open_signed(leaf) or await open_attached(leaf)
            return await find_part(inner, part_id) if inner else None
    return None


async def open_attached(outer: ReadablePart) -> ReadablePart | None:
    """Return the root of the message that a part holds, or None if it cannot be opened."""
    if outer.part.parts:
        return outer._replace(part=outer.part.parts[0])
    described = display_parts.describe_part(outer.part)
    has_type = described.media_type in ("message/rfc822", "message/global")
    if not has_type and not described.name.lower().endswith(".eml"):
        return None
    return await _parse(outer, await _decode(outer))


async def open_signed(outer: ReadablePart) -> ReadablePart | None:
    """Return the root of the content of opaque signed mail, or None for any other part."""
    described = display_parts.describe_part(outer.part)
    if not signed.is_protected_message(described.media_type, described.name):
        return None
    data = await _decode(outer)
    extract = functools.partial(signed.extract_signed_content, data)
    return await _parse(outer, await outer.reader.run(extract, len(data)))


async def _decode(outer: ReadablePart) -> bytes:
    if outer.part.body_size_bytes > DECODED_MAX_BYTES or outer.decodings >= _DECODINGS_MAX:
        return b""
    return await outer.reader.read_prefix(outer.part, DECODED_MAX_BYTES)


async def _parse(outer: ReadablePart, content: bytes) -> ReadablePart | None:
    if not content:
        return None
    structure = await outer.reader.run(functools.partial(parts.parse, content), len(content))
    _number_within(structure.root, outer.part.part_id)
    reader = outer.reader.for_content(content)
    is_truncated = outer.is_truncated or structure.truncated
    return ReadablePart(structure.root, reader, is_truncated, outer.decodings + 1)


def _number_within(part: BodyPart, outer_id: str) -> None:
    part.part_id = f"{outer_id}.{part.part_id}".removesuffix(".")
    for child in part.parts:
        _number_within(child, outer_id)
