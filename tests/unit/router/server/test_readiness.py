"""A router that reaches none of its nodes looks for the cause, although it has no calls."""

from unittest import mock

from tests.unit.router.fakes import fake_cluster, open_dispatcher

from mailraft.router.server.readiness import NodeContact
from mailraft.v1 import cluster_pb2
from three_nodes import wait_until


async def test_the_seeds_reveal_the_nodes_that_replaced_all_known_ones():
    """A router that is not ready gets no calls, so no call would fetch the map."""
    async with (
        fake_cluster(1, 1) as old,
        fake_cluster(1, 1) as new,
        open_dispatcher(old, seeds=[new.nodes[1].address]) as dispatcher,
    ):
        new.epoch = 2
        await old.nodes[1].stop()
        contact = NodeContact(dispatcher.nodes)
        await contact.probe()
        assert not contact.is_established

        await wait_until(lambda: dispatcher.table.epoch == new.epoch)
        await contact.probe()
        assert contact.is_established


async def test_a_node_of_another_cluster_is_logged_once(caplog):
    """The readiness check alone would claim that no node responds."""
    async with fake_cluster(1, 1) as cluster, open_dispatcher(cluster) as dispatcher:
        response = cluster_pb2.GetClusterMapResponse(map=cluster.map())
        response.map.cluster_id = "other"
        response.map.nodes[0].address = "elsewhere:7400"  # The router would follow a successor.
        cluster.nodes[1].hooks["GetClusterMap"] = mock.AsyncMock(return_value=response)
        contact = NodeContact(dispatcher.nodes)
        await contact.probe()
        await contact.probe()
        assert not contact.is_established
        assert caplog.text.count("a node belongs to another cluster") == 1
