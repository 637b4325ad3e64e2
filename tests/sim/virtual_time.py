"""An event loop that skips every wait, so that the real runtime of a node can be simulated."""

from __future__ import annotations

import asyncio
import selectors
import time
from contextlib import contextmanager
from unittest import mock

from mailraft.node.engine.files.watermark import FileWatermark
from mailraft.router.core.balancer import Balancer
from mailraft.wire.caches import BudgetedTtlCache

ITERATION_S = 0.00002  # Time also passes while tasks only yield to each other.


class _SkippingSelector(selectors.SelectSelector):
    now_s = 1_000.0

    def select(self, timeout=None):
        assert timeout is not None, "all tasks wait forever"
        self.now_s += max(timeout, ITERATION_S)
        return []


class _VirtualLoop(asyncio.SelectorEventLoop):
    has_virtual_time = True

    def __init__(self):
        self._clock = _SkippingSelector()
        super().__init__(self._clock)

    def time(self, _clock_id=None):
        return self._clock.now_s

    def skip(self, duration_s):
        """Let time pass without running anything."""
        self._clock.now_s += duration_s

    def run_in_executor(self, _executor, function, *arguments):
        async def run():
            return function(*arguments)

        return self.create_task(run())


@contextmanager
def open_virtual_runner():
    """Yield an asyncio.Runner whose loop sets the monotonic clocks, and uses no threads."""
    loop = _VirtualLoop()
    with (
        mock.patch.object(time, "monotonic", loop.time),
        mock.patch.object(time, "clock_gettime", loop.time),
        # These defaults were bound to the real clock when their modules were imported.
        mock.patch.dict(FileWatermark.__init__.__kwdefaults__, clock=loop.time),
        mock.patch.dict(Balancer.__init__.__kwdefaults__, now=loop.time),
        mock.patch.dict(BudgetedTtlCache.__init__.__kwdefaults__, now=loop.time),
        asyncio.Runner(loop_factory=lambda: loop) as runner,
    ):
        yield runner
