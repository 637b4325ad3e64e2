"""Does long reads in short steps: consensus and other calls get their turn of the event loop.

A search may look at thousands of messages, by hundreds of conditions. While a step runs nothing
else does, and a leader that is silent for too long is replaced.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Generator, Iterator, Sequence
from typing import TYPE_CHECKING, TypeVar

from mailraft.node.common.interfaces import LiveView, View
from mailraft.wire import errors

if TYPE_CHECKING:
    from mailraft.node.services.base import Call

# A step that has taken so long ends with the message that it is at.
STEP_S = 0.01
# All long reads of a node together take this share of the loop's time. grpc.aio accepts about one
# call a turn of the loop, so each long turn delays every caller.
SHARE = 0.5
# What they take at once before they wait: most searches are short.
BURST_S = 0.005

# A call that has gone on for so long gives way. A single delivery needs some twenty turns of the
# loop, and may wait for a step in each.
CALL_SLICE_S = 0.001

# Calls that wait for their next step. The first has it in the next turn of the loop, alone.
_line: deque[object] = deque()

Result = TypeVar("Result")


class Step:
    """Of one call, and of all calls in a batch together."""

    def __init__(self) -> None:
        self._until_s = time.monotonic() + CALL_SLICE_S

    async def give_way(self) -> None:
        """To be asked between mails. Returns at once until the step has taken its time."""
        if time.monotonic() <= self._until_s:
            return
        place = object()
        _line.append(place)
        try:
            while True:
                first = _line[0] is place
                await asyncio.sleep(0)
                if time.monotonic() <= self._until_s:  # another call of the batch had the turn
                    return
                if first:
                    self._until_s = time.monotonic() + CALL_SLICE_S
                    return
        finally:
            _line.remove(place)


class SteadyView:
    """Implements View for a long read: one state, whatever is applied while the read pauses.

    Until the first pause that is the live view, which is cheaper to read.
    """

    def __init__(self, live: LiveView) -> None:
        self._live = live
        self._view: View = live

    def pin(self) -> None:
        if self._view is self._live:
            self._view = self._live.pin()

    def get(self, key: bytes) -> bytes | None:
        return self._view.get(key)

    def get_many(self, wanted: Sequence[bytes]) -> list[bytes | None]:
        return self._view.get_many(wanted)

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        return self._view.scan(start, end, reverse=reverse)

    def close(self) -> None:
        """A pinned view keeps files of the store, and the garbage collector may come late."""
        self._view = self._live


class Steps:
    """Of all long reads of a node."""

    def __init__(self) -> None:
        self._until_s = math.inf  # of the step that runs
        self._paid_s = 0.0  # when others will have had their share of the loop
        self._line = asyncio.Lock()

    def over(self) -> bool:
        """Whether the step that runs has taken its time."""
        return time.monotonic() >= self._until_s

    async def turn(self, call: Call) -> None:
        """Wait until a step may begin: first come, first served. Raises DeadlineExceededError."""
        if self._left_s() <= 0 and not self._line.locked():
            return
        try:
            async with asyncio.timeout(call.deadline_s - call.node.now_s()), self._line:
                await asyncio.sleep(self._left_s())  # below 0: not at all
        except TimeoutError:
            raise errors.DeadlineExceededError("too much to read in the time of the call") from None

    async def run(
        self, work: Generator[None, None, Result], view: SteadyView, call: Call
    ) -> Result:
        """The result of work on a view, which yields where it may pause. It begins at once.

        Raises DeadlineExceededError.
        """
        while True:
            began_s = time.monotonic()
            self._until_s = began_s + STEP_S
            try:
                next(work)
            except StopIteration as done:
                result: Result = done.value
                return result
            finally:
                took_s = time.monotonic() - began_s
                self._paid_s = max(self._paid_s, began_s) + took_s / SHARE
            view.pin()
            await asyncio.sleep(0)
            await self.turn(call)

    def _left_s(self) -> float:
        return self._paid_s - BURST_S - time.monotonic()
