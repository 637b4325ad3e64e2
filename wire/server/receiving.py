"""Decides when a request is read, so that large or slow ones neither fill memory nor delay others.

gRPC reveals the size of a request only after all of it has arrived, and a read can be stopped only
by ending its call. Until its read starts, a request waits at the sender under HTTP/2 flow control.

- A caller's first read starts at once, so nobody waits for the slow requests of another caller.
  Only if many large requests have arrived and wait for their turn must it be known for small ones.
- Its further reads are limited in number. Those that may carry large messages also need space in
  the memory budget for the maximum size. Those that are declared as small need none.
- The waiting requests of a caller are divided into *flows*, which take turns.
- A read that has been pending for a while is slow. It no longer counts with the maximum size,
  because the resident size of the process shows what has really arrived.
- If that fills the budget, the latest reads of the callers that have most are refused.

The next message of a client stream can be as large as any request. Its read never waits, but it can
be refused in the same way, which ends the stream. A watch or a tunnel has a pending read even while
it is idle, so after its first message it is refused only when the memory is nearly exhausted.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterable
from itertools import chain, repeat, takewhile
from typing import Any, Final

from mailraft.wire import errors, limits
from mailraft.wire.memory import MIB, process_budget
from mailraft.wire.server import call_memory, incoming

SLOW_S: Final = 0.5
# These limit the reads of one caller that are not slow yet. With the slow ones, it can have twice
# as many.
RECEIVES_MAX: Final = 16
MAIL_RECEIVES_MAX: Final = 8
# These limit the large requests that have arrived and wait for their turn.
LARGE_WAITING_MAX: Final = 6
LARGE_WAITING_PER_CALLER_MAX: Final = 3
SMALL_SENDERS_MAX: Final = 1_024
RECHECK_S: Final = 0.05
# A small request has arrived within this time, so its read is not the cause of a shortage.
REFUSAL_AGE_MIN_S: Final = 0.05
# The memory of refused requests is used again, so only further growth shows that more must go.
REFUSAL_GROWTH_BYTES: Final = 2 * MIB


class _RefusableRead:
    """The read of one message, which the gate can end through its timeout."""

    __slots__ = ("is_refused", "resident_bytes", "started_s", "timeout")

    def __init__(self) -> None:
        self.started_s = time.monotonic()
        self.resident_bytes = process_budget.resident_bytes
        self.timeout: asyncio.Timeout | None = None  # It exists during the read.
        self.is_refused = False

    def has_seen_growth(self) -> bool:
        """Return whether the process has grown by more than the largest request since the start."""
        return process_budget.resident_bytes - self.resident_bytes > limits.LARGE_REQUEST_MAX_BYTES


class ReadTicket(_RefusableRead):
    """The place of one request from the start of its read until `release`."""

    __slots__ = ("_gate", "reader")

    def __init__(self, gate: ReceiveGate, reader: _Reader) -> None:
        super().__init__()
        self._gate = gate
        self.reader = reader

    async def read(self, context: Any, bytes_max: int | None) -> bytes:
        """Read the request. Raise OverloadedError, or an error of `receive_request`."""
        self.timeout = asyncio.timeout(incoming.RECEIVE_TIMEOUT_S)
        try:
            raw = await incoming.receive_request(context, bytes_max, self.timeout)
        except errors.DeadlineExceededError:
            if self.is_refused:
                raise call_memory.LARGE_REQUESTS.reject() from None
            raise
        finally:
            self.timeout = None
        if self.reader.may_be_large:
            self._gate._record_arrival(self, len(raw))
        return raw

    def release(self) -> None:
        self._gate._release(self)


class _Waiters:
    """The requests of one reader that wait for their places, in the order of their turns."""

    __slots__ = ("_count", "_flows")

    def __init__(self) -> None:
        self._flows: dict[Hashable, deque[asyncio.Future[ReadTicket]]] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def append(self, flow: Hashable, granted: asyncio.Future[ReadTicket]) -> None:
        self._flows.setdefault(flow, deque()).append(granted)
        self._count += 1

    def peek(self) -> asyncio.Future[ReadTicket]:
        return next(iter(self._flows.values()))[0]

    def pop(self) -> asyncio.Future[ReadTicket]:
        """Remove the next request. Unless that was cancelled, its flow moves to the end."""
        flow, queue = next(iter(self._flows.items()))
        granted = queue.popleft()
        self._count -= 1
        if not queue:
            del self._flows[flow]
        elif not granted.cancelled():
            self._flows[flow] = self._flows.pop(flow)
        return granted


class _Reader:
    """The requests of one caller that may, or that may not, carry large messages."""

    __slots__ = ("key", "may_be_large", "tickets", "waiters")

    def __init__(self, key: tuple[str, bool]) -> None:
        self.key = key
        self.may_be_large = key[1]
        self.tickets: dict[ReadTicket, None] = {}
        self.waiters = _Waiters()


class ReceiveGate:
    """The requests that one server is reading, or has yet to read."""

    def __init__(self) -> None:
        self._readers: dict[tuple[str, bool], _Reader] = {}
        self._waiting: dict[_Reader, None] = {}
        self._mail_tickets: dict[ReadTicket, None] = {}
        self._large: set[ReadTicket] = set()
        self._small_senders: set[tuple[str, bool]] = set()
        # These are the pending reads of client streams, by caller.
        self._upload_reads: dict[str, dict[_RefusableRead, None]] = {}
        self._first_reads: dict[str, dict[_RefusableRead, None]] = {}
        self._idle_reads: dict[str, dict[_RefusableRead, None]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._refusal_bytes = 0
        process_budget.observers.add(self)

    def try_enter(self, caller: str, *, may_be_large: bool) -> ReadTicket | None:
        """Return the place for a read, or None if the caller must wait."""
        key = caller, may_be_large
        reader = self._readers.get(key) or _Reader(key)
        if reader.waiters or not self._has_capacity(reader):
            return None
        self._readers[key] = reader
        return self._issue(reader)

    async def enter(self, caller: str, *, may_be_large: bool, flow: Hashable = None) -> ReadTicket:
        """Wait for the place for a read. The caller must limit the time.

        Raises OverloadedError if there is no memory for what gRPC buffers in the meantime.
        """
        if ticket := self.try_enter(caller, may_be_large=may_be_large):
            return ticket
        key = caller, may_be_large
        # Other requests are usually much smaller than their flow control window.
        with call_memory.WAITING.hold(call_memory.WAITING_BYTES if may_be_large else 0):
            reader = self._readers.setdefault(key, _Reader(key))
            granted: asyncio.Future[ReadTicket] = asyncio.Future()
            reader.waiters.append(flow, granted)
            self._waiting[reader] = None
            if self._timer is None:
                self._timer = asyncio.get_running_loop().call_later(RECHECK_S, self._recheck)
            try:
                return await granted
            except asyncio.CancelledError:
                if not granted.cancelled():
                    granted.result().release()
                raise

    def bind_stream(
        self, caller: str, context: Any, *, is_upload: bool
    ) -> Callable[[], Awaitable[Any]]:
        """Return a function that reads the next message of a stream, or raises OverloadedError."""
        if is_upload:
            return lambda: self._read_stream(self._upload_reads, caller, context)
        stages = chain([self._first_reads], repeat(self._idle_reads))
        return lambda: self._read_stream(next(stages), caller, context)

    async def _read_stream(
        self, by_caller: dict[str, dict[_RefusableRead, None]], caller: str, context: Any
    ) -> Any:
        reads = by_caller.setdefault(caller, {})
        read = _RefusableRead()
        reads[read] = None
        try:
            async with asyncio.timeout(None) as read.timeout:
                return await context.read()
        except TimeoutError:
            raise call_memory.LARGE_REQUESTS.reject() from None
        finally:
            del reads[read]
            if not reads:
                del by_caller[caller]

    def count_unread(self, caller: str) -> int:
        """Return how many requests of a caller are being read, or wait for that."""
        readers = (self._readers.get((caller, each)) for each in (False, True))
        return sum(len(each.tickets) + len(each.waiters) for each in readers if each is not None)

    def count_large(self) -> int:
        """Return how many large requests have arrived, and still keep their places."""
        return len(self._large)

    def on_measurement(self) -> None:
        """Refuse half of the pending reads if what has arrived fills the memory budget."""
        if not is_memory_short():
            self._refusal_bytes = 0
            return
        resident_bytes = process_budget.resident_bytes
        if resident_bytes < self._refusal_bytes:
            return
        tickets = (each.tickets for each in self._readers.values())
        refused = _choose_refused(chain(tickets, self._upload_reads.values()))
        streams = list(self._first_reads.values())
        if process_budget.headroom_bytes < limits.LARGE_REQUEST_MAX_BYTES:
            streams += self._idle_reads.values()
        # A stream that was opened again is not refused for the same growth a second time.
        refused += _choose_refused(filter(_RefusableRead.has_seen_growth, each) for each in streams)
        if refused:
            self._refusal_bytes = resident_bytes + REFUSAL_GROWTH_BYTES
        for read in refused:
            assert read.timeout is not None
            read.is_refused = True
            read.timeout.reschedule(0)

    def _has_capacity(self, reader: _Reader) -> bool:
        if reader.may_be_large and self._large and reader.key not in self._small_senders:
            own = sum(each.reader is reader for each in self._large)
            if own >= LARGE_WAITING_PER_CALLER_MAX or len(self._large) >= LARGE_WAITING_MAX:
                return False
        count = len(reader.tickets)
        if not count:
            return True
        count_max = MAIL_RECEIVES_MAX if reader.may_be_large else RECEIVES_MAX
        if count >= count_max and (
            count >= 2 * count_max or count - _count_slow(reader.tickets) >= count_max
        ):
            return False
        if not reader.may_be_large or process_budget.limit_bytes is None:
            return True
        unknown = len(self._mail_tickets) - _count_slow(self._mail_tickets)
        needed_bytes = (unknown + 1) * limits.LARGE_REQUEST_MAX_BYTES + call_memory.COPIES_BYTES
        return process_budget.reserved_bytes + needed_bytes <= process_budget.headroom_bytes

    def _issue(self, reader: _Reader) -> ReadTicket:
        ticket = ReadTicket(self, reader)
        reader.tickets[ticket] = None
        if reader.may_be_large:
            self._mail_tickets[ticket] = None
        return ticket

    def _record_arrival(self, ticket: ReadTicket, size_bytes: int) -> None:
        if size_bytes > incoming.REQUEST_MAX_BYTES:
            self._large.add(ticket)
            self._small_senders.discard(ticket.reader.key)
            return
        if len(self._small_senders) >= SMALL_SENDERS_MAX:
            self._small_senders.clear()
        self._small_senders.add(ticket.reader.key)

    def _release(self, ticket: ReadTicket) -> None:
        reader = ticket.reader
        del reader.tickets[ticket]
        self._mail_tickets.pop(ticket, None)
        self._large.discard(ticket)
        self._grant(reader)

    def _grant(self, reader: _Reader) -> None:
        waiters = reader.waiters
        while waiters and (waiters.peek().cancelled() or self._has_capacity(reader)):
            granted = waiters.pop()
            if not granted.cancelled():
                granted.set_result(self._issue(reader))
        if not waiters:
            self._waiting.pop(reader, None)
            if not reader.tickets:
                del self._readers[reader.key]

    def _recheck(self) -> None:
        """Start the reads that fit because others have become slow, or memory has become free."""
        self._timer = None
        for reader in list(self._waiting):
            self._grant(reader)
        if self._waiting:
            self._timer = asyncio.get_running_loop().call_later(RECHECK_S, self._recheck)


def is_memory_short() -> bool:
    """Return whether grpcio might have no memory for its copies of a request that is complete."""
    return process_budget.headroom_bytes < call_memory.COPIES_BYTES


def _choose_refused(by_caller: Iterable[Iterable[_RefusableRead]]) -> list[_RefusableRead]:
    """Return half of the pending reads, which are the latest of the callers that have most."""
    before_s = time.monotonic() - REFUSAL_AGE_MIN_S
    ranks: dict[_RefusableRead, tuple[int, float]] = {}
    for reads in by_caller:
        for rank, each in enumerate(reads):
            is_pending = each.timeout is not None and not each.timeout.expired()
            if is_pending and each.started_s < before_s:
                ranks[each] = rank, each.started_s
    # One request of the maximum size may always arrive, however small the budget is.
    if len(ranks) < 2 or not any(each.has_seen_growth() for each in ranks):
        return []
    return sorted(ranks, key=ranks.__getitem__)[-(len(ranks) // 2) :]


def _count_slow(tickets: Iterable[ReadTicket]) -> int:
    before_s = time.monotonic() - SLOW_S
    old = takewhile(lambda each: each.started_s < before_s, tickets)
    return sum(each.timeout is not None for each in old)
