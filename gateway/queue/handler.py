"""The interface between the queue and the handler of one kind of entry."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from mailraft.accounts.queue.entries import QueueEntry
from mailraft.gateway.queue.claim import Claim


class TemporaryError(Exception):
    """The attempt has failed, and the entry is retried with exponential backoff."""


class ServiceDownError(TemporaryError):
    """The attempt has failed for a reason that affects all entries of its kind.

    The gateway slows its attempts down, and the delay of the entry stays short, so that the queue
    drains soon after the service is back.
    """


class ServiceAccessError(ServiceDownError):
    """TLS or the login has failed, or the service has blocked the gateway's account.

    Unlike an outage, this lasts until an operator corrects it.
    """


class PermanentError(Exception):
    """The attempt has failed, and no retry can succeed."""


@dataclass(frozen=True, slots=True)
class Completion:
    """The result of a successful attempt. `detail` is logged.

    If `run_again` is true, the entry is not removed, and is due again at once.
    `was_service_busy` means that the attempt had to wait for others to finish with the service.
    """

    detail: str
    run_again: bool = False
    was_service_busy: bool = False


class QueueHandler(Protocol):
    """The code that processes the entries of one kind."""

    def describe(self, entry: QueueEntry) -> str:
        """Return the `name=value` pairs that describe an entry in the log, without user names."""

    async def handle(self, claim: Claim) -> Completion:
        """Process a claimed entry, or raise TemporaryError or PermanentError.

        Any other exception counts as a temporary failure.
        """

    async def abandon(self, claim: Claim, reason: str) -> str:
        """Save what must not be lost of an entry that has failed permanently or is too old.

        Return the text for the log. The entry is removed afterwards, unless this method raises an
        exception, in which case the entry is retried.
        """


@dataclass(frozen=True, slots=True)
class QueuePolicy:
    """The limits and intervals for one kind of entry.

    `concurrency` limits the attempts in progress per gateway, each of which holds about one chunk
    of its payload in memory. A higher `concurrency_max` allows further attempts for small entries
    while there is a backlog. The default of `age_max_s` is Postfix's maximal_queue_lifetime.
    With `checks_store_clock`, a time has come only if the store's clock has reached it as well.
    """

    concurrency: int = 8
    concurrency_max: int = 0
    age_max_s: float = 5 * 86_400.0
    backoff_min_s: float = 10.0
    backoff_max_s: float = 3_600.0
    service_down_backoff_max_s: float = 60.0
    service_down_pause_s: float = 5.0
    poll_interval_s: float = 15.0
    claim_s: float = 60.0
    takeover_wait_s: float = 5.0
    attempt_timeout_s: float = 1_200.0
    checks_store_clock: bool = False
