"""Tests of what Sieve scripts see and send behind a real Postfix with the settings of the setup."""

from __future__ import annotations

import asyncio
import email
import smtplib
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest
import pytest_asyncio

from filtered_mail import SENDER, RecordingRelay, User
from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.client import AsyncClient
from mailraft.cluster.setup.host_files import postfix_settings
from mailraft.gateway.filtering.options import FilterOptions
from mailraft.sieve import Settings
from postfix_instance import Postfix, run_postfix
from scripted_relay import wait_until
from site_builder import serve_gateway

pytestmark = pytest.mark.asyncio(loop_scope="module")

DELIMITER = "+-"
SHOW_ENVELOPE = """require ["envelope", "subaddress", "variables", "fileinto", "mailbox"];
if envelope :user :matches "to" "*" { fileinto :create "${1}"; }
if envelope :detail :matches "to" "*" { fileinto :create "detail ${1}"; }"""


@dataclass
class Site:
    """Postfix, and the relay of its gateway."""

    postfix: Postfix
    relay: RecordingRelay

    async def send(self, recipient: str, *parameters: str, content: bytes = b"") -> None:
        """Send a message from outside, and wait until Postfix has delivered it."""
        options = ["ENVID=id+2B1", *([] if recipient.isascii() else ["SMTPUTF8"])]
        content = content or f"To: {recipient}\r\nSubject: hello\r\n\r\ntext\r\n".encode()

        def submit() -> None:
            with smtplib.SMTP("127.0.0.1", self.postfix.smtp_port, "client", 30) as smtp:
                smtp.sendmail(SENDER, [recipient], content, options, parameters)

        await asyncio.to_thread(submit)
        await self.postfix.wait_for_empty_queue()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(store: AsyncClient) -> AsyncIterator[Site]:
    """Yield Postfix in front of a gateway, with two delimiters."""
    relay, domains = RecordingRelay(), ["example.org", "example.info"]
    async with serve_gateway(
        store,
        *("lmtp", "postfix_maps", "postfix_sasl", "postfix_policy"),
        name="mail.example.org",
        domains=domains,
        smtp_relay=relay,
        recipient_delimiter=RecipientDelimiter(DELIMITER),
        filtering=FilterOptions(settings=Settings(recipient_delimiter=DELIMITER)),
    ) as gateway:
        listeners = {k.removeprefix("postfix_"): v for k, v in gateway.addresses.items()}
        main, _, _ = postfix_settings(
            "mail.example.org", domains, **listeners, recipient_delimiter=DELIMITER
        )
        main = {name: value for name, value in main.items() if "_tls_" not in name}
        async with run_postfix(main, {}) as postfix:
            yield Site(postfix, relay)


async def test_envelope_names_the_alias(store: AsyncClient, site: Site) -> None:
    """Scripts see an alias, a list or an extension, but no recipient of a forwarding server."""
    user, other = await User.create(store, SHOW_ENVELOPE), await User.create(store)
    await store.set_alias("orders@example.org", [user.name])
    await store.set_alias("büro@example.org", [user.name])
    await store.set_alias("team@example.org", [user.name, other.name, "friend@example.com"])
    for address in ("orders+a", "büro+b", "team", f"{user.name}-c"):
        await site.send(f"{address}@example.org")
    await site.send(user.address, "ORCPT=rfc822;previous@example.com")
    expected = ["orders", "detail a", "büro", "detail b", "team", "detail c"]
    assert await user.count_messages() == {**dict.fromkeys(expected, 1), user.name: 2}


async def test_each_copy_names_its_address(store: AsyncClient, site: Site) -> None:
    """The copies of one transaction show the alias with its detail, and no other recipient."""
    desk, other = await User.create(store), await User.create(store)
    await store.set_alias("help@example.org", [desk.name])
    addresses = ["help+43@example.org", "help+44@example.org"]

    def submit() -> None:
        with smtplib.SMTP("127.0.0.1", site.postfix.smtp_port, "client", 30) as smtp:
            smtp.sendmail(SENDER, [*addresses, other.address], b"Subject: hello\r\n\r\ntext\r\n")

    await asyncio.to_thread(submit)
    await site.postfix.wait_for_empty_queue()
    copies = [email.message_from_bytes(each) for each in await desk.fetch()]
    assert sorted(each["X-Original-To"] for each in copies) == addresses
    [plain] = await other.fetch()
    assert b"help" not in plain


async def test_vacation_answers_an_own_alias(store: AsyncClient, site: Site) -> None:
    """Mail to the user's alias is answered in its name, and mail to a list or catch-all is not."""
    user = await User.create(store, 'require "vacation"; vacation "away";')
    await store.set_alias("first.last@example.org", [user.name])
    await store.set_alias("all@example.org", [user.name, (await User.create(store)).name])
    await store.set_alias("@example.info", [user.name])
    # A sender gets one reply, so a reply to one of the first two would take the place of the last.
    for address in ("all@example.org", "anything@example.info", "first.last@example.org"):
        await site.send(address)
    envelope, reply = await site.relay.receive()
    assert envelope.recipient == SENDER
    assert b"From: <first.last@example.org>\r\n" in reply
    assert await user.count_messages() == {"INBOX": 3}


async def test_success_notification(store: AsyncClient, site: Site) -> None:
    """Postfix leaves a requested success notification to the gateway, which sends it."""
    user = await User.create(store)
    site.postfix.relayed.clear()
    await site.send(user.address, "NOTIFY=SUCCESS")
    report = email.message_from_bytes((await site.relay.receive())[1])
    of_message, of_recipient = report.get_payload(1).get_payload()
    assert (of_message["Original-Envelope-Id"], of_recipient["Action"]) == ("id+1", "delivered")
    assert site.postfix.relayed == []


async def test_colleagues_forward_once(store: AsyncClient, site: Site) -> None:
    """A message without Message-ID and Date is recognized after Postfix has completed it."""
    users = [await User.create(store) for _ in range(3)]
    for user in users:
        others = "".join(f'redirect :copy "{each.address}";' for each in users if each is not user)
        await user.save('require "copy";' + others)
    await site.send(users[0].address)
    for _ in range(6):
        envelope, content = await site.relay.receive()
        await site.send(envelope.recipient, content=content)
    # A redirect is queued before the reply to Postfix, so a seventh is either queued or sent.
    for user in users:
        await wait_until(user.has_empty_queue)
    assert site.relay.sent.empty()
