"""`make moving`: real mail through real programs. Needs root, Dovecot, mutt and mbsync."""

import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from bench.harness import local_cluster
from tests.compat.migration.store import Store


@pytest.fixture
def folder() -> Iterator[Path]:
    """One that Dovecot's users can enter."""
    with tempfile.TemporaryDirectory(prefix="mailraft-moving-") as name:
        Path(name).chmod(0o711)
        yield Path(name)


@pytest.fixture
async def store(folder: Path, request: pytest.FixtureRequest) -> AsyncIterator[Store]:
    """So many nodes as the module says, and a router."""
    nodes = request.module.NODES
    async with local_cluster(nodes, nodes) as cluster, cluster.client(deadline_s=60) as client:
        yield Store(cluster, client, folder)
