"""Tests when a server concludes that no gateway has a gRPC listener."""

from unittest.mock import AsyncMock, Mock

import pytest

from mailraft.router.server.gateway_directory import RELAY_WARMUP_MS, GatewayDirectory
from mailraft.v1.session_pb2 import ListGatewayListenersResponse
from mailraft.wire import errors

NO_LISTENER = ListGatewayListenersResponse(uptime_ms=RELAY_WARMUP_MS)


@pytest.mark.parametrize(
    ("second", "is_empty"), [(NO_LISTENER, True), (errors.UnavailableError(), False)]
)
async def test_every_relay_must_confirm_that_there_is_no_listener(second, is_empty):
    """A relay that is down may be the only one with which a gateway has registered so far."""
    nodes = Mock()
    nodes.table.topology.shards = [1]
    nodes.table.topology.get_endpoints.return_value = [Mock(replica_id=1), Mock(replica_id=2)]
    nodes.pool.get_connection.return_value.unary = AsyncMock(side_effect=[NO_LISTENER, second])
    directory = GatewayDirectory(nodes, AsyncMock())
    directory.refresh()
    await directory._refreshing
    assert directory.is_empty_since(0) == is_empty
