"""Clusters of two full nodes and a witness, and the summary of `make witness-faults`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.system.faults.conftest import cache_bytecode  # noqa: F401 - an automatic fixture
from tests.system.faults.rows import print_table
from tests.system.witness.failovers import format_failovers
from tests.system.witness.layout import OPTIONS

from mailraft.cluster.local.cluster import LocalCluster


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the table of the scenarios that ran, and their failover times."""
    print_table(terminalreporter)
    for line in format_failovers():
        terminalreporter.line(line)


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    """Yield a ready cluster of two full nodes, a witness and a router."""
    async with LocalCluster(tmp_path / "cluster", OPTIONS) as running:
        await running.wait_ready()
        yield running
