"""Stores how long each test takes, and which tests execute each function or read each file.

The complete relation has millions of pairs. For a function that many tests execute, the map
therefore lists only the best of them, and counts the others. It names functions instead of lines,
so it stays valid while the code is edited.

A test appears as four characters of a hash of its name. The file has two kinds of lines:

    tests/unit/test_a.py ID:MILLISECONDS ...
    node/a.py FUNCTION,FUNCTION=IDIDID+UNLISTED ...

A file that is not Python source is stored like a function of its directory.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

from tools.impact.inventory import get_file

MAP = Path("tests/data/execution_map.txt")
HEADER = "# Written by `make test-map`. tools/impact/execution_map.py describes the format."
ID_LENGTH = 4
_DURATION = re.compile(r"([\w-]{4}):(\d+)")
_ENTRY = re.compile(r"([^=]+)=((?:[\w-]{4})*)(?:\+(\d+))?")


@dataclass(frozen=True, slots=True)
class Entry:
    """The tests that execute a function, with the likeliest to notice a fault first."""

    tests: tuple[str, ...] = ()
    unlisted: int = 0


@dataclass(slots=True)
class ExecutionMap:
    """The durations by test, and the entries by `path::function`."""

    durations_ms: dict[str, int] = field(default_factory=dict)
    entries: dict[str, Entry] = field(default_factory=dict)


def compute_id(test: str) -> str:
    digest = hashlib.sha256(test.encode()).digest()
    return base64.urlsafe_b64encode(digest)[:ID_LENGTH].decode()


def name_data_file(path: str) -> str:
    """Return the key of a file that tests read, such as a template."""
    return f"{PurePosixPath(path).parent}::{PurePosixPath(path).name}"


def read_durations_ms(path: Path = MAP) -> dict[str, dict[str, int]]:
    """Return the durations by file and by ID. Raises ValueError if the map is damaged."""
    return {
        file: {each[1]: int(each[2]) for each in _match_words(_DURATION, words, path)}
        for file, words in _read_lines(path)
        if "=" not in words
    }


def read_map(tests: Sequence[str], path: Path = MAP) -> ExecutionMap:
    """Return what is recorded about the given tests. Raises ValueError if the map is damaged."""
    execution_map = ExecutionMap()
    tests_by_id = defaultdict(list)
    for test, test_id, duration_ms in _identify_tests(tests, read_durations_ms(path)):
        execution_map.durations_ms[test] = duration_ms
        tests_by_id[test_id].append(test)
    for file, words in _read_lines(path):
        if "=" not in words:
            continue
        for match in _match_words(_ENTRY, words, path):
            ids = re.findall("." * ID_LENGTH, match[2])
            listed = tuple(test for each in ids for test in tests_by_id[each])
            for name in match[1].split(","):
                execution_map.entries[f"{file}::{name}"] = Entry(listed, int(match[3] or 0))
    return execution_map


def write_map(execution_map: ExecutionMap, path: Path = MAP) -> None:
    durations = defaultdict(list)
    for test, duration_ms in sorted(execution_map.durations_ms.items()):
        durations[get_file(test)].append(f"{compute_id(test)}:{duration_ms}")
    names = defaultdict(lambda: defaultdict(list))
    for key, entry in sorted(execution_map.entries.items()):
        file, _, name = key.partition("::")
        # The format cannot hold every name that a data file may have.
        if re.fullmatch(r"[^\s,=]+", key):
            names[file][entry].append(name)
    lines = [HEADER]
    lines += [" ".join([file, *words]) for file, words in durations.items()]
    for file, groups in names.items():
        words = [f"{','.join(group)}={_format_entry(entry)}" for entry, group in groups.items()]
        lines.append(" ".join([file, *words]))
    path.write_text("\n".join(lines) + "\n", "utf-8")


def _format_entry(entry: Entry) -> str:
    ids = "".join(map(compute_id, entry.tests))
    return f"{ids}+{entry.unlisted}" if entry.unlisted else ids


def _identify_tests(
    tests: Sequence[str], durations_ms: dict[str, dict[str, int]]
) -> Iterator[tuple[str, str, int]]:
    """Yield each recorded test with its ID and duration, even if it has moved to another file."""
    unknown = []
    for test in tests:
        test_id = compute_id(test)
        duration_ms = durations_ms.get(get_file(test), {}).pop(test_id, None)
        if duration_ms is None:
            unknown.append(test)
        else:
            yield test, test_id, duration_ms
    vanished = {file: remaining for file, remaining in durations_ms.items() if remaining}
    for test in unknown:
        for file, remaining in vanished.items():
            test_id = compute_id(f"{file}::{test.partition('::')[2]}")
            if test_id in remaining:
                yield test, test_id, remaining[test_id]


def _read_lines(path: Path) -> Iterator[tuple[str, str]]:
    lines = path.read_text("utf-8").splitlines() if path.exists() else []
    for line in lines[1:]:
        file, _, words = line.partition(" ")
        yield file, words


def _match_words(pattern: re.Pattern[str], words: str, path: Path) -> Iterator[re.Match[str]]:
    for word in words.split(" "):
        match = pattern.fullmatch(word)
        if match is None:
            remedy = "after a conflict, take either version and run `make test-map`"
            raise ValueError(f"{path} is damaged at {word[:40]!r}; {remedy}")
        yield match
