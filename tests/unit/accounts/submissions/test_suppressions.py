"""Tests the suppression list of an account, without a queue that sends its mail."""

from __future__ import annotations

import asyncio
import time
from typing import Any

import pytest

from mailraft.accounts.submissions import suppression_calls, suppressions
from mailraft.accounts.submissions.suppressions import SuppressedAddress, SuppressionCause
from mailraft.client import AsyncClient, PutDocument, errors
from mailraft.client.ids import request_ids
from mailraft.mime.status_codes import is_bad_address
from mailraft.v1 import common_pb2
from mailraft.v1 import submission_pb2 as pb
from mailraft.v1.rights_pb2 import Grant
from mailraft.wire import limits
from native_comparison import lower_limit
from sending_site import ANN, BOB, SendingSite, build_request, list_states

ZOE = "zoe@remote.test"
HIDDEN = "hidden@remote.test"


def build_complaints(*addresses: str) -> list[SuppressedAddress]:
    """Return the entries that complaints would add."""
    return [SuppressedAddress(each, SuppressionCause.COMPLAINT) for each in addresses]


async def test_a_list_has_no_effect_and_no_cost_while_it_is_off(
    site: SendingSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is off by default, gains no address then, and keeps its entries."""
    await site.update_suppressions(add=[ZOE])
    await suppressions.add_if_enabled(site.client, ANN, build_complaints(HIDDEN))
    monkeypatch.delattr(suppressions, "find_entries")
    assert list_states(await site.send()) == ["QUEUED"] * 2
    await site.update_suppressions(enabled=True)
    await site.update_suppressions(enabled=False)
    assert list_states(await site.send()) == ["QUEUED"] * 2
    assert await site.read_suppressions() == (False, [ZOE])


async def test_suppressed_recipients_are_not_queued(site: SendingSite) -> None:
    """Mail that has no other recipient is refused, but the retry of accepted mail is not."""
    accepted = {"request_id": request_ids.next(), "rcpt_to": [ZOE]}
    first = await site.send(**accepted)
    await site.update_suppressions(enabled=True, add=["Zoe <ZOE@Remote.test>"])
    sent = await site.send()
    assert list_states(sent) == ["FAILED", "QUEUED"]
    stored = await site.get(submission_id=sent.id)
    assert [each.suppressed for each in stored.recipients] == [True, False]
    with pytest.raises(errors.RecipientSuppressedError, match=ZOE):
        await site.send(rcpt_to=[ZOE])
    with pytest.raises(errors.RecipientSuppressedError):
        await site.make_gateway(has_relay=False).send(build_request(rcpt_to=[ZOE]))
    assert await site.count() == (2, 2)
    assert (await site.send(**accepted)).id == first.id
    assert list_states(await site.send(account_id=BOB)) == ["QUEUED"] * 2
    await site.update_suppressions(remove=[ZOE, "absent@remote.test"])
    assert list_states(await site.send(rcpt_to=[ZOE])) == ["QUEUED"]


def test_only_spellings_of_one_mailbox_share_an_entry() -> None:
    """A bounce for a similar address must not suppress the real one."""
    name = suppressions.format_name
    assert name('"Sam"@Bücher.test') == name("sam@xn--bcher-kva.test")
    others = ["sam@a.test", "\u017fam@a.test", "sam+x@a.test", "kim@a.test", "\u212aim@a.test"]
    assert len(set(map(name, others))) == len(others)


async def test_a_retry_changes_nothing(site: SendingSite, monkeypatch: pytest.MonkeyPatch) -> None:
    """A late retry does not undo a later change, even at a gateway whose clock is a day ahead."""
    request = {"request_id": request_ids.next(), "enabled": True, "add": [ZOE]}
    await asyncio.gather(site.update_suppressions(**request), site.update_suppressions(**request))
    await site.update_suppressions(enabled=False, remove=[ZOE])
    with monkeypatch.context() as patch:
        patch.setattr(suppressions.records, "now_ms", lambda: int(time.time() + 86_400) * 1000)
        await site.update_suppressions(**request)
    assert await site.read_suppressions() == (False, [])
    with pytest.raises(errors.RequestIdReusedError):
        await site.update_suppressions(**request | {"add": [HIDDEN]})


async def test_concurrent_writers_lose_no_address(site: SendingSite) -> None:
    """Gateways and callers add overlapping addresses, and an existing entry keeps its reason."""
    await site.update_suppressions(enabled=True, add=[ZOE], detail="unsubscribed\r\n" * 100)
    addresses = [f"{number}@remote.test" for number in range(6)]
    await asyncio.gather(
        suppressions.add_if_enabled(site.client, ANN, build_complaints(ZOE, *addresses[:3])),
        suppressions.add_if_enabled(site.client, ANN, build_complaints(*addresses[1:4])),
        site.update_suppressions(add=addresses[3:]),
    )
    assert await site.read_suppressions(page_size=2) == (True, [*addresses, ZOE])
    request = pb.GetSuppressionListRequest(account_id=ANN, emails=[HIDDEN, ZOE])
    found = (await suppression_calls.get_list(site.client, request)).list
    [entry] = found.matches
    assert (found.size, entry.email, entry.reason) == (7, ZOE, pb.SUPPRESSION_REASON_MANUAL)
    assert entry.detail.startswith("unsubscribed  unsubscribed")
    assert len(entry.detail) <= 400


async def test_a_successor_of_the_account_gains_no_address(
    site: SendingSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The account is recreated between the read and the write of a gateway."""
    await site.update_suppressions(enabled=True)
    write = AsyncClient.write_documents

    async def recreate_and_write(*arguments: Any) -> str:
        await site.client.delete_account(ANN, force=True)
        await site.client.create_account(ANN)
        return await write(*arguments)

    monkeypatch.setattr(AsyncClient, "write_documents", recreate_and_write)
    await suppressions.add_if_enabled(site.client, ANN, build_complaints(ZOE))
    assert await site.read_suppressions() == (False, [])


async def test_a_full_list_keeps_its_entries(
    site: SendingSite, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A caller gets an error, and a gateway adds what fits and logs the rest."""
    addresses = [f"{number}@remote.test" for number in range(40)]
    lower_limit(monkeypatch, "DOCUMENTS_PER_COLLECTION_MAX", 1)
    with pytest.raises(errors.LimitReachedError):
        await site.update_suppressions(enabled=True, add=addresses)
    assert await site.read_suppressions() == (False, [])
    await site.update_suppressions(enabled=True, add=[ZOE])
    by_collection = {suppressions.format_name(each).split("/")[1]: each for each in addresses}
    await suppressions.add_if_enabled(site.client, ANN, build_complaints(*by_collection.values()))
    _, listed = await site.read_suppressions()
    assert len(listed) == 4
    assert ZOE in listed
    assert "1 addresses do not fit into the suppression list" in caplog.text


@pytest.mark.slow
def test_the_collections_hold_100_000_addresses() -> None:
    """Similar addresses are spread evenly."""
    names = {suppressions.format_name(f"user{number}@remote.test") for number in range(100_000)}
    collections = [each.rpartition("/")[0] for each in names]
    assert len(collections) == 100_000
    assert max(map(collections.count, set(collections))) < limits.DOCUMENTS_PER_COLLECTION_MAX * 0.6


@pytest.mark.parametrize(
    "content",
    [b"", b"[]", b"\xff", SuppressedAddress("\ud800").build_put().content]
    + [SuppressedAddress(ZOE, time_ms=each).build_put().content for each in (10**18, -1, "1")],
)
async def test_a_damaged_entry_stays_in_effect(site: SendingSite, content: bytes) -> None:
    """It neither lets mail through nor breaks a listing, and can be removed."""
    await site.update_suppressions(enabled=True)
    await site.client.write_documents(ANN, [PutDocument(suppressions.format_name(ZOE), content)])
    assert list_states(await site.send()) == ["FAILED", "QUEUED"]
    assert await site.read_suppressions() == (True, [""])
    await site.update_suppressions(remove=[ZOE])
    assert await site.read_suppressions() == (True, [])


async def test_invalid_changes_are_refused(site: SendingSite) -> None:
    """No part of such a request takes effect."""
    cases: list[dict[str, Any]] = [
        {"add": [ZOE, "zoe"]},
        {"add": [""]},
        {"add": [f"{ZOE}, {HIDDEN}"]},
        {"remove": ["x" * 5_000 + "@remote.test"]},
        {"add": [ZOE], "remove": [ZOE.upper()]},
        {"add": [ZOE] * 300, "remove": [HIDDEN] * 300},
        {"request_id": b"short"},
    ]
    for values in cases:
        with pytest.raises(errors.BadFieldError):
            await site.update_suppressions(enabled=True, **values)
    assert await site.read_suppressions() == (False, [])


async def test_the_rights_of_a_delegate(site: SendingSite) -> None:
    """Reading needs the right r in Sent, and a change also needs send-as."""
    incarnation = (await site.client.get_account(BOB)).incarnation
    bob = common_pb2.Grantee(
        kind=common_pb2.GRANTEE_KIND_ACCOUNT, name=BOB, incarnation=incarnation
    )
    options = {"principal": {"account_id": BOB, "incarnation": incarnation}}
    await site.client.set_rights(ANN, [Grant(grantee=bob, rights="i", send_as=True)])
    with pytest.raises(errors.RightsMissingError):
        await site.read_suppressions(read_options=options)
    with pytest.raises(errors.RightsMissingError):
        await site.update_suppressions(add=[ZOE], write_options=options)
    await site.client.set_rights(ANN, [Grant(grantee=bob, rights="lr")])
    with pytest.raises(errors.RightsMissingError):
        await site.update_suppressions(add=[ZOE], write_options=options)
    assert await site.read_suppressions(read_options=options) == (False, [])
    await site.client.set_rights(ANN, [Grant(grantee=bob, rights="lr", send_as=True)])
    await site.update_suppressions(add=[ZOE], write_options=options)
    assert await site.read_suppressions() == (False, [ZOE])


@pytest.mark.parametrize(
    ("status_code", "diagnostic", "expected"),
    [
        ("5.1.1", "550 5.1.1 <sender@a.test>: Recipient address rejected: User unknown", True),
        ("5.1.10", "", True),
        ("5.2.1", "550 5.2.1 The account is disabled", True),
        ("5.0.0", "550 No such user here", True),
        ("5.4.4", "Host or domain name not found. Name service error for name=a.test", True),
        ("5.4.4", "550 5.4.4 Invalid domain", True),
        ("5.0.0", "501 Invalid domain name", False),
        ("5.1.0", "Domain a.test does not accept mail (nullMX)", True),
        ("5.0.0", "550 Sender address rejected: Domain does not accept mail (nullMX)", False),
        ("5.0.0", "554 delivery error: dd This user doesn't have a yahoo.com account", True),
        ("5.0.0", "554 30 This mailbox is disabled (554.30).", True),
        ("5.4.4", "no SMTP relay is configured", False),
        ("5.0.0", "554 Transaction failed", False),
        ("5.1.0", "550 5.1.0 <a@a.test>: Sender address rejected: User unknown", False),
        ("5.1.1", "550 5.1.1 User unknown (in reply to MAIL FROM command)", False),
        ("5.1.8", "553 5.1.8 Host unknown", False),
        ("5.2.1", "550 5.2.1 The user is receiving mail at a rate that is too high", False),
        ("5.2.2", "552 5.2.2 Mailbox full", False),
        ("5.3.4", "552 5.3.4 Message too large", False),
        ("5.7.1", "554 5.7.1 Relay access denied", False),
        ("5.7.8", "535 5.7.8 Invalid user", False),
        ("4.1.1", "450 4.1.1 User unknown", False),
        ("4.4.7", "the mail has expired in the queue: 450 User unknown", False),
    ],
)
def test_only_failures_of_an_address_count(
    status_code: str, diagnostic: str, expected: bool
) -> None:
    """The sender, the message, a policy and a passing condition say nothing about the address."""
    assert is_bad_address(status_code, diagnostic) == expected


@pytest.mark.parametrize("pattern", ["*@spam.test", "zoe@*.test", "@spam.test", "spam.test"])
async def test_a_wildcard_is_refused(site: SendingSite, pattern: str) -> None:
    """It would block nothing. One that release 0.8.0 has stored can still be removed."""
    with pytest.raises(errors.BadFieldError):
        await site.update_suppressions(add=[pattern])
    await site.update_suppressions(add=["a*b@spam.test"], remove=["*@spam.test"])


async def test_another_account_with_the_same_address_has_its_own_list(site: SendingSite) -> None:
    """An unsubscription from a newsletter therefore need not block a password reset."""
    incarnation = (await site.client.get_account(BOB)).incarnation
    bob = common_pb2.Grantee(
        kind=common_pb2.GRANTEE_KIND_ACCOUNT, name=BOB, incarnation=incarnation
    )
    await site.client.set_rights(ANN, [Grant(grantee=bob, send_as=True)])
    await site.update_suppressions(enabled=True, add=[ZOE])
    raw = f"From: {ANN}\nTo: {ZOE}\n\nYour code.\n".encode()
    assert list_states(await site.send(account_id=BOB, raw=raw)) == ["QUEUED"]
