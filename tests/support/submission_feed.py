"""Reads the events of submissions from the feed of a cluster that has one shard."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import aclosing
from typing import Any

from mailraft.client import AsyncClient, ChangeCause, ObjectType
from mailraft.v1.feed_pb2 import FeedEvent


async def start_feed(client: AsyncClient) -> str:
    """Return a cursor at the present, which is valid with every filter."""
    async with aclosing(client.watch_feed()) as responses:
        return (await anext(responses)).cursor


async def read_until_now(client: AsyncClient, cursor: str, **options: Any) -> list[FeedEvent]:
    """Return all events after a cursor. The filter must let the events of accounts pass."""
    marker = f"marker-{secrets.token_hex(4)}@example.org"
    await client.create_account(marker)
    events = []
    async with asyncio.timeout(60), aclosing(client.watch_feed(cursor, **options)) as responses:
        while True:
            for event in (await anext(responses)).events:
                if event.account_id == marker:
                    return events
                events.append(event)


async def read_submission_events(client: AsyncClient, cursor: str) -> list[FeedEvent]:
    """Return all events of submissions after a cursor."""
    events = await read_until_now(client, cursor, types=[ObjectType.SUBMISSION, ObjectType.ACCOUNT])
    return [each for each in events if each.type == ObjectType.SUBMISSION]


def summarize(events: list[FeedEvent]) -> list[str]:
    """Return a text such as "FAILED carol 5.1.1" for each event."""
    texts = []
    for event in events:
        cause = ChangeCause(event.cause).name.removeprefix("SUBMISSION_")
        recipient = event.submission.recipient
        user = recipient.email.partition("@")[0]
        texts.append(f"{cause} {user} {recipient.status_code}".strip())
    return texts
