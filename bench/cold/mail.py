"""The mail of the cold storage benchmark: real text messages, some of them with an attachment."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Sequence
from dataclasses import dataclass
from random import Random

from bench.cold.progress import Progress
from bench.compare import message_source
from mailraft.client import AsyncClient
from mailraft.mime.fields import find_body
from mailraft.mime.raw_fields import locate_fields

ACCOUNTS = tuple(f"account-{number}" for number in range(200))
TASKS = 64
# These values give a mean message size of about 64 KB, which the sizing examples assume.
ATTACHMENT_EVERY, ATTACHMENT_MEAN_BYTES, ATTACHMENT_MAX_BYTES = 10, 600_000, 8_000_000
# Compression would hide most text even without encryption. Some messages therefore contain this
# marker within random bytes, which zstd stores unchanged.
MARKER, MARKER_EVERY = b"a marker that must not be visible", 500
_LINE_BYTES = 78


@dataclass(frozen=True, slots=True)
class StoredMessage:
    """A message that the cluster has acknowledged. `number` determines its content."""

    number: int
    account: str
    id: str
    uid: int
    size_bytes: int


class MailMix:
    """Builds the message with any number, so that none must be kept for a later comparison."""

    def __init__(self, *, has_attachments: bool) -> None:
        self._has_attachments = has_attachments
        self._texts = message_source.load()
        # Each body is compressed separately, so attachments may be excerpts of the same data.
        data = Random(0).randbytes(ATTACHMENT_MAX_BYTES if has_attachments else 0)
        self._encoded = base64.encodebytes(data).replace(b"\n", b"\r\n")

    def build(self, number: int) -> bytes:
        """Return the message with this number."""
        text = b"Received: by bench with number %d\r\n" % number
        text += self._texts[number % len(self._texts)]
        if not self._has_attachments:
            return text
        rng = Random(number)
        if number % MARKER_EVERY == 1:
            content = rng.randbytes(200_000) + MARKER + rng.randbytes(200_000) + b"\r\n"
            return _attach(text, b"binary", content)
        if rng.randrange(ATTACHMENT_EVERY):
            return text
        size_bytes = min(int(rng.expovariate(1 / ATTACHMENT_MEAN_BYTES)), ATTACHMENT_MAX_BYTES)
        start = rng.randrange(len(self._encoded) - size_bytes) // _LINE_BYTES * _LINE_BYTES
        end = start + size_bytes // _LINE_BYTES * _LINE_BYTES
        return _attach(text, b"base64", self._encoded[start:end])


def _attach(text: bytes, encoding: bytes, content: bytes) -> bytes:
    """Add an attachment. The header stays that of the real message, because it stays local."""
    header_end, body_start = find_body(text, True) or (0, 0)
    outer, inner = [], []
    for name, start, end in locate_fields(text[:header_end]):
        (inner if name.startswith(b"content-") else outer).append(text[start:end])
    return (
        b"%bContent-Type: multipart/mixed; boundary=bench-part\r\n\r\n"
        b"--bench-part\r\n%b\r\n%b\r\n"
        b"--bench-part\r\nContent-Type: application/pdf; name=document.pdf\r\n"
        b"Content-Transfer-Encoding: %b\r\n\r\n%b--bench-part--\r\n"
    ) % (b"".join(outer), b"".join(inner), text[body_start:], encoding, content)


async def deliver(client: AsyncClient, mix: MailMix, number: int, account: str) -> StoredMessage:
    """Deliver the message with this number to an account."""
    return await _deliver_raw(client, mix.build(number), number, account)


async def _deliver_raw(client: AsyncClient, raw: bytes, number: int, account: str) -> StoredMessage:
    [result] = (await client.deliver(raw, to=[account])).recipients
    return StoredMessage(number, account, result.message_id, result.memberships[0].uid, len(raw))


async def verify(client: AsyncClient, mix: MailMix, message: StoredMessage) -> None:
    """Read a message, and raise AssertionError unless it is identical to the one delivered."""
    if await client.fetch_body(message.account, message.id) != mix.build(message.number):
        raise AssertionError(f"{message} was not read back identical")


async def fill(
    client: AsyncClient, mix: MailMix, size_bytes: int, accounts: Sequence[str] = ACCOUNTS
) -> list[StoredMessage]:
    """Create the accounts, deliver at least `size_bytes` of mail, and return it in order."""
    await asyncio.gather(*map(client.create_account, accounts))
    stored: list[StoredMessage] = []
    started = started_bytes = 0
    progress = Progress("delivered", size_bytes)

    async def run_task() -> None:
        nonlocal started, started_bytes
        while started_bytes < size_bytes:
            number, started = started, started + 1
            raw = mix.build(number)
            started_bytes += len(raw)
            message = await _deliver_raw(client, raw, number, accounts[number % len(accounts)])
            stored.append(message)
            progress.add(message.size_bytes)

    await asyncio.gather(*(run_task() for _ in range(TASKS)))
    return sorted(stored, key=lambda each: each.number)


async def verify_all(client: AsyncClient, mix: MailMix, messages: Sequence[StoredMessage]) -> None:
    """Read every message, and raise AssertionError unless all are identical to those delivered."""
    pending = iter(messages)
    progress = Progress("read back", sum(each.size_bytes for each in messages))

    async def run_task() -> None:
        for message in pending:
            await verify(client, mix, message)
            progress.add(message.size_bytes)

    await asyncio.gather(*(run_task() for _ in range(TASKS)))
