"""Commands of an operator need no router."""

import pytest

from mailraft.cluster.ops.local.cluster import LocalCluster
from mailraft.cluster.ops.operator import Operator

pytestmark = pytest.mark.timeout(180)


async def test_every_node_leads_to_the_status(cluster: LocalCluster) -> None:
    """Only the leader of the meta group knows it."""
    for node in cluster.nodes:
        async with Operator(
            cluster.address_of(node), cluster.credentials(), deadline_s=30
        ) as asked:
            assert len((await asked.status()).nodes) == len(cluster.nodes)
