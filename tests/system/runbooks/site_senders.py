"""Delivers mail from inside a site, so that the deliveries continue while that site is cut off.

A process on one of the site's hosts delivers on several paths until its standard input ends. It
prints one line of JSON for each message.
"""

from __future__ import annotations

import asyncio
import json
import smtplib
import sys
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass
from email.utils import formatdate
from pathlib import Path
from random import Random

import grpc

from mailraft.client.ids import request_ids
from mailraft.v1 import delivery_pb2
from mailraft.v1.message_service_pb2_grpc import MessageServiceStub
from mailraft.wire.credentials import Credentials, open_channel

ROOT = Path(__file__).parents[3]
PAUSE_S = 0.5
DEADLINE_S = 15.0
LMTP = "LMTP"


@dataclass(frozen=True)
class DeliveryPath:
    """The server to which a sender delivers, and either LMTP or the name of a write level."""

    address: str
    level: str


@dataclass
class DeliveryRecord:
    """The delivery of one message. All processes share the monotonic clock of `end_s`."""

    path: str
    account: str
    text: str
    end_s: float = 0.0
    is_acknowledged: bool = False
    is_bounced: bool = False
    uid: int = 0  # LMTP returns neither the UID nor the ID.
    message_id: str = ""


@asynccontextmanager
async def run_senders(
    launcher: Sequence[str],
    paths: Mapping[str, DeliveryPath],
    records: list[DeliveryRecord],
    **settings: object,
) -> AsyncIterator[None]:
    """Deliver during the block, and append each delivery to `records` when it has ended."""
    settings["paths"] = {name: asdict(each) for name, each in paths.items()}
    command = (*launcher, sys.executable, "-m", __name__, json.dumps(settings))
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, cwd=ROOT)

    async def read_records() -> None:
        async for line in process.stdout:
            records.append(DeliveryRecord(**json.loads(line)))  # noqa: PERF401 - it is read meanwhile

    reading = asyncio.create_task(read_records())
    try:
        yield
    finally:
        process.stdin.close()
        await reading
        assert await process.wait() == 0


def _deliver_over_lmtp(address: str, domain: str, record: DeliveryRecord) -> None:
    host, _, port = address.rpartition(":")
    try:
        with smtplib.LMTP(host, int(port), "localhost", timeout=DEADLINE_S) as lmtp:
            lmtp.sendmail("bob@example.com", f"{record.account}@{domain}", record.text)
            record.is_acknowledged = True
    except smtplib.SMTPRecipientsRefused as error:
        record.is_bounced = any(code >= 500 for code, _ in error.recipients.values())
    except smtplib.SMTPResponseException as error:
        record.is_bounced = error.smtp_code >= 500
    except OSError:
        pass  # The outcome is unknown.


async def _deliver_over_grpc(
    stub: MessageServiceStub, level: str, request_id: bytes, record: DeliveryRecord
) -> None:
    request = delivery_pb2.DeliverMessagesRequest(write_options={"ack": f"ACK_LEVEL_{level}"})
    delivery = request.deliveries.add(request_id=request_id)
    delivery.content.raw = record.text.encode()
    delivery.recipients.add(account_id=record.account)
    try:
        response = await stub.DeliverMessages(request, timeout=DEADLINE_S)
    except grpc.RpcError:
        return  # The outcome is unknown.
    [result] = response.results[0].recipients
    record.is_acknowledged = not result.code
    if record.is_acknowledged and level != "ACCEPTED":
        record.uid = result.memberships[0].uid
        record.message_id = result.message_id


def _compose_message(subject: str, random: Random) -> str:
    """Return a message by whose Date and Message-ID a gateway recognizes a repeated delivery."""
    return (
        f"Subject: {subject}\r\nDate: {formatdate()}\r\n"
        f"Message-ID: <{random.randbytes(12).hex()}@example.com>\r\n\r\n"
        f"{random.randbytes(400).hex()}\r\n"
    )


async def _send(name: str, path: DeliveryPath, settings: dict, stopping: asyncio.Future) -> None:
    """Deliver messages one by one, and retry each until it is acknowledged, as Postfix does."""
    random = Random(f"{settings['seed']} {name}")
    # Unlike the Python client, a stub cannot route around the server that the path names.
    credentials = Credentials(Path(settings["certs"]), "admin")
    async with open_channel(path.address, credentials) as channel:
        stub = MessageServiceStub(channel)
        while not stopping.done():
            account = random.choice(settings["accounts"])
            record = DeliveryRecord(name, account, _compose_message(name, random))
            request_id = request_ids.next()
            while not (record.is_acknowledged or record.is_bounced or stopping.done()):
                if path.level == LMTP:
                    domain = settings["domain"]
                    await asyncio.to_thread(_deliver_over_lmtp, path.address, domain, record)
                else:
                    await _deliver_over_grpc(stub, path.level, request_id, record)
                record.end_s = time.monotonic()
                await asyncio.wait([stopping], timeout=random.uniform(0, 2 * PAUSE_S))
            print(json.dumps(asdict(record)), flush=True)


async def _serve(settings: dict) -> None:
    stopping = asyncio.ensure_future(asyncio.to_thread(sys.stdin.read))
    paths = {name: DeliveryPath(**each) for name, each in settings["paths"].items()}
    await asyncio.gather(*(_send(*each, settings, stopping) for each in paths.items()))


if __name__ == "__main__":
    asyncio.run(_serve(json.loads(sys.argv[1])))
