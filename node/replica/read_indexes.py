"""Tracks the reads that wait for a read index to be applied, and the age of a replica's data.

A read index that was requested at time t covers everything committed before t (Raft thesis section
6.4). Once it is applied, the reads that arrived before t are linearizable. Until the next one, the
data is no older than the time elapsed since t. Only the node's own clock is used.

An entry that the replica appended as the leader at time t proves the same age, once it is committed
in the same term and applied. A BOUNDED read that finds the state too old requests a read index,
which all waiting reads share. A read that finds the age above one second, or above half of its
bound, requests one in the background without waiting for it.
"""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass

from mailraft.wire import errors

# The limit on outstanding ReadIndex requests. Reads that arrive beyond it share the next request.
IN_FLIGHT_MAX = 2


@dataclass(frozen=True, slots=True)
class _ReadIndexRequest:
    requested_s: float
    readers: list[asyncio.Future[None]]


class ReadIndexes:
    """The ReadIndex requests of one replica and the reads that wait for them.

    The class only does bookkeeping. The replica must call `on_applied` as its applied index
    advances.
    """

    def __init__(self) -> None:
        # Everything committed before this time has been applied here.
        self.fresh_as_of_s = float("-inf")
        # The reads for which no index has been requested yet.
        self._readers: list[asyncio.Future[None]] = []
        self._requested: dict[
            int, _ReadIndexRequest
        ] = {}  # The requests without a result yet, by token.
        # The requests whose index is known but not yet applied.
        self._awaiting_apply: list[tuple[int, _ReadIndexRequest]] = []

    @property
    def has_unrequested(self) -> bool:
        """Whether any read is waiting for a ReadIndex request to be sent."""
        return bool(self._readers)

    @property
    def has_pending(self) -> bool:
        return bool(self._readers or self._requested or self._awaiting_apply)

    @property
    def behind_since_s(self) -> float:
        """The time of the oldest request whose index is not applied yet, or infinity."""
        times_s = (request.requested_s for _, request in self._awaiting_apply)
        return min(filter(math.isfinite, times_s), default=math.inf)

    def add(self) -> asyncio.Future[None]:
        """Return a future that completes once everything committed before now is applied here."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._readers.append(future)
        return future

    def add_with_index(self, index: int) -> asyncio.Future[None]:
        """Return a future that completes once `index`, which a lease has supplied, is applied."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if not self._awaiting_apply or self._awaiting_apply[-1][0] != index:
            # The age of the data stays as it is, so that other levels do not depend on leases.
            self._awaiting_apply.append((index, _ReadIndexRequest(-math.inf, [])))
        self._awaiting_apply[-1][1].readers.append(future)
        return future

    def start_request(self, token: int, now_s: float) -> bool:
        """Start a ReadIndex request under `token` for all waiting reads, if one should be sent.

        Returns whether the caller must send the request.
        """
        self._readers = [future for future in self._readers if not future.done()]
        if not self._readers or len(self._requested) >= IN_FLIGHT_MAX:
            return False
        self._requested[token] = _ReadIndexRequest(now_s, self._readers)
        self._readers = []
        return True

    def on_result(self, token: int, index: int, applied_index: int) -> None:
        """Record the result of a ReadIndex request. Its reads proceed once `index` is applied."""
        request = self._requested.pop(token, None)
        if request is not None:  # Otherwise the replica stopped during this step.
            self._awaiting_apply.append((index, request))
        self.on_applied(applied_index)

    def on_rejected(self, token: int, error: errors.MailraftError) -> None:
        """Fail the reads of a rejected ReadIndex request with `error`. Their callers may retry."""
        request = self._requested.pop(token, None)
        if request is not None:
            _fail(request.readers, error)

    def on_applied(self, applied_index: int) -> None:
        awaiting_apply, self._awaiting_apply = self._awaiting_apply, []
        for index, request in awaiting_apply:
            if index > applied_index:
                self._awaiting_apply.append((index, request))
                continue
            self.fresh_as_of_s = max(self.fresh_as_of_s, request.requested_s)
            for future in request.readers:
                if not future.done():
                    future.set_result(None)

    def stop(self, error: errors.MailraftError) -> None:
        """Fail all waiting reads with `error`."""
        requests = [*self._requested.values(), *(request for _, request in self._awaiting_apply)]
        for readers in (self._readers, *(request.readers for request in requests)):
            _fail(readers, error)
        self._readers, self._requested, self._awaiting_apply = [], {}, []


def _fail(readers: list[asyncio.Future[None]], error: errors.MailraftError) -> None:
    for future in readers:
        if not future.done():
            future.set_exception(error)
