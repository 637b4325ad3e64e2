"""Queries of message threads (RFC 8621 section 3)."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from itertools import islice
from typing import Any

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.queries import deleted_mailboxes, queries
from mailraft.node.mailstore.queries.filters import (
    MessagePredicate,
    ScanLimitError,
    SearchCandidate,
)

MESSAGES_MAX = 1_000  # Only this many of the newest messages of a thread are returned.
# The maximum number of thread members that one search page reads. Each thread counts once.
READ_MAX = 10_000
# Rows are read in chunks so that no iterator stays open while other rows are read.
_CHUNK_ROWS = 64


def list_members(
    view: View, account_id: str, thread: int, account_record: queries.KnownAccount = None
) -> list[record_pb2.MessageRecord]:
    """Return up to 1,000 of the newest messages of a thread, in order of received time.

    The list is empty if the thread does not exist.
    """
    prefix, cleared = queries.get_read_scope(view, account_id, account_record)
    messages = list(islice(_scan_newest_first(view, prefix, thread, cleared), MESSAGES_MAX))
    messages.sort(key=lambda each: (each.internal_time_ms, each.message))
    return messages


def _scan_newest_first(
    view: View, prefix: bytes, thread: int, cleared: deleted_mailboxes.ClearingMailboxes
) -> Iterator[record_pb2.MessageRecord]:
    """Yield all messages of a thread, the most recently stored message first."""
    start = keys.thread_member(prefix, thread)
    end = keys.prefix_end(start[:-8])
    while chunk := [key for key, _ in islice(view.scan(start, end, reverse=True), _CHUNK_ROWS)]:
        for stored in view.get_many(
            [keys.message_record(prefix, keys.parse_message_number(key)) for key in chunk]
        ):
            assert stored is not None, f"thread {thread} refers to a missing message"
            record = deleted_mailboxes.decode_visible_message(stored, cleared)
            if record is not None:
                yield record
        if len(chunk) < _CHUNK_ROWS:
            return
        end = chunk[-1]


class ThreadReader:
    """Reads complete threads for one search page, with a limit on the total work.

    Each thread counts towards the limit only once. `should_yield` returns whether the current time
    slice is used up, in which case the generators of this class yield.
    """

    def __init__(
        self, view: View, account_id: str, should_yield: Callable[[], bool] = lambda: False
    ) -> None:
        self._view, self.should_yield = view, should_yield
        self._prefix, self._cleared = queries.get_read_scope(view, account_id)
        self._keywords: dict[int, tuple[frozenset[str], frozenset[str]]] = {}
        self._counted: set[int] = set()
        self.messages_read = 0  # The number of messages read so far.
        self._missed = False  # A predicate needed the keywords of a thread that has not been read.
        self.members_max = READ_MAX  # The limit for a single thread.
        self.paused = False  # The reader has yielded at least once.

    def __contains__(self, thread: int) -> bool:
        return thread in self._counted

    def pause(self) -> Iterator[None]:
        """Yield once if the current time slice is used up, so that other requests can run."""
        if self.should_yield():
            self.paused = True
            yield

    def scan_members(self, thread: int) -> Iterator[record_pb2.MessageRecord]:
        """Yield the visible messages of a thread, the most recently stored message first.

        Raises ScanLimitError when the search page has read more than READ_MAX messages.
        """
        counts = thread not in self._counted
        self._counted.add(thread)
        members = _scan_newest_first(self._view, self._prefix, thread, self._cleared)
        for count, record in enumerate(members, 1):
            self.messages_read += counts
            if self.messages_read > READ_MAX or count > self.members_max:
                raise ScanLimitError("reading such long threads")
            yield record

    def get_keywords(self, thread: int) -> tuple[frozenset[str], frozenset[str]] | None:
        """Return the keywords that all messages of a thread have, and those that any has.

        Returns None if the thread has not been read yet; evaluate() then reads it.
        """
        cached = self._keywords.get(thread)
        self._missed |= cached is None
        return cached

    def evaluate(
        self, test: MessagePredicate, candidate: SearchCandidate
    ) -> Generator[None, None, bool | None]:
        """Evaluate a predicate on a message, reading its thread if the result depends on it.

        Raises ScanLimitError when the search page has read more than READ_MAX messages.
        """
        self._missed = False
        matches = test(candidate)
        if matches is not None or not self._missed:
            return matches
        thread = candidate.record.thread
        in_all: frozenset[str] | None = None
        in_any: set[str] = set()
        for record in self.scan_members(thread):
            own = frozenset(record.keywords)
            in_all = own if in_all is None else in_all & own
            in_any |= own
            yield from self.pause()
        self._keywords[thread] = (in_all or frozenset(), frozenset(in_any))
        return test(candidate)


class ThreadCollapser:
    """Reduces each thread to its first matching message in a search (RFC 8621 section 4.4.3).

    A match is listed if no other match of its thread sorts before it, so a page does not need to
    know the previous pages. `sort_key` must give the order of the search, with a unique key per
    message.
    """

    def __init__(
        self,
        threads: ThreadReader,
        mailbox: int,
        test: MessagePredicate,
        sort_key: Callable[[SearchCandidate], Any],
    ) -> None:
        self._threads, self._mailbox = threads, mailbox
        self._test, self._sort_key = test, sort_key
        # For each thread: the sort key of its first match, and the messages whose result depends on
        # their text.
        self._by_thread: dict[int, tuple[Any, list[tuple[Any, record_pb2.MessageRecord]]]] = {}

    def find_earlier_candidates(
        self, candidate: SearchCandidate
    ) -> Generator[None, None, list[record_pb2.MessageRecord] | None]:
        """Return the earlier messages of the candidate's thread that might also match.

        These are the messages that sort before the candidate and whose result depends on their
        text. Returns None if an earlier message is known to match. Raises ScanLimitError if too
        many thread members must be read.
        """
        thread = candidate.record.thread
        if thread not in self._by_thread:
            self._by_thread[thread] = yield from self._read(thread)
        first, unknown = self._by_thread[thread]
        key = self._sort_key(candidate)
        if first is not None and first < key:
            return None
        return [record for other, record in unknown if other < key]

    def _read(
        self, thread: int
    ) -> Generator[None, None, tuple[Any, list[tuple[Any, record_pb2.MessageRecord]]]]:
        first: Any = None
        unknown = []
        for record in self._threads.scan_members(thread):
            yield from self._threads.pause()
            if self._mailbox and all(m.mailbox != self._mailbox for m in record.memberships):
                continue
            candidate = SearchCandidate(record)
            matches = yield from self._threads.evaluate(self._test, candidate)
            if matches is False:
                continue
            key = self._sort_key(candidate)
            if matches is None:
                unknown.append((key, record))
            elif first is None or key < first:
                first = key
        unknown.sort(key=lambda each: each[0])
        return first, unknown
