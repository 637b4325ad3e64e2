"""Tests that the feed reports what became of sent mail, and that a report leads to its mail."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from tests.unit.gateway.outgoing.test_bounces import (
    build_complaint,
    build_report,
    build_text_bounce,
    deliver_with_null_sender,
)

from mailraft.accounts.queue import admin
from mailraft.accounts.renaming.account import rename_account
from mailraft.client import ChangeCause, ChangeKind, ObjectType, errors
from mailraft.client.ids import request_ids
from mailraft.cluster.ops.certs import authority
from mailraft.v1 import common_pb2, rights_pb2
from mailraft.wire.server.access import Role
from released_mail import ANNA, BOB, CAROL, DAVE, ReleaseSite, run_release_site
from scripted_relay import wait_until
from submission_feed import read_submission_events, read_until_now, start_feed, summarize

LABELS = {"order": "4711", "größe": ""}


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[ReleaseSite]:
    """Yield a site with one gateway."""
    async with run_release_site(tmp_path) as running:
        await running.start_gateway()
        yield running


async def test_each_status_has_one_event(site: ReleaseSite) -> None:
    """A repeated request, report or deferral adds no event, and each event has the labels."""
    cursor = await start_feed(site.client)
    site.relay.replies = {"RCPT": ["550 5.1.1 no", "450 4.2.0 wait", "450 4.2.0 wait longer"]}
    options = {"labels": LABELS, "request_id": request_ids.next()}
    sent = await site.send(CAROL, DAVE, **options)
    await site.wait_for_queue("deferred")
    [entry] = await site.list_entries()
    assert await admin.flush_entry(site.client, entry)
    await wait_until(lambda: len(site.list_commands("RCPT")) == 3)
    await site.flush()
    assert (await site.send(CAROL, DAVE, **options)).labels == LABELS
    for report in (
        build_report(sent.id, DAVE, "delayed"),
        build_report(sent.id, DAVE, "delivered"),
        build_complaint(sent.header_message_id),
        build_complaint(sent.header_message_id, DAVE),
    ):
        await site.client.deliver_to_addresses(report, ANNA)
        await site.client.deliver_to_addresses(report, ANNA)
    events = await read_submission_events(site.client, cursor)
    assert summarize(events) == [
        "FAILED carol 5.1.1",
        "DEFERRED dave 4.2.0",
        "RELAYED dave 2.0.0",
        "DEFERRED dave 4.4.1",
        "DELIVERED dave 2.0.0",
        "COMPLAINT",
        "COMPLAINT dave 2.0.0",
    ]
    for event in events:
        assert (event.account_id, event.kind) == (ANNA, ChangeKind.UPDATED)
        assert (event.submission.submission_id, event.submission.labels) == (sent.id, LABELS)
    current = await site.client.get_submission(ANNA, sent.id, min_state=events[-1].state)
    assert [events[0].submission.recipient, events[-1].submission.recipient] == current.recipients


async def test_a_bounce_that_overtakes_the_reply_has_one_event(site: ReleaseSite) -> None:
    """The failure is reported when it takes effect, and RELAYED never follows it."""
    cursor = await start_feed(site.client)
    site.relay.gates["."] = asyncio.Event()
    sent = await site.send(CAROL)
    await wait_until(lambda: site.relay.waiting)
    await site.client.deliver_to_addresses(build_report(sent.id), ANNA)
    site.relay.gates["."].set()
    await site.wait_for_queue()
    assert summarize(await read_submission_events(site.client, cursor)) == ["FAILED carol 5.1.1"]


async def test_a_failure_at_acceptance_has_an_event(site: ReleaseSite) -> None:
    """Without a relay, the write that accepts the mail already fails its remote recipients."""
    await site.start_gateway(has_relay=False)
    cursor = await start_feed(site.client)
    await site.send("zoe@remote.test", BOB)
    await site.wait_for_queue()
    events = await read_submission_events(site.client, cursor)
    assert summarize(events) == ["FAILED zoe 5.4.4", "DELIVERED bob 2.0.0"]


@pytest.mark.slow
async def test_an_expiry_has_an_event(site: ReleaseSite) -> None:
    """Mail that is still deferred at its expiry time is reported without a further attempt."""
    cursor = await start_feed(site.client)
    site.relay.replies = {"RCPT": ["450 4.2.0 wait"]}
    await site.send(CAROL, labels=LABELS, expire_at=datetime.now(UTC) + timedelta(seconds=2))
    await site.wait_for_queue()
    # On a slow machine, the mail can expire before its first attempt.
    *earlier, last = await read_submission_events(site.client, cursor)
    assert summarize(earlier) in ([], ["DEFERRED carol 4.2.0"])
    assert (last.cause, last.submission.labels) == (ChangeCause.SUBMISSION_EXPIRED, LABELS)


async def test_a_deletion_from_the_queue_has_an_event(site: ReleaseSite) -> None:
    """Even the web process reports it, which cannot read the recipients."""
    cursor = await start_feed(site.client)
    site.relay.replies = {"RCPT": ["450 4.2.0 wait"]}
    sent = await site.send(CAROL)
    await site.wait_for_queue("deferred")
    [entry] = await site.list_entries()
    assert await admin.delete_entry(site.api.connect("web"), entry)
    events = await read_submission_events(site.client, cursor)
    assert summarize(events) == ["DEFERRED carol 4.2.0", "CANCELLED"]
    assert events[1].submission.submission_id == sent.id


async def test_only_consumers_that_ask_receive_the_events(site: ReleaseSite) -> None:
    """The filters and the calls of 0.7.0 return no new type, even if they list every type."""
    mail = site.client
    cursor = await start_feed(mail)
    state = (await mail.list_messages(ANNA, "INBOX")).state
    site.relay.replies = {"RCPT": ["250 ok", "550 5.1.1 no"]}
    await site.send(CAROL, DAVE)
    await site.wait_for_queue()
    for options in ({}, {"kinds": list(ChangeKind)}, {"domains": ["example.org"]}):
        events = await read_until_now(mail, cursor, **options)
        assert {each.type for each in events} <= {1, 2, 3}
    async with aclosing(mail.watch_feed(cursor, causes=[ChangeCause.SUBMISSION_FAILED])) as feed:
        await anext(feed)
        assert summarize((await anext(feed)).events) == ["FAILED dave 5.1.1"]
    assert await mail.list_changes(ANNA, state, types=list(ObjectType))
    with pytest.raises(errors.BadFieldError, match="only WatchFeed"):
        await mail.list_changes(ANNA, state, types=[ObjectType.SUBMISSION])


@pytest.mark.slow
async def test_a_rename_keeps_labels_and_repeats_no_event(site: ReleaseSite) -> None:
    """Earlier events stay readable, and later ones have the new name."""
    renamed = "anne@example.org"
    cursor = await start_feed(site.client)
    sent = await site.send(CAROL, labels=LABELS)
    await site.wait_for_queue()
    await rename_account(site.client, ANNA, renamed, domains=["example.org"])
    await site.client.deliver_to_addresses(build_report(sent.id), ANNA)
    events = await read_submission_events(site.client, cursor)
    assert summarize(events) == ["RELAYED carol 2.0.0", "FAILED carol 5.1.1"]
    assert [each.account_id for each in events] == [ANNA, renamed]
    assert [each.submission.labels for each in events] == [LABELS, LABELS]
    [bounce] = (await site.client.list_messages(renamed, "INBOX")).messages
    assert (await site.client.get_submission(renamed, message_id=bounce.id)).id == sent.id


async def test_the_next_owner_of_a_name_sees_no_recipients(site: ReleaseSite) -> None:
    """The feed outlives an account, whose certificate a new account with its name would match."""
    cursor = await start_feed(site.client)
    sent = await site.send(CAROL, labels=LABELS)
    await site.wait_for_queue()
    await site.client.delete_account(ANNA, force=True)
    await site.client.create_account(ANNA)
    [event] = await read_submission_events(site.client, cursor)
    assert [value for _, value in event.submission.ListFields()] == [sent.id]


async def test_a_limited_certificate_gets_only_its_events(site: ReleaseSite) -> None:
    """The events need the permission `read` for their account, even with another's cursor."""
    cursor = await start_feed(site.client)
    await site.send(CAROL)
    await site.wait_for_queue()
    await site.client.send(BOB, to=DAVE, text="Hello")
    await site.wait_for_queue()
    certs = site.api.certs
    authority.issue(certs, "reader", Role.SERVICE, permissions=["read"], accounts=["bob*"])
    authority.issue(certs, "sender", Role.SERVICE, permissions=["send"])
    async with aclosing(
        site.api.connect("reader").watch_feed(cursor, types=[ObjectType.SUBMISSION])
    ) as feed:
        await anext(feed)
        assert summarize((await anext(feed)).events) == ["RELAYED dave 2.0.0"]
    with pytest.raises(errors.PermissionDeniedError):
        await anext(site.api.connect("sender").watch_feed(cursor, types=[ObjectType.SUBMISSION]))


async def test_a_report_leads_to_its_submission(site: ReleaseSite) -> None:
    """This holds for every way in which a report names a submission, and for no other mail."""
    site.relay.replies = {"RCPT": ["550 5.1.1 no"]}
    sent = await site.send(CAROL, labels=LABELS)
    await site.wait_for_queue()
    deliver = site.client.deliver_to_addresses
    await deliver(build_report(sent.id), ANNA)
    await deliver(build_report("", message_id="replaced@x"), f"anna+{sent.id}@example.org")
    await deliver(build_complaint(sent.header_message_id), ANNA)
    bounce = build_text_bounce(CAROL, sent.header_message_id, author="no-reply@example.com")
    await asyncio.to_thread(deliver_with_null_sender, site.api.addresses["lmtp"], bounce)
    reports = (await site.client.list_messages(ANNA, "INBOX")).messages
    assert len(reports) == 5  # The first one is the gateway's own report.
    for each in reports:
        found = await site.client.get_submission(ANNA, message_id=each.id)
        assert (found.id, found.labels) == (sent.id, LABELS)
    for each in await site.client.append(ANNA, [bounce, build_report("0" * 36)]):
        with pytest.raises(errors.SubmissionNotFoundError):
            await site.client.get_submission(ANNA, message_id=each.message_id)


async def test_a_report_grants_no_right_to_its_submission(site: ReleaseSite) -> None:
    """A delegate who reads only the INBOX learns neither the labels nor the other recipients."""
    sent = await site.send(CAROL, DAVE, labels=LABELS)
    [report] = await site.client.append(ANNA, [build_report(sent.id)])
    incarnation = (await site.client.get_account(BOB)).incarnation
    grantee = common_pb2.Grantee(
        kind=common_pb2.GRANTEE_KIND_ACCOUNT, name=BOB, incarnation=incarnation
    )
    inbox = await site.client.get_mailbox(ANNA, "INBOX")
    grant = rights_pb2.Grant(mailbox_id=inbox.id, grantee=grantee, rights="lr")
    await site.client.set_rights(ANNA, [grant])
    bob = site.client.for_principal(common_pb2.Principal(account_id=BOB, incarnation=incarnation))
    with pytest.raises(errors.SubmissionNotFoundError):
        await bob.get_submission(ANNA, message_id=report.message_id)
