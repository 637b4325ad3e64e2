"""A caller that uses generated stubs as a newcomer would: no options, tokens or checksums."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import grpc

from mailraft.client.ids import request_ids
from mailraft.v1 import account_pb2, blob_pb2, common_pb2, delivery_pb2, message_service_pb2
from mailraft.wire.credentials import TARGET_NAME, AnyCredentials, Insecure
from plain_stubs import ProcessStubs

DEADLINE_S = 120.0


class PlainCaller(ProcessStubs):
    """The stubs for one router or node, with the calls that most tests need."""

    async def create(self, account: str) -> None:
        request = account_pb2.CreateAccountRequest(
            account_id=account, request_id=request_ids.next()
        )
        await self.accounts.CreateAccount(request, timeout=DEADLINE_S)

    async def deliver(
        self, raw: bytes, *accounts: str, request_id: bytes | None = None
    ) -> Sequence[delivery_pb2.RecipientResult]:
        request = delivery_pb2.DeliverMessagesRequest()
        delivery = request.deliveries.add(recipients=[{"account_id": each} for each in accounts])
        delivery.request_id = request_ids.next() if request_id is None else request_id
        delivery.content.raw = raw
        response = await self.messages.DeliverMessages(request, timeout=DEADLINE_S)
        return list(response.results[0].recipients)

    async def list_inbox(
        self, account: str, *, timeout_s: float = DEADLINE_S
    ) -> message_service_pb2.ListMessagesResponse:
        request = message_service_pb2.ListMessagesRequest(
            account_id=account, mailbox_role=common_pb2.MAILBOX_ROLE_INBOX
        )
        return await self.messages.ListMessages(request, timeout=timeout_s)

    async def download(self, account: str, message_id: str) -> bytes:
        request = blob_pb2.DownloadBlobRequest(account_id=account, message_id=message_id)
        stream = self.blobs.DownloadBlob(request, timeout=DEADLINE_S)
        return b"".join([each.chunk.data async for each in stream])


@asynccontextmanager
async def connect(address: str, credentials: AnyCredentials) -> AsyncIterator[PlainCaller]:
    """Yield a caller whose channel has gRPC's default limits."""
    options: list[tuple[str, int | str]] = [("grpc.enable_http_proxy", 0)]
    if isinstance(credentials, Insecure):
        channel = grpc.aio.insecure_channel(address, options)
    else:
        options.append(("grpc.ssl_target_name_override", TARGET_NAME))
        channel = grpc.aio.secure_channel(address, credentials.to_channel_credentials(), options)
    async with channel:
        yield PlainCaller(channel)
