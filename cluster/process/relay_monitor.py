"""Reports the problem of a gateway with its SMTP relay, from which the cluster raises an alarm."""

from __future__ import annotations

import logging
import secrets
import socket
from collections.abc import Awaitable, Callable

from mailraft.cluster.control.relay_alarms import PROBLEM_MAX_CHARS, REPORT_INTERVAL_S
from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.wire import errors

log = logging.getLogger(__name__)


class RelayMonitor:
    """Repeats a report while the problem lasts, and sends an empty one when it has ended."""

    def __init__(
        self,
        describe_problem: Callable[[], str],
        send_report: Callable[[str, str], Awaitable[None]],
    ) -> None:
        self._describe_problem = describe_problem
        self._send_report = send_report
        self._reporter_id = secrets.token_hex(8)
        self._has_reported = False

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "relay alarm", self.run_round, interval_s=REPORT_INTERVAL_S, on_failure=OnFailure.RETRY
        )

    async def run_round(self) -> None:
        """Send the report that is due, if any."""
        problem = self._describe_problem()
        if not problem and not self._has_reported:
            return
        self._has_reported = bool(problem)  # If the empty report is lost, the last one expires.
        text = f"on {socket.gethostname()}, {problem}"[:PROBLEM_MAX_CHARS] if problem else ""
        printable = "".join(each if each.isprintable() else " " for each in text)
        try:
            await self._send_report(self._reporter_id, printable)
        except errors.MailraftError as error:
            # An outage has its own alarms, and a leader of an earlier release takes no reports.
            log.debug("cannot report the problem with the relay: %s", error)
