"""Mutate the changed lines or a sample of some files, and list the mutants that no test catches."""

from __future__ import annotations

import argparse
import os
import random
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tools.impact import changes, execution_map, forks, inventory
from tools.impact.candidates import CandidateFinder
from tools.mutation import ordering, report, sampling
from tools.mutation.operators import Mutant
from tools.mutation.signatures import Signatures
from tools.mutation.switches import Switches
from tools.mutation.trials import Trials
from tools.suites.catalog import read_catalog
from tools.suites.runner import interrupt_on_signals

# These defaults keep a run within about five minutes on two cores.
SAMPLE_SIZE = 100
LIMIT_S = 15


def choose_mutants(finder: CandidateFinder, options: argparse.Namespace) -> list[Mutant]:
    is_required = Signatures(finder.index).is_required
    if options.again:
        records = report.read_uncaught()
        paths = [each["path"] for each in records if Path(each["path"]).exists()]
        return report.filter_recorded(sampling.iter_mutants_in(paths, is_required), records)
    places = [*options.paths, *list_critical_code(options.critical)]
    if places and not options.since:
        mutants = list(sampling.iter_mutants_in(places, is_required))
    else:
        files = changes.read_changes(changes.find_base(options.since), places)
        mutants = list(sampling.iter_changed_mutants(files, is_required))
    if len(mutants) > options.sample:
        print(
            f"Drawing SAMPLE={options.sample} of {len(mutants)} mutants with SEED={options.seed}."
        )
    return sampling.draw_sample(mutants, options.sample, options.seed)


def list_critical_code(names: Sequence[str]) -> list[str]:
    areas = read_catalog().critical_code if names else {}
    for name in names:
        if name not in ("all", *areas):
            raise ValueError(f"CRITICAL must be all, or some of these: {' '.join(areas)}")
    return [path for name, paths in areas.items() if {name, "all"} & set(names) for path in paths]


def mutate(options: argparse.Namespace) -> None:
    if min(options.sample, options.jobs, options.limit) <= 0:
        raise ValueError("SAMPLE, JOBS and LIMIT must be positive")
    if options.again and (options.since or options.paths or options.critical):
        raise ValueError("AGAIN takes neither SINCE, PATHS nor CRITICAL")
    tests = inventory.list_tests()
    named_tests = inventory.filter_tests(tests, options.tests)
    finder = CandidateFinder(tests, execution_map.read_map(tests))
    mutants = choose_mutants(finder, options)
    if not mutants:
        print("There is nothing to mutate. Only the bodies of functions are mutated, and no tests.")
        return
    candidates = ordering.find_candidates(finder, mutants, named_tests)
    chosen = {test for each in candidates for test in [*each.known, *each.guessed]}
    print(f"Trying {len(mutants)} mutants with up to {len(chosen)} tests.", flush=True)
    if finder.unrecorded and not named_tests:
        print(f"The map lacks {len(finder.unrecorded)} tests. `make test-map` adds them.")
    switches = Switches(mutants)
    switches.install(Path.cwd())

    def run_trials(items: forks.Items) -> None:
        results = report.Report()
        trials = Trials(
            mutants, switches, items, options.limit, finder.estimate_duration_s, results.add
        )
        try:
            trials.run(candidates, options.jobs)
        finally:
            results.finish(trials.unusable)

    forks.collect_tests(set(map(inventory.get_file, chosen)), run_trials)


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="mutate", description=__doc__)
    parser.add_argument("--since")
    parser.add_argument("--critical", type=str.split, default=[])
    parser.add_argument("--again", action="store_true")
    parser.add_argument("--sample", type=int, default=SAMPLE_SIZE)
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    parser.add_argument("--tests", type=str.split, default=[])
    parser.add_argument("--limit", type=float, default=LIMIT_S)
    parser.add_argument("--jobs", type=int, default=len(os.sched_getaffinity(0)))
    parser.add_argument("paths", nargs="*")
    interrupt_on_signals()
    try:
        mutate(parser.parse_args(arguments))
    except (ValueError, SyntaxError, subprocess.CalledProcessError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
