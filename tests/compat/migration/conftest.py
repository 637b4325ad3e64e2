"""Fixtures for migrations with real mail software. They need root, Dovecot, mutt and mbsync."""

import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from bench.harness import local_cluster
from tests.compat.migration.store import MigrationCluster


@pytest.fixture
def directory() -> Iterator[Path]:
    """Create a temporary directory that Dovecot's unprivileged users can enter."""
    with tempfile.TemporaryDirectory(prefix="mailraft-moving-") as name:
        Path(name).chmod(0o711)
        yield Path(name)


@pytest.fixture
async def store(directory: Path, request: pytest.FixtureRequest) -> AsyncIterator[MigrationCluster]:
    """Run a cluster with a router and as many nodes as the test module's NODES specifies."""
    nodes = request.module.NODES
    async with local_cluster(nodes, nodes) as cluster, cluster.client(deadline_s=60) as client:
        yield MigrationCluster(cluster, client, directory)
