"""Tells from the recent transactions of a gateway whether its relay needs the operator."""

from __future__ import annotations

import math
import time
from typing import Final

from mailraft.gateway.outgoing.results import AttemptResults
from mailraft.gateway.queue.attempt import remove_local_parts

# Deferred mail is retried every minute, so a lasting problem recurs within this time.
DEFERRAL_LIFETIME_S: Final = 180.0
# Failed mail is not retried, so only new mail can show that the relay works again.
FAILURES_LIFETIME_S: Final = 3_600.0
FAILURES_MIN: Final = 10


class RelayHealth:
    """Notices refused access, and a run of failed messages whose cause has an unknown wording."""

    def __init__(self) -> None:
        self._deferred_entry_id = ""
        self._deferral = ""
        self._deferral_s = -math.inf
        self._failures = 0
        self._failure = ""
        self._failure_s = -math.inf

    def observe_access_error(self, entry_id: str, reason: str) -> None:
        """Note that an entry was deferred because of TLS, the login or the relay's account."""
        self._deferred_entry_id = entry_id
        self._deferral = reason
        self._deferral_s = time.monotonic()

    def observe_results(self, entry_id: str, status: AttemptResults) -> None:
        """Note the replies with which the relay has answered for all recipients of an entry."""
        if any(each.is_positive for each in status.replies.values()):
            self._failures = 0
            # The relay may refuse only some senders, so other mail proves nothing about this one.
            if entry_id == self._deferred_entry_id:
                self._deferral_s = -math.inf
            return
        for address, reply in status.replies.items():
            if reply.is_permanent and address not in status.bad_addresses:
                self._failures += 1
                self._failure = reply.describe()
                self._failure_s = time.monotonic()
                return

    def describe_problem(self) -> str:
        """Return the current problem without the names of users, or an empty string."""
        now_s = time.monotonic()
        if now_s - self._deferral_s < DEFERRAL_LIFETIME_S:
            return remove_local_parts(f"mail is deferred: {self._deferral}")
        if self._failures >= FAILURES_MIN and now_s - self._failure_s < FAILURES_LIFETIME_S:
            problem = f"the last {self._failures} messages have failed: {self._failure}"
            return remove_local_parts(problem)
        return ""
