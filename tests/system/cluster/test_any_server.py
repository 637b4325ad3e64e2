"""Operator commands work without a router."""

import pytest

from mailraft.cluster.local.cluster import LocalCluster
from mailraft.cluster.ops.operator import AdminClient

pytestmark = pytest.mark.timeout(180)


@pytest.mark.slow
async def test_status_is_available_through_every_node(cluster: LocalCluster) -> None:
    """Any node can be asked for the cluster status, although only the meta leader knows it."""
    for node in cluster.nodes:
        async with AdminClient(
            cluster.address_of(node), cluster.credentials(), deadline_s=30
        ) as operator:
            assert len((await operator.status()).nodes) == len(cluster.nodes)
