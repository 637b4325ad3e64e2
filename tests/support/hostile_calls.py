"""Helpers that call every RPC with a test payload in every string and bytes field."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import grpc
from google.protobuf import message_factory
from google.protobuf.descriptor import (
    Descriptor,
    FieldDescriptor,
    MethodDescriptor,
    ServiceDescriptor,
)
from google.protobuf.message import Message
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2

from mailraft.internal.v1 import peer_service_pb2
from mailraft.wire import method_policies

CALL_DEADLINE_S = 4.0
CONCURRENT_CALLS = 32
DEPTH_MAX = 6
SERVICES: list[ServiceDescriptor] = [
    *(
        service
        for name, service in method_policies.load_services(method_policies.PUBLIC_PACKAGE).items()
        if name != "TunnelService"  # A tunnel only carries the calls of the other services.
    ),
    *peer_service_pb2.DESCRIPTOR.services_by_name.values(),
    *health_pb2.DESCRIPTOR.services_by_name.values(),
    *reflection_pb2.DESCRIPTOR.services_by_name.values(),
]


@dataclass(frozen=True, slots=True)
class MessageFiller:
    """Builds protobuf messages in which every field is set to a test payload.

    `known` gives valid values for some fields by name, so that a request passes its first checks.
    `choice` selects which member of each oneof is set.
    """

    payload: bytes
    text: str
    known: Mapping[str, str | bytes] = field(default_factory=dict)
    choice: int = 0

    def build(self, kind: Descriptor, depth: int = 0) -> Message:
        """Return a message of the given type with all fields set, down to a maximum depth."""
        build = message_factory.GetMessageClass(kind)()
        omitted = {
            each.name
            for oneof in kind.oneofs
            for number, each in enumerate(oneof.fields)
            if number != self.choice % len(oneof.fields)
        }
        for each in kind.fields:
            # A made-up principal is refused before the handler sees any other field.
            if each.name not in omitted and each.name != "principal":
                self._fill(build, each, depth)
        return build

    def _fill(self, build: Message, each: FieldDescriptor, depth: int) -> None:
        inner = each.message_type
        if inner is None:
            value = self._scalar(each)
            if each.is_repeated:
                getattr(build, each.name).append(value)
            else:
                setattr(build, each.name, value)
        elif inner.GetOptions().map_entry:
            if inner.fields_by_name["value"].type == FieldDescriptor.TYPE_STRING:
                getattr(build, each.name)[self.text] = self.text
        elif depth < DEPTH_MAX:
            filled = self.build(inner, depth + 1)
            if each.is_repeated:
                getattr(build, each.name).append(filled)
            else:
                getattr(build, each.name).CopyFrom(filled)

    def _scalar(self, each: FieldDescriptor) -> str | bytes | int:
        if each.name in self.known:
            return self.known[each.name]
        match each.type:
            case FieldDescriptor.TYPE_STRING:
                return self.text
            case FieldDescriptor.TYPE_BYTES:
                return self.payload
            case FieldDescriptor.TYPE_BOOL:
                return False
            case _:
                return 1


def count_variants(kind: Descriptor, depth: int = 0) -> int:
    """Return the number of messages that are needed to set every member of every oneof once."""
    count = max((len(oneof.fields) for oneof in kind.oneofs), default=1)
    for each in kind.fields:
        if each.message_type is not None and depth < DEPTH_MAX:
            count = max(count, count_variants(each.message_type, depth + 1))
    return count


def generate_requests(kind: Descriptor, filler: MessageFiller) -> Iterator[bytes]:
    """Yield serialized messages of a type that together set every member of every oneof."""
    for choice in range(count_variants(kind)):
        chosen = MessageFiller(filler.payload, filler.text, filler.known, choice)
        yield chosen.build(kind).SerializeToString()


# A grpc.aio client reports this if the server rejects a call while the client is still sending.
_INTERRUPTED_WRITE = "Internal error from Core"


@dataclass(frozen=True, slots=True)
class CallStatus:
    """The final status of a call. A stream that is still open counts as OK."""

    path: str
    code: grpc.StatusCode
    details: str

    @property
    def is_expected(self) -> bool:
        """Whether the status is a deliberate result, as opposed to the result of a handler
        crash.
        """
        crashed = self.code in {grpc.StatusCode.UNKNOWN, grpc.StatusCode.INTERNAL}
        return not crashed or self.details == _INTERRUPTED_WRITE


async def send(
    channel: grpc.aio.Channel,
    path: str,
    messages: Sequence[bytes],
    metadata: Sequence[tuple[str, str | bytes]] = (),
) -> CallStatus:
    """Send raw messages to an RPC of any type, and return its status after the first response."""
    untyped: Any = channel  # gRPC's type stubs allow neither raw bytes nor EOF.
    method = untyped.stream_stream(path)
    call = method(iter(messages), timeout=CALL_DEADLINE_S, metadata=tuple(metadata))
    try:
        if await call.read():
            return CallStatus(path, grpc.StatusCode.OK, "")
        return CallStatus(path, await call.code(), await call.details())
    except grpc.aio.AioRpcError as error:
        return CallStatus(path, error.code(), error.details() or "")
    finally:
        call.cancel()


async def send_as_requests(
    channel: grpc.aio.Channel, payloads: Sequence[bytes]
) -> list[CallStatus]:
    """Send each payload to every RPC in place of a request.

    A stream also receives all in one call.
    """
    calls: list[tuple[str, Sequence[bytes]]] = []
    for path, method in _methods():
        calls += [(path, [each]) for each in payloads]
        if method.client_streaming:
            calls.append((path, payloads))
    return await _send_concurrently(channel, calls)


async def send_in_fields(channel: grpc.aio.Channel, filler: MessageFiller) -> list[CallStatus]:
    """Send requests filled with a payload to every RPC. A stream also receives all in one call."""
    calls: list[tuple[str, Sequence[bytes]]] = []
    for path, method in _methods():
        filled = list(generate_requests(method.input_type, filler))
        calls += [(path, [each]) for each in filled]
        if method.client_streaming:
            calls.append((path, filled))
    return await _send_concurrently(channel, calls)


def _methods() -> Iterator[tuple[str, MethodDescriptor]]:
    for service in SERVICES:
        for method in service.methods:
            yield f"/{service.full_name}/{method.name}", method


async def _send_concurrently(
    channel: grpc.aio.Channel, calls: Sequence[tuple[str, Sequence[bytes]]]
) -> list[CallStatus]:
    at_once = asyncio.Semaphore(CONCURRENT_CALLS)

    async def send_one(path: str, messages: Sequence[bytes]) -> CallStatus:
        async with at_once:
            return await send(channel, path, messages)

    return list(await asyncio.gather(*(send_one(path, messages) for path, messages in calls)))
