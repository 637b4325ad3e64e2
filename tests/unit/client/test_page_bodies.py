"""Pages of messages carry the small bodies, within their limits and verified."""

from __future__ import annotations

import random

import pytest

from imap_gateway import run_single_node
from mailraft.client import AsyncClient, MessageView
from mailraft.router.core import cold_reads
from mailraft.v1.message_service_pb2 import BatchGetMessagesRequest
from mailraft.wire import limits

TEXT = b"Subject: text\r\n\r\n" + b"line\r\n" * 1_000
NOISE = random.Random(1).randbytes(6_000)  # This is stored without compression.
LARGEST = TEXT.ljust(limits.BODY_IN_PAGE_MAX_BYTES)


@pytest.fixture
async def mail(tmp_path):
    """Yield a client of a node with alice's account."""
    async with run_single_node(tmp_path) as node, AsyncClient(node, insecure=True) as client:
        await client.create_account("alice")
        yield client


async def append(mail, messages):
    """Append messages to the INBOX, and return their ids."""
    return [each.message_id for each in await mail.append("alice", messages)]


async def test_pages_have_all_small_bodies(mail):
    """Unknown ids and large messages are skipped, and each page keeps to its size."""
    messages = [TEXT, NOISE, *[LARGEST] * 5, LARGEST + b"x", TEXT]
    ids = await append(mail, messages)
    expected = dict(zip(ids, messages, strict=True))
    del expected[ids[-2]]
    assert await mail.fetch_small_bodies("alice", ["Mzz", *ids]) == expected
    for page_bytes, count in ((1, 1), (30_000, 2), (2**40, 5)):
        for view in (MessageView.BASIC, MessageView.HEADER):
            page = await mail.get_messages("alice", ids, view=view, body_page_bytes=page_bytes)
            assert len(page.messages) == len(page.bodies) == count
    assert not (await mail.get_messages("alice", ids)).bodies


async def test_a_plain_stub_gets_raw_bytes_within_the_limit(mail):
    """The node decompresses for a caller without zstd, and limits the page itself."""
    request = BatchGetMessagesRequest(account_id="alice", body_page_bytes=2**32 - 1)
    request.messages.ids.ids.extend(await append(mail, [LARGEST] * 5))
    assert [each.content.raw for each in (await mail._read(request, {})).bodies] == [LARGEST] * 3


async def test_a_body_that_was_altered_in_transit_is_not_returned(mail):
    """The client verifies both encodings."""
    page = await mail.get_messages(
        "alice", await append(mail, [TEXT, NOISE]), body_page_bytes=2**20
    )
    page.bodies[0].content.zstd.data += b"x"
    page.bodies[1].content.raw = NOISE[::-1]
    assert [page.decode_body(0), page.decode_body(1)] == [None, None]


def test_pages_with_bodies_never_delay_a_batch():
    """A read of one body may be deferred, and a read of many gets a call of its own."""
    requests = [BatchGetMessagesRequest(body_page_bytes=each) for each in (0, 1, 2**18)]
    assert [cold_reads.may_defer(each) for each in requests] == [False, True, True]
    assert [cold_reads.is_bulk_read(each) for each in requests] == [False, False, True]
