"""The connection of the blocking Client to the cluster.

This is the only module of client/sync that is not generated. It offers the same interface as
mailraft.client.aio.transport.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, NamedTuple

from mailraft.client.content import Upload
from mailraft.client.settings import ClientSettings
from mailraft.client.watching import AccountWatchProgress
from mailraft.router.blocking.dispatch import BlockingDispatcher
from mailraft.router.blocking.watch import BlockingWatches
from mailraft.router.core import node_probe
from mailraft.router.core.methods import get_method
from mailraft.router.core.placeholder_map import derive_capabilities
from mailraft.v1 import blob_pb2, change_pb2
from mailraft.wire import bodies, errors, feature_levels, tracing

_NO_CONTEXT = nullcontext()


class _ClusterRoute(NamedTuple):
    """One way to reach the cluster: directly, or through the targets."""

    dispatcher: BlockingDispatcher
    watches: BlockingWatches


class Transport:
    """The owner of a blocking client's dispatcher. Threads and greenlets can share it."""

    # The blocking dispatcher has no span per attempt, so the span of a call is the client span.
    trace = staticmethod(tracing.client_span)

    def __init__(self, settings: ClientSettings) -> None:
        self._settings = settings
        self._preferred = self._create_route(direct=settings.direct is None or settings.direct)
        # After a switch to the nodes, the fallback stays open for its running calls and watches.
        self._fallback = self._create_route(direct=False)
        self._route = self._preferred
        self._next_probe_s = -math.inf if settings.direct is None else math.inf
        self._pauses_s = node_probe.generate_pauses_s()
        self._probe_lock = threading.Lock()

    @property
    def dispatcher(self) -> BlockingDispatcher:
        """The dispatcher for a new call. The first access may connect, and raise MailraftError."""
        return self._choose_route().dispatcher

    @property
    def dictionary(self) -> int:
        """The compression dictionary that all servers support; none before the first call."""
        topology = self._route.dispatcher.nodes.known_topology
        return bodies.NO_DICTIONARY if topology is None else topology.dictionary

    @property
    def feature_level(self) -> int:
        """The cluster's feature level, or the lowest level while the cluster map is unknown."""
        topology = self._route.dispatcher.nodes.known_topology
        return feature_levels.FIRST if topology is None else topology.feature_level

    def abort_on_close(self) -> AbstractContextManager[object]:
        """Return an empty context, because closing the channels already ends a blocking call."""
        return _NO_CONTEXT

    def stream(
        self, request: Any, deadline_s: float, start_timeout_s: float | None = None
    ) -> Generator[Any]:
        """Yield the responses of a server-streaming call, retrying only before the first one."""
        end_s = time.monotonic() + deadline_s
        yield from self.dispatcher.stream(get_method(request), request, end_s, start_timeout_s)

    def watch(self, progress: AccountWatchProgress) -> Generator[change_pb2.WatchResponse]:
        """Yield the events of the watched accounts until the generator is closed."""
        changed = threading.Event()
        with progress.notify_on_change(changed.set):
            yield from self._choose_route().watches.watch(
                progress.build_initial_requests(), progress.poll_requests, changed
            )

    def upload(self, upload: Upload, deadline_s: float) -> blob_pb2.UploadBlobResponse:
        """Stream a blob to the leader. If the stream breaks midway, the caller resumes it."""
        return self.dispatcher.upload(
            upload.build_header(), upload.read_chunks, time.monotonic() + deadline_s
        )

    def run_blocking(self, work: Callable[[], None]) -> None:
        """Run slow work in the calling thread."""
        work()

    def pause(self, pause_s: float) -> None:
        """Sleep for `pause_s` seconds."""
        time.sleep(pause_s)

    def close(self) -> None:
        """Cancel all calls and close all connections."""
        self._preferred.dispatcher.nodes.close()
        self._fallback.dispatcher.nodes.close()

    def _create_route(self, *, direct: bool) -> _ClusterRoute:
        settings = self._settings
        dispatcher = BlockingDispatcher(
            settings.targets, settings.credentials, zone=settings.zone, direct=direct
        )
        return _ClusterRoute(dispatcher, BlockingWatches(dispatcher))

    def _choose_route(self) -> _ClusterRoute:
        """Return the current route, and probe the nodes if that is due."""
        if time.monotonic() < self._next_probe_s:
            return self._route
        with self._probe_lock:
            if time.monotonic() < self._next_probe_s:
                return self._route
            if self._route is self._fallback:
                # Only the first probe makes calls wait.
                self._next_probe_s = math.inf
                threading.Thread(target=self._probe_again, daemon=True).start()
            else:
                self._probe_first()
            return self._route

    def _probe_first(self) -> None:
        nodes = self._preferred.dispatcher.nodes
        reaches_node = nodes.reaches_node(node_probe.TIMEOUT_S)
        capabilities = derive_capabilities(nodes.balancer.table.topology.map)
        self._fallback.dispatcher.nodes.capabilities = capabilities
        self._record_probe(reaches_node)

    def _probe_again(self) -> None:
        nodes = self._preferred.dispatcher.nodes
        reaches_node = False
        # gRPC raises ValueError if the client is closed meanwhile.
        with suppress(errors.MailraftError, OSError, ValueError):
            reaches_node = nodes.reaches_node(node_probe.BACKGROUND_TIMEOUT_S)
        self._record_probe(reaches_node)

    def _record_probe(self, reaches_node: bool) -> None:
        self._route = self._preferred if reaches_node else self._fallback
        self._next_probe_s = math.inf if reaches_node else time.monotonic() + next(self._pauses_s)
