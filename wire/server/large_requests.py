"""Checks the requests that may exceed the usual size limit because they carry large messages."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Final

from google.protobuf.descriptor import Descriptor, FieldDescriptor

from mailraft.v1 import delivery_pb2 as pb
from mailraft.wire import errors, feature_levels, limits, method_policies
from mailraft.wire.memory import process_budget
from mailraft.wire.server import call_memory
from mailraft.wire.server.incoming import REQUEST_MAX_BYTES

# For each method, these field numbers lead from the request to the raw bytes of its messages.
CONTENT_PATHS: Final = {
    "/mailraft.v1.MessageService/DeliverMessages": (
        pb.DeliverMessagesRequest.DELIVERIES_FIELD_NUMBER,
        pb.Delivery.CONTENT_FIELD_NUMBER,
        pb.Content.RAW_FIELD_NUMBER,
    ),
    "/mailraft.v1.MessageService/AppendMessages": (
        pb.AppendMessagesRequest.MESSAGES_FIELD_NUMBER,
        pb.AppendItem.CONTENT_FIELD_NUMBER,
        pb.Content.RAW_FIELD_NUMBER,
    ),
}
# These calls to a gateway can contain a message or its attachments. The value is the request type.
GATEWAY_REQUESTS: Final = {
    path: method.descriptor.input_type
    for path, method in method_policies.load_gateway_methods().items()
    if any(
        field.type == FieldDescriptor.TYPE_BYTES and field.name != "request_id"
        for each in feature_levels.reachable(method.descriptor.input_type)
        for field in each.fields
    )
}
WAIT_MAX_S = 120.0  # This limits the wait for a read, and then the wait for the work to start.
WAITING_MAX = 2  # While memory is short, further large requests that have been read are refused.
FIELDS_MAX = 60_000  # A valid request has fewer fields along these paths.

_VARINT, _LENGTH_DELIMITED = 0, 2
_FIXED_BYTES: Final = {1: 8, 5: 4}  # The key is the wire type.


@asynccontextmanager
async def limit_wait() -> AsyncIterator[None]:
    """Raise OverloadedError if the block waits for other large requests for too long."""
    try:
        async with asyncio.timeout(WAIT_MAX_S):
            yield
    except TimeoutError:
        if process_budget.limit_bytes is not None:
            call_memory.LARGE_REQUESTS.rejections += 1
        raise errors.OverloadedError(
            "the server is busy with other large messages; send fewer at a time"
        ) from None


def check_mostly_content(raw: bytes, path: tuple[int, ...]) -> None:
    """Raise LimitReachedError unless a request is within the usual limit apart from its messages.

    The request is not parsed, because millions of empty elements would then occupy gigabytes.
    """
    other_bytes = len(raw)
    try:
        for count, size_bytes in enumerate(_measure_fields(memoryview(raw), path)):
            other_bytes -= size_bytes
            if other_bytes <= REQUEST_MAX_BYTES:
                return
            if count == FIELDS_MAX:
                break
    except LookupError, ValueError:
        raise errors.BadFieldError("cannot parse the request") from None
    raise errors.LimitReachedError(
        f"apart from content.raw, a request may have {limits.RPC_MAX_BYTES} bytes; send large "
        "messages as content.raw, or split the request",
        metadata={"limit": "message_bytes", "max": str(REQUEST_MAX_BYTES)},
    )


def check_field_count(raw: bytes, kind: Descriptor) -> None:
    """Raise LimitReachedError if a request has so many values that parsing would inflate it."""
    count = 0
    pending = [(memoryview(raw), kind)]
    try:
        while pending:
            data, parent = pending.pop()
            for number, value in _split_fields(data):
                count += 1
                field = parent.fields_by_number.get(number)
                if field is not None and value:
                    if field.message_type is not None:
                        pending.append((value, field.message_type))
                    elif field.type not in (field.TYPE_BYTES, field.TYPE_STRING):
                        count += len(value)  # Each byte of a packed list can be a number.
                if count > FIELDS_MAX:
                    raise errors.LimitReachedError(
                        f"a request of more than {limits.RPC_MAX_BYTES} bytes may have at most "
                        f"{FIELDS_MAX} fields",
                        metadata={"limit": "message_bytes", "max": str(REQUEST_MAX_BYTES)},
                    )
    except LookupError, ValueError:
        raise errors.BadFieldError("cannot parse the request") from None


def _measure_fields(data: memoryview, path: tuple[int, ...]) -> Iterator[int]:
    """Yield the size of each field at the end of `path`, and 0 for each field on the way."""
    for number, value in _split_fields(data):
        yield 0
        if number == path[0] and value is not None:
            yield from _measure_fields(value, path[1:]) if path[1:] else (len(value),)


def _split_fields(data: memoryview) -> Iterator[tuple[int, memoryview | None]]:
    """Yield the number of each field of a message, with its value if it is length-delimited."""
    offset = 0
    while offset < len(data):
        value = None
        tag, offset = _read_varint(data, offset)
        if tag & 7 == _VARINT:
            _, offset = _read_varint(data, offset)
        elif tag & 7 == _LENGTH_DELIMITED:
            size_bytes, start = _read_varint(data, offset)
            offset = start + size_bytes
            value = data[start:offset]
        else:
            offset += _FIXED_BYTES[tag & 7]
        yield tag >> 3, value


def _read_varint(data: memoryview, offset: int) -> tuple[int, int]:
    """Return the varint at an offset, and the offset after it."""
    number = 0
    for index, byte in enumerate(data[offset : offset + 10]):
        number |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return number, offset + index + 1
    raise ValueError("a varint is truncated or exceeds 64 bits")
