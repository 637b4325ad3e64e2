"""Run the tests that execute the changed code, or record what the tests execute."""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace

import pytest
from tools.impact import changes, chosen_tests, gaps, inventory, recording, selection
from tools.impact.candidates import CandidateFinder
from tools.impact.changes import ChangedFile
from tools.impact.execution_map import MAP, read_map
from tools.impact.selection import Change
from tools.suites.runner import interrupt_on_signals

# Two workers need about a minute and a half for this much test time.
LIMIT_S = 150
CI_LIMIT_S = 300
# Workers take longer to start than they save below this much test time.
PARALLEL_MIN_S = 10
# The estimates may be wrong, so no test starts after this multiple of the limit.
DEADLINE_FACTOR = 2
# CI keeps no state, so it cannot know which commits are new. It takes so many of the latest that
# they contain a large submission, and gives these weights to the changes of the latest few.
WEIGHTS_BY_COMMITS = {3: 4.0, 30: 2.0, 150: 1.0}


def run_changed_tests(options: argparse.Namespace) -> int:
    finder = _create_finder()
    if options.paths and not options.since:
        files = changes.read_whole_files(options.paths)
    else:
        files = changes.read_changes(changes.find_base(options.since), options.paths)
    found = list(selection.find_changes(finder, files))
    chosen = selection.select_tests(found, finder.estimate_duration_s, options.limit)
    observed = list(filter(gaps.is_observable, files))
    run = _run_selection(found, chosen, observed, options)
    notes = [
        *gaps.describe_limits(found, chosen, run.unstarted),
        *gaps.describe_unknown(found, run.executed),
        *gaps.describe_unexecuted(observed if chosen.tests else [], run.executed),
    ]
    gaps.print_notes(notes)
    if finder.unrecorded:
        print(f"\nThe map lacks {len(finder.unrecorded)} tests. `make test-map` adds them.")
    return run.status


def run_slow_tests_of_recent_changes(options: argparse.Namespace) -> int:
    """Run those tests of the latest commits that the other suites of CI leave out."""
    finder = _create_finder()

    def is_omitted_by_ci(test: str) -> bool:
        if test.startswith(inventory.ACCESS_CONTROL) or finder.is_marked(test, "every_commit"):
            return False
        return finder.is_marked(test, "slow")

    if options.since:
        weights = {changes.find_base(options.since): 1.0}
    else:
        weights = {}
        for commits, weight in WEIGHTS_BY_COMMITS.items():
            weights.setdefault(changes.find_ancestor(commits), weight)
    found: dict[str, Change] = {}
    for base, weight in weights.items():
        for change in selection.find_changes(finder, changes.read_changes(base)):
            found.setdefault(change.name, replace(change, weight=weight))
    recent = list(found.values())
    chosen = selection.select_tests(
        recent, finder.estimate_duration_s, options.limit, is_omitted_by_ci
    )
    run = _run_selection(recent, chosen, [], options)
    omitted = len(chosen.omitted) + len(run.unstarted)
    started = len(chosen.tests) - len(run.unstarted)
    print(f"{started} slow tests of the recent changes ran, and {omitted} did not fit into LIMIT.")
    return run.status


def update_map(options: argparse.Namespace) -> int:
    tests = inventory.list_tests()
    execution_map = read_map(tests)
    chosen = inventory.filter_tests(tests, options.paths)
    if not options.paths:
        finder = CandidateFinder(tests, execution_map)
        chosen = [*finder.unrecorded, *selection.list_edited_tests(finder)]
    failures = recording.record_tests(execution_map, chosen, options.workers)
    for each in failures:
        print(f"{each} failed, so its recording is incomplete.")
    print(f"{MAP} has {len(execution_map.durations_ms)} of {len(tests)} tests.")
    return 1 if failures else 0


def _create_finder() -> CandidateFinder:
    tests = inventory.list_tests()
    return CandidateFinder(tests, read_map(tests))


def _run_selection(
    found: Sequence[Change],
    chosen: selection.Selection,
    observed: Sequence[ChangedFile],
    options: argparse.Namespace,
) -> chosen_tests.Run:
    if not chosen.tests:
        reason = f"none is known for the {len(found)} changes" if found else "no code has changed"
        print(f"NO TEST WAS RUN, because {reason}.")
        return chosen_tests.Run(pytest.ExitCode.OK, set(), [])
    summary = f"{len(chosen.tests)} tests for {len(found)} changes"
    print(f"Running {summary}, about {chosen.duration_s:.0f} s of test time.", flush=True)
    arguments = ["--quiet"]
    if options.workers > 1 and chosen.duration_s > PARALLEL_MIN_S:
        arguments += [f"--numprocesses={options.workers}", "--dist=worksteal"]
    paths = [each.path for each in observed]
    return chosen_tests.run_tests(chosen.tests, paths, DEADLINE_FACTOR * options.limit, arguments)


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="impact", description=__doc__)
    commands = parser.add_subparsers(required=True)
    changed = commands.add_parser("changed")
    changed.set_defaults(command=run_changed_tests)
    recent = commands.add_parser("recent")
    recent.set_defaults(command=run_slow_tests_of_recent_changes)
    record = commands.add_parser("record")
    record.set_defaults(command=update_map, limit=LIMIT_S)
    for each, limit_s in ((changed, LIMIT_S), (recent, CI_LIMIT_S)):
        each.add_argument("--since")
        each.add_argument("--limit", type=float, default=limit_s)
    for each in (changed, record):
        each.add_argument("paths", nargs="*")
    for each in (changed, recent, record):
        each.add_argument("--workers", type=int, default=1)
    options = parser.parse_args(arguments)
    interrupt_on_signals()
    try:
        if options.workers < 1 or options.limit <= 0:
            raise ValueError("WORKERS and LIMIT must be positive")
        return int(options.command(options))
    except (ValueError, SyntaxError, subprocess.CalledProcessError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
