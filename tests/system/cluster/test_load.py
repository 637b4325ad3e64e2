"""A small run of `make load` with a master, workers, every request type and the final count."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
KINDS = ("deliver", "list", "fetch", "flag", "search", "watch")


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_users_of_all_kinds_load_a_cluster() -> None:
    """No request fails, and the report covers each request type, retries and the message count."""
    arguments = ["--requests", "400", "--users", "8", "--workers", "1"]
    process = subprocess.run(
        [sys.executable, "-m", "bench", "load", *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=170,
        check=False,
    )
    assert process.returncode == 0, process.stderr[-2_000:]
    text = process.stdout
    assert all(f"| {kind} |" in text for kind in KINDS)
    assert "Failed after all retries: 0." in text
    assert "each is stored once" in text
    assert "Retries by layer and reason" in text
