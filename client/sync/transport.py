"""The connection of the blocking Client to the cluster.

This is the only module of client/sync that is not generated. It offers the same interface as
mailraft.client.aio.transport.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from mailraft.client.content import Upload
from mailraft.client.settings import ClientSettings
from mailraft.client.watching import AccountWatchProgress
from mailraft.router.blocking.dispatch import BlockingDispatcher
from mailraft.router.blocking.watch import BlockingWatches
from mailraft.router.core.methods import get_method
from mailraft.v1 import blob_pb2, change_pb2
from mailraft.wire import bodies, feature_levels, tracing

_NO_CONTEXT = nullcontext()


class Transport:
    """The owner of a blocking client's dispatcher. Threads and greenlets can share it."""

    # The blocking dispatcher has no span per attempt, so the span of a call is the client span.
    trace = staticmethod(tracing.client_span)

    def __init__(self, settings: ClientSettings) -> None:
        self.dispatcher = BlockingDispatcher(
            settings.targets, settings.credentials, zone=settings.zone, direct=settings.direct
        )
        self._watches = BlockingWatches(self.dispatcher)

    @property
    def dictionary(self) -> int:
        """The compression dictionary that all servers support; none before the first call."""
        topology = self.dispatcher.nodes.known_topology
        return bodies.NO_DICTIONARY if topology is None else topology.dictionary

    @property
    def feature_level(self) -> int:
        """The cluster's feature level, or the lowest level while the cluster map is unknown."""
        topology = self.dispatcher.nodes.known_topology
        return feature_levels.FIRST if topology is None else topology.feature_level

    def abort_on_close(self) -> AbstractContextManager[object]:
        """Return an empty context, because closing the channels already ends a blocking call."""
        return _NO_CONTEXT

    def stream(self, request: Any, deadline_s: float) -> Generator[Any, None, None]:
        """Yield the responses of a server-streaming call, retrying only before the first one."""
        return self.dispatcher.stream(get_method(request), request, time.monotonic() + deadline_s)

    def watch(
        self, progress: AccountWatchProgress
    ) -> Generator[change_pb2.WatchResponse, None, None]:
        """Yield the events of the watched accounts until the generator is closed."""
        changed = threading.Event()
        with progress.notify_on_change(changed.set):
            yield from self._watches.watch(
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
        self.dispatcher.nodes.close()
