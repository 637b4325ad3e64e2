"""Runs the tests of each mutant until one of them fails.

Each test first runs once without any mutant. It is used only if it passes then, and only for the
mutants that it has reached. Both runs execute the same cases in a new fork, so the mutant is the
only difference between them.
"""

from __future__ import annotations

import enum
import os
import tempfile
from collections import defaultdict
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass

import pytest
from tools.impact import forks
from tools.impact.candidates import Candidates
from tools.impact.forks import Finish, Outcome, Task
from tools.mutation.operators import Mutant
from tools.mutation.ordering import order_tests
from tools.mutation.switches import Switches

BASELINE_TIMEOUT_S = 600
# A mutant hangs if a test takes this much longer with it, which even a busy machine does not cause.
TIMEOUT_FACTOR = 3
TIMEOUT_MARGIN_S = 10


class Verdict(enum.Enum):
    CAUGHT = "caught"
    SURVIVED = "survived"
    NOT_EXECUTED = "not executed"


@dataclass(frozen=True, slots=True)
class Result:
    """The verdict on a mutant, and the tests that it rests on."""

    mutant: Mutant
    verdict: Verdict
    evidence: str


@dataclass(frozen=True, slots=True)
class Baseline:
    """The run of a test without a mutant."""

    reached: frozenset[int]
    duration_s: float


class Trials:
    """The state that the mutants of one run share."""

    def __init__(
        self,
        mutants: Sequence[Mutant],
        switches: Switches,
        items: forks.Items,
        limit_s: float,
        estimate_duration_s: Callable[[str], float],
        report: Callable[[Result], None],
    ) -> None:
        self._mutants = mutants
        self._switches = switches
        self._items = items
        self._limit_s = limit_s
        self._estimate_duration_s = estimate_duration_s
        self._report = report
        self._baselines: dict[str, Baseline] = {}
        self._catchers: dict[str, list[str]] = defaultdict(list)
        # These tests do not pass without a mutant, for the given reasons.
        self.unusable: dict[str, str] = {}

    def run(self, candidates: Sequence[Candidates], jobs: int) -> None:
        """Judge each mutant with the candidates at its position."""
        plans = [self._judge(number, each) for number, each in enumerate(candidates)]
        forks.run_plans(plans, jobs)

    def _judge(self, number: int, candidates: Candidates) -> forks.Plan:
        mutant = self._mutants[number]
        costs_s = order_tests(candidates, self._estimate_duration_s)
        # A test that has caught one mutant of a function is likely to catch the next.
        tests = [*filter(costs_s.__contains__, self._catchers[mutant.key]), *costs_s]
        passed = []
        spent_s = 0.0
        untried = 0
        for test in dict.fromkeys(filter(self._items.__contains__, tests)):
            baseline = self._baselines.get(test)
            if baseline and number not in baseline.reached:
                continue
            # The only test of a branch must get its chance, even if it is listed last.
            if spent_s > self._limit_s and (passed or test not in candidates.known):
                untried += 1
                continue
            # Measured durations would make the verdict depend on the load of the machine.
            spent_s += costs_s[test]
            if baseline is None:
                baseline = yield from self._run_baseline(test)
            if number not in baseline.reached:
                continue
            timeout_s = TIMEOUT_MARGIN_S + TIMEOUT_FACTOR * baseline.duration_s
            outcome = yield self._create_task(test, number, timeout_s)
            if problem := _find_problem(outcome):
                self._catchers[mutant.key].append(test)
                self._report(Result(mutant, Verdict.CAUGHT, f"{test} {problem}"))
                return
            passed.append(test)
        verdict = Verdict.SURVIVED if passed else Verdict.NOT_EXECUTED
        self._report(Result(mutant, verdict, _describe_tests(passed, untried)))

    def _run_baseline(self, test: str) -> Generator[Task, Outcome, Baseline]:
        outcome = yield self._create_task(test, None, BASELINE_TIMEOUT_S)
        if problem := _find_problem(outcome):
            self.unusable[test] = problem
        reached = frozenset(() if test in self.unusable else outcome.value["reached"])
        self._baselines[test] = Baseline(reached, outcome.duration_s)
        return self._baselines[test]

    def _create_task(self, test: str, number: int | None, timeout_s: float) -> Task:
        items = self._items[test]

        def work(finish: Finish) -> None:
            # A mutant may write or delete by a relative path, which must not be in the repository.
            os.chdir(tempfile.gettempdir())
            self._switches.active = number
            self._switches.reached.clear()
            items[0].config.pluginmanager.register(_FirstFailure(finish))
            for index in range(len(items)):
                forks.run_item(items, index)
            finish({"failed": False, "reached": list(self._switches.reached)})

        return Task(work, timeout_s)


class _FirstFailure:
    """The pytest plugin that ends a fork before the teardown, in which a mutant often hangs."""

    def __init__(self, finish: Finish) -> None:
        self._finish = finish

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._finish({"failed": True})


def _find_problem(outcome: Outcome) -> str:
    return outcome.problem or ("failed" if outcome.value["failed"] else "")


def _describe_tests(passed: Sequence[str], untried: int) -> str:
    parts = [f"tests that passed: {len(passed)}, such as {passed[0]}"] if passed else []
    if untried:
        parts.append(f"tests that did not fit into LIMIT: {untried}")
    return "; ".join(parts)
