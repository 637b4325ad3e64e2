"""Cluster fixtures for fault injection, and the summary table of `make faults`."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.system.faults.armed import ArmedChild
from tests.system.faults.network import ProxiedCluster
from tests.system.faults.rows import print_table

from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from peer_ports import wait_until_framed

OPTIONS = LocalOptions(shards=4)


@pytest.fixture(scope="session", autouse=True)
def cache_bytecode(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Let nodes cache their bytecode, because compiling would otherwise dominate recovery times."""
    if os.environ.pop("PYTHONDONTWRITEBYTECODE", None) is not None:
        os.environ["PYTHONPYCACHEPREFIX"] = str(tmp_path_factory.mktemp("compiled"))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the table of all fault scenarios that ran."""
    print_table(terminalreporter)


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    """Yield a ready cluster of three nodes and a router."""
    async with LocalCluster(tmp_path / "cluster", OPTIONS) as running:
        await running.wait_ready()
        yield running


@pytest.fixture
async def proxied(tmp_path: Path) -> AsyncIterator[ProxiedCluster]:
    """Yield a ready cluster whose network links between nodes can be cut."""
    async with ProxiedCluster(tmp_path / "cluster", OPTIONS) as running:
        await running.wait_ready()
        await wait_until_framed(running)
        yield running


@pytest.fixture
async def armed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LocalCluster]:
    """Yield a ready cluster whose nodes have failpoints, with two shards and short Raft logs."""
    monkeypatch.setattr("mailraft.cluster.local.cluster.ChildProcess", ArmedChild)
    async with LocalCluster(tmp_path / "cluster", LocalOptions(shards=2)) as running:
        await running.wait_ready()
        yield running
