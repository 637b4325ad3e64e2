"""Limits the number of recipients to which an account sends within an hour and within a day.

The counts are one document, which changes only on the condition of its etag. The limits therefore
hold with any number of gateways.

The API and JMAP are always limited. SMTP submission, Sieve and forwarding were unlimited up to
0.7.0, so only a limit that an administrator has set since then applies to them.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from dataclasses import asdict, dataclass
from typing import Final

from mailraft.accounts.conflicts import retry_on_conflict
from mailraft.client import AsyncClient, Consistency, PutDocument, errors
from mailraft.v1.cluster_pb2 import LevelPolicy
from mailraft.v1.document_pb2 import Document
from mailraft.wire import feature_levels, submissions
from mailraft.wire.limits import REQUEST_ID_WINDOW_MS
from mailraft.wire.submissions import LIMITS_DOCUMENT

USAGE_DOCUMENT: Final = submissions.USAGE_DOCUMENT
WINDOW_KEY: Final = "sending_window_ms"  # In an error, this names the limit that was exceeded.
_ADVICE: Final = ", or raise the limit with `mailraft account sending-limits`"
_MINUTE_MS: Final = 60_000
HOUR_MS: Final = 60 * _MINUTE_MS
DAY_MS: Final = 24 * HOUR_MS


@dataclass(frozen=True, slots=True)
class SendingLimits:
    """An account's own limits on recipients. None follows the cluster, and 0 forbids sending."""

    per_hour: int | None = None
    per_day: int | None = None
    for_all_mail: bool = False  # This is false in the limits that 0.7.0 has stored.

    @classmethod
    def decode(cls, document: Document | None) -> SendingLimits:
        """Return the limits in an account's document, which may be absent."""
        stored = json.loads(document.content) if document else {}
        return cls(stored.get("per_hour"), stored.get("per_day"), stored.get("for_all_mail", False))

    def change(self, changes: dict[str, int | None]) -> SendingLimits:
        """Return the limits after an administrator has set or removed some of them."""
        return SendingLimits(
            changes.get("per_hour", self.per_hour),
            changes.get("per_day", self.per_day),
            self.for_all_mail or any(each is not None for each in changes.values()),
        )

    def resolve_for_all_mail(self, policy: LevelPolicy) -> dict[int, int]:
        """Return those limits in effect that also apply to SMTP submission and to Sieve."""
        windows = (
            (HOUR_MS, self.per_hour, policy.send_recipients_per_hour),
            (DAY_MS, self.per_day, policy.send_recipients_per_day),
        )
        result = {}
        for window_ms, own_limit, cluster_limit in windows:
            if own_limit is not None and (self.for_all_mail or policy.send_limits_all_mail):
                result[window_ms] = own_limit
            elif cluster_limit and policy.send_limits_all_mail:
                result[window_ms] = cluster_limit
        return result

    def resolve(self, policy: LevelPolicy) -> dict[int, int]:
        """Return the limits that are in effect, by the length of their window."""
        per_hour = policy.send_recipients_per_hour or submissions.DEFAULT_RECIPIENTS_PER_HOUR
        per_day = policy.send_recipients_per_day or submissions.DEFAULT_RECIPIENTS_PER_DAY
        return {
            HOUR_MS: per_hour if self.per_hour is None else self.per_hour,
            DAY_MS: per_day if self.per_day is None else self.per_day,
        }


class SendingUsage:
    """The recipients of the last day, counted by the end of their minute or hour."""

    def __init__(self, document: Document | None, time_ms: int) -> None:
        self._etag = document.etag if document else None
        self._time_ms = time_ms
        self._counts: Counter[int] = Counter()
        stored = json.loads(document.content) if document else []
        for end_ms, count in stored:
            age_ms = time_ms - end_ms
            # A count from a clock that was far ahead must not block the account until that time.
            if abs(age_ms) < DAY_MS:
                self._counts[self._choose_end_ms(end_ms)] += count

    def count(self, window_ms: int) -> int:
        """Return the number of recipients within the last hour or day."""
        start_ms = self._time_ms - window_ms
        return sum(count for end_ms, count in self._counts.items() if end_ms > start_ms)

    def check(self, limits: dict[int, int], recipients: int, *, advice: str = _ADVICE) -> None:
        """Raise RateLimitedError, which ends with `advice`, or LimitReachedError if it is final."""
        for window_ms, limit in limits.items():
            if recipients > limit:
                raise errors.LimitReachedError(
                    f"{_describe(window_ms, limit)}, but the message has {recipients}",
                    metadata={"limit": "recipients", "max": str(limit), WINDOW_KEY: str(window_ms)},
                )
        wait_ms, window_ms = max(
            (self._compute_wait_ms(each, limit - recipients), each)
            for each, limit in limits.items()
        )
        if wait_ms:
            raise errors.RateLimitedError(
                f"{_describe(window_ms, limits[window_ms])}; retry in "
                f"{math.ceil(wait_ms / _MINUTE_MS)} min{advice}",
                retry_after_ms=wait_ms,
                metadata={WINDOW_KEY: str(window_ms)},
            )

    def build_put(self, recipients: int) -> PutDocument:
        """Return the change that counts further recipients, unless the counts have changed."""
        return self._build_change(_round_up(self._time_ms, _MINUTE_MS), recipients)

    def build_refund(self, recipients: int, counted_ms: int) -> PutDocument:
        """Return the change that subtracts recipients that were counted at an earlier time."""
        end_ms = self._choose_end_ms(_round_up(counted_ms, _MINUTE_MS))
        return self._build_change(end_ms, -recipients)

    def _choose_end_ms(self, end_ms: int) -> int:
        is_old = self._time_ms - end_ms > 2 * HOUR_MS
        return _round_up(end_ms, HOUR_MS if is_old else _MINUTE_MS)

    def _build_change(self, end_ms: int, recipients: int) -> PutDocument:
        counts = self._counts + Counter({end_ms: recipients})  # The sum omits negative counts.
        content = json.dumps(sorted(counts.items()), separators=(",", ":")).encode()
        return PutDocument(USAGE_DOCUMENT, content, if_etag=self._etag, if_absent=not self._etag)

    def _compute_wait_ms(self, window_ms: int, allowed: int) -> int:
        """Return how long it takes until a window has at most `allowed` recipients."""
        total = 0
        for end_ms in sorted(self._counts, reverse=True):
            total += self._counts[end_ms]
            if total > allowed:
                return max(end_ms + window_ms - self._time_ms, 0)
        return 0


def choose_counting_time_ms(usage: Document | None, clock_ms: int) -> int:
    """Return the time at which a gateway whose clock shows `clock_ms` checks and adds counts.

    With a clock that is behind, a gateway would discard the counts of the others, and its own would
    have expired for them. The store has dated the last write, so that time is a lower bound. If it
    is so far ahead that the store would reject this gateway's writes, that time was the wrong one.
    """
    written_ms = usage.modified_time_ms if usage else 0
    return written_ms if 0 < written_ms - clock_ms <= REQUEST_ID_WINDOW_MS else clock_ms


async def set_limits(client: AsyncClient, account_id: str, changes: dict[str, int | None]) -> None:
    """Change some members of an account's SendingLimits, and keep the others."""
    feature_levels.require(feature_levels.SUBMISSIONS, (await client.capabilities()).feature_level)

    async def attempt() -> None:
        found = await client.get_documents(
            account_id, [LIMITS_DOCUMENT], consistency=Consistency.LINEARIZABLE
        )
        document = found.get(LIMITS_DOCUMENT)
        content = json.dumps(asdict(SendingLimits.decode(document).change(changes))).encode()
        etag = document.etag if document else None
        change = PutDocument(LIMITS_DOCUMENT, content, if_etag=etag, if_absent=not etag)
        await client.write_documents(account_id, [change])

    await retry_on_conflict("the sending limit", attempt)


def _round_up(time_ms: int, step_ms: int) -> int:
    return -(-time_ms // step_ms) * step_ms


def _describe(window_ms: int, limit: int) -> str:
    unit = "hour" if window_ms == HOUR_MS else "day"
    return f"the account may send to {limit} recipients per {unit}"
