"""The connection of AsyncClient to the cluster, through an embedded Dispatcher.

A direct client routes by the real cluster map. Otherwise it uses a placeholder map in which the
targets hold all data, so batching and retries work as usual while the routers forward the calls.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from typing import Any

from mailraft.client.content import Upload
from mailraft.client.settings import ClientSettings
from mailraft.client.watching import AccountWatchProgress
from mailraft.common.concurrency import wait_shielded
from mailraft.router.aio import uploads
from mailraft.router.aio.dispatch import Dispatcher
from mailraft.router.aio.interrupt import InterruptibleWait
from mailraft.router.aio.watch import Watches
from mailraft.router.core import node_probe
from mailraft.router.core.failures import CLIENT_CLOSED
from mailraft.router.core.methods import get_method
from mailraft.router.core.placeholder_map import derive_capabilities
from mailraft.v1 import blob_pb2, change_pb2, cluster_pb2
from mailraft.wire import bodies, errors, feature_levels, tracing
from mailraft.wire.probe import WrongServerError, probe_servers

CONNECT_PAUSE_S = 0.1


class Transport:
    """The owner of a client's dispatcher, which connects on first use within one event loop."""

    # The dispatcher opens a client span for each attempt, so the span of a call is internal.
    trace = staticmethod(tracing.span)

    def __init__(self, settings: ClientSettings) -> None:
        self._settings = settings
        self.dispatcher: Dispatcher | None = None
        self.names_caller = False  # Only a client with a router's certificate may set this.
        self._watches: Watches | None = None
        self._connecting: asyncio.Task[None] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None  # The connections belong to this loop.
        # After a switch to the nodes, the fallback stays open for its running calls and watches.
        self._fallback: Dispatcher | None = None
        self._probing: asyncio.Task[None] | None = None
        self._capabilities: cluster_pb2.GetCapabilitiesResponse | None = None
        self._closed = False
        self._waiting: dict[InterruptibleWait, float] = {}  # `close` interrupts these waits.

    @property
    def dictionary(self) -> int:
        """The compression dictionary that all servers support; none while the cluster map is
        unknown.
        """
        if self.dispatcher is None:
            return bodies.NO_DICTIONARY
        return self.dispatcher.table.topology.dictionary

    @property
    def feature_level(self) -> int:
        """The cluster's feature level, or the lowest level while the cluster map is unknown."""
        if self.dispatcher is None:
            return feature_levels.FIRST
        return self.dispatcher.table.topology.feature_level

    def abort_on_close(self) -> InterruptibleWait:
        """Return a context in which a wait raises FailedPreconditionError if the client closes."""
        return InterruptibleWait(self._waiting, 0.0, self._loop)

    async def stream(
        self, request: Any, deadline_s: float, start_timeout_s: float | None = None
    ) -> AsyncGenerator[Any]:
        """Yield the responses of a server-streaming call, retrying only before the first one."""
        end_s = time.monotonic() + deadline_s
        with self.abort_on_close():
            dispatcher = await self.connect(end_s)
        stream = dispatcher.stream(get_method(request), request, end_s, start_timeout_s)
        async with aclosing(stream) as parts:
            while (part := await self._read_next(parts)) is not None:
                yield part

    async def watch(
        self, progress: AccountWatchProgress
    ) -> AsyncGenerator[change_pb2.WatchResponse]:
        """Yield the events of the watched accounts until the generator is closed."""
        with self.abort_on_close():
            dispatcher = await self.connect(time.monotonic() + self._settings.deadline_s)

        if self._watches is None:
            self._watches = Watches(dispatcher)
        loop, changed = asyncio.get_running_loop(), asyncio.Event()

        async def generate_requests() -> AsyncGenerator[change_pb2.WatchRequest]:
            requests = progress.build_initial_requests()
            while True:
                for request in requests:
                    yield request
                await changed.wait()
                changed.clear()
                requests = progress.poll_requests()

        with progress.notify_on_change(lambda: loop.call_soon_threadsafe(changed.set)):
            async with aclosing(self._watches.watch(generate_requests())) as responses:
                while (response := await self._read_next(responses)) is not None:
                    yield response

    async def upload(self, upload: Upload, deadline_s: float) -> blob_pb2.UploadBlobResponse:
        """Stream a blob to the leader. If the stream breaks midway, the caller resumes it."""
        end_s = time.monotonic() + deadline_s

        async def chunks() -> AsyncGenerator[blob_pb2.UploadBlobRequest]:
            for chunk in upload.read_chunks():
                yield chunk

        with self.abort_on_close():
            dispatcher = await self.connect(end_s)
            return await uploads.upload(dispatcher, upload.build_header(), chunks(), end_s)

    async def run_blocking(self, work: Callable[[], None]) -> None:
        """Run slow work in a thread, so that it does not block the event loop."""
        await asyncio.to_thread(work)

    async def pause(self, pause_s: float) -> None:
        """Sleep for `pause_s` seconds, or raise an error if the client is closed meanwhile."""
        with self.abort_on_close():
            await asyncio.sleep(pause_s)

    async def close(self) -> None:
        """Cancel all calls and close all connections."""
        self._closed = True
        for each in self._waiting:
            each.interrupt(errors.FailedPreconditionError(CLIENT_CLOSED))
        if self._connecting is not None:
            self._connecting.cancel()
            await asyncio.wait([self._connecting])
        if self._probing is not None:
            self._probing.cancel()
            await asyncio.wait([self._probing])
        dispatchers = {each for each in (self.dispatcher, self._fallback) if each is not None}
        self.dispatcher = None
        self._fallback = None
        for dispatcher in dispatchers:
            await dispatcher.close()

    async def _read_next(self, parts: AsyncGenerator[Any]) -> Any:
        with self.abort_on_close():
            return await anext(parts, None)

    async def connect(self, end_s: float) -> Dispatcher:
        """Return the dispatcher, connecting first if needed.

        Concurrent callers share one attempt.
        """
        while self.dispatcher is None:
            if self._closed:
                raise errors.FailedPreconditionError(CLIENT_CLOSED)
            if self._connecting is None:
                self._connecting = asyncio.create_task(self._connect())
                # Waiting calls raise the task's error. This marks it as retrieved if no call waits.
                self._connecting.add_done_callback(
                    lambda task: task.cancelled() or task.exception()
                )
            try:
                async with asyncio.timeout(end_s - time.monotonic()):
                    await wait_shielded(self._connecting)
            except TimeoutError:
                targets = ", ".join(self._settings.targets)
                raise errors.UnavailableError(
                    f"no server responded before the deadline: {targets}"
                ) from None
            except WrongServerError:
                raise
            except errors.UnavailableError:
                if time.monotonic() + CONNECT_PAUSE_S >= end_s:
                    raise
                await asyncio.sleep(CONNECT_PAUSE_S)
        return self.dispatcher

    async def _connect(self) -> None:
        """Create the dispatcher, and store it before the task ends so that every waiter finds
        it.
        """
        settings, self._loop = self._settings, asyncio.get_running_loop()
        try:
            if settings.direct is None:
                direct = await self._connect_to_nodes(node_probe.TIMEOUT_S)
                self.dispatcher = direct or await self._fall_back()
            else:
                self.dispatcher = await self._create_dispatcher(direct=settings.direct)
        except errors.UnavailableError:
            await asyncio.to_thread(probe_servers, settings.targets, settings.credentials)
            raise
        finally:
            self._connecting = None

    async def _create_dispatcher(self, *, direct: bool) -> Dispatcher:
        settings = self._settings
        return await Dispatcher.connect(
            settings.targets,
            settings.credentials,
            zone=settings.zone,
            direct=direct,
            names_caller=self.names_caller,
            capabilities=self._capabilities,
        )

    async def _connect_to_nodes(self, timeout_s: float) -> Dispatcher | None:
        """Return a direct dispatcher, or None if the targets respond but no node does."""
        dispatcher = await self._create_dispatcher(direct=True)
        self._capabilities = derive_capabilities(dispatcher.table.topology.map)
        is_usable = False
        try:
            is_usable = await dispatcher.nodes.reaches_node(self._settings.targets, timeout_s)
        finally:
            if not is_usable:
                await dispatcher.close()
        return dispatcher if is_usable else None

    async def _fall_back(self) -> Dispatcher:
        """Return a dispatcher that calls the targets, and keep looking for the nodes."""
        self._fallback = await self._create_dispatcher(direct=False)
        # A target may be a node under another name, which does not forward the calls of a tunnel.
        self._fallback.nodes.may_tunnel_batches = False
        self._probing = asyncio.create_task(self._switch_to_nodes())
        return self._fallback

    async def _switch_to_nodes(self) -> None:
        pauses_s = node_probe.generate_pauses_s()
        direct = None
        while direct is None:
            await asyncio.sleep(next(pauses_s))
            with suppress(errors.MailraftError, OSError):  # Certificates may be being replaced.
                direct = await self._connect_to_nodes(node_probe.BACKGROUND_TIMEOUT_S)
        self.dispatcher = direct
        self._watches = None
