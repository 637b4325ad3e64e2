"""Builds the BodyPart records that GetStructure returns from the MIME parts of a message."""

from __future__ import annotations

from dataclasses import dataclass

from mailraft.mime.chunked_bytes import ChunkedBytes
from mailraft.mime.parts import MimePart, parse_parts
from mailraft.node.services.mime.derive import parse_envelope
from mailraft.v1 import blob_pb2, message_pb2


@dataclass(frozen=True, slots=True)
class MessageStructure:
    """The BodyPart tree of a message. `truncated` means that a limit cut off parts or values."""

    root: blob_pb2.BodyPart
    truncated: bool


def parse(raw: bytes) -> MessageStructure:
    """Return the MIME structure of a message that is in memory."""
    return parse_chunked(ChunkedBytes.from_bytes(raw))


def parse_chunked(raw: ChunkedBytes) -> MessageStructure:
    """Return the MIME structure of a message that is read chunk by chunk."""
    envelopes: dict[MimePart, message_pb2.Envelope] = {}

    def read_envelope(message: MimePart, header: bytes, charset: str) -> int:
        envelopes[message] = parse_envelope(header, charset)
        return envelopes[message].ByteSize()

    tree = parse_parts(raw, read_envelope)
    root = blob_pb2.BodyPart()
    _fill_record(root, tree.root, envelopes)
    return MessageStructure(root, tree.truncated)


def _fill_record(
    record: blob_pb2.BodyPart, part: MimePart, envelopes: dict[MimePart, message_pb2.Envelope]
) -> None:
    record.part_id, record.type, record.subtype = part.part_id, part.type, part.subtype
    record.encoding, record.disposition = part.encoding, part.disposition
    record.content_id, record.description = part.content_id, part.description
    record.location, record.md5 = part.location, part.md5
    record.header_offset_bytes = part.header_offset_bytes
    record.header_size_bytes = part.header_size_bytes
    record.body_offset_bytes, record.body_size_bytes = part.body_offset_bytes, part.body_size_bytes
    record.body_lines = part.body_lines
    record.languages.extend(part.languages)
    for name, value in part.parameters.items():
        record.parameters.add(name=name, value=value)
    for name, value in part.disposition_parameters.items():
        record.disposition_parameters.add(name=name, value=value)
    if part in envelopes:
        record.envelope.CopyFrom(envelopes[part])
    for child in part.parts:
        _fill_record(record.parts.add(), child, envelopes)
