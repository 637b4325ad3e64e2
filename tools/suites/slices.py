"""Chooses the slices of the long suites that CI runs for a commit.

CI keeps no state between its runs, so the turns are drawn by lot, with a seed from the commit.
Every suite has the same chance whatever its length, because an outdated fixture or fake usually
fails most tests of its suite.
"""

from __future__ import annotations

import math
import random
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace

from tools.suites import advice
from tools.suites.catalog import Catalog, Target

SLICE_MINUTES = 2
SLICES_PER_COMMIT = 3
CONCERNED_SLICES = 2
# A clone does not show which commits are new, and a submission usually has several.
RECENT_COMMITS = 30


def list_slices(target: Target) -> list[str]:
    """Return the variables of each slice of a suite."""
    recipe = " ".join(target.run)
    slices = list(target.slices or [target.variables])
    count = math.ceil(target.minutes / SLICE_MINUTES)
    if "$(PYTEST)" in recipe and slices == [""] and count > 1:
        slices = [f"PART={number + 1}/{count}" for number in range(count)]
    return [each if "SEED=" in each else f"{each} SEED=1".strip() for each in slices]


def choose_slices(catalog: Catalog, changed_paths: Sequence[str], seed: int) -> list[Target]:
    """Return different suites, each with the variables of one of its slices."""
    rng = random.Random(seed)
    targets = [each for each in catalog.targets if each.level == "nightly"]
    concerned = [each for each in targets if advice.is_concerned(each, changed_paths)]
    chosen = rng.sample(concerned, min(len(concerned), CONCERNED_SLICES))
    others = [each for each in targets if each not in chosen]
    chosen += rng.sample(others, SLICES_PER_COMMIT - len(chosen))
    return [_reduce(each, rng.choice(list_slices(each))) for each in chosen]


def reduce_slow_units(targets: Sequence[Target], seed: int) -> list[Target]:
    """Replace the slow unit tests by those of the recent changes, and by one slice of all.

    The slice finds a test that has broken in a way that the map does not show.
    """
    [slow] = [each for each in targets if each.name == "slow-units"]
    variables = random.Random(seed).choice(list_slices(slow))
    changed = replace(slow, name="slow-changed", run=())
    others = [each for each in targets if each is not slow]
    return [*others, _reduce(changed, ""), _reduce(slow, variables)]


def list_recent_paths() -> list[str]:
    """Return the files that the latest commits have changed.

    Raises ValueError outside a Git repository.
    """
    query = ["git", "rev-list", "--count", "HEAD"]
    commits = subprocess.run(query, capture_output=True, text=True, check=False)
    if commits.returncode:
        raise ValueError(f"the turns are drawn from Git's history: {commits.stderr.strip()}")
    if int(commits.stdout) <= RECENT_COMMITS:
        print("warning: this clone is shallow, so every file counts as changed", file=sys.stderr)
    command = ["git", "log", f"--max-count={RECENT_COMMITS}", "--format=", "--name-only", "-z"]
    paths = subprocess.check_output(command, text=True).split("\0")
    return sorted(set(paths) - {""})


def _reduce(target: Target, variables: str) -> Target:
    return replace(target, variables=variables, minutes=SLICE_MINUTES)
