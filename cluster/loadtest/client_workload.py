"""The requests of bench/locustfile.py as calls of the Python client, with its default options."""

from __future__ import annotations

from collections import Counter

from mailraft.client import AsyncClient, Recipient
from mailraft.cluster.loadtest.connection import ServiceStubs, StubConnection
from mailraft.cluster.loadtest.plan import LoadPlan
from mailraft.cluster.loadtest.workload import MailWorkload
from mailraft.v1 import blob_pb2, delivery_pb2, message_service_pb2, query_pb2, search_pb2


class ClientWorkload(MailWorkload):
    """Lets the client route and batch the requests, so one of them need not be one RPC."""

    def __init__(self, connection: StubConnection, plan: LoadPlan, client: AsyncClient) -> None:
        super().__init__(connection, plan)
        self._client = client

    def count_client_retries(self) -> Counter[str]:
        dispatcher = self._client._transport.dispatcher
        if dispatcher is None:
            return Counter()
        return Counter(dispatcher.nodes.balancer.retries.reasons)

    async def _query(
        self, request: query_pb2.QueryMessagesRequest, stubs: ServiceStubs
    ) -> query_pb2.QueryMessagesResponse:
        return await self._client.query_messages(
            request.account_id, collapse_threads=True, limit=request.limit
        )

    async def _fetch(self, request: blob_pb2.GetBlobRequest, stubs: ServiceStubs) -> bytes:
        return await self._client.fetch_body(request.account_id, request.message_id)

    async def _search(self, request: search_pb2.SearchMessagesRequest, stubs: ServiceStubs) -> None:
        await self._client.search_messages(
            request.account_id, request.filter, page_size=request.page_size
        )

    async def _modify(
        self, request: message_service_pb2.ModifyKeywordsRequest, stubs: ServiceStubs
    ) -> str:
        await self._client.modify_keywords(
            request.account_id,
            list(request.messages.ids.ids),
            add=list(request.add),
            request_id=request.request_id,
        )
        return self._client.session.state_of(request.account_id)

    async def _deliver(
        self, request: delivery_pb2.DeliverMessagesRequest, stubs: ServiceStubs
    ) -> tuple[str, str]:
        [delivery] = request.deliveries
        recipients = [
            Recipient(each.account_id, incarnation=each.incarnation) for each in delivery.recipients
        ]
        receipt = await self._client.deliver(
            delivery.content.raw, to=recipients, request_id=delivery.request_id
        )
        [result] = receipt.recipients
        return result.message_id, result.state
