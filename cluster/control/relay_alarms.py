"""Raises the alarm for the gateways that have reported a problem with their SMTP relay.

A gateway repeats its report to the leader of the meta group, which keeps the reports in memory.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Final

from mailraft.v1 import admin_pb2
from mailraft.wire import errors
from mailraft.wire.caches import BudgetedTtlCache

RELAY_ALARM: Final = "relay-failing"
REPORT_INTERVAL_S: Final = 15.0
REPORT_LIFETIME_S: Final = 100.0
PROBLEM_MAX_CHARS: Final = 600
_REPORTERS_MAX: Final = 64
_NAMED_MAX: Final = 3


class RelayReports:
    """The latest problem of each gateway."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._problems: BudgetedTtlCache[str, str] = BudgetedTtlCache(
            "relay_reports",
            _REPORTERS_MAX,
            REPORT_LIFETIME_S,
            PROBLEM_MAX_CHARS,
            entries_min=_REPORTERS_MAX,
            now=now_s,
        )

    def record(self, reporter: str, problem: str) -> None:
        """Replace the report of a gateway. An empty problem has ended. Raises BadFieldError."""
        # The alarm is printed on terminals.
        if len(problem) > PROBLEM_MAX_CHARS or not problem.isprintable():
            raise errors.BadFieldError(
                f"problem must have at most {PROBLEM_MAX_CHARS} printable characters"
            )
        self._problems[reporter] = problem

    def iter_alarms(self) -> Iterator[admin_pb2.Alarm]:
        """Yield one alarm if any gateway has a problem."""
        problems = sorted(set(self._problems.values()) - {""})
        if not problems:
            return
        message = "; ".join(problems[:_NAMED_MAX])
        if others := problems[_NAMED_MAX:]:
            message += f"; {len(others)} more follow"
        severity = admin_pb2.ALARM_SEVERITY_WARNING
        yield admin_pb2.Alarm(id=RELAY_ALARM, severity=severity, message=message)
