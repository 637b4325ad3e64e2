"""Reduces recordings to the entries of the map.

A test that executes a block does not always notice a fault in it. A test that was written for a
module is recognized by its focus: the blocks that few other tests execute are in that module. An
entry prefers such tests and quick ones, and has some for each block of its function.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from tools.impact.candidates import interleave
from tools.impact.execution_map import Entry, ExecutionMap, name_data_file
from tools.impact.inventory import get_file

# An entry lists this many tests, and one more for each block of its function.
LISTED_MIN = 8
# A partial recording extends an entry up to this length, unless so many of its tests are unlisted.
EXTENDED_MAX = 40
POPULAR_TESTS = 200
# The assumed chance that a test misses a fault in a block that it executes.
MISS_CHANCE = 0.5
# Starting any test costs about this much.
OVERHEAD_MS = 200


@dataclass(frozen=True, slots=True)
class Recording:
    """What one test has executed: blocks as `path::function:line`, and the paths of data files."""

    duration_ms: int
    executed: Collection[str]


def build_entries(recordings: Mapping[str, Recording]) -> dict[str, Entry]:
    counts = Counter(block for each in recordings.values() for block in each.executed)
    keys = {block: _name_function(block) for block in counts}
    files = {key: get_file(key) for key in keys.values()}
    # The tests that execute the same blocks of a function differ only in their scores.
    groups = defaultdict(lambda: defaultdict(list))
    for test, recording in sorted(recordings.items()):
        blocks = defaultdict(list)
        rarities = defaultdict(float)
        for block in recording.executed:
            blocks[keys[block]].append(block)
            rarities[files[keys[block]]] += 1 / counts[block]
        divisor = sum(rarities.values()) * math.sqrt(recording.duration_ms + OVERHEAD_MS)
        scores = {file: (rarity / divisor, test) for file, rarity in rarities.items()}
        for key, executed in blocks.items():
            groups[key][frozenset(executed)].append(scores[files[key]])
    return {key: _choose_tests(each) for key, each in groups.items()}


def merge_recordings(execution_map: ExecutionMap, recordings: Mapping[str, Recording]) -> None:
    """Replace what the map says about the recorded tests, and keep the rest."""
    entries = build_entries(recordings)
    if execution_map.durations_ms.keys() - recordings.keys():
        functions = {
            test: set(map(_name_function, each.executed)) for test, each in recordings.items()
        }
        for key, old in execution_map.entries.items():
            kept = [each for each in old.tests if each not in functions or key in functions[each]]
            entries[key] = _extend_entry(
                Entry(tuple(kept), old.unlisted), entries.get(key, Entry())
            )
    execution_map.entries = {key: entry for key, entry in entries.items() if entry.tests}
    for test, recording in recordings.items():
        execution_map.durations_ms[test] = int(float(f"{recording.duration_ms:.2g}"))


def _extend_entry(old: Entry, new: Entry) -> Entry:
    """Add the best newly recorded tests. The old ones stay, because their blocks are unknown."""
    added = [each for each in new.tests if each not in old.tests]
    # A function that many tests execute must not gain some with each partial recording.
    space = max(0, EXTENDED_MAX - len(old.tests)) if old.unlisted < POPULAR_TESTS else 0
    tests = tuple(interleave([old.tests, added[:space]]))
    return Entry(tests, max(old.unlisted, new.unlisted + len(added[space:])))


def _choose_tests(groups: Mapping[frozenset[str], list[tuple[float, str]]]) -> Entry:
    count = sum(map(len, groups.values()))
    misses = dict.fromkeys(frozenset().union(*groups), 1.0)
    listed_max = LISTED_MIN + len(misses)
    remaining = {blocks: heapq.nlargest(listed_max, tests) for blocks, tests in groups.items()}
    chosen = []

    def rate(blocks: frozenset[str]) -> tuple[bool, float, str]:
        score, test = remaining[blocks][0]
        adds_block = any(misses[each] == 1 for each in blocks)
        return adds_block, math.sqrt(score) * sum(map(misses.__getitem__, blocks)), test

    while remaining and len(chosen) < listed_max:
        blocks = max(remaining, key=rate)
        chosen.append(remaining[blocks].pop(0)[1])
        if not remaining[blocks]:
            del remaining[blocks]
        for each in blocks:
            misses[each] *= MISS_CHANCE
    return Entry(tuple(chosen), count - len(chosen))


def _name_function(block: str) -> str:
    return block.rpartition(":")[0] if "::" in block else name_data_file(block)
