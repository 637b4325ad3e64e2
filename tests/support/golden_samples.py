"""Samples of every record and log command that a release may find on disk."""

from __future__ import annotations

from pathlib import Path

from google.protobuf import text_format
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from mailraft.internal.v1 import (
    clock_pb2,
    cold_pb2,
    command_pb2,
    erasure_pb2,
    feed_pb2,
    meta_pb2,
    raft_pb2,
    record_pb2,
)

GOLDEN_DIRECTORY = Path(__file__).parents[1] / "golden"
# Every message in these files is stored on disk.
_STORED = (record_pb2, command_pb2, meta_pb2, cold_pb2, erasure_pb2, feed_pb2)
_ALSO_STORED = (raft_pb2.Configuration, clock_pb2.ClockHistoryRecord)
_DEPTH_MAX = 4


def list_stored_types() -> list[type[Message]]:
    """Return every protobuf message type that is stored on disk."""
    types: list[type[Message]] = list(_ALSO_STORED)
    for module in _STORED:
        for name in sorted(module.DESCRIPTOR.message_types_by_name):
            types.append(getattr(module, name))  # noqa: PERF401 - reads better with the loop above
    return types


def build_sample(kind: type[Message]) -> Message:
    """Return a message with a distinct value in every field. A oneof uses its last member."""
    return _build_filled(kind, 1)


def list_covered_fields(message: Message) -> set[str]:
    """Return the top-level fields that a sample sets. All members of a oneof count as set."""
    chosen = {field.name for field, _ in message.ListFields()}
    oneof_fields = {
        field.name
        for oneof in message.DESCRIPTOR.oneofs
        if len(oneof.fields) > 1
        for field in oneof.fields
    }
    return chosen | oneof_fields


def get_sample_paths(version: str, kind: type[Message]) -> tuple[Path, Path]:
    """Return the paths of a sample's hex file (the bytes) and text file (the values)."""
    stem = GOLDEN_DIRECTORY / version / kind.DESCRIPTOR.name
    return stem.with_suffix(".hex"), stem.with_suffix(".txt")


def to_text(message: Message) -> str:
    """Format a message in the protobuf text format."""
    return text_format.MessageToString(message, as_utf8=True, print_unknown_fields=True)


def to_hex(message: Message) -> str:
    """Format the serialized message as hex, 32 bytes per line."""
    wire = message.SerializeToString(deterministic=True)
    return "".join(wire[at : at + 32].hex() + "\n" for at in range(0, len(wire), 32))


def _build_filled(kind: type[Message], depth: int) -> Message:
    message = kind()
    if depth > _DEPTH_MAX:
        return message
    for field in kind.DESCRIPTOR.fields:
        assert isinstance(field, FieldDescriptor)
        if field.name == "format":
            setattr(message, field.name, 1)
        elif field.message_type is not None:
            assert isinstance(field.message_type, Descriptor)
            child = _build_filled(GetMessageClass(field.message_type), depth + 1)
            if field.is_repeated:
                getattr(message, field.name).add().CopyFrom(child)
            else:
                getattr(message, field.name).CopyFrom(child)
        elif field.is_repeated:
            getattr(message, field.name).extend([build_value(field, 0), build_value(field, 1)])
        else:
            setattr(message, field.name, build_value(field, 0))
    return message


def build_value(field: FieldDescriptor, position: int = 0) -> object:
    """Return a value for a scalar field that differs from its default."""
    number = field.number * 16 + position
    match field.cpp_type:
        case FieldDescriptor.CPPTYPE_STRING:
            text = f"{field.name} {number} é"
            return text if field.type == FieldDescriptor.TYPE_STRING else text.encode()
        case FieldDescriptor.CPPTYPE_BOOL:
            return True
        case FieldDescriptor.CPPTYPE_ENUM:
            assert field.enum_type is not None
            return field.enum_type.values[-1].number
        case FieldDescriptor.CPPTYPE_UINT64 | FieldDescriptor.CPPTYPE_INT64:
            return (1 << 40) + number
        case _:
            return number
