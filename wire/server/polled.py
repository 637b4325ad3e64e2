"""A gRPC server that polls grpcio's completion queue on the event loop.

grpc.aio accepts about one call per iteration of the event loop, so calls that arrive together
rarely share a batch. This server accepts them in the same iteration. The C core of grpcio still
implements HTTP/2, TLS, flow control, deadlines and the limits on connections and messages.

This is the only module that imports grpcio's private `cygrpc`. The module `factory` imports it
only for tested versions of grpcio. The code depends on three properties of `cygrpc`:

- A batch of operations that the core rejects is never freed. A call therefore has at most one
  pending read and one pending write, and starts no operation after its status.
- An operation on a queue that was shut down aborts the process, so all calls are ended before that.
- The destructor of a queue waits for all pending operations. Their callbacks refer to the queue, so
  a server that was never stopped is not destroyed, and cannot block the exit of the process.
"""

from __future__ import annotations

import asyncio
import contextvars
import importlib
import inspect
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, NamedTuple, NoReturn

import grpc

from mailraft.wire.credentials import Options
from mailraft.wire.server.call_stats import to_error
from mailraft.wire.server.incoming import drain, read_raw_requests
from mailraft.wire.server.interceptor import Handler, Interceptor

cygrpc = importlib.import_module("grpc._cython.cygrpc")  # The module has no type stubs.

# The core can hand over this many new calls before the event loop asks for more.
PENDING_ACCEPTS = 64
# These limits apply to one iteration of the event loop, so that timers and sockets are not starved.
# An event resumes one task, so the first limit also bounds the work of the next iteration.
# With lower limits, a saturated server would leave new calls in the core, where they use up their
# time without being served or refused.
EVENTS_MAX = 512
POLL_MAX_S = 0.05
# A stopping server waits this long for its cancelled handlers to return.
CLEANUP_MAX_S = 1.0

_NO_FLAGS = 0
_NO_DEADLINE_S = 1e15  # The core reports a missing deadline as a time beyond this one.
_QUEUE_EMPTY = cygrpc.CompletionType.queue_timeout
_QUEUE_CLOSED = cygrpc.CompletionType.queue_shutdown

_Metadata = Iterable[tuple[str, str | bytes]]


class _CallDetails(NamedTuple):
    """The attributes of grpc.HandlerCallDetails."""

    method: str
    invocation_metadata: _Metadata


class _Poller:
    """Owns a completion queue, and calls the tag of each of its events on the event loop.

    The event loop polls for as long as it finds events. A thread then waits for the next event,
    because the queue has no file descriptor. Only one of them polls at a time, which keeps the
    events in order.
    """

    def __init__(self) -> None:
        self.queue = cygrpc.CompletionQueue()
        self._loop = asyncio.get_running_loop()
        self._thread_turn = threading.Lock()  # The event loop releases it when the queue is empty.
        self._closed = asyncio.Event()

    def start(self) -> None:
        """Start polling. As in grpc.aio, handlers inherit the current context variables."""
        wait = partial(self._wait_for_events, contextvars.copy_context())
        threading.Thread(target=wait, name="grpc-poller", daemon=True).start()

    async def close(self) -> None:
        """Shut the queue down, and wait for its remaining events."""
        self.queue.shutdown()
        await self._closed.wait()

    def _wait_for_events(self, context: contextvars.Context) -> None:
        with suppress(RuntimeError):  # The event loop was closed before the server was stopped.
            self._thread_turn.acquire()
            while not self._closed.is_set():
                self._loop.call_soon_threadsafe(self._dispatch, self.queue.poll(), context=context)
                self._thread_turn.acquire()

    def _poll(self) -> None:
        self._dispatch(self.queue.poll(0))

    def _dispatch(self, event: Any) -> None:
        """Handle an event, and those that follow it, up to the limits of one iteration."""
        if event.completion_type == _QUEUE_CLOSED:
            self._closed.set()
        if event.completion_type in (_QUEUE_EMPTY, _QUEUE_CLOSED):
            self._thread_turn.release()
            return
        deadline_s = time.monotonic() + POLL_MAX_S
        try:
            event.tag(event)
            for _ in range(EVENTS_MAX - 1):
                event = self.queue.poll(0)
                if event.completion_type in (_QUEUE_EMPTY, _QUEUE_CLOSED):
                    break
                event.tag(event)
                if time.monotonic() >= deadline_s:
                    break
        finally:
            # The resumed tasks run first, and their operations often complete at once.
            self._loop.call_soon(self._poll)


class _PolledCall:
    """One incoming call, with the methods of grpc.aio.ServicerContext that handlers use."""

    def __init__(self, event: Any) -> None:
        method = event.call_details.method.decode(errors="replace")
        self.details: Any = _CallDetails(method, event.invocation_metadata)
        self.serialize: Callable[[Any], bytes] | None = None
        self._call = event.call
        self._deadline_s: float = event.call_details.deadline
        self._task: asyncio.Task[None] | None = None
        self._code: grpc.StatusCode | None = None
        self._status_details = ""
        self._pending: set[str] = set()
        self._has_sent_metadata = False
        self._has_sent_status = False
        self._has_ended = False

    # ---- for handlers ----------------------------------------------------------------------------

    def auth_context(self) -> dict[str, list[bytes]]:
        properties = cygrpc.auth_context(self._get_call())
        return {name.decode(): values for name, values in properties.items()}

    def peer(self) -> str:
        return str(self._get_call().peer(), "utf-8")

    def invocation_metadata(self) -> Any:
        return self.details.invocation_metadata

    def time_remaining(self) -> float | None:
        if self._deadline_s > _NO_DEADLINE_S:
            return None
        return max(0.0, self._deadline_s - time.time())

    def code(self) -> grpc.StatusCode | None:
        return self._code

    def set_code(self, code: grpc.StatusCode) -> None:
        """Set the status with which the call ends when its handler returns."""
        self._code = code

    def set_details(self, details: str) -> None:
        self._status_details = details

    async def read(self) -> Any:
        """Return the next serialized request, or grpc.aio.EOF after the last one.

        The core also reports EOF if the client cancels, so a handler must check an upload's size.
        """
        operation = cygrpc.ReceiveMessageOperation(_NO_FLAGS)
        await self._execute("read", [operation])
        message = operation.message()
        return cygrpc.EOF if message is None else message

    async def write(self, response: Any) -> None:
        """Send a response, and wait until flow control has let it pass."""
        await self._execute("write", self._prepend_metadata([self._encode(response)]))

    async def send_initial_metadata(self, metadata: _Metadata) -> None:
        if self._has_sent_metadata:
            raise grpc.aio.UsageError("the initial metadata has already been sent")
        await self._execute("write", self._prepend_metadata([], metadata))

    async def abort(
        self, code: grpc.StatusCode, details: str = "", trailing_metadata: _Metadata = ()
    ) -> NoReturn:
        """End the call with an error, and raise AbortError."""
        # The status can be queued behind a response that the client does not read. Waiting for it
        # keeps such a call counted against the caller's limits.
        sent = asyncio.Event()
        if not self._has_ended:
            self._send_status([], code, details, trailing_metadata, lambda _: sent.set())
            await sent.wait()
        raise grpc.aio.AbortError("the call was aborted")

    # ---- for the server --------------------------------------------------------------------------

    def attach(self, task: asyncio.Task[None]) -> None:
        """Cancel `task` when the client cancels or disconnects, or the deadline passes."""
        self._task = task
        self._start([cygrpc.ReceiveCloseOnServerOperation(_NO_FLAGS)], self._on_close)

    def reject(self, code: grpc.StatusCode, details: str, trailers: _Metadata) -> None:
        """End a call that has no task with an error, without reading its request."""
        # The core cancels a call that is freed before this operation has completed.
        close = cygrpc.ReceiveCloseOnServerOperation(_NO_FLAGS)
        self._send_status([close], code, details, trailers, _ignore_event)

    def finish(self, *responses: Any) -> None:
        """Send the status, after the response if the method has a single one and succeeded."""
        if self._has_ended:
            return
        code = self._code or grpc.StatusCode.OK
        operations = []
        if code is grpc.StatusCode.OK:
            operations = [self._encode(each) for each in responses]
        self._send_status(operations, code, self._status_details, (), _ignore_event)

    def cancel(self) -> None:
        """Cancel the handler, unless the call has ended."""
        if not self._has_ended and self._task is not None:
            self._has_ended = True
            self._task.cancel()

    def release(self) -> None:
        """Free the core's call after the handler has returned.

        A traceback can keep this object alive until the next garbage collection.
        """
        if not self._has_sent_status:
            # Without a status, a client that is still connected would wait until its deadline.
            self._call.cancel(cygrpc.StatusCode.unavailable, "the server cancelled the call")
        self._has_ended = True
        self._call = None
        self._task = None

    # ---- operations ------------------------------------------------------------------------------

    def _get_call(self) -> Any:
        if self._call is None:
            raise _CallEndedError
        return self._call

    def _encode(self, response: Any) -> Any:
        raw = response if self.serialize is None else self.serialize(response)
        return cygrpc.SendMessageOperation(raw, _NO_FLAGS)

    def _prepend_metadata(self, operations: list[Any], metadata: _Metadata = ()) -> list[Any]:
        if self._has_sent_metadata:
            return operations
        self._has_sent_metadata = True
        return [cygrpc.SendInitialMetadataOperation(tuple(metadata), _NO_FLAGS), *operations]

    def _send_status(
        self,
        operations: list[Any],
        code: grpc.StatusCode,
        details: str,
        trailers: _Metadata,
        on_sent: Callable[[Any], None],
    ) -> None:
        status = cygrpc.SendStatusFromServerOperation(
            tuple(trailers), code.value[0], details.encode(errors="replace"), _NO_FLAGS
        )
        self._has_ended = True
        self._start(self._prepend_metadata([*operations, status]), on_sent)
        self._code = code
        self._has_sent_status = True

    def _start(self, operations: list[Any], on_complete: Callable[[Any], None]) -> None:
        error = self._call.start_server_batch(operations, on_complete)
        if error:
            raise RuntimeError(f"gRPC rejected an operation with call error {error}")

    async def _execute(self, direction: str, operations: list[Any]) -> None:
        """Run a read or a write. It stays pending in the core if the waiting task is cancelled."""
        if self._has_ended:
            raise _CallEndedError
        if direction in self._pending:
            raise grpc.aio.UsageError(f"another {direction} is pending on this call")
        completed: asyncio.Future[None] = asyncio.Future()
        self._start(operations, partial(self._on_complete, direction, completed))
        self._pending.add(direction)
        await completed
        if self._has_ended:
            raise _CallEndedError

    def _on_complete(self, direction: str, completed: asyncio.Future[None], event: Any) -> None:
        self._pending.remove(direction)
        if not event.success:
            self.cancel()  # The core may report the cancellation of the call only later.
        if not completed.done():
            completed.set_result(None)

    def _on_close(self, event: Any) -> None:
        if event.batch_operations[0].cancelled():
            self.cancel()


class _CallEndedError(grpc.aio.InternalError):
    """A handler used a call that was cancelled or that has sent its status."""


def _ignore_event(_event: Any) -> None:
    """Discard the completion of an operation that nothing waits for."""


class PolledServer(grpc.aio.Server):
    """An implementation of grpc.aio.Server for handlers that are wrapped by an Interceptor.

    The Interceptor reads the requests from the context, so this server never reads or parses one.
    """

    def __init__(self, options: Options, interceptor: Interceptor) -> None:
        self._interceptor = interceptor
        interceptor.is_refusing_early = True
        self._services: list[Any] = []
        self._calls: dict[asyncio.Task[None], _PolledCall] = {}
        self._poller = _Poller()
        self._server = cygrpc.Server(tuple(options), False)  # The server does not use xDS.
        self._server.register_completion_queue(self._poller.queue)
        self._is_started = False
        self._stopping: asyncio.Task[None] | None = None
        self._disconnected = asyncio.Event()
        self._stopped = asyncio.Event()

    def add_generic_rpc_handlers(self, generic_rpc_handlers: Iterable[Any]) -> None:
        self._services.extend(generic_rpc_handlers)

    def add_insecure_port(self, address: str) -> int:
        """Listen without TLS, and return the port, or 0 if the address cannot be bound."""
        return int(self._server.add_http2_port(address.encode()))

    def add_secure_port(self, address: str, server_credentials: Any) -> int:
        """Listen with TLS, and return the port, or 0 if the address cannot be bound."""
        return int(self._server.add_http2_port(address.encode(), server_credentials._credentials))

    async def start(self) -> None:
        if self._is_started:
            return
        self._is_started = True
        self._server.start(backup_queue=False)
        for _ in range(PENDING_ACCEPTS):
            self._request_call()
        self._poller.start()

    async def stop(self, grace: float | None = None) -> None:
        """Reject new calls, and cancel those that are still running after `grace` seconds."""
        await self.start()  # The core releases only the ports of a server that has started.
        if self._stopping is None:
            self._server.shutdown(self._poller.queue, lambda _: self._disconnected.set())
            self._stopping = asyncio.create_task(self._close())
        try:
            if grace:
                await asyncio.wait([self._stopping], timeout=grace)
        finally:
            self._server.cancel_all_calls()
        await asyncio.shield(self._stopping)

    async def wait_for_termination(self, timeout: float | None = None) -> bool:
        """Wait until the server has stopped, and return whether the timeout expired first."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._stopped.wait()
        return not self._stopped.is_set()

    async def _close(self) -> None:
        await self._disconnected.wait()
        for call in self._calls.values():
            call.cancel()
        if self._calls:
            await asyncio.wait(self._calls, timeout=CLEANUP_MAX_S)
        await self._poller.close()
        self._server.destroy()
        self._stopped.set()

    def _request_call(self) -> None:
        self._server.request_call(self._poller.queue, self._poller.queue, self._accept)

    def _accept(self, event: Any) -> None:
        if self._stopping is None:
            self._request_call()
        if not event.success or self._disconnected.is_set():
            return
        call = _PolledCall(event)
        # The cheaper a rejection is, the more time a saturated server has for the other calls.
        if status := self._interceptor.refuse_unread(call.details.method, call):
            call.reject(*status)
            return
        task = asyncio.create_task(self._serve(call))
        self._calls[task] = call
        # A task that is cancelled before its first step would not run a `finally` clause.
        task.add_done_callback(self._release)
        call.attach(task)

    def _release(self, task: asyncio.Task[None]) -> None:
        self._calls.pop(task).release()

    async def _find_handler(self, details: grpc.HandlerCallDetails) -> Handler:
        for service in self._services:
            handler = service.service(details)
            if handler is not None:
                return handler
        return None

    async def _serve(self, call: _PolledCall) -> None:
        try:
            await self._run_handler(call)
        except grpc.aio.AbortError, _CallEndedError:
            pass
        except Exception as error:  # noqa: BLE001 - to_error logs unexpected exceptions
            failure = to_error(error, call.details.method)
            with suppress(grpc.aio.AbortError):
                await call.abort(
                    failure.code, failure.format_message(), failure.trailing_metadata()
                )

    async def _run_handler(self, call: _PolledCall) -> None:
        handler = await self._interceptor.intercept_service(self._find_handler, call.details)
        if handler is None:
            await drain(read_raw_requests(call))
            await call.abort(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")
        call.serialize = handler.response_serializer
        if not handler.response_streaming:
            call.finish(await handler.stream_unary(None, call))
            return
        responses = handler.stream_stream(None, call)
        if inspect.isasyncgen(responses):
            async with aclosing(responses):
                async for response in responses:
                    await call.write(response)
        else:
            await responses  # The handler writes its responses to the context.
        call.finish()
