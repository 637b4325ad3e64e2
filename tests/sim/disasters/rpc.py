"""The parts of grpc.aio that mailraft uses, on a simulated network.

Messages are serialized, and the real stubs and handlers run on both sides.
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import time
from functools import partial
from types import SimpleNamespace

import grpc
from tests.sim.disasters.processes import get_process

_END = object()


class SimulatedServer:
    """Collects the handlers of a node."""

    def __init__(self):
        self._services = []

    def add_generic_rpc_handlers(self, services):
        self._services += services

    def add_registered_method_handlers(self, _name, _handlers):
        """Do nothing, because the generated code adds the same handlers as generic ones."""

    def add_insecure_port(self, address):
        return int(address.rpartition(":")[2])

    async def start(self):
        """Do nothing, because the network decides which nodes can be reached."""

    def find_handler(self, path):
        details = SimpleNamespace(method=path, invocation_metadata=())
        return next(filter(None, (each.service(details) for each in self._services)), None)


class SimulatedChannel:
    """A channel to an address, which is connected whenever the network allows it."""

    def __init__(self, network, address, _options=()):
        self._network = network
        self._address = address

    def _create_method(self, path, request_serializer=None, response_deserializer=None, **_options):
        return partial(
            SimulatedCall,
            self._network,
            self._address,
            path,
            (request_serializer or bytes, response_deserializer or bytes),
        )

    unary_unary = unary_stream = stream_unary = stream_stream = _create_method

    def get_state(self, try_to_connect=False):
        if self._network.find_server(get_process(), self._address) is None:
            return grpc.ChannelConnectivity.TRANSIENT_FAILURE
        return grpc.ChannelConnectivity.READY

    async def close(self, _grace_s=None):
        """Do nothing, because each call ends with the process that has made it."""

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        await self.close()


class SimulatedCall:
    """The client's side of a call of any kind."""

    def __init__(
        self, network, address, path, codec, request=None, *, timeout=None, metadata=(), **_options
    ):
        self.caller = get_process()
        self.address = address
        self._network = network
        self._serialize, self._deserialize = codec
        self._requests = asyncio.Queue()
        self._responses = asyncio.Queue()
        self._metadata = tuple(metadata or ())
        self._deadline_s = None if timeout is None else time.monotonic() + timeout
        self._status = None
        self._handler_task = None
        self._done_callbacks = []
        self._timer = None
        if timeout is not None:
            expire = partial(self.end, grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")
            self._timer = asyncio.get_running_loop().call_later(timeout, expire)
        if request is not None:
            self._requests.put_nowait(self._serialize(request))
        node = network.open_call(self, path)
        if node is None:
            self.end(grpc.StatusCode.UNAVAILABLE, "failed to connect to all addresses")
        else:
            self._handler_task = node.process.start_task(self._serve(node.rpc.find_handler(path)))

    def end(self, code, details="", trailers=()):
        """End the call with a status, unless it has one."""
        if self._status is not None:
            return
        self._status = code, details, trailers
        self._responses.put_nowait(_END)
        self._network.close_call(self)
        self._run_done_callbacks()
        if self._timer is not None:
            self._timer.cancel()
        if self._handler_task not in (None, asyncio.current_task()):
            self._handler_task.cancel()

    # ---- the client

    def __await__(self):
        return self._read_only_response().__await__()

    async def _read_only_response(self):
        [response] = [each async for each in self]
        return response

    async def __aiter__(self):
        while (response := await self.read()) is not grpc.aio.EOF:
            yield response

    async def read(self):
        try:
            data = await self._responses.get()
        except asyncio.CancelledError:
            self.cancel()
            raise
        if data is not _END:
            return self._deserialize(data)
        self._responses.put_nowait(_END)
        self._raise_failure()
        return grpc.aio.EOF

    async def write(self, request):
        self._raise_failure()
        if self._status is not None:
            raise asyncio.InvalidStateError("RPC already finished.")
        self._requests.put_nowait(self._serialize(request))

    async def code(self):
        return self._status[0]

    async def trailing_metadata(self):
        return self._status[2]

    def add_done_callback(self, callback):
        # The callback belongs to the caller's process, although the server may end the call.
        self._done_callbacks.append((callback, contextvars.copy_context()))
        if self._status is not None:
            self._run_done_callbacks()

    def _run_done_callbacks(self):
        for callback, context in self._done_callbacks:
            asyncio.get_running_loop().call_soon(callback, self, context=context)
        self._done_callbacks.clear()

    async def details(self):
        return self._status[1]

    def cancel(self):
        self.end(grpc.StatusCode.CANCELLED, "Locally cancelled by application!")

    def _raise_failure(self):
        if self._status is not None and self._status[0] is not grpc.StatusCode.OK:
            code, details, trailers = self._status
            raise grpc.aio.AioRpcError(
                code, grpc.aio.Metadata(), grpc.aio.Metadata(*trailers), details, ""
            )

    # ---- the server

    async def _serve(self, handler):
        await asyncio.sleep(self._network.draw_latency_s())
        try:
            await self._run_handler(handler)
        except _AbortError as error:
            await asyncio.sleep(self._network.draw_latency_s())
            self.end(*error.status)
        except Exception as error:  # noqa: BLE001 - no handler may end like this
            self._network.fail(error)
        else:
            self.end(grpc.StatusCode.OK)

    async def _run_handler(self, handler):
        if handler is None:
            raise _AbortError(grpc.StatusCode.UNIMPLEMENTED, "Method not found!", ())
        requests = self._iter_requests(handler.request_deserializer or bytes)
        argument = requests if handler.request_streaming else await anext(requests)
        behavior = handler.unary_unary or handler.unary_stream or handler.stream_stream
        result = behavior(argument, _ServicerContext(self._metadata, self._deadline_s))
        if not inspect.isasyncgen(result):
            await self._respond(handler, await result)
            return
        try:
            async for response in result:
                await self._respond(handler, response)
        finally:
            await result.aclose()

    async def _iter_requests(self, deserialize):
        while True:
            yield deserialize(await self._requests.get())

    async def _respond(self, handler, response):
        data = (handler.response_serializer or bytes)(response)
        await asyncio.sleep(self._network.draw_latency_s())
        self._responses.put_nowait(data)


class _AbortError(grpc.aio.AbortError):
    def __init__(self, *status):
        super().__init__()
        self.status = status


class _ServicerContext:
    def __init__(self, metadata, deadline_s):
        self._metadata = metadata
        self._deadline_s = deadline_s

    def invocation_metadata(self):
        return self._metadata

    def time_remaining(self):
        return None if self._deadline_s is None else self._deadline_s - time.monotonic()

    def auth_context(self):
        return {}

    async def abort(self, code, details="", trailing_metadata=()):
        raise _AbortError(code, details, trailing_metadata)
