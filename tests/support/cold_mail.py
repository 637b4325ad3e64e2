"""Mail of known content for the tests that back up, damage and repair cold bodies."""

from __future__ import annotations

import random

from cold_cluster import ColdCluster
from mailraft.client import AsyncClient
from mailraft.client.options import MailboxRole
from mailraft.client.results import NewMessage


def make_messages(count: int, size_bytes: int, seed: int = 0) -> list[bytes]:
    """Return distinct messages that compress to about `size_bytes` each."""
    generator = random.Random(seed)
    return [
        b"Subject: %d\r\n\r\n%s\r\n" % (number, generator.randbytes(size_bytes).hex().encode())
        for number in range(count)
    ]


async def store_messages(mail: AsyncClient, messages: list[bytes]) -> None:
    """Append messages to the INBOX of alice."""
    inbox = await _find_inbox(mail)
    for start in range(0, len(messages), 20):
        await mail.append("alice", [NewMessage(raw) for raw in messages[start : start + 20]], inbox)


async def store_cold_messages(cluster: ColdCluster, messages: list[bytes]) -> None:
    """Create alice with messages whose bodies are only in the bucket."""
    await cluster.mail.create_account("alice")
    await store_messages(cluster.mail, messages)
    await cluster.move_all()


async def fetch_messages(mail: AsyncClient) -> list[bytes]:
    """Return the sorted messages of alice."""
    listed = [each async for each in mail.iter_messages("alice", await _find_inbox(mail))]
    return sorted([await mail.fetch_body("alice", each.id) for each in listed])


async def _find_inbox(mail: AsyncClient) -> str:
    mailboxes = await mail.list_mailboxes("alice")
    return next(each.id for each in mailboxes if int(each.role) == MailboxRole.INBOX)
