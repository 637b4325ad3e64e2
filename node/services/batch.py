"""BatchService, which executes many unary calls in one RPC, each with its own result."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message

from mailraft.node.services import read_levels, validate
from mailraft.node.services.base import REPLY_MAX_BYTES, Call, Handler, Service, to_error
from mailraft.node.services.writing import delivery
from mailraft.v1 import batch_pb2 as pb
from mailraft.wire import batch_limit, errors, limits, tracing
from mailraft.wire.server import observed
from mailraft.wire.server.ready import Ready, tag
from mailraft.wire.varints import varint

# The protobuf tags of ExecuteResponse.results and of each field of a BatchResult.
_RESULT = tag(pb.ExecuteResponse.DESCRIPTOR.fields_by_name["results"])
_RESULTS = {field.name: tag(field) for field in pb.BatchResult.DESCRIPTOR.fields}


class _Method(NamedTuple):
    descriptor: MethodDescriptor
    handler: Handler
    reads: bool
    path: str  # The method name that is used in spans and metrics.


@dataclass(slots=True)
class _Item:
    """One call in a batch, and its result."""

    name: str
    request: Any  # None if the batch item contains no request.
    traceparent: str
    reads: bool
    result: bytes = b""  # A serialized BatchResult.


class Batch:
    def __init__(self, services: Iterable[Service]) -> None:
        """Create the handler for batches that may call the methods of the given services."""
        by_request = {
            method.input_type.full_name: _Method(
                method,
                service.handlers[name],
                "read_options" in method.input_type.fields_by_name,
                f"{service.descriptor.name}/{name}",
            )
            for service in services
            for name, method in service.descriptor.methods_by_name.items()
        }
        self._methods: dict[str, _Method] = {}
        for field in pb.BatchItem.DESCRIPTOR.oneofs_by_name["request"].fields:
            assert field.message_type is not None
            self._methods[field.name] = by_request[field.message_type.full_name]

    async def Execute(self, request: pb.ExecuteRequest, call: Call) -> Ready:
        """Execute all calls of a batch, and return the serialized ExecuteResponse."""
        if not 1 <= len(request.items) <= limits.BATCH_ITEMS_MAX:
            raise validate.bad("items", f"must contain 1 to {limits.BATCH_ITEMS_MAX} items")
        room = _Room()
        items: list[_Item] = []
        reads: list[_Item] = []
        others: list[_Item] = []
        for each in request.items[:]:
            name = each.WhichOneof("request") or ""
            asked = getattr(each, name) if name else None
            reading = bool(name) and self._methods[name].reads
            item = _Item(name, asked, each.traceparent, reading)
            items.append(item)
            (reads if reading else others).append(item)
        if others:
            _check_counts(others)
            async with asyncio.TaskGroup() as group:
                for item in others:
                    group.create_task(self._run(item, call, room))
                if reads:
                    await self._read(reads, call, room)
        else:
            await self._read(reads, call, room)
        _shorten(items)
        return Ready([_field(_RESULT, item.result) for item in items])

    async def _read(self, reads: Sequence[_Item], call: Call, room: _Room) -> None:
        """Execute the read calls of a batch.

        Most reads wait only for the read index that they share, so one task runs them in sequence,
        which is cheaper than a task per read. Whenever a read has to wait, another task continues
        with the rest.
        """
        asked = (item.request for item in reads)
        together = await read_levels.with_read_indexes(asked, call)
        left = deque(reads)

        async def work() -> None:
            while left:
                await self._run(left.popleft(), together, room)

        async with asyncio.TaskGroup() as group:
            while left:
                group.create_task(work())
                await asyncio.sleep(0)

    async def _run(self, item: _Item, call: Call, room: _Room) -> None:
        code = 0
        try:
            if item.request is None:
                raise validate.bad("items", "each item must contain a request")
            method = self._methods[item.name]
            if item.traceparent:
                with tracing.below(item.traceparent, method.path):
                    response = await self._answer(method, item.request, call, room)
            else:
                response = await self._answer(method, item.request, call, room)
            item.result = _field(_RESULTS[item.name], response)
        except errors.MailraftError as error:
            status = error.to_status()
            item.result = _field(_RESULTS["error"], status.SerializeToString())
            code = status.code
        observed.answered(item.name or "none", observed.level_of(item.request), code)

    async def _answer(self, method: _Method, request: Message, call: Call, room: _Room) -> bytes:
        await call.step.give_way()
        if method.reads:
            room.check()
        try:
            response = await method.handler(request, call)
        except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
            raise to_error(error, method.descriptor.full_name) from None
        serialized: bytes = response.SerializeToString()
        if method.reads:
            room.take(len(serialized))
        return serialized


class _Room:
    """The number of response bytes that the reads of one batch may still use."""

    def __init__(self) -> None:
        self._left_bytes = REPLY_MAX_BYTES

    def check(self) -> None:
        if self._left_bytes <= 0:
            raise errors.ReplyFullError

    def take(self, size_bytes: int) -> None:
        if size_bytes > self._left_bytes:
            self._left_bytes = 0
            raise errors.ReplyFullError
        self._left_bytes -= size_bytes


def _shorten(items: Sequence[_Item]) -> None:
    """Replace results with errors until the batch response fits its size limit."""

    def get_mutation_id(index: int) -> bytes | None:
        item = items[index]
        return None if item.reads else getattr(item.request, "request_id", b"")

    sizes_bytes = [len(item.result) for item in items]
    for index, error in batch_limit.choose_replacements(sizes_bytes, get_mutation_id).items():
        items[index].result = error.SerializeToString()


def _field(begin: bytes, message: bytes) -> bytes:
    """Encode a serialized message as a length-delimited protobuf field with the given tag."""
    return begin + varint(len(message)) + message


def _check_counts(items: Sequence[_Item]) -> None:
    """Raise BAD_FIELD if the writes of a batch could produce an oversized response."""
    delivery.check_counts(
        each.recipients[:]
        for item in items
        if item.name == "deliver_messages"
        for each in item.request.deliveries
    )
    appended = sum(len(item.request.messages) for item in items if item.name == "append_messages")
    if appended > validate.RECIPIENTS_PER_CALL_MAX:
        raise validate.bad(
            "items", f"must append at most {validate.RECIPIENTS_PER_CALL_MAX} messages in total"
        )
