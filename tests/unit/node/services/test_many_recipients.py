"""Tests of deliveries with so many recipients in one shard that they are split into commands."""

from __future__ import annotations

import random

import pytest
from tests.unit.node.services.test_node import MAIL, account_in, delivery, start_fake_node

from mailraft.node.services.writing.shard_commands import COPY_BYTES_MAX
from mailraft.v1 import error_pb2

MANY = [account_in(0, f"reader{number}-") for number in range(300)]


@pytest.mark.slow
@pytest.mark.parametrize(("noise_bytes", "copies"), [(0, 3), (24_000, 2), (40_000, 1)])
@pytest.mark.parametrize("keywords", [[], ["$list"]], ids=["usual", "with keywords"])
async def test_a_split_delivery_reaches_all_with_few_body_copies(
    noise_bytes: int, copies: int, keywords: list[str]
) -> None:
    """Every recipient gets the message, and a larger body is stored by fewer commands."""
    raw = MAIL + random.Random(1).randbytes(noise_bytes)
    sent = delivery(raw, *MANY)
    for recipient in sent.recipients:
        recipient.keywords.extend(keywords)
    async with start_fake_node() as (node, calls):
        for account in MANY:
            await calls.create(account)
        [results] = await calls.deliver(sent)
        for account, result in zip(MANY, results, strict=True):
            assert await calls.fetch(account, result.message_id) == raw
        stored = list(node.shards[0].bodies.values())
        assert len(stored) == copies
        assert sum(map(len, stored[1:])) <= COPY_BYTES_MAX * len(MANY)


async def test_a_retry_in_another_order_delivers_once() -> None:
    """A retry with reordered recipients delivers only to those that were rejected before."""
    late = MANY[150]
    first = delivery(MAIL, *MANY)
    async with start_fake_node() as (_, calls):
        for account in sorted(set(MANY) - {late}):
            await calls.create(account)
        [before] = await calls.deliver(first)
        rejected = {MANY[index]: each.reason for index, each in enumerate(before) if each.code}
        assert rejected == {late: error_pb2.ERROR_REASON_ACCOUNT_NOT_FOUND}
        await calls.create(late)
        [after] = await calls.deliver(delivery(MAIL, *reversed(MANY), request=first.request_id))
        for account, one, other in zip(MANY, before, reversed(after), strict=True):
            assert [each.uid for each in other.memberships] == [1]
            assert account == late or other.message_id == one.message_id
