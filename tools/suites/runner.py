"""Runs suites on one commit, several at a time.

Most suites of real processes spend much of their time waiting for timeouts, so they run beside each
other, and beside one suite whose workers compute.

The results and the logs are kept in build/test-LEVEL/COMMIT. The release level is resumable: a
suite that has passed there is not run again.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tools.suites.catalog import Target

POLL_S = 0.2
# A suite that hangs must not keep the level from ending. Beside other suites on two slow cores,
# those with hosts and virtual machines need more than 90 minutes.
TIME_LIMIT_S = 3 * 60 * 60
# After an interruption, a suite has this long to stop its servers.
STOP_LIMIT_S = 30
# CI keeps only its output, so that must suffice to explain a failure.
FAILURE_TAIL_LINES = 400
# A parallel suite has this many workers, and counts as this many jobs.
PARALLEL_JOBS = 2


class TreeChangedError(Exception):
    """The checkout has changed during the run, so the results would mix different code."""


@dataclass(slots=True)
class RunningSuite:
    target: Target
    process: subprocess.Popen[bytes]
    started_s: float
    interrupted_s: float | None = None

    def stop(self) -> None:
        """Interrupt the suite. A later call kills it, if it has not ended in time."""
        signal_number = None
        if self.interrupted_s is None:
            self.interrupted_s = time.monotonic()
            signal_number = signal.SIGINT
        elif time.monotonic() - self.interrupted_s > STOP_LIMIT_S:
            signal_number = signal.SIGKILL
        if signal_number:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal_number)


class SuiteRun:
    """One attempt to pass some suites on the current commit."""

    def __init__(self, targets: Sequence[Target], jobs: int, level: str = "release") -> None:
        self._targets = targets
        self._jobs = jobs
        self._tree = _describe_tree()
        self._is_resumable = level == "release"
        self._directory = Path(f"build/test-{level}") / self._tree
        self._running: list[RunningSuite] = []

    def run(self) -> bool:
        """Return whether every suite has passed. Raises TreeChangedError."""
        is_modified = self._tree.endswith("-dirty")
        if is_modified and self._is_resumable:
            print("The tree is modified, so no earlier result counts.")
        if is_modified or not self._is_resumable:
            for result in self._directory.glob("*.result"):
                result.unlink()
        self._directory.mkdir(parents=True, exist_ok=True)
        waiting = [each for each in self._targets if not self._has_passed(each)]
        waiting.sort(key=lambda each: (not each.parallel, -each.minutes))
        started_s = time.monotonic()
        try:
            _build_shared_files(waiting)
            while waiting or self._running:
                self._start_suites(waiting)
                time.sleep(POLL_S)
                self._collect_results()
        finally:
            self._stop_suites()
            self._print_summary(time.monotonic() - started_s)
        return all(map(self._has_passed, self._targets))

    def _start_suites(self, waiting: list[Target]) -> None:
        for target in list(waiting):
            if self._can_start(target):
                waiting.remove(target)
                self._running.append(self._start(target))

    def _can_start(self, target: Target) -> bool:
        if not self._running:
            return True
        targets = [target, *(each.target for each in self._running)]
        if sum(each.parallel for each in targets) > 1:
            return False
        return sum(PARALLEL_JOBS if each.parallel else 1 for each in targets) <= self._jobs

    def _start(self, target: Target) -> RunningSuite:
        log = self._directory / f"{target.name}.log"
        # A failure that does not recur must still be explained, so its log is kept.
        if log.exists():
            with log.with_suffix(".earlier.log").open("ab") as earlier:
                earlier.write(log.read_bytes())
        # The suites themselves fill the cores, and further workers would only cause timeouts.
        workers = ["WORKERS=1"] if self._jobs > 1 and not target.parallel else []
        words = ["make", target.name, *target.variables.split(), *workers]
        print(f"==> {' '.join(words)} (log: {log})", flush=True)
        built = [f"--assume-old={each}" for each in target.builds]
        with log.open("wb") as output:
            process = subprocess.Popen(
                [*words, *built],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        return RunningSuite(target, process, time.monotonic())

    def _collect_results(self) -> None:
        for suite in list(self._running):
            # The CPU time of a child and its descendants is added when the child is reaped.
            earlier_cpu_s = _read_children_cpu_s()
            if suite.process.poll() is not None:
                self._running.remove(suite)
                self._record(suite, _read_children_cpu_s() - earlier_cpu_s)
            elif time.monotonic() - suite.started_s > TIME_LIMIT_S:
                suite.stop()

    def _record(self, suite: RunningSuite, cpu_s: float) -> None:
        name = suite.target.name
        if _describe_tree() != self._tree:
            raise TreeChangedError(f"the tree changed while {name} was running")
        has_passed = suite.process.returncode == 0 and suite.interrupted_s is None
        log = (self._directory / f"{name}.log").read_text("utf-8", "replace")
        tail_lines = 1 if has_passed else FAILURE_TAIL_LINES
        print("\n".join(log.splitlines()[-tail_lines:]))
        if suite.interrupted_s is not None:
            print(f"{name} was stopped after {TIME_LIMIT_S / 60:.0f} minutes.")
        duration_s = time.monotonic() - suite.started_s
        verdict = "passed" if has_passed else "FAILED"
        title = f"{name} {suite.target.variables}".strip()
        line = f"{duration_s:6.0f} s  {verdict}  {title} (CPU: {cpu_s:.0f} s)"
        print(line, flush=True)
        (self._directory / f"{name}.result").write_text(line + "\n", "utf-8")

    def _stop_suites(self) -> None:
        while running := [each for each in self._running if each.process.poll() is None]:
            for suite in running:
                suite.stop()
            time.sleep(POLL_S)

    def _read_result(self, target: Target) -> str:
        try:
            return (self._directory / f"{target.name}.result").read_text("utf-8").rstrip()
        except FileNotFoundError:
            return f"{'not run':>16}  {target.name}"

    def _has_passed(self, target: Target) -> bool:
        return " passed " in self._read_result(target)

    def _print_summary(self, duration_s: float) -> None:
        passed = sum(map(self._has_passed, self._targets))
        lines = [self._read_result(each) for each in self._targets]
        lines.append(f"{passed} of {len(lines)} have passed. This run took {duration_s:.0f} s.")
        summary = "\n".join(lines) + "\n"
        (self._directory / "summary.txt").write_text(summary, "utf-8")
        print(f"==> the results and logs are in {self._directory}")
        print(summary, end="")


def interrupt_on_signals() -> None:
    # The tests have process groups of their own, so they would outlive a runner that is terminated.
    for each in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(each, signal.default_int_handler)


def _build_shared_files(targets: Sequence[Target]) -> None:
    """Make the prerequisites first, because two suites must not make the same one at once."""
    if builds := sorted({each for target in targets for each in target.builds}):
        subprocess.run(["make", *builds], check=True)


def _read_children_cpu_s() -> float:
    times = os.times()
    return times.children_user + times.children_system


def _describe_tree() -> str:
    commit = subprocess.check_output(["git", "rev-parse", "--short=12", "HEAD"], text=True).strip()
    changes = subprocess.check_output(["git", "status", "--porcelain"])
    return f"{commit}-dirty" if changes else commit
