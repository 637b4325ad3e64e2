"""Lists the tests that run in one process, without importing them.

A test is named `file::function`, and includes all its cases. pytest would need half a minute to
collect them.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path

# tests/common.mk has the same list. The other tests start processes, whose code is not recorded.
DIRECTORIES = ("tests/unit", "tests/contract", "tests/sim", "tests/golden")
# Any change can expose mail, so CI runs all these tests, however long they take.
ACCESS_CONTROL = "tests/contract/security/"
_DEFINITION = re.compile(
    r"^(?:async def |def |class )?((?:test_|Test)\w+)(?:[(:]| =)", re.MULTILINE
)
# Such a string may hold the source of a sample test.
_LONG_STRING = re.compile(r'= """.*?"""', re.DOTALL)


def name_test(node_id: str) -> str:
    """Return the test that a case of pytest belongs to."""
    file, _, rest = node_id.partition("::")
    return f"{file}::{re.split(r'[^A-Za-z0-9_]', rest)[0]}"


def get_file(name: str) -> str:
    """Return the file of a test or of a function."""
    return name.partition("::")[0]


def list_tests() -> list[str]:
    files = sorted(file for each in DIRECTORIES for file in Path(each).rglob("test_*.py"))
    return [
        f"{file}::{name}"
        for file in files
        for name in dict.fromkeys(
            _DEFINITION.findall(_LONG_STRING.sub("", file.read_text("utf-8")))
        )
    ]


def filter_tests(tests: Sequence[str], places: Iterable[str]) -> list[str]:
    """Return the tests in some directories or files, or with some names.

    Raises ValueError for a place without a test.
    """
    found = []
    for place in map(os.path.relpath, places):
        prefixes = (f"{place}/", f"{place}::")
        matches = [each for each in tests if each == place or each.startswith(prefixes)]
        if not matches:
            raise ValueError(f"{place} has none of the tests in {', '.join(DIRECTORIES)}")
        found += matches
    return list(dict.fromkeys(found))
