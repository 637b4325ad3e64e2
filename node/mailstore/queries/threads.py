"""Reads of threads (RFC 8621 section 3)."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from itertools import islice
from typing import Any

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.queries import deleted_mailboxes, queries
from mailraft.node.mailstore.queries.filters import Candidate, Test, unsupported

MESSAGES_MAX = 1_000  # of one thread: the newest
# Of all threads that one search page asks for, each read once: about 200 ms.
READ_MAX = 10_000
_ROWS_AT_ONCE = 64  # no scan stays open while others are read


def members(view: View, account_id: str, thread: int) -> list[record_pb2.MessageRecord]:
    """The newest messages of a thread by received time, oldest first; none: no such thread."""
    prefix, cleared = queries.readable(view, account_id)
    found = list(islice(_newest(view, prefix, thread, cleared), MESSAGES_MAX))
    found.sort(key=lambda each: (each.internal_time_ms, each.message))
    return found


def _newest(
    view: View, prefix: bytes, thread: int, cleared: deleted_mailboxes.Cleared
) -> Iterator[record_pb2.MessageRecord]:
    """Every message of a thread, the last one stored first."""
    start = keys.thread_member(prefix, thread)
    end = keys.after(start[:-8])
    while chunk := [key for key, _ in islice(view.scan(start, end, reverse=True), _ROWS_AT_ONCE)]:
        for stored in view.get_many(
            [keys.message_record(prefix, keys.message_of(key)) for key in chunk]
        ):
            assert stored is not None, f"thread {thread} names a message that is not there"
            record = deleted_mailboxes.message(stored, cleared)
            if record is not None:
                yield record
        end = chunk[-1]


class Threads:
    """Reads whole threads for one search page, in bounded work: each counts once.

    over: whether this step of the page has taken its time. What reads threads pauses then.
    """

    def __init__(
        self, view: View, account_id: str, over: Callable[[], bool] = lambda: False
    ) -> None:
        self._view, self.over = view, over
        self._prefix, self._cleared = queries.readable(view, account_id)
        self._keywords: dict[int, tuple[frozenset[str], frozenset[str]]] = {}
        self._counted: set[int] = set()
        self.read = 0  # messages, so far
        self._missed = False  # keywords were asked for that were not read
        self.paused = False  # at least once

    def __contains__(self, thread: int) -> bool:
        return thread in self._counted

    def pause(self) -> Iterator[None]:
        """Lets others go on, if this step has taken its time."""
        if self.over():
            self.paused = True
            yield

    def records(self, thread: int) -> Iterator[record_pb2.MessageRecord]:
        """All messages of it, hidden ones aside, the last one stored first. Raises
        FILTER_UNSUPPORTED above READ_MAX messages in all.
        """
        counts = thread not in self._counted
        self._counted.add(thread)
        for record in _newest(self._view, self._prefix, thread, self._cleared):
            self.read += counts
            if self.read > READ_MAX:
                raise unsupported(f"a condition on threads of more than {READ_MAX} messages")
            yield record

    def keywords_of(self, thread: int) -> tuple[frozenset[str], frozenset[str]] | None:
        """What all messages of it have, and what some have; None: tested() is to read it first."""
        known = self._keywords.get(thread)
        self._missed |= known is None
        return known

    def tested(self, test: Test, candidate: Candidate) -> Generator[None, None, bool | None]:
        """What a test says of a message; its thread is read where it decides. Raises as records."""
        self._missed = False
        matches = test(candidate)
        if matches is not None or not self._missed:
            return matches
        thread = candidate.record.thread
        everywhere: frozenset[str] | None = None
        somewhere: set[str] = set()
        for record in self.records(thread):
            own = frozenset(record.keywords)
            everywhere = own if everywhere is None else everywhere & own
            somewhere |= own
            yield from self.pause()
        self._keywords[thread] = (everywhere or frozenset(), frozenset(somewhere))
        return test(candidate)


class Collapse:
    """Threads collapsed to their first match, for one search page (RFC 8621 section 4.4.3).

    A match shows if no other match of its thread comes before it in the order. So a page does not
    have to know those before it. key_of sorts as the search does, and is unique.
    """

    def __init__(
        self, threads: Threads, mailbox: int, test: Test, key_of: Callable[[Candidate], Any]
    ) -> None:
        self._threads, self._mailbox = threads, mailbox
        self._test, self._key_of = test, key_of
        # Of each thread: the key of the first match, and those before it of which nothing is known.
        self._known: dict[int, tuple[Any, list[tuple[Any, record_pb2.MessageRecord]]]] = {}

    def before(
        self, candidate: Candidate
    ) -> Generator[None, None, list[record_pb2.MessageRecord] | None]:
        """Those before this one that may match, in order, where only a text decides; None: one does
        match. Raises FILTER_UNSUPPORTED as Threads does.
        """
        thread = candidate.record.thread
        if thread not in self._known:
            self._known[thread] = yield from self._read(thread)
        first, unknown = self._known[thread]
        key = self._key_of(candidate)
        if first is not None and first < key:
            return None
        return [record for other, record in unknown if other < key]

    def _read(
        self, thread: int
    ) -> Generator[None, None, tuple[Any, list[tuple[Any, record_pb2.MessageRecord]]]]:
        first: Any = None
        unknown = []
        for record in self._threads.records(thread):
            yield from self._threads.pause()
            if self._mailbox and all(m.mailbox != self._mailbox for m in record.memberships):
                continue
            candidate = Candidate(record)
            matches = yield from self._threads.tested(self._test, candidate)
            if matches is False:
                continue
            key = self._key_of(candidate)
            if matches is None:
                unknown.append((key, record))
            elif first is None or key < first:
                first = key
        unknown.sort(key=lambda each: each[0])
        return first, unknown
