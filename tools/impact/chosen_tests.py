"""Runs chosen tests with pytest, and observes which blocks of the changed files they execute.

This module is also the plugin that does so in pytest and in each of its workers. A list of node IDs
would not do, because one that no longer exists ends the whole run.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest
from tools.impact import probes
from tools.impact.inventory import get_file, name_test

OPTION = "--chosen-tests"
CHOICE = "choice.json"


@dataclass(frozen=True, slots=True)
class Run:
    """The exit status of pytest, the executed blocks, and the tests that missed the deadline."""

    status: int
    executed: set[str]
    unstarted: list[str]


def run_tests(
    tests: Sequence[str], observed_paths: Sequence[str], timeout_s: float, options: Sequence[str]
) -> Run:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        choice = {"tests": tests, "observed_paths": observed_paths, "timeout_s": timeout_s}
        (directory / CHOICE).write_text(json.dumps(choice), "utf-8")
        command = [sys.executable, "-m", "pytest", "-p", __name__, f"{OPTION}={directory}"]
        status = _run_pytest([*command, *options, *sorted(set(map(get_file, tests)))])
        results = [json.loads(each.read_bytes()) for each in directory.glob("*.result")]
    executed = {block for each in results for block in each["executed"]}
    unstarted = {test for each in results for test in each["unstarted"]}
    return Run(status, executed, sorted(unstarted))


def _run_pytest(command: Sequence[str]) -> int:
    # In its own process group, pytest is interrupted exactly once, so it can stop its servers.
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, process_group=0) as process:
        try:
            return process.wait()
        except KeyboardInterrupt:
            os.killpg(process.pid, signal.SIGINT)
            process.wait()
            raise


class ChosenTests:
    """Deselects the other tests, and writes the result of its process."""

    def __init__(self, directory: Path, tests: Sequence[str], timeout_s: float) -> None:
        self._result = directory / f"{os.getpid()}.result"
        self._tests = set(tests)
        self._timeout_s = timeout_s
        self._deadline_s: float | None = None
        self._unstarted: list[str] = []

    def pytest_collection_modifyitems(
        self, config: pytest.Config, items: list[pytest.Item]
    ) -> None:
        deselected = [each for each in items if name_test(each.nodeid) not in self._tests]
        config.hook.pytest_deselected(items=deselected)
        items[:] = [each for each in items if name_test(each.nodeid) in self._tests]

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> bool | None:
        # A test may have left time.monotonic patched for the rest of its module.
        now_s = time.clock_gettime(time.CLOCK_MONOTONIC)
        if self._deadline_s is None:
            self._deadline_s = now_s + self._timeout_s
        if now_s <= self._deadline_s:
            return None
        self._unstarted.append(name_test(item.nodeid))
        return True

    def pytest_sessionfinish(self) -> None:
        result = {"executed": list(probes.take_executed()), "unstarted": self._unstarted}
        self._result.write_text(json.dumps(result), "utf-8")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(OPTION, type=Path, help="the directory of the choice and of the results")


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Install the probes before a conftest.py imports the product."""
    directory = early_config.known_args_namespace.chosen_tests
    choice = json.loads((directory / CHOICE).read_bytes())
    is_observed = set(choice["observed_paths"]).__contains__
    probes.rewrite_imports(early_config.rootpath, probes.add_probes, is_observed)
    early_config.pluginmanager.register(
        ChosenTests(directory, choice["tests"], choice["timeout_s"])
    )
