"""A cache of gRPC channels, one per address.

A channel is replaced when the certificates change, or when it leads to the wrong process.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import partialmethod
from typing import Any, cast

import grpc

from mailraft.wire import callees
from mailraft.wire.credentials import AnyCredentials, Options, open_channel

# After a channel has been replaced, its calls have this long to finish.
CALLS_END_S = 60.0


class ChannelCache:
    """A cache of open gRPC channels by address. `cluster_id` is that of the nodes to be called."""

    def __init__(
        self, credentials: AnyCredentials, options: Options = (), *, cluster_id: str = ""
    ) -> None:
        self._credentials, self._options = credentials, options
        self.cluster_id = cluster_id
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._file_version = credentials.file_version()
        self._redials = callees.RedialLimiter()
        self._tasks: set[asyncio.Task[None]] = set()

    def connect(self, address: str, node: int = 0) -> grpc.aio.Channel:
        """Return the channel for a stub that calls the node with this number and address.

        Without a number, any server may serve the calls. The stub may be kept, because each of its
        calls uses the current channel. Raises InsecureAddressError as `get` does.
        """
        self.get(address)
        callee = callees.name_node(self.cluster_id, node, address) if node else ""
        return cast("grpc.aio.Channel", _RedialingChannel(self, address, callee))

    def get(self, address: str) -> grpc.aio.Channel:
        """Return the current channel to an address, opening it if necessary. Do not keep it.

        Raises InsecureAddressError for a plaintext connection to a non-loopback address.
        """
        file_version = self._credentials.file_version()
        if file_version and file_version != self._file_version:
            self._file_version = file_version
            for each in list(self._channels):
                self._retire(each)
        channel = self._channels.get(address)
        if channel is None:
            channel = open_channel(address, self._credentials, self._options)
            self._channels[address] = channel
        return channel

    def monitor_call(self, address: str, call: grpc.aio.Call) -> None:
        """Replace the channel to an address if the wrong process refuses this call."""

        async def check_trailers() -> None:
            trailers: Any = await call.trailing_metadata()
            is_wrong = callees.asks_to_redial(trailers)
            if is_wrong and address in self._channels and self._redials.try_redial(address):
                self._retire(address)

        call.add_done_callback(lambda _: self._start_task(check_trailers()))

    async def retain(self, addresses: Iterable[str]) -> None:
        """Close the channels to all addresses except the given ones."""
        unused = self._channels.keys() - set(addresses)
        await asyncio.gather(*(self._channels.pop(address).close(None) for address in unused))

    async def close(self) -> None:
        """Close all channels immediately."""
        await self.retain(())
        for task in tuple(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _retire(self, address: str) -> None:
        self._start_task(self._channels.pop(address).close(CALLS_END_S))

    def _start_task(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


class _RedialingChannel:
    """The part of grpc.aio.Channel that stubs use. Its calls name their callee."""

    def __init__(self, cache: ChannelCache, address: str, callee: str) -> None:
        self._cache = cache
        self._address = address
        self._metadata = callees.build_metadata(callee)

    def _make_callable(self, kind: str, /, *arguments: Any, **keywords: Any) -> Callable[..., Any]:
        def start(*request: Any, metadata: Sequence[Any] | None = None, **options: Any) -> Any:
            channel = self._cache.get(self._address)
            stub = getattr(channel, kind)(*arguments, **keywords)
            call = stub(*request, metadata=(*(metadata or ()), *self._metadata), **options)
            self._cache.monitor_call(self._address, call)
            return call

        return start

    unary_unary = partialmethod(_make_callable, "unary_unary")
    unary_stream = partialmethod(_make_callable, "unary_stream")
    stream_unary = partialmethod(_make_callable, "stream_unary")
    stream_stream = partialmethod(_make_callable, "stream_stream")
