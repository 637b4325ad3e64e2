"""Tests that mail sent through a real Postfix reaches the recipients that virtual(5) prescribes."""

from __future__ import annotations

import asyncio
import itertools
import smtplib
from dataclasses import dataclass, field
from unittest import mock

import pytest

from mailraft.accounts.administration.authority import GLOBAL_AUTHORITY
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.forwarding import set_forwarding
from mailraft.accounts.aliases.table import delete_alias, set_alias
from mailraft.accounts.renaming.account import rename_account
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.client import AsyncClient, MailboxRole
from mailraft.gateway.delivery.lookups import RecipientLookups
from mailraft.passwords import hashes as passwords
from postfix_instance import Postfix

pytestmark = pytest.mark.asyncio(loop_scope="module")

PASSWORD = "secret"  # noqa: S105
_serial = itertools.count()


@dataclass
class MailSite:
    """A test mail server (Postfix and the store), with helpers to administer it and to send
    mail.
    """

    store: AsyncClient
    postfix: Postfix
    seen: dict[str, set[str]] = field(default_factory=dict)  # Message ids by account.

    async def create(self, account: str, *mailboxes: str, password: bool = False) -> None:
        """Create an account with the given mailboxes, and optionally with the test password."""
        await self.store.create_account(account)
        self.seen[account] = set()
        for name in mailboxes:
            await self.store.create_mailbox(account, name)
        if password:
            await self.store.set_password(account, passwords.hash_password(PASSWORD))

    async def set_alias(self, name: str, *targets: str) -> None:
        """Set an alias as `mailraft alias set` does."""
        await set_alias(self.store, name, targets)

    async def forward_only(self, account: str, *targets: str) -> None:
        """Forward an account's mail without a copy, as the web pages do."""
        context = AdminContext(self.store, GLOBAL_AUTHORITY, policy=SharingPolicy(["example.org"]))
        await set_forwarding(context, account, targets, keep_copy=False)

    async def rename(self, old: str, new: str) -> None:
        """Rename an account that has no messages."""
        await rename_account(self.store, old, new, operator=self.store)
        self.seen[new] = self.seen.pop(old)

    async def send(self, recipient: str) -> list[str]:
        """Send a message from outside, and return where its copies went, or the SMTP rejection
        code.

        A local copy is reported as `account/mailbox`. Relayed mail, which includes bounces, is
        reported as its recipient.
        """
        subject = f"message {next(_serial)}"
        self.postfix.relayed.clear()
        code = await asyncio.to_thread(self._send_smtp, recipient, subject)
        if code != 250:
            return [str(code)]
        await self.postfix.wait_for_empty_queue()
        copies = [address for address, _ in self.postfix.relayed]
        for account in self.seen:
            for mailbox in await self.store.list_mailboxes(account):
                page = await self.store.list_messages(account, mailbox.id)
                copies += [
                    f"{account}/{mailbox.name}"
                    for message in page.messages
                    if message.id not in self.seen[account]
                ]
                self.seen[account] |= {message.id for message in page.messages}
        return sorted(copies)

    async def submit(self, login: str, sender: str) -> int:
        """Log in at the submission port and use a sender address.

        Return the resulting SMTP code.
        """

        def attempt() -> int:
            with smtplib.SMTP("127.0.0.1", self.postfix.submission_port, "client", 30) as smtp:
                try:
                    smtp.login(login, PASSWORD)
                except smtplib.SMTPAuthenticationError as error:
                    return error.smtp_code
                smtp.docmd("MAIL", f"FROM:<{sender}>")
                return smtp.rcpt("friend@example.com")[0]

        return await asyncio.to_thread(attempt)

    def _send_smtp(self, recipient: str, subject: str) -> int:
        with smtplib.SMTP("127.0.0.1", self.postfix.smtp_port, "client", 30) as smtp:
            smtp.ehlo()
            smtp.mail("stranger@example.com", [] if recipient.isascii() else ["SMTPUTF8"])
            code, _ = smtp.docmd("RCPT", f"TO:<{recipient}>")
            return smtp.data(f"Subject: {subject}\r\n\r\ntext\r\n")[0] if code == 250 else code


@pytest.fixture
def site(store: AsyncClient, postfix: Postfix) -> MailSite:
    """Return the test mail server.

    The tests share one store, so each uses its own account names.
    """
    return MailSite(store, postfix)


async def test_forward_and_keep_a_copy(site: MailSite) -> None:
    """With "forward and keep a copy", each target gets one copy, and the user can still log in and
    send.
    """
    await site.create("alice", password=True)
    await site.create("bob")
    await site.set_alias("alice@example.org", "alice@example.org", "bob", "alice@example.com")
    await site.set_alias("team@example.org", "alice", "bob")
    for address in ("alice@example.org", "team@example.org"):
        assert await site.send(address) == ["alice/INBOX", "alice@example.com", "bob/INBOX"]
    assert await site.submit("alice@example.org", "alice@example.org") == 250


async def test_forwarding_without_a_copy(site: MailSite) -> None:
    """Mail arrives after renames, with an extension, in a loop and after its target is deleted."""
    old, user, former, target = (f"moved{number}@example.org" for number in range(4))
    await site.create(old)
    await site.create(former, "lists", password=True)
    await site.forward_only(old, "away@example.com")
    assert await site.send("moved0+lists@example.org") == ["away+lists@example.com"]
    await site.forward_only(old, former, "away@example.com")
    await site.rename(old, user)
    await site.rename(former, target)
    for address in (old, user):
        assert await site.send(address) == ["away@example.com", f"{target}/INBOX"]
    assert await site.submit(target, user) == 553
    await site.forward_only(user, target)
    assert await site.send("moved1+lists@example.org") == [f"{target}/lists"]
    await site.forward_only(target, old)
    for address in (old, user):
        assert await site.send(address) == [f"{user}/INBOX"]
    await site.store.delete_account(target, force=True)
    del site.seen[target]
    assert await site.send(user) == [f"{user}/INBOX", "stranger@example.com"]


async def test_forwarding_of_an_account_that_is_named_by_its_address(site: MailSite) -> None:
    """Two accounts that keep a copy can forward to each other without creating a loop."""
    dora, emil = "dora@example.org", "emil@example.org"
    await site.create(dora)
    await site.create(emil)
    await site.set_alias(dora, dora, emil)
    await site.set_alias(emil, emil, dora, "emil@example.com")
    assert await site.send(dora) == [f"{dora}/INBOX", "emil@example.com", f"{emil}/INBOX"]


async def test_extensions_survive_an_alias(site: MailSite) -> None:
    """An address extension on an alias selects a mailbox and is passed on to external targets.

    An empty extension is ignored.
    """
    await site.create("dave", "lists", "Work")
    await site.set_alias("d.smith@example.org", "dave", "dave@example.com")
    assert await site.send("d.smith+lists@example.org") == [
        "dave+lists@example.com",
        "dave/lists",
    ]
    assert "dave/Work" in await site.send("d.smith+Work@example.org")
    assert await site.send("dave+Work@example.org") == ["dave/Work"]
    assert await site.send("dave+@example.org") == ["dave/INBOX"]
    assert await site.send("d.smith+@example.org") == ["dave/INBOX", "dave@example.com"]


async def test_an_address_extension_cannot_select_sent_or_trash(site: MailSite) -> None:
    """Mail for `+sent` or `+trash` goes to the INBOX, even if it arrives through an alias."""
    await site.create("gina")
    await site.store.create_mailbox("gina", "sent", role=MailboxRole.SENT)
    await site.store.create_mailbox("gina", "trash", role=MailboxRole.TRASH)
    await site.set_alias("g@example.org", "gina")
    for address in ("gina+sent@example.org", "g+trash@example.org"):
        assert await site.send(address) == ["gina/INBOX"]


async def test_the_first_message_needs_no_lookup_at_delivery(site: MailSite) -> None:
    """Postfix's own lookup fills the cache, and a deleted account is still refused in SMTP."""
    address = "cached@example.org"
    await site.create(address)
    with mock.patch.object(RecipientLookups, "record_confirmation") as confirmation:
        assert await site.send(address) == [f"{address}/INBOX"]
    confirmation.assert_called_once()
    await site.store.delete_account(address, force=True)
    assert await site.send(address) == ["550"]


async def test_letter_case_does_not_matter(site: MailSite) -> None:
    """Addresses match in any letter case, even for accounts and aliases created with capital
    letters.
    """
    assert await site.send("hugo@example.org") == ["550"]
    await site.create("Hugo", password=True)
    await site.set_alias("Boss@Example.org", "Hugo")
    for address in ("Hugo@example.org", "hugo@example.org", "HUGO@EXAMPLE.ORG", "boss@example.org"):
        assert await site.send(address) == ["Hugo/INBOX"]
    assert await site.submit("hugo@example.org", "BOSS@example.org") == 250


async def test_international_domains_match_in_both_forms(site: MailSite) -> None:
    """An international domain matches in its Unicode and its ASCII form, whichever form was
    stored.
    """
    await site.create("jörg@xn--bcher-kva.example")
    await site.set_alias("shop@bücher.example", "Jörg@bücher.example")
    for user, domain in itertools.product(
        ("JÖRG", "shop"), ("bücher.example", "xn--bcher-kva.example")
    ):
        assert await site.send(f"{user}@{domain}") == ["jörg@xn--bcher-kva.example/INBOX"]


async def test_quoted_local_parts(site: MailSite) -> None:
    """A name that contains a space or a comma remains a single recipient and a single sender
    owner.
    """
    await site.create("ida", password=True)
    await site.create("ida, jr", password=True)
    await site.set_alias("junior@example.org", "ida, jr", '"i d"@example.com')
    assert await site.send('"ida"@example.org') == ["ida/INBOX"]
    assert await site.send('"ida, jr"@example.org') == ["ida, jr/INBOX"]
    assert await site.send("junior@example.org") == ['"i d"@example.com', "ida, jr/INBOX"]
    assert await site.submit("ida", "junior@example.org") == 553
    assert await site.submit("ida, jr", "junior@example.org") == 250


async def test_members_may_send_as_their_alias(site: MailSite) -> None:
    """Members of an alias can send as the alias, even if it has external targets.

    Other users cannot.
    """
    await site.create("kim", password=True)
    await site.create("leo", password=True)
    await site.set_alias("info@example.org", "kim", "agency@example.com")
    assert await site.submit("kim", "info@example.org") == 250
    assert await site.submit("leo", "info@example.org") == 553


async def test_a_catch_all_affects_delivery_only(site: MailSite) -> None:
    """A catch-all takes no existing user's mail, and is neither a login name nor a sender
    address.
    """
    await site.create("carl", password=True)
    await site.create("mia")
    await site.set_alias("@example.net", "carl")
    try:
        assert await site.send("whoever@example.net") == ["carl/INBOX"]
        assert await site.send("mia@example.net") == ["mia/INBOX"]
        assert await site.submit("carl", "whoever@example.net") == 553
        assert await site.submit("whoever@example.net", "carl@example.net") == 535
    finally:
        await delete_alias(site.store, "@example.net")


async def test_a_bare_target_is_the_account_of_that_name(site: MailSite) -> None:
    """The alias target `carol` reaches only that account, and not the account
    `carol@example.net`.
    """
    await site.create("carol")
    await site.create("carol@example.net")
    await site.set_alias("sales@example.net", "carol")
    assert await site.send("sales@example.net") == ["carol/INBOX"]


async def test_an_alias_without_a_target_is_refused(site: MailSite) -> None:
    """Postfix rejects mail for an alias whose only target was deleted, instead of bouncing it
    later.
    """
    await site.store.create_account("finn")
    await site.set_alias("f@example.org", "finn")
    await site.store.delete_account("finn")
    assert await site.send("f@example.org") == ["550"]


async def test_a_full_mailbox_is_refused_at_rcpt(site: MailSite) -> None:
    """Postfix refuses mail for a full mailbox during the session, and accepts it after a raise."""
    await site.create("hoarder")
    await site.store.update_account("hoarder", max_bytes=100)
    assert await site.send("hoarder@example.org") == ["552"]
    await site.store.update_account("hoarder", max_bytes=100_000)
    assert await site.send("hoarder@example.org") == ["hoarder/INBOX"]
