"""Fixtures that start a cluster of real processes in a temporary directory."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from mailraft.client import AsyncClient
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions

# The shard count is low because these tests also run on small machines.
SHARDS = 4
DEADLINE_S = 30.0


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    """Yield a ready cluster of three nodes and a router that uses TLS."""
    async with LocalCluster(tmp_path / "cluster", LocalOptions(shards=SHARDS)) as running:
        await running.wait_ready()
        yield running


@pytest.fixture
async def client(cluster: LocalCluster) -> AsyncIterator[AsyncClient]:
    """Yield a client of `cluster` that connects directly to the shard leaders."""
    async with cluster.client(deadline_s=DEADLINE_S) as connected:
        yield connected
