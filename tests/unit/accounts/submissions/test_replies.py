"""Tests that replies and cancelled drafts go only where their sender meant them to go."""

from __future__ import annotations

import email
from typing import Any

import pytest

from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.domains.records import DomainRecord
from mailraft.accounts.domains.table import DomainTable
from mailraft.accounts.submissions import drafts
from mailraft.client import errors
from mailraft.client.ids import request_ids
from mailraft.v1 import submission_pb2 as pb
from mailraft.wire.server.account_scope import AccountScope
from sending_site import ANN, BOB, RAW, TOMORROW_MS, SendingSite, build_request

KIM = "kim@remote.test"
ZOE = "zoe@remote.test"


async def receive(
    site: SendingSite, header: str, account_id: str = ANN, *, to_all: bool = False
) -> dict[str, Any]:
    """Store a message, and return the fields of a reply to it."""
    [stored] = await site.client.append(account_id, [f"{header}\nSubject: a\n\nb\n".encode()])
    return {"reply": {"message_id": stored.message_id, "to_all": to_all}}


def list_recipients(submission: pb.Submission) -> list[str]:
    """Return the envelope recipients."""
    return [each.email for each in submission.recipients]


async def test_a_name_is_never_completed_with_a_domain(site: SendingSite) -> None:
    """A word without a domain is neither a recipient nor a reason to ignore From."""
    for header, expected in (
        (f"From: Bob, Kim <{KIM}>", [KIM]),
        (f"From: {ZOE}\nReply-To: Bob, Kim <{KIM}>", [KIM]),
        (f"From: {KIM}\nTo: {ANN}, bob\nCc: Bob, Zoe <{ZOE}>, <bob>", [KIM, ZOE]),
        *((f"From: {KIM}\nReply-To: {each}", [KIM]) for each in ("<>", "bob", "Nobody:;")),
    ):
        sent = await site.send(fields=await receive(site, header, to_all=True))
        assert list_recipients(sent) == expected
        assert b"<bob" not in (await site.read_payload(sent)).lower()


async def test_a_reply_that_would_miss_the_author_is_refused(site: SendingSite) -> None:
    """A blind copy does not hide that the original has no usable address."""
    fields = await receive(site, "From: bob")
    with pytest.raises(errors.BadFieldError, match="no address to reply to"):
        await site.send(fields={**fields, "bcc": [{"email": ZOE}]})
    assert list_recipients(await site.send(fields=fields, rcpt_to=[KIM])) == [KIM]


async def test_a_complete_reply_with_a_split_name_is_refused(site: SendingSite) -> None:
    """A local user's name is still completed where it cannot have come from an original."""
    for to in (f"Bob, Kim <{KIM}>", f'<Bob>, "Kim" <{KIM}>'):
        with pytest.raises(errors.BadFieldError, match="needs a domain"):
            await site.send(raw=f"In-Reply-To: <1@x>\nTo: {to}\n\n".encode())
    for header in (f"To: bob, Kim <{KIM}>", f"In-Reply-To: <1@x>\nTo: bob, {KIM}"):
        assert list_recipients(await site.send(raw=f"{header}\n\n".encode())) == [BOB, KIM]


async def test_a_truncated_field_is_not_copied(site: SendingSite) -> None:
    """The beginning of an address is not used, whereas a long subject does no harm."""
    cut = f"{'x' * 16_366} <{ZOE}ing.example>"
    for header in (f"From: {KIM}\nCc: {cut}", f"From: {KIM}\nReply-To: {cut}"):
        with pytest.raises(errors.BadFieldError, match="of this size"):
            await site.send(fields=await receive(site, header, to_all=True))
    for header, to_all in ((f"Cc: {cut}", False), (f"Subject: {'x ' * 2_000}", True)):
        fields = await receive(site, f"From: {KIM}\n{header}", to_all=to_all)
        assert list_recipients(await site.send(fields=fields)) == [KIM]


async def test_a_contact_form_is_answered_at_reply_to(site: SendingSite) -> None:
    """Mail that the account has sent is followed up at its recipients, whatever its Reply-To."""
    await site.client.set_alias("contact@example.org", [ANN])
    await site.client.set_alias("team@example.org", [ANN, BOB])
    header = f"From: {ANN}\nReply-To: {KIM}\nTo: "
    for to, expected in (
        ("contact@example.org", KIM),
        ("team@example.org", KIM),
        (f"{BOB}, {ANN}", KIM),
        (ZOE, ZOE),
    ):
        sent = await site.send(fields=await receive(site, header + to))
        assert list_recipients(sent) == [expected]
    own = await site.send(raw=f"{header}{ZOE}, {ANN}\n\n".encode())
    sent = await site.send(fields={"reply": {"message_id": own.message_id}})
    assert list_recipients(sent) == [ZOE, ANN]


async def test_a_reply_comes_from_the_addressed_alias(site: SendingSite) -> None:
    """A list is not the account's address, and the caller's own choice has priority."""
    billing = "billing@example.org"
    await site.client.set_alias(billing, [ANN])
    await site.client.set_alias("team@example.org", [ANN, BOB])
    for header, expected in (
        (f"From: {KIM}\nTo: Billing+x@Example.org", billing),
        (f"From: {KIM}\nTo: {ZOE}\nCc: {billing}", billing),
        (f"From: {KIM}\nTo: {ANN}\nCc: {billing}", ANN),
        (f"From: {KIM}\nTo: team@example.org, {BOB}", ANN),
        (f"From: {billing}\nTo: {KIM}", billing),
    ):
        sent = await site.send(fields=await receive(site, header))
        message = email.message_from_bytes(await site.read_payload(sent))
        assert (sent.mail_from, message["From"]) == (expected, f"<{expected}>")
    fields = await receive(site, f"From: {KIM}\nTo: {billing}, {ANN}", to_all=True)
    sent = await site.send(draft_id=await site.save_draft(fields=fields))
    assert (sent.mail_from, list_recipients(sent)) == (billing, [KIM])
    assert (await site.send(fields={**fields, "from_address": {"email": ANN}})).mail_from == ANN


async def test_an_alias_that_cannot_be_used_fails_no_reply(site: SendingSite) -> None:
    """The account's own address replaces an alias that is suspended or outside the scope."""
    await site.client.set_alias("sales@other.test", [ANN])
    fields = await receive(site, f"From: {KIM}\nTo: sales@other.test")
    scope = AccountScope((), ("example.org",))
    response = await site.make_gateway().send(build_request(fields=fields), scope)
    assert response.submission.mail_from == ANN
    request = pb.SaveDraftRequest(account_id=ANN, request_id=request_ids.next(), fields=fields)
    saved = await drafts.save_draft(site.client, AddressResolver(site.client), request, scope)
    assert (await site.send(draft_id=saved.draft_id)).mail_from == ANN
    table = DomainTable(records={"other.test": DomainRecord("other.test", suspended=True)})
    response = await site.make_gateway(domains=table).send(build_request(fields=fields))
    assert response.submission.mail_from == ANN


async def test_a_reply_never_comes_from_a_foreign_domain(site: SendingSite) -> None:
    """An account without a domain does not take the address of a stranger with its name."""
    await site.client.create_account("eva")
    fields = await receive(site, f"From: {KIM}\nTo: eva@remote.test", "eva")
    assert (await site.send(account_id="eva", fields=fields)).mail_from == "eva@localhost"


async def test_a_cancelled_message_keeps_its_envelope(site: SendingSite) -> None:
    """The draft goes to the earlier `rcpt_to`, unless the request has its own."""
    envelope = {"rcpt_to": [KIM], "mail_from": "ann+x@example.org"}
    sent = await site.send(**envelope, send_time_ms=TOMORROW_MS)
    for values, expected in (({}, [KIM]), ({"rcpt_to": [BOB]}, [BOB])):
        sent = await site.send(draft_id=(await site.cancel(sent.id)).message_id, **values)
        assert (sent.mail_from, list_recipients(sent)) == ("ann+x@example.org", expected)


async def test_a_draft_whose_envelope_is_unknown_is_refused(site: SendingSite) -> None:
    """Neither the header nor a later batch with the same Message-ID provides the recipients."""
    raw = b"Message-ID: <1@example.org>\n" + RAW
    first = await site.send(raw=raw, rcpt_to=[KIM])
    draft_id = (await site.cancel(first.id)).message_id
    second = await site.send(raw=raw)
    plain_draft_id = (await site.cancel(second.id)).message_id
    await site.send(raw=raw, rcpt_to=[BOB])
    with pytest.raises(errors.BadFieldError, match="rcpt_to"):
        await site.send(draft_id=draft_id)
    assert list_recipients(await site.send(draft_id=draft_id, rcpt_to=[KIM])) == [KIM]
    assert list_recipients(await site.send(draft_id=plain_draft_id)) == list_recipients(second)
