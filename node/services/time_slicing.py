"""Runs long reads, such as a search of thousands of messages, in time slices on one state.

Nothing else runs on the event loop during a slice, and a leader that is silent for too long is
replaced. The slices are those of common/pacing.py, which every call has as its `step`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Generator, Iterator, Sequence
from typing import TYPE_CHECKING

from mailraft.common.pacing import Pacer, has_waiting_requests
from mailraft.node.common.interfaces import LiveView, View
from mailraft.wire import errors

if TYPE_CHECKING:
    from mailraft.node.services.base import HandlerCall

# Without the search index, a page of a scan ends instead of pausing. With one slice, even the first
# page of a small mailbox would often be empty.
PAGE_SLICES = 10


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
    """Runs the generators of long reads, which cannot await a pacer themselves."""

    def __init__(self) -> None:
        self._pacer = Pacer()  # This belongs to the call whose generator is running.

    def is_slice_expired(self) -> bool:
        """Return whether a long read has used up its time slice and must yield to other calls."""
        return self._pacer.is_expired()

    async def wait_for_slice(self, call: HandlerCall, *, is_first: bool = True) -> None:
        """Wait until a long read may start its next time slice.

        Most reads are short, so the first slice starts at once unless the account has others
        waiting. Raises DeadlineExceededError if the call's deadline passes first.
        """
        if is_first and not has_waiting_requests():
            return
        try:
            async with asyncio.timeout(call.deadline_s - call.node.now_s()):
                await call.step.wait_for_turn()
        except TimeoutError:
            raise errors.DeadlineExceededError(
                "the read could not be completed before the call's deadline"
            ) from None

    async def run[Result](
        self,
        work: Generator[Awaitable[None] | None, None, Result],
        view: PinnableView,
        call: HandlerCall,
        *,
        first_slices: int = 1,
    ) -> Result:
        """Run the generator `work` in time slices, starting immediately, and return its result.

        The generator yields wherever it may be paused, and `view` is pinned before the first pause.
        If it yields an awaitable, the pause lasts until that is done. Raises DeadlineExceededError
        if the call's deadline passes.
        """
        call.step.restart(first_slices)
        while True:
            self._pacer = call.step
            try:
                awaited = next(work)
            except StopIteration as done:
                result: Result = done.value
                return result
            view.pin()
            if awaited is not None:
                await awaited
            if awaited is None or call.step.is_expired():
                await self.wait_for_slice(call, is_first=False)
