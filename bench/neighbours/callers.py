"""Callers that parse as little as possible, so that the servers use most of the CPU time."""

from __future__ import annotations

import asyncio
import base64
import json
import random
import uuid
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any, Self

import aiohttp

from bench.logins import PASSWORD
from mailraft.client.ids import request_ids
from mailraft.cluster.control.topology.addresses import split_address
from mailraft.v1 import (
    blob_pb2,
    blob_pb2_grpc,
    common_pb2,
    delivery_pb2,
    message_service_pb2,
    message_service_pb2_grpc,
    query_pb2,
    query_pb2_grpc,
    search_pb2,
)
from mailraft.wire.credentials import Credentials, open_channel

DEADLINE_S = 60.0
_TEXT_BYTES = 4_096
_TAG = b"bench7"
_TAIL_BYTES = 4_096  # The longest tagged response lists the capabilities.
_CAPABILITIES = ("urn:ietf:params:jmap:core", "urn:ietf:params:jmap:mail")


class CallRefusedError(Exception):
    """A server has answered with an error."""


@dataclass(frozen=True, slots=True)
class ClusterAccess:
    """The addresses of a cluster, and the IDs of some messages of each account."""

    certs: Path
    router: str
    imap: str
    lmtp: str
    jmap_session_url: str
    message_ids: dict[str, list[str]] = field(default_factory=dict)


@cache
def _create_body(attachment_bytes: int) -> bytes:
    generator = random.Random(1)  # The content only has to be repeatable.
    if attachment_bytes:
        encoded = base64.encodebytes(generator.randbytes(attachment_bytes * 3 // 4))
        fields = b"Content-Type: application/pdf\r\nContent-Transfer-Encoding: base64\r\n"
        return fields + b"\r\n" + encoded.replace(b"\n", b"\r\n")
    lines = [generator.randbytes(32).hex(" ", 3) for _ in range(_TEXT_BYTES // 76)]
    return "\r\n".join(["", *lines, ""]).encode()


def create_message(attachment_bytes: int = 0) -> bytes:
    """Return a distinct message with 4 KB of text, or with an attachment instead."""
    unique = uuid.uuid4().hex
    fields = f"From: a@example.org\r\nSubject: Report {unique}\r\nMessage-ID: <{unique}@a>\r\n"
    return fields.encode() + _create_body(attachment_bytes)


class StubCaller:
    """Calls the router with generated stubs and the certificate of a service."""

    def __init__(self, access: ClusterAccess, service: str, deadline_s: float = DEADLINE_S) -> None:
        self.channel = open_channel(access.router, Credentials(access.certs, service))
        self._message_ids = access.message_ids
        self._deadline_s = deadline_s
        self._blobs: Any = blob_pb2_grpc.BlobServiceStub(self.channel)
        self._messages: Any = message_service_pb2_grpc.MessageServiceStub(self.channel)
        self._queries: Any = query_pb2_grpc.QueryServiceStub(self.channel)

    def _choose_message(self, account: str) -> str:
        return random.choice(self._message_ids[account])

    async def read(self, account: str) -> None:
        message_id = self._choose_message(account)
        request = blob_pb2.GetBlobRequest(account_id=account, message_id=message_id)
        await self._blobs.GetBlob(request, timeout=self._deadline_s)

    async def list_threads(self, account: str, limit: int = 50) -> None:
        request = query_pb2.QueryMessagesRequest(account_id=account, limit=limit)
        request.query.mailbox_role = common_pb2.MAILBOX_ROLE_INBOX
        request.query.collapse_threads = True
        await self._queries.QueryMessages(request, timeout=self._deadline_s)

    async def search(self, account: str) -> None:
        """Search all bodies for a word that none has."""
        request = search_pb2.SearchMessagesRequest(account_id=account)
        request.filter.text.field = search_pb2.TEXT_FIELD_BODY
        request.filter.text.value = "xyz"
        while True:
            page = await self._messages.SearchMessages(request, timeout=self._deadline_s)
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    async def flag(self, account: str) -> None:
        request = message_service_pb2.ModifyKeywordsRequest(account_id=account, add=["$seen"])
        request.request_id = request_ids.next()
        request.messages.ids.ids.append(self._choose_message(account))
        await self._messages.ModifyKeywords(request, timeout=self._deadline_s)

    async def deliver(self, account: str, attachment_bytes: int = 0) -> None:
        request = delivery_pb2.DeliverMessagesRequest()
        delivery = request.deliveries.add(request_id=request_ids.next())
        delivery.content.raw = create_message(attachment_bytes)
        delivery.recipients.add(account_id=account)
        response = await self._messages.DeliverMessages(request, timeout=self._deadline_s)
        if code := response.results[0].recipients[0].code:
            raise CallRefusedError(code)


class _StreamCaller:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def connect(cls, address: str) -> Self:
        return cls(*await asyncio.open_connection(*split_address(address)))

    def close(self) -> None:
        self._writer.close()


class ImapCaller(_StreamCaller):
    """One IMAP connection."""

    async def select_inbox(self, account: str) -> None:
        await self.run_command(f"LOGIN {account} {PASSWORD}")
        await self.run_command("SELECT INBOX")

    async def run_command(self, command: str) -> None:
        self._writer.write(b"%b %b\r\n" % (_TAG, command.encode()))
        tail = b""
        while not (tail.endswith(b"\r\n") and _TAG + b" " in tail):
            received = await self._reader.read(1 << 20)
            if not received:
                raise ConnectionResetError
            tail = (tail + received[-_TAIL_BYTES:])[-_TAIL_BYTES:]
        if _TAG + b" OK" not in tail:
            raise CallRefusedError(tail)


class LmtpCaller(_StreamCaller):
    """One LMTP session."""

    async def greet(self) -> None:
        await self._exchange(b"", 1)
        await self._exchange(b"LHLO example.org\r\n", 1)

    async def deliver(self, account: str, attachment_bytes: int = 0) -> None:
        await self._exchange(f"MAIL FROM:<>\r\nRCPT TO:<{account}>\r\nDATA\r\n".encode(), 3)
        self._writer.write(create_message(attachment_bytes))
        await self._exchange(b".\r\n", 1)

    async def _exchange(self, commands: bytes, count: int) -> None:
        self._writer.write(commands)
        replies: list[bytes] = []
        while len(replies) < count:
            line = await self._reader.readuntil(b"\r\n")
            if line[3:4] != b"-":
                replies.append(line)
        if not all(each.startswith((b"2", b"3")) for each in replies):
            raise CallRefusedError(replies)


class JmapCaller:
    """The JMAP session of one user, which can have concurrent requests."""

    def __init__(self, account: str) -> None:
        credentials = base64.b64encode(f"{account}:{PASSWORD}".encode()).decode()
        fields = {"Authorization": f"Basic {credentials}", "Accept-Encoding": "identity"}
        self.http = aiohttp.ClientSession(headers=fields, raise_for_status=True)
        self._session: dict[str, Any] = {}

    async def read_session(self, url: str) -> None:
        async with self.http.get(url) as response:
            self._session = json.loads(await response.read())

    async def list_emails(self, limit: int, *, with_bodies: bool = False) -> None:
        """Run Email/query, and Email/get on its result."""
        account = {"accountId": self._session["primaryAccounts"][_CAPABILITIES[1]]}
        query = {"limit": limit, "sort": [{"property": "receivedAt", "isAscending": False}]}
        get: dict[str, object] = {"#ids": {"resultOf": "q", "name": "Email/query", "path": "/ids"}}
        if with_bodies:
            get["fetchAllBodyValues"] = True
        else:
            get["properties"] = ["subject", "from", "preview"]
        calls = [["Email/query", account | query, "q"], ["Email/get", account | get, "g"]]
        request = {"using": _CAPABILITIES, "methodCalls": calls}
        async with self.http.post(self._session["apiUrl"], json=request) as response:
            content = await response.read()
        if b'["error"' in content:
            raise CallRefusedError(content[-500:])
