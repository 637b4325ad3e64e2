"""A short form of `make readers`: random calls beside a model, while processes die."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from tests.system.readers.report import Report
from tests.system.readers.run import run

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(240)]

SECONDS = 15.0


async def test_readers_see_what_is_there(tmp_path: Path) -> None:
    """No reader that follows an account misses anything, whatever happens to the processes."""
    report = Report(random.randrange(1 << 32))
    try:
        await run(tmp_path / "cluster", report, SECONDS)
    finally:
        print(report)
    assert not report.faults
