"""Tracks the reads that wait for a read index to be applied, and the age of a replica's data.

A read index that was requested at time t covers everything committed before t (Raft thesis section
6.4). Once it is applied, the reads that arrived before t are linearizable. Until the next one, the
data is no older than the time elapsed since t. Only the node's own clock is used.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from mailraft.wire import errors

# The limit on outstanding ReadIndex requests. Reads that arrive beyond it share the next request.
IN_FLIGHT_MAX = 2


@dataclass(frozen=True, slots=True)
class _Question:
    asked_s: float
    readers: list[asyncio.Future[None]]


class ReadIndexes:
    """The ReadIndex requests of one replica and the reads that wait for them.

    The class only does bookkeeping. The replica must call `on_applied` as its applied index
    advances.
    """

    def __init__(self) -> None:
        # Everything committed before this time has been applied here.
        self.current_s = float("-inf")
        # The reads for which no index has been requested yet.
        self._readers: list[asyncio.Future[None]] = []
        self._asked: dict[int, _Question] = {}  # The requests without a result yet, by token.
        # The requests whose index is known but not yet applied.
        self._known: list[tuple[int, _Question]] = []

    @property
    def waiting(self) -> bool:
        """Whether any read is waiting for a ReadIndex request to be sent."""
        return bool(self._readers)

    @property
    def open(self) -> bool:
        return bool(self._readers or self._asked or self._known)

    def add(self) -> asyncio.Future[None]:
        """Return a future that completes once everything committed before now is applied here."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._readers.append(done)
        return done

    def ask(self, token: int, now_s: float) -> bool:
        """Start a ReadIndex request under `token` for all waiting reads, if one should be sent.

        Returns whether the caller must send the request.
        """
        self._readers = [done for done in self._readers if not done.done()]
        if not self._readers or len(self._asked) >= IN_FLIGHT_MAX:
            return False
        self._asked[token] = _Question(now_s, self._readers)
        self._readers = []
        return True

    def answered(self, token: int, index: int, applied_index: int) -> None:
        """Record the result of a ReadIndex request. Its reads proceed once `index` is applied."""
        question = self._asked.pop(token, None)
        if question is not None:  # Otherwise the replica stopped during this step.
            self._known.append((index, question))
        self.applied(applied_index)

    def refused(self, token: int, error: errors.MailraftError) -> None:
        """Fail the reads of a rejected ReadIndex request with `error`. Their callers may retry."""
        question = self._asked.pop(token, None)
        if question is not None:
            _fail(question.readers, error)

    def applied(self, applied_index: int) -> None:
        known, self._known = self._known, []
        for index, question in known:
            if index > applied_index:
                self._known.append((index, question))
                continue
            self.current_s = max(self.current_s, question.asked_s)
            for done in question.readers:
                if not done.done():
                    done.set_result(None)

    def stop(self, error: errors.MailraftError) -> None:
        """Fail all waiting reads with `error`."""
        questions = [*self._asked.values(), *(question for _, question in self._known)]
        for readers in (self._readers, *(question.readers for question in questions)):
            _fail(readers, error)
        self._readers, self._asked, self._known = [], {}, []


def _fail(readers: list[asyncio.Future[None]], error: errors.MailraftError) -> None:
    for done in readers:
        if not done.done():
            done.set_exception(error)
