"""Runs tests in forks of a process in which pytest has collected them.

A fork starts within milliseconds, with every module imported. Whatever a test does to its process,
such as hanging, crashing or leaving threads behind, cannot affect the next one.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Collection, Generator, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

import pytest
from tools.impact.inventory import name_test

POLL_S = 0.005
MEMORY_MAX_BYTES = 4 << 30

# This function ends the fork at once, and passes a value to the parent as JSON.
Finish = Callable[[Any], NoReturn]


@dataclass(frozen=True, slots=True)
class Task:
    """Work for one fork, which ends by calling its argument."""

    work: Callable[[Finish], None]
    timeout_s: float


@dataclass(frozen=True, slots=True)
class Outcome:
    """The value with which a fork has finished, or else the reason why it has not."""

    value: Any
    problem: str
    duration_s: float


# A plan chooses each task after it has received the outcome of the previous one.
Plan = Generator[Task, Outcome]
Items = dict[str, list[pytest.Item]]


class Fork:
    """A process group that runs one task, and has a temporary directory of its own."""

    def __init__(self, task: Task) -> None:
        self._timeout_s = task.timeout_s
        # The name is short, because tests create Unix sockets below it.
        self._directory = Path(tempfile.mkdtemp(prefix=""))
        self._result = self._directory / "result.json"
        self._started_s = time.monotonic()
        sys.stdout.flush()
        self._pid = os.fork()
        if not self._pid:
            self._run(task)
        # The child does the same, because either of them may run first.
        with suppress(ProcessLookupError, PermissionError):
            os.setpgid(self._pid, self._pid)

    def poll(self) -> Outcome | None:
        """Return the outcome if the task has ended or has exceeded a limit."""
        duration_s = time.monotonic() - self._started_s
        if os.waitid(os.P_PID, self._pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            try:
                return Outcome(json.loads(self._result.read_bytes()), "", duration_s)
            except FileNotFoundError, ValueError:
                return Outcome(None, "crashed", duration_s)
        if duration_s > self._timeout_s:
            return Outcome(None, "timed out", duration_s)
        if self._read_resident_bytes() > MEMORY_MAX_BYTES:
            return Outcome(None, "exhausted its memory", duration_s)
        return None

    def close(self) -> None:
        """Kill the fork and the processes that it has started, and remove its files."""
        with suppress(ProcessLookupError):
            os.killpg(self._pid, signal.SIGKILL)
        os.waitpid(self._pid, 0)
        shutil.rmtree(self._directory, ignore_errors=True)

    def _run(self, task: Task) -> NoReturn:
        try:
            os.setpgid(0, 0)
            nowhere = os.open(os.devnull, os.O_RDWR)
            for descriptor in (0, 1, 2):
                os.dup2(nowhere, descriptor)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            tempfile.tempdir = str(self._directory)
            os.environ["TMPDIR"] = tempfile.tempdir
            task.work(self._finish)
        except BaseException:  # noqa: BLE001  # Nothing may return into the parent's code.
            traceback.print_exc()
        finally:
            os._exit(1)

    def _finish(self, value: Any) -> NoReturn:
        self._result.write_text(json.dumps(value), "utf-8")
        os._exit(0)

    def _read_resident_bytes(self) -> int:
        pages = Path(f"/proc/{self._pid}/statm").read_text("ascii").split()[1]
        return int(pages) * os.sysconf("SC_PAGE_SIZE")


def run_plans(plans: Iterable[Plan], jobs: int) -> None:
    """Run the tasks of several plans at a time, until every plan has ended."""
    waiting = list(plans)[::-1]
    running: dict[Fork, Plan] = {}

    def advance(plan: Plan, outcome: Outcome | None) -> None:
        with suppress(StopIteration):
            running[Fork(plan.send(outcome))] = plan

    try:
        while waiting or running:
            while waiting and len(running) < jobs:
                advance(waiting.pop(), None)
            time.sleep(POLL_S)
            for fork in list(running):
                if outcome := fork.poll():
                    plan = running.pop(fork)
                    fork.close()
                    advance(plan, outcome)
    finally:
        for fork in running:
            fork.close()


def run_item(items: Sequence[pytest.Item], index: int) -> None:
    """Run one of the items, and keep the fixtures that the next one needs."""
    item = items[index]
    following = items[index + 1] if index + 1 < len(items) else None
    item.ihook.pytest_runtest_protocol(item=item, nextitem=following)


class _CollectedTests:
    """The pytest plugin that passes the collected tests to a function instead of running them."""

    def __init__(self, use: Callable[[Items], None]) -> None:
        self._use = use
        self.error: BaseException | None = None

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            return True
        items: Items = {}
        for item in session.items:
            items.setdefault(name_test(item.nodeid), []).append(item)
        try:
            self._use(items)
        except BaseException as error:  # noqa: BLE001  # It is raised again after pytest has ended.
            self.error = error
        return True


def collect_tests(files: Collection[str], use: Callable[[Items], None]) -> None:
    """Call a function with the cases of each test in some files.

    Raises ValueError if a file cannot be collected.
    """
    if not files:  # pytest would collect every test.
        use({})
        return
    os.environ["CI"] = "true"  # Hypothesis then uses fixed seeds, and stores no examples.
    # The tests of these tools must import them again, so that they are rewritten like other code.
    for name in [each for each in sys.modules if each.startswith("tools.")]:
        del sys.modules[name]
    plugin = _CollectedTests(use)
    options = ["-qq", "--capture=sys", "--tb=short", "-p", "no:cacheprovider"]
    status = pytest.main([*options, *sorted(files)], plugins=[plugin])
    if plugin.error:
        raise plugin.error
    if status not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        raise ValueError("pytest could not collect the tests")
