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
from mailraft.node.services.base import (
    REPLY_MAX_BYTES,
    BoundService,
    Handler,
    HandlerCall,
    to_error,
)
from mailraft.node.services.writing import delivery
from mailraft.v1 import batch_pb2 as pb
from mailraft.wire import batch_limit, errors, limits, tracing
from mailraft.wire.server import call_stats
from mailraft.wire.server.serialized import SerializedResponse, encode_tag
from mailraft.wire.varints import encode_varint

# The protobuf tags of ExecuteResponse.results and of each field of a BatchResult.
_RESULTS_TAG = encode_tag(pb.ExecuteResponse.DESCRIPTOR.fields_by_name["results"])
_RESULT_FIELD_TAGS = {field.name: encode_tag(field) for field in pb.BatchResult.DESCRIPTOR.fields}


class _BatchMethod(NamedTuple):
    descriptor: MethodDescriptor
    handler: Handler
    is_read: bool
    path: str  # The method name that is used in spans and metrics.


@dataclass(slots=True)
class _BatchItem:
    """One call in a batch, and its result."""

    name: str
    request: Any  # None if the batch item contains no request.
    traceparent: str
    is_read: bool
    result: bytes = b""  # A serialized BatchResult.


class BatchHandler:
    def __init__(self, services: Iterable[BoundService]) -> None:
        """Create the handler for batches that may call the methods of the given services."""
        by_request = {
            method.input_type.full_name: _BatchMethod(
                method,
                service.handlers[name],
                "read_options" in method.input_type.fields_by_name,
                f"{service.descriptor.name}/{name}",
            )
            for service in services
            for name, method in service.descriptor.methods_by_name.items()
        }
        self._methods: dict[str, _BatchMethod] = {}
        for field in pb.BatchItem.DESCRIPTOR.oneofs_by_name["request"].fields:
            assert field.message_type is not None
            self._methods[field.name] = by_request[field.message_type.full_name]

    async def Execute(self, request: pb.ExecuteRequest, call: HandlerCall) -> SerializedResponse:
        """Execute all calls of a batch, and return the serialized ExecuteResponse."""
        if not 1 <= len(request.items) <= limits.BATCH_ITEMS_MAX:
            raise validate.bad_field_error(
                "items", f"must contain 1 to {limits.BATCH_ITEMS_MAX} items"
            )
        budget = _ReadBudget()
        items: list[_BatchItem] = []
        reads: list[_BatchItem] = []
        writes: list[_BatchItem] = []
        for each in request.items[:]:
            name = each.WhichOneof("request") or ""
            item_request = getattr(each, name) if name else None
            reading = bool(name) and self._methods[name].is_read
            item = _BatchItem(name, item_request, each.traceparent, reading)
            items.append(item)
            (reads if reading else writes).append(item)
        if writes:
            _check_counts(writes)
            async with asyncio.TaskGroup() as group:
                for item in writes:
                    group.create_task(self._run(item, call, budget))
                if reads:
                    await self._read(reads, call, budget)
        else:
            await self._read(reads, call, budget)
        _truncate_results(items)
        return SerializedResponse([_encode_field(_RESULTS_TAG, item.result) for item in items])

    async def _read(
        self, reads: Sequence[_BatchItem], call: HandlerCall, budget: _ReadBudget
    ) -> None:
        """Execute the read calls of a batch.

        Most reads wait only for the read index that they share, so one task runs them in sequence,
        which is cheaper than a task per read. Whenever a read has to wait, another task continues
        with the rest.
        """
        requests = (item.request for item in reads)
        shared_call = await read_levels.with_read_indexes(requests, call)
        pending = deque(reads)

        async def work() -> None:
            while pending:
                await self._run(pending.popleft(), shared_call, budget)

        async with asyncio.TaskGroup() as group:
            while pending:
                group.create_task(work())
                await asyncio.sleep(0)

    async def _run(self, item: _BatchItem, call: HandlerCall, budget: _ReadBudget) -> None:
        code = 0
        try:
            if item.request is None:
                raise validate.bad_field_error("items", "each item must contain a request")
            method = self._methods[item.name]
            if item.traceparent:
                with tracing.child_span(item.traceparent, method.path):
                    response = await self._invoke(method, item.request, call, budget)
            else:
                response = await self._invoke(method, item.request, call, budget)
            item.result = _encode_field(_RESULT_FIELD_TAGS[item.name], response)
        except errors.MailraftError as error:
            status = error.to_status()
            item.result = _encode_field(_RESULT_FIELD_TAGS["error"], status.SerializeToString())
            code = status.code
        call_stats.record_item_result(
            item.name or "none", call_stats.get_level_label(item.request), code
        )

    async def _invoke(
        self, method: _BatchMethod, request: Message, call: HandlerCall, budget: _ReadBudget
    ) -> bytes:
        await call.step.yield_if_expired()
        if method.is_read:
            budget.check()
        try:
            response = await method.handler(request, call)
        except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
            raise to_error(error, method.descriptor.full_name) from None
        serialized: bytes = response.SerializeToString()
        if method.is_read:
            budget.consume(len(serialized))
        return serialized


class _ReadBudget:
    """The number of response bytes that the reads of one batch may still use."""

    def __init__(self) -> None:
        self._left_bytes = REPLY_MAX_BYTES

    def check(self) -> None:
        if self._left_bytes <= 0:
            raise errors.ReplyFullError

    def consume(self, size_bytes: int) -> None:
        if size_bytes > self._left_bytes:
            self._left_bytes = 0
            raise errors.ReplyFullError
        self._left_bytes -= size_bytes


def _truncate_results(items: Sequence[_BatchItem]) -> None:
    """Replace results with errors until the batch response fits its size limit."""

    def get_mutation_id(index: int) -> bytes | None:
        item = items[index]
        return None if item.is_read else getattr(item.request, "request_id", b"")

    sizes_bytes = [len(item.result) for item in items]
    for index, error in batch_limit.choose_replacements(sizes_bytes, get_mutation_id).items():
        items[index].result = error.SerializeToString()


def _encode_field(field_tag: bytes, message: bytes) -> bytes:
    """Encode a serialized message as a length-delimited protobuf field with the given tag."""
    return field_tag + encode_varint(len(message)) + message


def _check_counts(items: Sequence[_BatchItem]) -> None:
    """Raise BAD_FIELD if the writes of a batch could produce an oversized response."""
    delivery.check_counts(
        each.recipients[:]
        for item in items
        if item.name == "deliver_messages"
        for each in item.request.deliveries
    )
    appended = sum(len(item.request.messages) for item in items if item.name == "append_messages")
    if appended > validate.RECIPIENTS_PER_CALL_MAX:
        raise validate.bad_field_error(
            "items", f"must append at most {validate.RECIPIENTS_PER_CALL_MAX} messages in total"
        )
