"""Prints the results of a run, and stores them for the next one."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path

from tools.mutation.operators import Mutant
from tools.mutation.trials import Result, Verdict

RESULTS = Path("build/mutants.json")


class Report:
    """Prints each mutant that was not caught at once, because a run may be interrupted."""

    def __init__(self) -> None:
        self._results: list[Result] = []

    def add(self, result: Result) -> None:
        self._results.append(result)
        if result.verdict is Verdict.CAUGHT:
            return
        mutant = result.mutant
        title = f"{result.verdict.value}: {mutant.edit.operator} in {mutant.function}"
        print(f"\n{mutant.path}:{mutant.lines.start}: {title}")
        for line in [*mutant.diff.split("\n"), *filter(None, [result.evidence])]:
            print(f"    {line}", flush=True)

    def finish(self, unusable_tests: Mapping[str, str]) -> None:
        if not self._results:
            return
        print()
        for test, problem in sorted(unusable_tests.items()):
            print(f"{test} {problem} without a mutant, so it was not used.")
        counts = Counter(each.verdict for each in self._results)
        verdicts = ", ".join(f"{counts[each]} {each.value}" for each in Verdict)
        hangs = sum(each.evidence.endswith("timed out") for each in self._results)
        print(f"{len(self._results)} mutants: {verdicts}. {hangs} were caught by a timeout.")
        RESULTS.parent.mkdir(exist_ok=True)
        RESULTS.write_text(json.dumps(list(map(_to_record, self._results)), indent=1), "utf-8")
        print(f"{RESULTS} has all results. AGAIN=1 repeats the mutants that were not caught.")


def read_uncaught() -> list[dict[str, str]]:
    """Return the mutants that the previous run has not caught. Raises ValueError without one."""
    if not RESULTS.exists():
        raise ValueError("AGAIN needs an earlier run")
    records = json.loads(RESULTS.read_bytes())
    return [each for each in records if each["verdict"] != Verdict.CAUGHT.value]


def filter_recorded(
    mutants: Iterable[Mutant], records: Iterable[Mapping[str, str]]
) -> list[Mutant]:
    """Return the mutants that some records describe, even if their lines have moved."""
    wanted = {(each["path"], each["function"], each["diff"]) for each in records}
    return [each for each in mutants if (each.path, each.function, each.diff) in wanted]


def _to_record(result: Result) -> dict[str, object]:
    mutant = result.mutant
    return {
        "path": mutant.path,
        "line": mutant.lines.start,
        "function": mutant.function,
        "operator": mutant.edit.operator,
        "diff": mutant.diff,
        "verdict": result.verdict.value,
        "evidence": result.evidence,
    }
