"""List the test suites, choose among them, generate their make targets, or run a level."""

from __future__ import annotations

import argparse
import os
import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tools.suites import advice, makefile, repeat, slices
from tools.suites.catalog import Catalog, Target, read_catalog
from tools.suites.runner import SuiteRun, TreeChangedError, interrupt_on_signals

JOBS_PER_CORE = 2


def list_suites(catalog: Catalog, _options: argparse.Namespace) -> int:
    print("\n".join(advice.format_suites(catalog)))
    return 0


def give_advice(catalog: Catalog, options: argparse.Namespace) -> int:
    for path in options.paths:
        if not Path(path).exists():
            raise ValueError(f"{path} does not exist")
    paths = [os.path.relpath(each) for each in options.paths]
    paths = paths or advice.list_changed_paths(options.since)
    if not paths:
        print("# No file has changed. Set SINCE=revision or PATHS=directory.")
        return 0
    print("\n".join(advice.format_advice(catalog, paths, _format_scope(options))))
    return 0


def repeat_changed_tests(_catalog: Catalog, options: argparse.Namespace) -> int:
    if options.rounds < 1:
        raise ValueError("ROUNDS must be at least 1")
    node_ids = options.paths or repeat.list_changed_tests(options.since)
    if not node_ids:
        raise ValueError("no test has changed; set SINCE=revision or PATHS=test files")
    interrupt_on_signals()
    return repeat.repeat_tests(node_ids, options.rounds)


def generate_targets(catalog: Catalog, options: argparse.Namespace) -> int:
    text = makefile.render_makefile(catalog)
    if not options.check:
        makefile.TARGETS.write_text(text, "utf-8")
    elif makefile.TARGETS.read_text("utf-8") != text:
        raise ValueError(f"{makefile.TARGETS} is outdated; run `make generate`")
    return 0


def run_release_level(catalog: Catalog, options: argparse.Namespace) -> int:
    targets = catalog.targets
    if unknown := set(options.names) - {each.name for each in targets}:
        raise ValueError(f"no suite without variants, and no variant, is named {min(unknown)}")
    if options.names:
        targets = [each for each in targets if each.name in options.names]
    # A suite whose tests lack a program must not be recorded as passed.
    os.environ["FORBID_SKIPPED_TESTS"] = "1"
    return _run_suites(targets, options)


def run_commit_level(catalog: Catalog, options: argparse.Namespace) -> int:
    targets = []
    if options.level != "slice":
        targets += [each for each in catalog.targets if each.level == "commit"]
    if options.level == "ci":
        targets = slices.reduce_slow_units(targets, options.seed)
    if options.level != "commit":
        targets += _choose_slices(catalog, options)
    return _run_suites(targets, options)


def list_packages(catalog: Catalog, options: argparse.Namespace) -> int:
    targets = _choose_slices(catalog, options)
    print(*sorted({name for each in targets for name in each.packages.split()}))
    return 0


def _format_scope(options: argparse.Namespace) -> str:
    """Return the variable that tells the other commands what has changed."""
    if options.paths:
        return f"PATHS={shlex.quote(' '.join(options.paths))}"
    return f"SINCE={shlex.quote(options.since)}" if options.since else ""


def _choose_slices(catalog: Catalog, options: argparse.Namespace) -> list[Target]:
    return slices.choose_slices(catalog, slices.list_recent_paths(), options.seed)


def _run_suites(targets: Sequence[Target], options: argparse.Namespace) -> int:
    if options.jobs < 1:
        raise ValueError("JOBS must be at least 1")
    interrupt_on_signals()
    # Every start of pytest would otherwise compile its tests again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    has_passed = SuiteRun(targets, options.jobs, options.level).run()
    return 0 if has_passed else 1


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="suites", description=__doc__)
    commands = parser.add_subparsers(required=True)
    commands.add_parser("list").set_defaults(command=list_suites)
    advising = commands.add_parser("advice")
    advising.add_argument("--since")
    advising.add_argument("paths", nargs="*")
    advising.set_defaults(command=give_advice)
    repeating = commands.add_parser("repeat")
    repeating.add_argument("--since")
    repeating.add_argument("--rounds", type=int, default=30)
    repeating.add_argument("paths", nargs="*")
    repeating.set_defaults(command=repeat_changed_tests)
    generating = commands.add_parser("generate")
    generating.add_argument("--check", action="store_true")
    generating.set_defaults(command=generate_targets)
    releasing = commands.add_parser("release")
    cores = len(os.sched_getaffinity(0))
    releasing.add_argument("--jobs", type=int, default=JOBS_PER_CORE * cores)
    releasing.add_argument("names", nargs="*")
    releasing.set_defaults(command=run_release_level, level="release")
    for level in ("commit", "slice", "ci"):
        running = commands.add_parser(level)
        running.add_argument("--jobs", type=int, default=cores + 1)
        running.add_argument("--seed", type=int, required=True)
        running.set_defaults(command=run_commit_level, level=level)
    listing = commands.add_parser("packages")
    listing.add_argument("--seed", type=int, required=True)
    listing.set_defaults(command=list_packages)
    options = parser.parse_args(arguments)
    try:
        return int(options.command(read_catalog(), options))
    except (ValueError, SyntaxError, TreeChangedError, subprocess.CalledProcessError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
