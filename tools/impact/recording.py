"""Runs tests with probes, and updates the map with what they have executed.

Each file runs in a fork of its own, so that no cache hides a function from it. Its recording is
kept until the map is written, so an interrupted run resumes unless the tree has changed.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from tools.impact import changes, forks, probes
from tools.impact.execution_map import ExecutionMap, write_map
from tools.impact.inventory import get_file, name_test
from tools.impact.ranking import Recording, merge_recordings

RECORDINGS = Path("build/test-map")
FILE_TIMEOUT_S = 3_600
# The nightly models would double the duration of a recording, so they are entered without running.
NIGHTLY_DURATION_MS = 30_000


@dataclass(slots=True)
class Usage:
    """The time and the code of one test, or of a fixture that several tests share."""

    duration_s: float = 0.0
    executed: set[str] = field(default_factory=set)


class FileRecorder:
    """The pytest plugin that attributes time and code to the tests of one file."""

    def __init__(self) -> None:
        self._tests: dict[str, Usage] = defaultdict(Usage)
        self._fixtures: dict[str, Usage] = defaultdict(Usage)
        self._current = Usage()
        self._clocks = _read_clocks()
        self._failed: set[str] = set()

    def record(self, items: Sequence[pytest.Item]) -> dict[str, object]:
        """Run the cases, and return the recordings and the failed tests in a form for JSON."""
        fixtures = defaultdict(set)
        for index, item in enumerate(items):
            test = name_test(item.nodeid)
            fixtures[test].update(item.fixturenames)
            with self._attribute_to(self._tests[test]):
                forks.run_item(items, index)
        users = Counter(name for names in fixtures.values() for name in names)
        recordings = {}
        for test, usage in self._tests.items():
            for name in fixtures[test] & self._fixtures.keys():
                usage.duration_s += self._fixtures[name].duration_s / users[name]
                usage.executed |= self._fixtures[name].executed
            recordings[test] = [round(1000 * usage.duration_s), sorted(usage.executed)]
        return {"recordings": recordings, "failed": sorted(self._failed)}

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef):
        if fixturedef.scope == "function":
            return (yield)
        with self._attribute_to(self._fixtures[fixturedef.argname]):
            return (yield)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._failed.add(name_test(report.nodeid))

    @contextmanager
    def _attribute_to(self, usage: Usage) -> Iterator[None]:
        outer = self._switch_to(usage)
        try:
            yield
        finally:
            self._switch_to(outer)

    def _switch_to(self, usage: Usage) -> Usage:
        previous = self._current
        clocks = _read_clocks()
        previous.duration_s += max(
            now - then for now, then in zip(clocks, self._clocks, strict=True)
        )
        previous.executed |= probes.take_executed()
        self._current = usage
        self._clocks = clocks
        return previous


def record_tests(execution_map: ExecutionMap, tests: Sequence[str], jobs: int) -> list[str]:
    """Record the files of some tests, write the map, and return the failures.

    A test that fails is entered with the code that it has executed until then.
    """
    directory = RECORDINGS / _hash_tree()
    directory.mkdir(parents=True, exist_ok=True)
    paths = {file: directory / file.replace("/", "+") for file in map(get_file, tests)}
    missing = [file for file, path in paths.items() if not path.exists()]
    failures = []

    def record_file(file: str, items: forks.Items) -> forks.Plan:
        cases = [case for test, cases in items.items() if get_file(test) == file for case in cases]
        outcome = yield forks.Task(lambda finish: finish(_record_cases(cases)), FILE_TIMEOUT_S)
        print(f"{outcome.duration_s:6.1f} s  {file} {outcome.problem}".rstrip(), flush=True)
        if outcome.problem:
            failures.append(file)
        else:
            partial = paths[file].with_suffix(".partial")
            partial.write_text(json.dumps(outcome.value), "utf-8")
            partial.replace(paths[file])

    def record_files(items: forks.Items) -> None:
        forks.run_plans([record_file(file, items) for file in missing], jobs)

    probes.rewrite_imports(Path.cwd(), probes.add_probes, lambda _path: True)
    probes.note_opened_files(Path.cwd())
    forks.collect_tests(missing, record_files)
    results = [path for path in paths.values() if path.exists()]
    failures += _merge_results(execution_map, results)
    write_map(execution_map)
    shutil.rmtree(RECORDINGS)
    return failures


def _record_cases(cases: Sequence[pytest.Item]) -> dict[str, object]:
    recorder = FileRecorder()
    runnable = [each for each in cases if not each.get_closest_marker("nightly")]
    if runnable:
        runnable[0].config.pluginmanager.register(recorder)
    result = recorder.record(runnable)
    for each in cases:
        result["recordings"].setdefault(name_test(each.nodeid), [NIGHTLY_DURATION_MS, []])
    return result


def _merge_results(execution_map: ExecutionMap, paths: Sequence[Path]) -> list[str]:
    files = set(changes.list_files())
    recordings = {}
    failures = []
    for path in paths:
        result = json.loads(path.read_bytes())
        failures += result["failed"]
        for test, (duration_ms, executed) in result["recordings"].items():
            # Millions of entries repeat the same few strings.
            tracked = [sys.intern(each) for each in executed if get_file(each) in files]
            recordings[test] = Recording(duration_ms, tracked)
    merge_recordings(execution_map, recordings)
    return failures


def _read_clocks() -> tuple[float, float]:
    """Return the CPU time, and the time without the waits for a core.

    The larger of the two counts, so a test that sleeps costs its whole duration, and a busy machine
    hardly changes the result.
    """
    times = os.times()
    cpu_s = time.process_time() + times.children_user + times.children_system
    queued_ns = 0
    with suppress(FileNotFoundError):  # Not every kernel reports this.
        queued_ns = int(Path("/proc/thread-self/schedstat").read_text("ascii").split()[1])
    return cpu_s, time.monotonic() - queued_ns / 1e9


def _hash_tree() -> str:
    digest = hashlib.sha256(subprocess.check_output(["git", "rev-parse", "HEAD"]))
    for file in changes.read_changes("HEAD"):
        digest.update(f"{file.path}\0{file.text}\0".encode())
    return digest.hexdigest()[:12]
