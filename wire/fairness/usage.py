"""Records who uses a server and who is refused, for its metrics and its log."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import math
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

log = logging.getLogger(__name__)

RATE_WINDOW_S: Final = 1.0
CALLERS_MAX: Final = 256  # Each is a label of several metrics.
OTHER_CALLERS: Final = "other"
# What follows this character in a caller's name, such as an address, is not reported.
CONNECTION_SEPARATOR: Final = "\0"
REPORT_INTERVAL_S: Final = 10.0
REFUSED_ACCOUNTS_MAX: Final = 1_024

# The composition root sets this to the keyed hash that identifies an account in the logs.
name_account: Callable[[str], str] | None = None


class DecayingCount:
    """The recent rate of an event."""

    __slots__ = ("_count", "_updated_s")

    def __init__(self) -> None:
        self._count = 0.0
        self._updated_s = -math.inf

    def add(self, amount: float, now_s: float) -> None:
        self._count = self.measure_rate(now_s) * RATE_WINDOW_S + amount
        self._updated_s = now_s

    def measure_rate(self, now_s: float) -> float:
        """Return the events per second."""
        return self._count * math.exp((self._updated_s - now_s) / RATE_WINDOW_S) / RATE_WINDOW_S


@dataclass(slots=True)
class CallTotals:
    """The calls of one caller that are open, have ended or were refused, and their time."""

    name: str
    running: int = 0
    waiting: int = 0
    calls: int = 0
    refusals: int = 0
    wait_s: float = 0.0
    service_s: float = 0.0


class UsageLedger:
    """The totals of each caller. Metrics must not name accounts, so refused ones are logged."""

    def __init__(self) -> None:
        self.totals: dict[str, CallTotals] = {}
        self._unreported = Counter[tuple[str, str]]()
        self._report_s = -math.inf

    def find_totals(self, caller: str) -> CallTotals:
        name = caller.partition(CONNECTION_SEPARATOR)[0]
        if name not in self.totals and len(self.totals) >= CALLERS_MAX:
            name = OTHER_CALLERS
        totals = self.totals.get(name)
        if totals is None:
            totals = self.totals[name] = CallTotals(name)
        return totals

    def record_refusal(self, totals: CallTotals, account: str, now_s: float) -> None:
        """Count a refusal, and log those since the last report if a report is due."""
        totals.refusals += 1
        key = totals.name, account
        if key not in self._unreported and len(self._unreported) >= REFUSED_ACCOUNTS_MAX:
            key = totals.name, ""
        self._unreported[key] += 1
        if now_s >= self._report_s:
            self._report(now_s)

    def _report_due(self, due_s: float) -> None:
        """Log the refusals at the end of a burst, which no further refusal would report."""
        if self._unreported and due_s == self._report_s:
            self._report(due_s)

    def _report(self, now_s: float) -> None:
        self._report_s = now_s + REPORT_INTERVAL_S
        with suppress(RuntimeError):  # Without an event loop, the next refusal reports the rest.
            loop = asyncio.get_running_loop()
            # A new context keeps the timer from holding the current call.
            context = contextvars.Context()
            loop.call_later(REPORT_INTERVAL_S, self._report_due, self._report_s, context=context)
        [((caller, account), count)] = self._unreported.most_common(1)
        fields = {"refusals": self._unreported.total(), "caller": caller, "caller_refusals": count}
        if account and name_account is not None:
            fields["account"] = name_account(account)
        log.warning("calls are being refused because of overload", extra=fields)
        self._unreported.clear()


# All queues of a process report here, so that its metrics have one series for each caller.
process_usage: Final = UsageLedger()
