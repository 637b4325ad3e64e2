"""The pytest plugin with which the longest in-process tests take turns in CI.

A tenth of the test functions take more than half of the time, and mostly repeat lines that cheaper
tests also execute. Each commit runs a share of them, which is drawn by lot like the slices.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Mapping
from pathlib import PurePosixPath

import pytest
from tools.suites import slices

import recorded_costs
from recorded_costs import CostRecord

LONG_MS = 2_000
# The share of the long tests' cost that one commit may spend.
TURN_SHARE = 0.2
# A test is this many times as likely to be drawn if the recent commits concern it.
CONCERN_WEIGHT = 8
# Any change can expose mail, so these tests count as marked with `every_commit`.
ACCESS_CONTROL = "tests/contract/security/"


def choose_waiting_tests(
    records: Mapping[str, CostRecord], changed_paths: Collection[str], seed: int
) -> set[str]:
    """Return the long test functions that do not have their turn."""
    rng = random.Random(seed)
    places = _list_concerned_places(changed_paths)
    ranks = {}
    for name, record in sorted(records.items()):
        if record.cost_ms < LONG_MS or record.is_chosen or name.startswith(ACCESS_CONTROL):
            continue
        file = PurePosixPath(name.partition("::")[0])
        is_concerned = file in places or file.parent in places
        ranks[name] = rng.expovariate(CONCERN_WEIGHT if is_concerned else 1)
    remaining_ms = TURN_SHARE * sum(records[name].cost_ms for name in ranks)
    waiting = set()
    for name in sorted(ranks, key=ranks.__getitem__):
        if remaining_ms <= 0:
            waiting.add(name)
        remaining_ms -= records[name].cost_ms
    return waiting


def _list_concerned_places(changed_paths: Collection[str]) -> set[PurePosixPath]:
    """Return the changed files, and the directories of tests/unit that mirror their packages."""
    files = set(map(PurePosixPath, changed_paths))
    return files | {"tests/unit" / package for file in files for package in file.parents[:-1]}


class LongTestTurns:
    """Deselects the tests that wait for another commit."""

    def __init__(self, seed: int) -> None:
        self._seed = seed

    def pytest_collection_modifyitems(
        self, config: pytest.Config, items: list[pytest.Item]
    ) -> None:
        records = recorded_costs.read_records()
        for item in items:
            if item.get_closest_marker("every_commit"):
                records.pop(_name_function(item), None)
        waiting = choose_waiting_tests(records, slices.list_recent_paths(), self._seed)
        deselected = [each for each in items if _name_function(each) in waiting]
        config.hook.pytest_deselected(items=deselected)
        items[:] = [each for each in items if _name_function(each) not in waiting]


def _name_function(item: pytest.Item) -> str:
    return recorded_costs.name_function(item.nodeid)
