"""DeliverToAddresses applies the rules of LMTP, and does what Postfix does for aliases."""

from __future__ import annotations

from unittest import mock

import pytest

from mailraft.accounts.administration import domains
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.forwarding import set_forwarding
from mailraft.accounts.renaming.protocol import AccountRename
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.client import Consistency, errors
from mailraft.client.ids import request_ids
from mailraft.gateway.delivery import forwarding
from mailraft.gateway.outgoing.smtp import SmtpRelay
from mailraft.gateway.queue.service import INLINE_MAX_BYTES
from mailraft.v1 import address_delivery_pb2 as pb
from mailraft.wire import limits, tokens
from scripted_relay import run_relay, wait_until

ANNA = "anna@example.org"
BEN = "ben@example.org"
CARL = "carl@example.net"
TEAM = "team@example.org"
RAW = b"From: eve@remote.example\r\nSubject: Printer\r\n\r\nIt is broken.\r\n"


async def count_messages(admin, *names):
    """Return the number of messages in each of some accounts."""
    accounts = [await admin.get_account(e, consistency=Consistency.LINEARIZABLE) for e in names]
    return [each.usage.messages for each in accounts]


async def activate_script(admin, name, source):
    """Make a Sieve script the active one of an account."""
    await AccountScripts(admin, name).put("main", source)
    await AccountScripts(admin, name).activate("main")


async def test_aliases_extensions_and_scripts_apply(site, admin, connect_service):
    """Each address has its own result, whose state lets the caller read the message."""
    await site.start_gateway(default_mailboxes=True)
    await admin.set_alias(TEAM, [ANNA, BEN])
    await admin.create_mailbox(ANNA, "lists")
    await activate_script(admin, BEN, b'require "fileinto"; fileinto "Junk";')
    await activate_script(admin, CARL, b'require "ereject"; ereject "no, thanks";')
    desk = connect_service(permissions=["deliver"])
    to = ["Team+lists@Example.ORG", CARL, "nobody@example.org", "", "eve@remote.example"]
    team, *refused = await desk.deliver_to_addresses(RAW, to)
    assert team.status == pb.ADDRESS_STATUS_DELIVERED
    paths = {each.account_id: list(each.mailbox_paths) for each in team.destinations}
    assert paths == {ANNA: ["lists"], BEN: ["Junk"]}
    assert {each.status for each in refused} == {pb.ADDRESS_STATUS_REFUSED}
    assert [each.status_code for each in refused] == ["5.7.1", "5.1.1", "5.1.1", "5.1.1"]
    state = tokens.decode_state(desk.session.state_of(ANNA))
    assert state.modseq == (await admin.get_account(ANNA)).highest_modseq


async def test_a_retry_completes_a_delivery_without_duplicates(site, admin):
    """This holds at another gateway with fewer recipients, but another message is not dropped."""
    first = await site.start_gateway()
    await admin.set_alias(TEAM, [ANNA, BEN])
    await admin.update_account(BEN, max_bytes=1)
    request_id = request_ids.next()
    team, _ = await admin.deliver_to_addresses(RAW, [TEAM, CARL], request_id=request_id)
    assert (team.status, team.status_code) == (pb.ADDRESS_STATUS_DEFERRED, "4.2.2")
    await admin.update_account(BEN, max_bytes=0)
    await site.start_gateway()
    await site.stop_gateway(first)
    [team] = await admin.deliver_to_addresses(RAW, TEAM, request_id=request_id)
    assert [each.duplicate for each in team.destinations] == [True, False]
    assert await count_messages(admin, ANNA, BEN, CARL) == [1, 1, 1]
    await admin.deliver_to_addresses(RAW + b"More.\r\n", ANNA, request_id=request_id)
    assert await count_messages(admin, ANNA) == [2]


async def test_an_alias_does_not_widen_the_scope(site, admin, connect_service):
    """Whatever lies outside the scope, even a suspended domain, looks like an unknown address."""
    await admin.set_alias(TEAM, [ANNA, CARL])
    await admin.set_alias("away@example.net", ["eve@remote.example"])
    await admin.create_account("dora@example.com")
    await domains.add_domain(AdminContext.for_operator(admin), "example.com", {"suspended": True})
    await site.start_gateway()
    desk = connect_service(domains=["example.org"])
    to = [BEN, "nobody@example.net", TEAM, CARL, "away@example.net", "dora@example.com"]
    _, unknown, *others = await desk.deliver_to_addresses(RAW, to)
    for each in others:
        each.address = unknown.address
        assert each == unknown
    assert await count_messages(admin, ANNA, BEN, CARL) == [0, 1, 0]
    [suspended] = await admin.deliver_to_addresses(RAW, "dora@example.com")
    assert suspended.status == pb.ADDRESS_STATUS_DEFERRED


async def test_external_targets_are_forwarded_once(site, admin):
    """Neither a retry nor a second path to an account that forwards causes a second copy."""
    await admin.set_alias(TEAM, [ANNA, BEN, "x@remote.example", "y@remote.example"])
    await set_forwarding(
        AdminContext.for_operator(admin), BEN, ["b@remote.example"], keep_copy=False
    )

    async def is_queue_empty():
        return not [e for name in (ANNA, BEN) async for e in admin.list_documents(name, "queue/")]

    async with run_relay() as relay:
        gateway = await site.start_gateway(smtp_relay=SmtpRelay(relay.address))
        request_id = request_ids.next()
        for _ in range(2):
            results = await admin.deliver_to_addresses(RAW, [TEAM, BEN], request_id=request_id)
            assert [each.forwarded_count for each in results] == [3, 1]
            await wait_until(is_queue_empty)
        [looped] = await admin.deliver_to_addresses(
            b"X-Sieve-Redirected-From: ben@example.org\r\n" + RAW, BEN
        )
        await site.stop_gateway(gateway)
    assert looped.status_code == "5.4.6"
    recipients = sorted(each for each in relay.commands if each.startswith("RCPT"))
    assert recipients == [f"RCPT TO:<{each}@remote.example>" for each in "bxy"]
    assert all(each.endswith(RAW) for each in relay.messages)
    assert await count_messages(admin, ANNA, BEN) == [1, 0]


async def test_a_refused_forward_keeps_the_only_copy(site, admin):
    """The account gets a message that the relay refuses, but no chunks if the queue is full."""
    await set_forwarding(
        AdminContext.for_operator(admin), BEN, ["b@remote.example"], keep_copy=False
    )

    async def is_stored():
        return await count_messages(admin, BEN) == [1]

    async with run_relay() as relay:
        relay.replies["RCPT"] = ["550 5.1.1 unknown"]
        gateway = await site.start_gateway(smtp_relay=SmtpRelay(relay.address))
        with mock.patch.object(forwarding, "write_once", side_effect=errors.LimitReachedError()):
            [deferred] = await admin.deliver_to_addresses(RAW + b"x" * INLINE_MAX_BYTES, BEN)
        assert deferred.status_code == "4.3.1"
        assert not [each.name async for each in admin.list_documents(BEN, "queue/")]
        await admin.deliver_to_addresses(RAW, BEN)
        await wait_until(is_stored)
        await site.stop_gateway(gateway)
    assert not relay.messages


async def test_external_targets_are_never_dropped_silently(site, admin):
    """Without a relay, the local members get the message, and the result names the setting."""
    await site.start_gateway()
    await admin.set_alias(TEAM, [ANNA, "x@remote.example"])
    await admin.set_alias("away@example.org", ["x@remote.example"])
    results = await admin.deliver_to_addresses(RAW, [TEAM, "away@example.org"])
    assert [each.status_code for each in results] == ["4.3.5", "5.1.6"]
    assert all("smtp_relay" in each.detail for each in results)
    assert await count_messages(admin, ANNA) == [1]


async def test_an_invalid_request_delivers_nothing(site, admin):
    """In particular, an envelope address cannot add a header field."""
    await site.start_gateway()
    for field, value in [
        ("sender", "eve@remote.example\r\nX-Spam: no"),
        ("sender", "Eve <eve@remote.example>"),
        ("to", [ANNA, "anna+\nX-Spam: no@example.org"]),
        ("to", []),
        ("raw", b""),
        ("request_id", b"1"),
    ]:
        with pytest.raises(errors.BadFieldError, match="recipients" if field == "to" else field):
            await admin.deliver_to_addresses(**{"raw": RAW, "to": ANNA, field: value})
    with pytest.raises(errors.RequestIdTooOldError):
        await admin.deliver_to_addresses(RAW, ANNA, request_id=bytes(6) + request_ids.next()[6:])
    assert await count_messages(admin, ANNA) == [0]


@pytest.mark.slow
async def test_the_largest_message_is_delivered(site, connect_service):
    """The size limit is that of LMTP, also through a router."""
    await site.start_gateway()
    desk = connect_service()
    raw = RAW + (b"x" * 998 + b"\r\n") * (limits.UPLOAD_MAX_BYTES // 1000)
    await desk.deliver_to_addresses(raw, ANNA)
    assert (await desk.get_account(ANNA)).usage.bytes > len(raw)
    with pytest.raises(errors.MessageTooLargeError):
        await desk.deliver_to_addresses(raw + bytes(1000), ANNA)


async def test_a_rename_loses_no_delivery(site, admin):
    """Mail for either name arrives once, during the rename and after it."""
    new = "anne@example.org"
    await site.start_gateway()
    await AccountRename(admin, ANNA, new).prepare()
    for address in (ANNA, new):
        [result] = await admin.deliver_to_addresses(RAW + address.encode(), address)
        assert result.status == pb.ADDRESS_STATUS_DELIVERED
    await AccountRename(admin, ANNA, new).run()
    [result] = await admin.deliver_to_addresses(RAW, ANNA)
    assert [each.account_id for each in result.destinations] == [new]
    assert await count_messages(admin, new) == [3]
