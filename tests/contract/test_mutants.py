"""Checks that each invariant's test fails when the code that enforces the invariant is removed."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
@pytest.mark.timeout(240)  # Each mutant needs a test run.
def test_no_mutant_survives() -> None:
    """The tests detect every mutant. This uses a subprocess because the mutants patch the code."""
    run = subprocess.run(
        [sys.executable, "-m", "tests.contract.mutation"],
        cwd=ROOT,
        check=False,
        capture_output=True,
        text=True,
    )
    assert run.returncode == 0, run.stdout + run.stderr
