"""Checks that docs/design/invariants.md refers to existing, documented tests."""

import ast
import re
from pathlib import Path

import pytest
from tests.contract.mutation import MUTANTS

TESTS = Path(__file__).parents[3]
PAGE = (TESTS.parent / "docs" / "design/invariants.md").read_text("utf-8")
ROWS = {
    int(row[1]): re.findall(r"`(\S+)::(\S+)`", row[0])
    for row in re.finditer(r"^\| (\d+) \|.*$", PAGE, re.MULTILINE)
}


def read_docstrings(file: str) -> dict[str, str]:
    """Return the docstring of each function in a test file, by function name."""
    tree = ast.parse((TESTS / file).read_text("utf-8"))
    functions = (
        node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    )
    return {each.name: ast.get_docstring(each) or "" for each in functions}


def test_all_invariants_have_a_row() -> None:
    """The page lists invariants 1 to 22, each with at least one test."""
    assert list(ROWS) == list(range(1, 23))
    assert all(ROWS.values())


@pytest.mark.parametrize("number", ROWS)
def test_each_invariant_lists_existing_tests(number: int) -> None:
    """Each listed test exists and has a docstring, and the test of every mutant is listed."""
    for file, name in ROWS[number]:
        assert read_docstrings(file).get(name), f"{file}::{name}"
    listed = {f"{file}::{name}" for file, name in ROWS[number]}
    for mutant in MUTANTS:
        if mutant.invariant == number:
            assert "contract/test_{}.py::test_{}".format(*mutant.test.split("::")) in listed
