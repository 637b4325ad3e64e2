"""Adds decoded header fields to the response of GetDisplayMessage."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Final

from mailraft.mime.encoded_words import decode_words
from mailraft.mime.fields import decode_value
from mailraft.mime.raw_fields import locate_fields, normalize_names
from mailraft.node.services import validate
from mailraft.node.services.mime import display_parts
from mailraft.node.services.mime.derive import parse_envelope
from mailraft.node.services.reading.nested_messages import ReadablePart
from mailraft.v1 import display_pb2 as pb
from mailraft.v1.blob_pb2 import BodyPart
from mailraft.v1.compose_pb2 import HeaderField

NAMES_MAX: Final = 100
HEADERS_MAX_BYTES: Final = 256 * 1024
_FRAMING_BYTES: Final = 4


def check_names(names: Sequence[str]) -> None:
    """Raise BAD_FIELD if a request names too many header fields."""
    if len(names) > NAMES_MAX:
        raise validate.bad_field_error("header_names", f"must have at most {NAMES_MAX} entries")


async def add_headers(
    root: ReadablePart, request: pb.GetDisplayMessageRequest, response: pb.GetDisplayMessageResponse
) -> None:
    """Add the requested fields of a message, and its envelope if it is an attached one."""
    if not request.header_names and not request.part_id:
        return
    span = BodyPart(
        body_offset_bytes=root.part.header_offset_bytes, body_size_bytes=root.part.header_size_bytes
    )
    header = await root.reader.read_prefix(span, HEADERS_MAX_BYTES)
    response.truncated |= len(header) < root.part.header_size_bytes
    charsets = map(display_parts.get_charset, display_parts.iter_leaves(root.part))
    charset = next(filter(None, charsets), "")
    decode = functools.partial(_decode, header, charset, request)
    response.MergeFrom(await root.reader.run(decode, len(header)))


def _decode(
    header: bytes, charset: str, request: pb.GetDisplayMessageRequest
) -> pb.GetDisplayMessageResponse:
    decoded = pb.GetDisplayMessageResponse()
    if request.part_id:
        decoded.attached_envelope.CopyFrom(parse_envelope(header, charset))
    wanted = normalize_names(request.header_names)
    size_bytes = 0
    for name, start, end in locate_fields(header):
        if name not in wanted and b"*" not in wanted:
            continue
        unfolded = header[start:end].partition(b":")[2].translate(None, b"\r\n\0")
        value = decode_value(unfolded.decode("utf-8", "surrogateescape"), charset)
        field = HeaderField(name=name.decode(), value=decode_words(value))
        size_bytes += field.ByteSize() + _FRAMING_BYTES
        if size_bytes > HEADERS_MAX_BYTES:
            decoded.truncated = True
            break
        decoded.headers.append(field)
    return decoded
