"""Clusters with cold bodies in a real S3 server, and the summary of `make cold-storage`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from tests.system.cold.cold_site import COLD_URL, ColdSite
from tests.system.faults.conftest import cache_bytecode  # noqa: F401 - an automatic fixture
from tests.system.faults.rows import print_table
from tests.system.witness.layout import wait_until_replicated

from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from s3_providers import S3Server, run_s3_server

WITH_WITNESS = LocalOptions(nodes=2, witnesses=1, shards=2)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the table of the scenarios that ran under load."""
    print_table(terminalreporter)


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Server]:
    """Yield a running S3 server, whose endpoint and credentials all child processes inherit."""
    with run_s3_server(tmp_path / "s3", monkeypatch) as running:
        yield running


@pytest.fixture
async def site(
    server: S3Server, tmp_path: Path, request: pytest.FixtureRequest
) -> AsyncIterator[ColdSite]:
    """Yield a cluster with empty accounts. A test may pass its LocalOptions as a parameter."""
    options = replace(getattr(request, "param", WITH_WITNESS), cold_url=COLD_URL)
    async with LocalCluster(tmp_path / "cluster", options) as cluster:
        await wait_until_replicated(cluster)
        created = ColdSite(cluster, server, tmp_path / "backup.key")
        await created.create_accounts()
        yield created
