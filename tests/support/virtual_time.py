"""An event loop whose clock jumps to the next timer, so that tests of timing take no time."""

import asyncio
import functools
import selectors
import time
from unittest import mock


class _JumpingSelector(selectors.DefaultSelector):
    now_s = 0.0

    def select(self, timeout=None):
        has_sockets = len(self.get_map()) > 1  # The loop registers one socket of its own.
        if has_sockets and (ready := super().select(0)):
            return ready
        assert timeout is not None, "every task waits, and no timer is set"
        self.now_s += timeout
        return []


class _VirtualLoop(asyncio.SelectorEventLoop):
    has_virtual_time = True

    def __init__(self):
        self._clock = _JumpingSelector()
        super().__init__(self._clock)

    def time(self):
        return self._clock.now_s

    def advance(self, duration_s):
        """Simulate work that blocks the loop."""
        self._clock.now_s += duration_s


async def pass_virtual_time(duration_s):
    """Sleep in a helper whose caller provides the virtual time, and fail on a real event loop."""
    assert hasattr(asyncio.get_running_loop(), "has_virtual_time"), "this would be a real sleep"
    await asyncio.sleep(duration_s)


def run_in_virtual_time(coroutine):
    """Run a coroutine that uses no threads or network sockets, and return its result."""
    loop = _VirtualLoop()
    try:
        return loop.run_until_complete(coroutine)
    finally:
        for task in asyncio.all_tasks(loop):
            task.cancel()
        loop.run_until_complete(asyncio.sleep(0.001))
        loop.close()


def in_virtual_time(test):
    """Decorate an asynchronous test, so that it and `time.monotonic` use the virtual time."""

    async def run_patched(**fixtures):
        with mock.patch.object(time, "monotonic", asyncio.get_running_loop().time):
            await test(**fixtures)

    @functools.wraps(test)
    def run(**fixtures):
        run_in_virtual_time(run_patched(**fixtures))

    return run
