"""Tests that Makefile targets pass their variables to their commands unchanged."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PRINT_ARGUMENTS = """#!/bin/sh
for each in "$@" "$MAILRAFT_ROUNDTRIP_CORPUS"; do echo "$each"; done
"""


@pytest.fixture(autouse=True)
def hide_the_outer_make(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the variables of the make that runs these tests away from the one under test."""
    monkeypatch.delenv("MAKEFLAGS", raising=False)


@pytest.mark.parametrize(
    "invocation",
    [("demo", "CORPUS"), ("roundtrip", "CORPUS"), ("bench", "AGAINST"), ("compare", "AGAINST")],
    ids=" ".join,
)
def test_directory_name_with_spaces(invocation: tuple[str, str], tmp_path: Path) -> None:
    """A directory name with spaces reaches the command as one argument or environment value."""
    target, variable = invocation
    directory = tmp_path / "my  old mail"
    directory.mkdir()
    python = tmp_path / "python"
    python.write_text(PRINT_ARGUMENTS)
    python.chmod(0o755)
    # The empty variables keep make from rebuilding the virtual environment.
    command = ["make", "VENV=", "DEMO_VENV=", target, f"{variable}={directory}", f"BIN={tmp_path}"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    assert str(directory) in result.stdout.splitlines()


@pytest.mark.parametrize(
    ("suite", "status", "output"),
    [
        ("sim", 0, "tests.driver sim --seeds 7"),
        ("simulations", 0, "tests.driver disasters --seeds 7"),
        ("sieve-suite", 2, "sieve-suite needs the variable PIGEONHOLE"),
        ("commit", 0, "tools.suites commit"),
        ("test", 0, "-m quick"),
        ("faults PART=1/2", 0, "--part=1/2"),
        ("slow-units TURN=7", 0, "slow and not every_commit"),
        ("slow-changed WORKERS=3 LIMIT=9", 0, "tools.impact recent --workers 3 --limit=9"),
        ("sim PART=1/2", 2, "does not take PART"),
        ("test PATHS=tests/unit", 2, "does not take PATHS"),
        ("clean", 2, "unknown suite"),
    ],
)
def test_a_suite_is_chosen_by_name(suite: str, status: int, output: str) -> None:
    """`make test` runs a suite with its variables, or a level, but no other target."""
    # With these variables, the recipes need no virtual environment and only print their commands.
    variables = ["VENV=", "BIN=echo ", "SEEDS=7", "PIGEONHOLE=", "SINCE="]
    command = ["make", "test", *f"SUITE={suite}".split(), *variables]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == status
    assert output in result.stdout + result.stderr


@pytest.mark.parametrize(
    ("change", "remedy"),
    [
        ("sys.modules['ensurepip'] = None", "python3-venv"),
        ("sys.version_info = (3, 9)", "is Python 3.9"),
        ("sys.version_info = (3, 99)", "is Python 3.99"),
        ("platform.system = lambda: 'Darwin'", "container"),
    ],
)
def test_a_missing_prerequisite_is_named(change: str, remedy: str) -> None:
    """The check before `make venv` says what to install."""
    code = (
        f"import platform, runpy, sys; {change}; runpy.run_path(sys.argv[1], run_name='__main__')"
    )
    command = [sys.executable, "-c", code, ROOT / "tools/check_python.py"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert remedy in result.stderr
