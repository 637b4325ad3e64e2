"""BatchService, which executes many unary calls in one RPC, each with its own result."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from google.protobuf.descriptor import MethodDescriptor

from mailraft.node.services import read_levels, validate
from mailraft.node.services.base import (
    REPLY_MAX_BYTES,
    BoundService,
    GroupHandler,
    Handler,
    HandlerCall,
    replace_stale_error,
    run_concurrently,
    to_error,
)
from mailraft.node.services.writing import delivery
from mailraft.v1 import batch_pb2 as pb
from mailraft.wire import batch_limit, errors, limits, tracing
from mailraft.wire.fairness.account_shares import current_account
from mailraft.wire.server import call_origin, call_stats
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
    caller: pb.ForwardedCaller | None = None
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
        items = [self._parse_item(each) for each in request.items[:]]
        reads = [item for item in items if item.is_read]
        if len(reads) == len(items):
            await self._read_all(reads, call)
        else:
            await self._write_and_read([item for item in items if not item.is_read], reads, call)
        _truncate_results(items)
        return SerializedResponse([_encode_field(_RESULTS_TAG, item.result) for item in items])

    def _parse_item(self, item: pb.BatchItem) -> _BatchItem:
        name = item.WhichOneof("request")
        if name is None:
            return _BatchItem("none", None, "", is_read=False)
        is_read = self._methods[name].is_read
        caller = item.caller if not is_read and item.HasField("caller") else None
        return _BatchItem(name, getattr(item, name), item.traceparent, is_read, caller)

    async def _write_and_read(
        self, writes: Sequence[_BatchItem], reads: Sequence[_BatchItem], call: HandlerCall
    ) -> None:
        """Execute the writes of a batch concurrently with each other and with its reads.

        Writes that are proposed in the same iteration of the event loop share a log entry.
        """
        _check_counts(writes)
        jobs = []
        groups: defaultdict[str, list[_BatchItem]] = defaultdict(list)
        for item in writes:
            method = self._methods.get(item.name)
            if method is None:
                error = validate.bad_field_error("items", "each item must contain a request")
                _set_error(item, error)
            # A traced item is served alone, because it needs its own span.
            elif isinstance(method.handler, GroupHandler) and not item.traceparent:
                groups[item.name].append(item)
            else:
                jobs.append(self._write(item, call))
        jobs += [self._run_group(group, call) for group in groups.values()]
        if reads:
            jobs.append(self._read_all(reads, call))
        await run_concurrently(jobs)

    async def _read_all(self, reads: Sequence[_BatchItem], call: HandlerCall) -> None:
        """Execute the read calls of a batch.

        Most reads wait only for the read point that they share, so the current task runs them in
        sequence. Whenever a read has to wait, a new task continues with the rest.
        """
        shared_call = await read_levels.with_read_indexes((item.request for item in reads), call)
        pending, budget, loop = deque(reads), _ReadBudget(), asyncio.get_running_loop()

        def add_worker() -> None:
            if pending:
                workers.create_task(work())

        async def work() -> None:
            try:
                while pending:
                    await call.step.checkpoint()
                    await run_slice()
            finally:
                pending.clear()  # If the call was cancelled, no further worker may start.

        async def run_slice() -> None:
            # The callback runs only if a read suspends this task before the slice has ended.
            callback = loop.call_soon(add_worker)
            while pending:
                await self._run(pending.popleft(), shared_call, budget)
                if call.step.is_expired():
                    break
            callback.cancel()

        async with asyncio.TaskGroup() as workers:
            await work()

    async def _write(self, item: _BatchItem, call: HandlerCall) -> None:
        await call.step.checkpoint()
        if item.caller is not None:  # No two writes of a batch share a task.
            call_origin.adopt_item_caller(item.caller)
        await self._run(item, call)

    async def _run(
        self, item: _BatchItem, call: HandlerCall, budget: _ReadBudget | None = None
    ) -> None:
        """Execute one item and store its result. Only a read has a `budget`."""
        method = self._methods[item.name]
        try:
            if item.traceparent:
                with tracing.child_span(item.traceparent, method.path):
                    response = await _invoke(method, item.request, call, budget)
            else:
                response = await _invoke(method, item.request, call, budget)
        except errors.MailraftError as error:
            _set_error(item, error)
        else:
            _set_response(item, response)

    async def _run_group(self, items: Sequence[_BatchItem], call: HandlerCall) -> None:
        """Execute all items of one method with a single call of its GroupHandler."""
        method = self._methods[items[0].name]
        assert isinstance(method.handler, GroupHandler)
        try:
            outcomes = await method.handler.serve_all([item.request for item in items], call)
        except Exception as error:  # noqa: BLE001 - a bug must not fail the rest of the batch
            outcomes = [error] * len(items)
        for item, outcome in zip(items, outcomes, strict=True):
            await call.step.checkpoint()
            if isinstance(outcome, Exception):
                _set_error(item, to_error(outcome, method.descriptor.full_name))
            else:
                _set_response(item, outcome.SerializeToString())


async def _invoke(
    method: _BatchMethod, request: Any, call: HandlerCall, budget: _ReadBudget | None
) -> bytes:
    """Call the handler of a method, and return its serialized response or raise an API error."""
    if budget is not None:
        budget.check()
    current_account.set(getattr(request, "account_id", ""))
    try:
        response = await method.handler(request, call)
    except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
        failure = replace_stale_error(error, request, call)
        raise to_error(failure, method.descriptor.full_name) from None
    serialized: bytes = response.SerializeToString()
    if budget is not None:
        budget.consume(len(serialized))
    return serialized


def _set_response(item: _BatchItem, response: bytes) -> None:
    item.result = _encode_field(_RESULT_FIELD_TAGS[item.name], response)
    call_stats.record_item_result(item.name, call_stats.get_level_label(item.request), 0)


def _set_error(item: _BatchItem, error: errors.MailraftError) -> None:
    status = error.to_status()
    item.result = _encode_field(_RESULT_FIELD_TAGS["error"], status.SerializeToString())
    call_stats.record_item_result(item.name, call_stats.get_level_label(item.request), status.code)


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
