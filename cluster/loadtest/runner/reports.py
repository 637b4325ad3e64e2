"""Records the history of a run, and writes the files of its report."""

from __future__ import annotations

import json
import logging
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from locust.html import get_html_report
from locust.runners import Runner
from locust.stats import update_stats_history

from mailraft.cluster.loadtest.result import LoadTestResult

log = logging.getLogger(__name__)

INTERVAL_S: Final = 3.0
_INTERVALS_PER_LOG_LINE: Final = 5


class LoadReporter:
    """Writes progress.json during the run, and result.json and report.html after it."""

    def __init__(self, runner: Runner, result: LoadTestResult, directory: Path) -> None:
        self._runner = runner
        self._result = result
        self._directory = directory
        self._interval_start_s = time.monotonic()
        directory.mkdir(parents=True, exist_ok=True)
        # If this run is killed, the result of an earlier one must not be mistaken for its own.
        for name in ("result.json", "report.html"):
            (directory / name).unlink(missing_ok=True)
        self._write_progress()

    def poll(self) -> None:
        # The time until somebody starts the load on the web page must not lower the rate.
        is_paused = self._runner.environment.web_ui is not None and not self._runner.user_count
        if is_paused or time.monotonic() - self._interval_start_s >= INTERVAL_S:
            self.end_interval()

    def end_interval(self) -> None:
        statistics = self._result.statistics
        interval_s = time.monotonic() - self._interval_start_s
        self._interval_start_s += interval_s
        if not statistics.end_interval(time.time(), interval_s, self._runner.user_count):
            return
        update_stats_history(self._runner)
        with suppress(OSError):  # A full disk is reported when the result is written.
            self._write_progress()
        if len(statistics.history) % _INTERVALS_PER_LOG_LINE == 0:
            latest = statistics.history[-1]
            log.info(
                "%5.0f s: %d requests, %d failed; now %.0f per second, p99 %g ms",
                statistics.duration_s,
                statistics.total.count,
                statistics.total.failed,
                latest["requests"] / interval_s,
                latest["p99_ms"],
            )

    def write_result(self) -> None:
        """Write the final files. A failure becomes a problem of the result."""
        locust = self._runner.environment
        count = self._result.statistics.total.count
        is_partial = locust.web_ui is not None and locust.stats.num_requests < count
        try:
            page = get_html_report(locust, show_download_link=False)
            self._write("report.html", self._result.annotate_report(page, is_partial=is_partial))
            self._write("result.json", json.dumps(self._result.to_json(), indent=1))
        except OSError as error:
            self._result.errors.append(f"cannot write to {self._directory}: {error.strerror}")

    def _write_progress(self) -> None:
        total = self._result.statistics.total
        self._write(
            "progress.json", json.dumps({"requests": total.count, "failures": total.failed})
        )

    def _write(self, name: str, text: str) -> None:
        temporary = self._directory / f".{name}.{self._result.plan.run_id}"
        temporary.write_text(text, "utf-8")
        temporary.replace(self._directory / name)
