"""Tests that calls keep their guarantees when a client batches them or sends them in a tunnel."""

from __future__ import annotations

import asyncio
import itertools

import pytest
import pytest_asyncio

from api_site import run_api_site
from filtered_mail import make_message
from mailraft.client import PutDocument, errors
from mailraft.client.ids import request_ids
from mailraft.cluster.ops.certs import authority
from mailraft.common import pacing
from mailraft.v1.common_pb2 import Principal, UidSet
from mailraft.wire.server.access import Role
from store_calls import record_store_calls

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(180)]

MESSAGES = 32
_numbers = itertools.count()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory):
    """Yield a node and a router."""
    async with run_api_site(tmp_path_factory.mktemp("batched"), gateways=0) as running:
        yield running


async def create_inbox(client):
    """Create an account with mail, and return its name and a function that selects UID ranges."""
    name = f"user{next(_numbers)}"
    await client.create_account(name)
    await client.append(name, [make_message() for _ in range(MESSAGES)])
    inbox = await client.find_mailbox(name, "INBOX")

    def select(*ranges):
        return UidSet(mailbox_id=inbox.id, uid_validity=inbox.uid_validity, ranges=ranges)

    return name, select


async def count_seen(client, name):
    """Return the number of messages in an INBOX that have been read."""
    return sum(["$seen" in each.keywords async for each in client.iter_messages(name)])


@pytest.mark.parametrize(
    ("ranges", "is_batched"),
    [
        ((7, 7), True),
        ((1, 16), True),
        ((1, 17), False),
        ((1, 8, 21, 28), True),
        ((1, 8, 21, 29), False),
        ((30, 2**32 - 1), False),
    ],
)
async def test_only_small_uid_sets_are_batched(site, ranges, is_batched):
    """The work and the response of a batched change are bounded, whatever the mailbox holds."""
    client = site.connect()
    name, select = await create_inbox(client)
    with record_store_calls() as calls:
        await client.modify_keywords(name, select(*ranges), add=["$seen"])
    assert ("ModifyKeywords" in calls.batched) == is_batched
    assert ("ModifyKeywords" in calls.separate) != is_batched


@pytest.mark.parametrize(("count", "is_batched"), [(32, True), (33, False)])
async def test_a_large_read_delays_no_batch(site, count, is_batched):
    """A page of many messages is sent on its own, whether it names IDs, UIDs or a size."""
    client = site.connect()
    name, select = await create_inbox(client)
    with record_store_calls() as calls:
        await client.get_messages(name, select(1, count))
        await client.get_messages(name, [f"M{number + 1}" for number in range(count)])
        await client.get_threads(name, [f"T{number + 1}" for number in range(count)])
        await client.list_messages(name, page_size=68 + count)
    reads = {"BatchGetMessages", "BatchGetThreads", "ListMessages"}
    assert reads.issubset(calls.batched if is_batched else calls.separate)
    assert reads.isdisjoint(calls.separate if is_batched else calls.batched)


@pytest.mark.parametrize("ranges", [(1,), (1, 1000, 3000, 2000)])
async def test_malformed_uid_sets_are_rejected_separately(site, ranges):
    """A reversed range does not make a large set look small, and the node names the error."""
    client = site.connect()
    name, select = await create_inbox(client)
    with record_store_calls() as calls, pytest.raises(errors.BadFieldError):
        await client.modify_keywords(name, select(*ranges), add=["$seen"])
    assert not calls.batched


async def test_concurrent_changes_share_a_log_entry(site, monkeypatch):
    """Changes that a client starts together need one log entry, and a retry repeats none."""
    # On a slow machine, the node would otherwise interrupt the batch to serve other calls.
    monkeypatch.setattr(pacing, "TIME_SLICE_S", 600.0)
    client = site.connect()
    name, select = await create_inbox(client)
    ids = {uid: request_ids.next() for uid in range(1, MESSAGES + 1)}

    async def mark_seen(uid):
        return await client.modify_keywords(
            name, select(uid, uid), add=["$seen"], request_id=ids[uid]
        )

    responses = await asyncio.gather(*map(mark_seen, ids))
    assert len({each.served.index for each in responses}) == 1
    assert await count_seen(client, name) == MESSAGES
    await client.modify_keywords(name, select(1, MESSAGES), remove=["$seen"])
    retried = await asyncio.gather(*map(mark_seen, ids))
    assert [each.changed for each in retried] == [each.changed for each in responses]
    assert await count_seen(client, name) == 0


@pytest.mark.parametrize("via", ["node", "router"])
async def test_each_change_of_a_batch_is_checked_alone(site, via):
    """Missing rights, another tenant and an old UIDVALIDITY each fail only their own change."""
    admin = site.connect()
    name, select = await create_inbox(admin)
    other, select_other = await create_inbox(admin)
    guest, _ = await create_inbox(admin)
    authority.issue(site.certs, name, Role.SERVICE, accounts=[name, guest])
    service = site.connect(name, via)
    principal = Principal(
        account_id=guest, incarnation=(await admin.get_account(guest)).incarnation
    )
    outdated = select(4, 4)
    outdated.uid_validity += 1
    allowed, *refused = await asyncio.gather(
        service.modify_keywords(name, select(1, 1), add=["$seen"]),
        service.for_principal(principal).modify_keywords(name, select(2, 2), add=["$seen"]),
        service.modify_keywords(other, select_other(3, 3), add=["$seen"]),
        service.modify_keywords(name, outdated, add=["$seen"]),
        return_exceptions=True,
    )
    assert len(allowed.changed) == 1
    assert [type(each) for each in refused] == [
        errors.MailboxNotFoundError,
        errors.AccountNotAllowedError,
        errors.UidValidityMismatchError,
    ]
    assert await count_seen(service, name) == 1
    assert await count_seen(admin, other) == 0
    audited = [(each["caller"], each["outcome"]) for each in site.read_audit_log(via)]
    assert (f"service/{name}", "refused") in audited


async def test_a_forwarded_call_stays_out_of_the_tunnel(site):
    """A router must name the caller to the node, whereas a direct client is the caller."""
    name, _ = await create_inbox(site.connect())
    change = PutDocument("notes/a", b"text")
    with record_store_calls() as direct:
        await site.connect().write_documents(name, [change])
    with record_store_calls() as forwarded:
        await site.connect(via="router").write_documents(name, [change])
    assert list(direct.tunneled) == ["WriteDocuments"]
    assert not forwarded.tunneled
