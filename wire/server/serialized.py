"""Responses that are assembled from already serialized pieces.

Protobuf allows fields in any order, and parses concatenated messages as their merge, so a response
can be built by joining serialized pieces.
"""

from __future__ import annotations

from collections.abc import Iterable

from google.protobuf.descriptor import FieldDescriptor

from mailraft.wire.varints import encode_varint

_LENGTH_DELIMITED = 2  # This is the wire type of length-delimited fields.


class SerializedResponse:
    """A serialized response that a handler can return in place of a protobuf message."""

    __slots__ = ("_data",)

    def __init__(self, pieces: Iterable[bytes]) -> None:
        self._data = b"".join(pieces)

    def SerializeToString(self) -> bytes:  # noqa: N802 - protobuf defines this name
        return self._data


def encode_tag(field: FieldDescriptor) -> bytes:
    """Return the encoded protobuf tag that starts a field of message type."""
    assert field.message_type is not None, f"{field.full_name} is not a message field"
    return encode_varint(field.number << 3 | _LENGTH_DELIMITED)
