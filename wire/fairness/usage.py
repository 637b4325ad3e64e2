"""Records who uses a server and who is refused, for its metrics and its log."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import math
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final
from weakref import WeakValueDictionary

log = logging.getLogger(__name__)

RATE_WINDOW_S: Final = 1.0
CALLERS_MAX: Final = 256  # Each is a label of several metrics.
OTHER_CALLERS: Final = "other"
CALLER_IDLE_MAX_S: Final = 86_400.0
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


@dataclass(slots=True, weakref_slot=True)
class CallTotals:
    """The calls of one caller that are open, have ended or were refused, and their time."""

    name: str
    running: int = 0
    waiting: int = 0
    calls: int = 0
    refusals: int = 0
    wait_s: float = 0.0
    service_s: float = 0.0
    # The ledger notes here what it has last seen, so that a call need not read the clock.
    seen_count: int = 0
    seen_s: float = 0.0

    @property
    def has_changed(self) -> bool:
        return bool(self.running or self.waiting) or self.calls + self.refusals != self.seen_count


class UsageLedger:
    """The totals of each caller. Metrics must not name accounts, so refused ones are logged."""

    def __init__(self) -> None:
        self.totals: dict[str, CallTotals] = {}
        # A queue may keep the totals of an idle caller, and continue them when that returns.
        self._idle: WeakValueDictionary[str, CallTotals] = WeakValueDictionary()
        self._unreported = Counter[tuple[str, str]]()
        self._report_s = -math.inf

    def find_totals(self, caller: str) -> CallTotals:
        name = caller.partition(CONNECTION_SEPARATOR)[0]
        if totals := self.totals.get(name):
            return totals
        now_s = time.monotonic()
        self._retire_idle_callers(now_s)
        if len(self.totals) >= CALLERS_MAX and name not in self._idle:
            name = OTHER_CALLERS
        if name not in self.totals:
            self.totals[name] = self._idle.pop(name, CallTotals(name, seen_s=now_s))
        return self.totals[name]

    def list_totals(self) -> list[CallTotals]:
        """Return the totals of the callers that are not idle. Any thread may call this."""
        idle = filter(None, (each() for each in self._idle.valuerefs()))
        returned = {each.name: each for each in idle if each.has_changed}
        return list((returned | self.totals).values())

    def _retire_idle_callers(self, now_s: float) -> None:
        """Keep callers that are long gone from using up the labels of the metrics."""
        for totals in self.list_totals():
            if totals.has_changed:
                totals.seen_count = totals.calls + totals.refusals
                totals.seen_s = now_s
                self.totals[totals.name] = totals
                self._idle.pop(totals.name, None)
            elif now_s - totals.seen_s >= CALLER_IDLE_MAX_S:
                self._idle[totals.name] = self.totals.pop(totals.name)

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
