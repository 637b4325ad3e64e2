"""Measures the peak memory of real processes under more large deliveries than their budget fits."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import random
import re
import shutil
import time
from collections import Counter
from contextlib import closing
from email.utils import formatdate
from pathlib import Path

import grpc
import pytest

from mailraft.client import AsyncClient, Consistency, errors
from mailraft.client.ids import RequestIdGenerator
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.v1 import delivery_pb2, search_pb2, submission_pb2, submission_pb2_grpc
from mailraft.wire.credentials import open_channel
from mailraft.wire.memory import MIB
from plain_stubs import ProcessStubs

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

BUDGET_BYTES = 512 * MIB
DELIVERIES = 32
MESSAGE_BYTES = 25_000_000
SENDS = 8
OVERSIZED_BYTES = 50 * MIB
OVERSIZED_STREAMS = 12
SMALL_MESSAGES = 200
READERS = 4
READ_PAUSE_S = 0.5
RETRY_PAUSE_S = 0.5
TEMPORARY_CODES = ("RESOURCE_EXHAUSTED", "UNAVAILABLE", "DEADLINE_EXCEEDED")
CODE_NAMES = {each.value[0]: each.name for each in grpc.StatusCode}


class LargeMailLoad:
    """Delivers one large message to each account, beside searches and queries."""

    def __init__(self, cluster: LocalCluster, client: AsyncClient) -> None:
        self.cluster = cluster
        self.client = client
        self.counts = Counter[str]()
        self.accounts = [f"user{number}" for number in range(DELIVERIES)]
        encoded = base64.encodebytes(random.Random(0).randbytes(MESSAGE_BYTES))
        self.body = encoded.replace(b"\n", b"\r\n")[:MESSAGE_BYTES].rstrip() + b"\r\n"

    async def prepare(self) -> None:
        """Create the accounts, and the mail that is searched."""
        for account in ("reader", *self.accounts):
            await self.client.create_account(account)
        messages = (b"Subject: %d\r\n\r\nan invoice\r\n" % each for each in range(SMALL_MESSAGES))
        await asyncio.gather(*(self.client.deliver(each, ["reader"]) for each in messages))

    async def run(self, via: str) -> None:
        """Start all deliveries at once, and read until each has been acknowledged."""
        async with asyncio.TaskGroup() as group:
            readers = [group.create_task(self._read()) for _ in range(READERS)]
            await asyncio.gather(*(self._deliver(via, each) for each in self.accounts))
            for reader in readers:
                reader.cancel()

    async def verify(self) -> None:
        """Check that each account has exactly one message, with the bytes that were sent."""
        expected = hashlib.sha256(self.body).digest()
        for account in self.accounts:
            page = await self.client.list_messages(account, consistency=Consistency.LINEARIZABLE)
            (message,) = page.messages
            raw = b"".join([each async for each in self.client.download(account, message.id)])
            header, _, body = raw.partition(b"\r\n\r\n")
            assert header.endswith(f"Subject: {account}".encode())
            assert hashlib.sha256(body).digest() == expected

    async def _read(self) -> None:
        match = search_pb2.TextMatch(field=search_pb2.TEXT_FIELD_BODY, value="invoice")
        only = search_pb2.MessageFilter(text=match)
        while True:
            try:
                assert (await self.client.query_messages("reader")).rows
                await self.client.search_messages("reader", only)
                await self.client.search_messages(random.choice(self.accounts), only)
                self.counts["reads"] += 3
            except errors.OverloadedError, errors.UnavailableError, errors.DeadlineExceededError:
                self.counts["failed reads"] += 1
            await asyncio.sleep(READ_PAUSE_S)

    async def _deliver(self, via: str, account: str) -> None:
        header = f"Received: by mx; {formatdate()}\r\nSubject: {account}\r\n\r\n".encode()
        request_id = RequestIdGenerator().next()
        while True:
            if via == "lmtp":
                failure = await self._send_by_lmtp(account, header)
            else:
                failure = await self._send_by_grpc(via, account, header, request_id)
            if not failure:
                return
            self.counts[f"retries after {failure}"] += 1
            await asyncio.sleep(RETRY_PAUSE_S)

    async def _send_by_grpc(self, via: str, account: str, header: bytes, request_id: bytes) -> str:
        address = self.cluster.router_address if via == "router" else self.cluster.address_of(1)
        request = delivery_pb2.DeliverMessagesRequest()
        delivery = request.deliveries.add(request_id=request_id)
        delivery.recipients.add(account_id=account)
        delivery.content.raw = header + self.body
        options = [("grpc.max_send_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
        async with open_channel(address, self.cluster.credentials("client"), options) as channel:
            try:
                response = await ProcessStubs(channel).messages.DeliverMessages(request)
                code = CODE_NAMES[response.results[0].recipients[0].code]
            except grpc.aio.AioRpcError as error:
                code = error.code().name
        assert code in ("OK", *TEMPORARY_CODES)
        return "" if code == "OK" else code

    async def _send_by_lmtp(self, account: str, header: bytes) -> str:
        host, _, port = self.cluster.lmtp_address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        commands = ("LHLO mx", "MAIL FROM:<carol@example.org>", f"RCPT TO:<{account}>", "DATA")
        lines = [f"{each}\r\n".encode() for each in commands]
        with closing(writer):
            for data in (b"", *lines, b"".join((header, self.body, b".\r\n"))):
                for start in range(0, len(data), MIB):
                    writer.write(data[start : start + MIB])
                    await writer.drain()
                reply = await reader.readline()
                while reply[3:4] == b"-":
                    reply = await reader.readline()
                if reply.startswith(b"4"):
                    return reply[:3].decode()
                assert reply.startswith((b"2", b"3")), reply
        return ""


def read_memory_bytes(child: ChildProcess, field: str) -> int:
    """Return a field of a process's status, such as its peak resident size VmHWM."""
    status = Path(f"/proc/{child.pid}/status").read_text("utf-8")
    (size_kib,) = re.findall(rf"{field}:\s+(\d+) kB", status)
    return int(size_kib) * 1024


def limit_memory(monkeypatch: pytest.MonkeyPatch, server: str) -> None:
    """Give each process that a cluster starts the budget and a kind of server."""
    start = ChildProcess.start

    def start_with_budget(child: ChildProcess) -> None:
        child.settings["memory_budget_bytes"] = str(BUDGET_BYTES)
        child.settings["polled_server"] = str(server == "polled")
        start(child)

    monkeypatch.setattr(ChildProcess, "start", start_with_budget)


@pytest.mark.parametrize(
    ("via", "server"), [("router", "polled"), ("lmtp", "polled"), ("node", "aio")]
)
async def test_no_process_exceeds_its_budget(
    via: str, server: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every message is stored once, and no process ever occupies more than its budget."""
    limit_memory(monkeypatch, server)
    options = LocalOptions(nodes=3, imap_port=0, lmtp_port=0, web_port=0)
    async with LocalCluster(tmp_path, options) as cluster:
        await cluster.wait_ready()
        async with cluster.client(deadline_s=60) as client:
            load = LargeMailLoad(cluster, client)
            await load.prepare()
            started_s = time.monotonic()
            await load.run(via)
            duration_s = time.monotonic() - started_s
            print(f"\n{DELIVERIES} x {MESSAGE_BYTES / 1e6:.0f} MB via {via}, {server} server")
            print(f"  {duration_s:.0f} s, {dict(load.counts)}")
            await load.verify()
        peaks = {}
        for child in cluster.children():
            peaks[child.name] = read_memory_bytes(child, "VmHWM")
            final_mib = read_memory_bytes(child, "VmRSS") // MIB
            print(f"  {child.name:8} peak {peaks[child.name] // MIB} MiB, finally {final_mib} MiB")
    shutil.rmtree(tmp_path)  # pytest would keep gigabytes of mail.
    assert max(peaks.values()) <= BUDGET_BYTES
    assert load.counts["reads"]


@pytest.mark.parametrize(
    "method", ["BlobService/UploadBlob", "MessageService/Watch", "TunnelService/Tunnel"]
)
async def test_oversized_messages_of_streams_stay_within_the_budget(
    method: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every stream fails, although together their first messages are larger than the budget."""
    limit_memory(monkeypatch, "polled")
    message = bytes(OVERSIZED_BYTES)
    async with LocalCluster(tmp_path, LocalOptions(nodes=1)) as cluster:
        await cluster.wait_ready()
        options = [("grpc.max_send_message_length", -1)]
        credentials = cluster.credentials("client")
        async with open_channel(cluster.router_address, credentials, options) as channel:

            async def send() -> None:
                call = channel.stream_stream(f"/mailraft.v1.{method}")(iter([message]))
                with pytest.raises(grpc.aio.AioRpcError):
                    _ = [each async for each in call]

            await asyncio.gather(*(send() for _ in range(OVERSIZED_STREAMS)))
        peaks = {each.name: read_memory_bytes(each, "VmHWM") for each in cluster.children()}
    print({name: f"{size_bytes // MIB} MiB" for name, size_bytes in peaks.items()})
    assert max(peaks.values()) <= BUDGET_BYTES


async def test_large_sends_stay_within_the_budget(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Concurrent sends with inline and uploaded attachments all succeed within the budget."""
    limit_memory(monkeypatch, "polled")
    data = random.Random(0).randbytes(MESSAGE_BYTES)
    async with LocalCluster(tmp_path, LocalOptions(nodes=1, grpc=True)) as cluster:
        await cluster.wait_ready()
        options = [("grpc.max_send_message_length", -1)]
        async with (
            cluster.client(deadline_s=60) as client,
            open_channel(cluster.router_address, cluster.credentials("client"), options) as channel,
        ):
            stub = submission_pb2_grpc.SubmissionServiceStub(channel)

            async def send(number: int) -> None:
                account = f"user{number}@example.org"
                await client.create_account(account)
                request = submission_pb2.SendMessageRequest(
                    account_id=account, request_id=RequestIdGenerator().next()
                )
                request.fields.to.add(email=account)
                if number % 2:
                    request.fields.attachments.add(blob_id=await client.upload(account, data))
                else:
                    request.fields.attachments.add(data=data)
                while failure := await try_to_send(stub, request):
                    print(f"  a send is retried after {failure}")
                    await asyncio.sleep(RETRY_PAUSE_S)

            await asyncio.gather(*map(send, range(SENDS)))
        peaks = {each.name: read_memory_bytes(each, "VmHWM") for each in cluster.children()}
    shutil.rmtree(tmp_path)
    print({name: f"{size_bytes // MIB} MiB" for name, size_bytes in peaks.items()})
    assert max(peaks.values()) <= BUDGET_BYTES


async def try_to_send(
    stub: submission_pb2_grpc.SubmissionServiceStub, request: submission_pb2.SendMessageRequest
) -> str:
    """Return the code of a temporary failure, or "" if the message was accepted."""
    try:
        await stub.SendMessage(request)
    except grpc.aio.AioRpcError as error:
        if error.code().name not in TEMPORARY_CODES:
            raise
        return f"{error.code().name}: {error.details()}"
    return ""
