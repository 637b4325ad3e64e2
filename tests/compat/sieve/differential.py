"""Compares generated scripts with `sieve-test`: python -m tests.compat.sieve.differential."""

from __future__ import annotations

import argparse
import sys
import traceback
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

from tests.compat.sieve.differences import find_difference
from tests.compat.sieve.experiments import Mismatch
from tests.compat.sieve.generator import Case, Statement, generate_case
from tests.compat.sieve.interpreter import run_job
from tests.compat.sieve.reference import PROGRAM, UNAVAILABLE, Reference, open_reference
from tests.compat.sieve.samples import Sample, load_samples


@dataclass
class Report:
    """The totals of a comparison. `differences` counts the scripts with each known difference."""

    statuses: Counter[str] = field(default_factory=Counter)
    actions: int = 0
    identical: int = 0
    differences: Counter[str] = field(default_factory=Counter)
    examples: list[str] = field(default_factory=list)
    faults: list[str] = field(default_factory=list)


class Comparison:
    """Runs cases in both implementations, and classifies each mismatch."""

    def __init__(self, reference: Reference, samples: list[Sample]) -> None:
        self._reference, self._samples = reference, samples
        self.report = Report()

    def run_seed(self, seed: int) -> None:
        """Compare one case.

        A mismatch is reduced to the fewest commands that show it. If it is a known difference, the
        case runs again without those commands, so that the difference cannot hide a fault.
        """
        case = generate_case(seed, self._samples)
        pair = self._run(case)
        self.report.statuses[pair.mailraft.status] += 1
        self.report.actions += len(pair.mailraft.actions)
        self.report.identical += not pair.differs
        names = set()
        while pair.differs:
            smallest = self._reduce(pair)
            difference = find_difference(smallest, self._run)
            if difference is None:
                self.report.faults.append(f"seed {seed}, {smallest}")
                break
            names.add(difference.name)
            self.report.examples.append(f"{difference.name}: seed {seed}, {smallest}")
            if not smallest.case.statements:  # The message alone causes the difference.
                break
            case = _remove_last_cause(case, smallest.case)
            pair = self._run(case)
        self.report.differences.update(names)

    def _run(self, case: Case) -> Mismatch:
        job = case.to_job()
        return Mismatch(case, run_job(job), self._reference.run(job))

    def _reduce(self, mismatch: Mismatch) -> Mismatch:
        # Most mismatches come from one statement, which is found fastest by trying each alone.
        for statement in mismatch.case.statements:
            pair = self._run(replace(mismatch.case, statements=(statement,)))
            if pair.differs:
                mismatch = pair
                break
        while True:
            pairs = map(self._run, _simplify(mismatch.case))
            smaller = next((pair for pair in pairs if pair.differs), None)
            if smaller is None:
                return mismatch
            mismatch = smaller


def _simplify(case: Case) -> Iterator[Case]:
    """Yield the case without one statement, and with one statement replaced by a part of it."""
    for name in ("statements", "included"):
        statements: tuple[Statement, ...] = getattr(case, name)
        for index, statement in enumerate(statements):
            parts = [(part,) for part in statement.simpler]
            for middle in [(), *parts] if len(statements) > 1 or name == "included" else parts:
                yield replace(case, **{name: statements[:index] + middle + statements[index + 1 :]})


def _remove_last_cause(case: Case, smallest: Case) -> Case:
    """Return the case without the statement that ends its reduced form."""
    cause = (smallest.included or smallest.statements)[-1]
    return replace(
        case,
        statements=tuple(s for s in case.statements if cause != s and cause not in s.simpler),
        included=tuple(s for s in case.included if cause != s and cause not in s.simpler),
    )


def main() -> int:
    """Run the comparison. Return 0 without faults, 1 with faults, and 2 without `sieve-test`."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the seed of the first script")
    parser.add_argument("--count", type=int, default=200, help="the number of scripts")
    parser.add_argument("--seeds", type=int, nargs="+", help="run only the scripts of these seeds")
    parser.add_argument("--corpus", default="", help="directories of mail, separated by colons")
    parser.add_argument("--verbose", action="store_true", help="print each known difference")
    options = parser.parse_args()
    if PROGRAM is None:
        print(UNAVAILABLE, file=sys.stderr)
        return 2
    seeds = options.seeds or range(options.seed, options.seed + options.count)
    samples = load_samples(Path(name) for name in options.corpus.split(":") if name)
    with open_reference() as reference:
        comparison = Comparison(reference, samples)
        report = comparison.report
        for seed in seeds:
            known = len(report.faults)
            try:
                comparison.run_seed(seed)
            except Exception:  # noqa: BLE001 (One case must not end a long run.)
                report.faults.append(f"seed {seed}, {traceback.format_exc()}")
            for fault in report.faults[known:]:
                print(f"FAULT {fault}", flush=True)
    if options.verbose:
        print(*sorted(report.examples), sep="\n")
    for name, count in report.differences.most_common():
        print(f"known difference, in {count:,} scripts: {name}")
    print(
        f"{len(seeds):,} scripts from seed {min(seeds, default=0)} on {len(samples):,} messages: "
        f"{dict(report.statuses)}, {report.actions:,} actions\n"
        f"{report.identical:,} identical, {len(report.faults):,} faults"
    )
    return 1 if report.faults else 0


if __name__ == "__main__":
    sys.exit(main())
