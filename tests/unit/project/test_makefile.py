"""Tests that Makefile targets pass their variables to their commands unchanged."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
SHOWS = """#!/bin/sh
for each in "$@" "$MAILRAFT_ROUNDTRIP_CORPUS"; do echo "$each"; done
"""


@pytest.mark.parametrize(
    "asked",
    [("demo", "CORPUS"), ("roundtrip", "CORPUS"), ("bench", "AGAINST"), ("compare", "AGAINST")],
    ids=" ".join,
)
def test_directory_name_with_spaces(asked: tuple[str, str], tmp_path: Path) -> None:
    """A directory name with spaces reaches the command as one argument or environment value."""
    target, variable = asked
    folder = tmp_path / "my  old mail"
    folder.mkdir()
    python = tmp_path / "python"
    python.write_text(SHOWS)
    python.chmod(0o755)
    # The option -o keeps make from rebuilding the virtual environment.
    command = ["make", "-o", ".venv/.installed", target, f"{variable}={folder}", f"BIN={tmp_path}"]
    told = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    assert str(folder) in told.stdout.splitlines()
