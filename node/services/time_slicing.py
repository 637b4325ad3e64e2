"""Divides long calls into time slices, so that consensus and other calls keep running.

Nothing else runs on the event loop during a slice, and a leader that is silent for too long is
replaced. Calls that process many messages use CallTimeSlice to yield in round-robin order. Long
reads, such as a search of thousands of messages, use ReadScheduler, which also limits their total
share of the event loop.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import OrderedDict, deque
from collections.abc import Awaitable, Generator, Iterator, Sequence
from typing import TYPE_CHECKING, TypeVar

from mailraft.node.common.interfaces import LiveView, View
from mailraft.wire import errors
from mailraft.wire.fairness.account_shares import current_account

if TYPE_CHECKING:
    from mailraft.node.services.base import HandlerCall

# When a slice of a long read has run for this long, it ends after the current message.
READ_SLICE_S = 0.01
# The share of the event loop's time that all long reads of a node may use together. grpc.aio
# accepts about one call per loop iteration, so long iterations delay every client.
READ_SHARE = 0.5
# Long reads may exceed their share by this much before they wait, because most searches are short.
READ_BURST_S = 0.005
# The first slice of a read may exceed it by this much, so that it need not wait for longer reads.
FIRST_SLICE_BURST_S = 0.03
# The slices that start in one iteration of a saturated event loop are expected to take this long.
READ_BATCH_MAX_S = 0.05
_TYPICAL_SLICE_MIN_S = 0.0005

# A call yields after running for this long. A single delivery needs about twenty loop iterations,
# and may wait for another call's slice in each of them.
CALL_SLICE_S = 0.001

# The calls that are waiting for their next slice. Only the first of them runs in the next loop
# iteration.
_waiting_calls: deque[object] = deque()

Result = TypeVar("Result")


class CallTimeSlice:
    """The time for which a call, or a batch of calls, may run before yielding to other calls."""

    def __init__(self) -> None:
        self._until_s = time.monotonic() + CALL_SLICE_S

    def is_expired(self) -> bool:
        """Return whether yield_if_expired() would yield."""
        return time.monotonic() > self._until_s

    async def yield_if_expired(self) -> None:
        """Yield to other calls if the time slice is used up, and otherwise return immediately.

        Call this between messages.
        """
        if time.monotonic() <= self._until_s:
            return
        ticket = object()
        _waiting_calls.append(ticket)
        try:
            while True:
                first = _waiting_calls[0] is ticket
                await asyncio.sleep(0)
                # Another call of the same batch has started a new slice.
                if time.monotonic() <= self._until_s:
                    return
                if first:
                    self._until_s = time.monotonic() + CALL_SLICE_S
                    return
        finally:
            _waiting_calls.remove(ticket)


class PinnableView:
    """A View that shows one consistent state to a long read, even while the read pauses.

    Until pin() is called at the first pause, it reads the live view, which is cheaper.
    """

    def __init__(self, live: LiveView) -> None:
        self._live = live
        self._view: View = live

    def pin(self) -> None:
        if self._view is self._live:
            self._view = self._live.pin()

    def get(self, key: bytes) -> bytes | None:
        return self._view.get(key)

    def get_many(self, row_keys: Sequence[bytes]) -> list[bytes | None]:
        return self._view.get_many(row_keys)

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        return self._view.scan(start, end, reverse=reverse)

    def close(self) -> None:
        """Release the pinned snapshot, which prevents the storage engine from deleting old
        files.
        """
        self._view = self._live


class ReadScheduler:
    """Runs the long reads of a node in time slices, within a share of the event loop's time."""

    def __init__(self) -> None:
        self._until_s = math.inf  # The end of the current slice.
        self._share_repaid_s = 0.0  # Other work has had its share of the loop at this time.
        self._typical_slice_s = READ_SLICE_S  # This is a moving average.
        self._turns: OrderedDict[str, deque[asyncio.Future[None]]] = OrderedDict()

    def is_slice_expired(self) -> bool:
        """Return whether a long read has used up its time slice and must yield to other calls."""
        return time.monotonic() >= self._until_s

    async def wait_for_slice(self, call: HandlerCall, *, is_first: bool = True) -> None:
        """Wait until a long read may start its next time slice. The accounts take turns.

        Raises DeadlineExceededError if the call's deadline passes first.
        """
        account_id = current_account.get()
        debt_s = self._share_repaid_s - time.monotonic()
        if debt_s <= READ_BURST_S and not self._turns:
            return
        if debt_s <= FIRST_SLICE_BURST_S and is_first and account_id not in self._turns:
            return
        if not self._turns:
            self._schedule_batch()
        granted: asyncio.Future[None] = asyncio.Future()
        self._turns.setdefault(account_id, deque()).append(granted)
        try:
            async with asyncio.timeout(call.deadline_s - call.node.now_s()):
                await granted
        except TimeoutError:
            raise errors.DeadlineExceededError(
                "the read could not be completed before the call's deadline"
            ) from None

    async def run(
        self,
        work: Generator[Awaitable[None] | None, None, Result],
        view: PinnableView,
        call: HandlerCall,
    ) -> Result:
        """Run the generator `work` in time slices, starting immediately, and return its result.

        The generator yields wherever it may be paused, and `view` is pinned before the first pause.
        If it yields an awaitable, the pause lasts until that is done. Raises DeadlineExceededError
        if the call's deadline passes.
        """
        while True:
            start_s = time.monotonic()
            self._until_s = start_s + READ_SLICE_S
            try:
                awaited = next(work)
            except StopIteration as done:
                result: Result = done.value
                return result
            finally:
                elapsed_s = time.monotonic() - start_s
                self._share_repaid_s = max(self._share_repaid_s, start_s) + elapsed_s / READ_SHARE
                self._typical_slice_s += (elapsed_s - self._typical_slice_s) / 8
            view.pin()
            await (asyncio.sleep(0) if awaited is None else awaited)
            await self.wait_for_slice(call, is_first=False)

    def _schedule_batch(self) -> None:
        delay_s = self._share_repaid_s - READ_BURST_S - time.monotonic()
        asyncio.get_running_loop().call_later(max(delay_s, 0.0), self._start_batch)

    def _start_batch(self) -> None:
        """Resume waiting reads for one slice, and for the time that other work has taken extra.

        An iteration of a saturated loop takes tens of milliseconds. With one read in each, the
        reads would get a small part of their share.
        """
        unused_s = max(time.monotonic() - self._share_repaid_s, 0.0)
        remaining_s = min(READ_SLICE_S + unused_s, READ_BATCH_MAX_S)
        slice_s = max(self._typical_slice_s, _TYPICAL_SLICE_MIN_S)
        count = max(int(remaining_s / slice_s), 1)
        while count and self._turns:
            granted = self._take_turn()
            if not granted.cancelled():
                granted.set_result(None)
                count -= 1
        if self._turns:
            # The resumed reads run first, so that the next delay includes their time.
            asyncio.get_running_loop().call_soon(self._schedule_batch)

    def _take_turn(self) -> asyncio.Future[None]:
        account_id, waiting = self._turns.popitem(last=False)
        granted = waiting.popleft()
        if waiting:
            self._turns[account_id] = waiting
        return granted
