"""A mailraft caller that uses only the generated gRPC stubs, as one in another language would.

It sends one unary call per message to the router, without batching, compression or a cluster map.
This module also runs under other releases of mailraft, so it may use only released names.
"""

from __future__ import annotations

import grpc.aio

from mailraft.client.ids import request_ids
from mailraft.v1 import blob_pb2, blob_pb2_grpc, common_pb2, delivery_pb2, message_service_pb2_grpc

DEADLINE_S = 30.0


class RejectedError(Exception):
    """The call succeeded, but the delivery to its recipient did not."""


class StubCaller:
    """Delivers and fetches messages over one channel without TLS."""

    def __init__(self, target: str) -> None:
        self._channel = grpc.aio.insecure_channel(target)
        self._messages = message_service_pb2_grpc.MessageServiceStub(self._channel)
        self._blobs = blob_pb2_grpc.BlobServiceStub(self._channel)

    async def deliver(self, account: str, raw: bytes) -> None:
        delivery = delivery_pb2.Delivery(
            request_id=request_ids.next(),
            content=delivery_pb2.Content(raw=raw),
            recipients=[delivery_pb2.Recipient(account_id=account)],
        )
        request = delivery_pb2.DeliverMessagesRequest(deliveries=[delivery])
        response = await self._messages.DeliverMessages(request, timeout=DEADLINE_S)
        if (result := response.results[0].recipients[0]).code:
            raise RejectedError(result.message)

    async def fetch_linearizable(self, account: str, message: str) -> bytes:
        options = common_pb2.ReadOptions(consistency=common_pb2.CONSISTENCY_LINEARIZABLE)
        request = blob_pb2.GetBlobRequest(
            account_id=account, message_id=message, read_options=options
        )
        return bytes((await self._blobs.GetBlob(request, timeout=DEADLINE_S)).content.raw)

    async def close(self) -> None:
        await self._channel.close(None)
