"""The methods of AsyncClient through which operators and gateways exchange session queries."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing

from mailraft.client.aio.base import ClientBase
from mailraft.client.relays import Relay
from mailraft.v1 import cluster_pb2, session_pb2
from mailraft.wire import feature_levels


class SessionCalls(ClientBase):
    """The part of the client API that `mailraft who` and `mailraft kick` are built on.

    Every call goes to one relay. session.proto describes the protocol.
    """

    async def list_relays(self) -> list[Relay]:
        """Return the relays of the cluster. Raises FeatureNotEnabledError below feature level 4."""
        response: cluster_pb2.GetClusterMapResponse = await self._send(
            cluster_pb2.GetClusterMapRequest(), self._settings.deadline_s
        )
        level = response.map.feature_level or feature_levels.FIRST
        feature_levels.require(feature_levels.SESSIONS, level)
        shard = min(response.map.shards, key=lambda each: each.id)
        return [Relay(shard.id, each.replica_id) for each in shard.replicas if not each.witness]

    async def list_gateways(
        self, relay: Relay, *, deadline_s: float | None = None
    ) -> session_pb2.ListGatewaysResponse:
        """Return the gateways that a relay knows. This requires an operator's certificate."""
        request = relay.address(session_pb2.ListGatewaysRequest())
        response: session_pb2.ListGatewaysResponse = await self._send(
            request, deadline_s or self._settings.deadline_s
        )
        return response

    async def list_gateway_listeners(
        self, relay: Relay, *, deadline_s: float | None = None
    ) -> list[str]:
        """Return the addresses of the gateways' gRPC listeners that a relay knows."""
        request = relay.address(session_pb2.ListGatewayListenersRequest())
        response = await self._send(request, deadline_s or self._settings.deadline_s)
        return list(response.addresses)

    async def get_delivery_capabilities(
        self, relay: Relay, *, deadline_s: float | None = None
    ) -> cluster_pb2.GetDeliveryCapabilitiesResponse:
        """Return how the gateways that are connected to a relay deliver mail."""
        request = relay.address(cluster_pb2.GetDeliveryCapabilitiesRequest())
        response: cluster_pb2.GetDeliveryCapabilitiesResponse = await self._send(
            request, deadline_s or self._settings.deadline_s
        )
        return response

    async def query_gateway(
        self,
        relay: Relay,
        gateway_id: str,
        query: session_pb2.SessionQuery,
        *,
        deadline_s: float | None = None,
    ) -> session_pb2.SessionQueryResult | None:
        """Send a query to a gateway, and return its result, or None if it does not answer in time.

        This requires an operator's certificate.
        """
        request = relay.address(session_pb2.QueryGatewayRequest(gateway_id=gateway_id, query=query))
        response: session_pb2.QueryGatewayResponse = await self._send(
            request, deadline_s or self._settings.deadline_s
        )
        return response.result if response.HasField("result") else None

    async def watch_session_queries(
        self, relay: Relay, gateway: session_pb2.GatewayInstance, *, deadline_s: float
    ) -> AsyncGenerator[session_pb2.WatchSessionQueriesResponse]:
        """Register a gateway with a relay, and yield the queries for it for `deadline_s` seconds.

        The first response has no query.
        """
        request = relay.address(session_pb2.WatchSessionQueriesRequest(gateway=gateway))
        await self._attach_principal(request, deadline_s)
        async with aclosing(self._transport.stream(request, deadline_s)) as responses:
            async for response in responses:
                yield response

    async def answer_session_query(
        self, relay: Relay, gateway_id: str, query_id: bytes, result: session_pb2.SessionQueryResult
    ) -> None:
        """Return the result of a query to the relay that sent the query."""
        request = session_pb2.AnswerSessionQueryRequest(
            gateway_id=gateway_id, query_id=query_id, result=result
        )
        await self._send(relay.address(request), self._settings.deadline_s)

    async def report_sending_limit(
        self, relay: Relay, account_id: str, *, deadline_s: float | None = None
    ) -> None:
        """Inform a relay that an account has reached its sending limit, which raises an alarm."""
        request = relay.address(session_pb2.ReportSendingLimitRequest(limited_account=account_id))
        await self._send(request, deadline_s or self._settings.deadline_s)

    async def unregister_gateway(
        self, relay: Relay, gateway_id: str, *, deadline_s: float | None = None
    ) -> None:
        """Inform a relay that a gateway has stopped."""
        request = relay.address(session_pb2.UnregisterGatewayRequest(gateway_id=gateway_id))
        await self._send(request, deadline_s or self._settings.deadline_s)
