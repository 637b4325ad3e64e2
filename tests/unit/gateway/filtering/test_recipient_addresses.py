"""Tests of the original recipient, the user's aliases, the delimiter and success notifications."""

from __future__ import annotations

import email
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from filtered_mail import (
    DELIVERED,
    SENDER,
    FilteringGateway,
    RecordingRelay,
    User,
    make_message,
    run_filtering_gateway,
)
from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.client import AsyncClient, Consistency
from mailraft.gateway.delivery.envelope import parse_path
from mailraft.gateway.filtering.options import FilterOptions
from mailraft.sieve import Settings

pytestmark = pytest.mark.asyncio(loop_scope="module")

SHOW_ENVELOPE = """require ["envelope", "variables", "editheader"];
if envelope :matches "to" "*" { addheader "Seen" "${1}"; }"""
VACATION = 'require "vacation"; vacation "away";'


@pytest_asyncio.fixture(loop_scope="module")
async def site(shared_node: str) -> AsyncIterator[tuple[FilteringGateway, RecordingRelay]]:
    """Yield a gateway and its relay."""
    relay = RecordingRelay()
    async with run_filtering_gateway(shared_node, relay=relay) as gateway:
        yield gateway, relay


async def create_user_with_aliases(store: AsyncClient, script: str) -> User:
    """Create a user with an alias, two lists and a catch-all, whose names end with the user's."""
    user, other = await User.create(store, script), await User.create(store)
    await store.set_alias(f"own.{user.address}", [user.name])
    await store.set_alias(f"list.{user.address}", [user.name, other.name])
    await store.set_alias(f"mixed.{user.address}", [user.name, "friend@example.com"])
    await store.set_alias(f"other.{user.address}", [other.name])
    await store.set_alias(f"@{user.name}.example", [user.address])
    return user


@pytest.mark.parametrize(
    ("parameter", "expected"),
    [
        ("ORCPT=rfc822;a+2Bb@example.org", "a+b@example.org"),
        ("orcpt=RFC822;j+C3+BCrgen@example.org NOTIFY=NEVER", "jürgen@example.org"),
        ("ORCPT=utf-8;j\\x{FC}rgen\\x{2B}x@example.org", "jürgen+x@example.org"),
        ("ORCPT=rfc822;a+0D+0Ab@example.org", ""),
        ("ORCPT=utf-8;\\x{D800}@example.org", ""),
        ("ORCPT=rfc822;+FF@example.org", ""),
        ("ORCPT=x400;c=de", ""),
        ("ORCPT", ""),
    ],
)
async def test_orcpt_is_decoded_or_ignored(parameter: str, expected: str) -> None:
    """A malformed parameter never makes the gateway refuse mail that the MTA has accepted."""
    assert parse_path("TO", f"TO:<a@example.org> {parameter}").original_recipient == expected


async def test_scripts_see_a_plausible_original_recipient(store: AsyncClient, site) -> None:
    """The envelope test sees ORCPT unless it is foreign or belongs to somebody else."""
    (gateway, _), user = site, await create_user_with_aliases(store, SHOW_ENVELOPE)
    seen = [f"{each}.{user.address}" for each in ("own", "list", "mixed", "in.another.table")]
    seen.append(f"anything@{user.name}.example")
    ignored = [f"other.{user.address}", "someone@example.com"]
    for original in (*seen, *ignored):
        await gateway.send(make_message(), user.address, parameters=f"ORCPT=rfc822;{original}")
    values = [email.message_from_bytes(each)["Seen"] for each in await user.fetch()]
    assert sorted(values) == sorted([*seen, user.address, user.address])


@pytest.mark.parametrize("route", ["orcpt", "expanded", "direct"])
async def test_vacation_answers_only_own_aliases(store: AsyncClient, site, route: str) -> None:
    """A list or a catch-all is not the user's address, however the message has arrived."""
    (gateway, relay), user = site, await create_user_with_aliases(store, VACATION)

    async def send(to: str, sender: str = SENDER) -> None:
        recipient = to if route == "direct" and "mixed" not in to else user.address
        parameters = f"ORCPT=rfc822;{to.replace('+', '+2B')}" if route == "orcpt" else ""
        replies = await gateway.send(
            make_message(to), recipient, sender=sender, parameters=parameters
        )
        assert replies == [DELIVERED]

    for address in (f"list.{user.address}", f"mixed.{user.address}", f"x@{user.name}.example"):
        await send(address)
    await send(user.address, sender=f"own.{user.address}")
    assert gateway.count("vacation") == 0
    await send(f"own.{user.address}")
    assert email.message_from_bytes((await relay.receive())[1])["From"] == f"<own.{user.address}>"


async def test_success_notification_is_sent_once(store: AsyncClient, site) -> None:
    """NOTIFY=SUCCESS yields one report, also across a retry, and none for a refusal or a bounce."""
    (gateway, relay), user, message = site, await User.create(store), make_message()
    refusing = await User.create(store, 'require "ereject"; ereject "no";')
    await gateway.send(message, refusing.address, parameters="NOTIFY=SUCCESS")
    await gateway.send(make_message(), user.address, sender="", parameters="NOTIFY=SUCCESS")
    await gateway.send(make_message(), user.address, parameters="NOTIFY=FAILURE,DELAY")
    parameters = "NOTIFY=SUCCESS,FAILURE ORCPT=rfc822;sales@example.org"
    for data in (message, message, make_message(subject="last")):
        assert await gateway.send(data, user.address, parameters=parameters) == [DELIVERED]
    received = [await relay.receive() for _ in range(2)]
    reports = {(each := email.message_from_bytes(raw))["Subject"]: each for _, raw in received}
    assert reports.keys() == {"Delivered: hello", "Delivered: last"}
    assert {(each.sender, each.recipient) for each, _ in received} == {("", SENDER)}
    status = reports["Delivered: hello"].get_payload(1).get_payload(1)
    assert dict(status) == {
        "Original-Recipient": "rfc822; sales@example.org",
        "Final-Recipient": f"rfc822; {user.address}",
        "Action": "delivered",
        "Status": "2.0.0",
    }


async def test_a_hyphen_as_the_delimiter(shared_node: str, store: AsyncClient) -> None:
    """With `-`, the account anna-maria is never mistaken for an extended address of anna."""
    for name in ("anna", "anna-maria"):
        await store.create_account(name)
        await store.create_mailbox(name, "lists")
        await AccountScripts(store, name).put("main", VACATION.encode(), activate=True)
    await store.set_alias("info@example.org", ["anna-maria"])
    relay, filtering = RecordingRelay(), FilterOptions(settings=Settings(recipient_delimiter="-"))
    async with run_filtering_gateway(
        shared_node, filtering, relay, recipient_delimiter=RecipientDelimiter("-")
    ) as gateway:
        for address in ("anna-lists@example.org", "info-lists@example.org"):
            assert await gateway.send(make_message(), address) == [DELIVERED]
        await gateway.send(make_message("anna@example.org"), "anna-maria@example.org")
        assert gateway.count("vacation") == 0
        message, colleague = make_message("anna-x@example.org"), "anna-maria@example.org"
        await gateway.send(message, "anna-x@example.org", sender=colleague)
        assert (await relay.receive())[0].recipient == colleague
    for name, expected in (("anna", {"INBOX": 1, "lists": 1}), ("anna-maria", {"INBOX": 2})):
        mailboxes = await store.list_mailboxes(name, consistency=Consistency.LINEARIZABLE)
        assert {m.name: m.total_messages for m in mailboxes if m.total_messages} == expected
