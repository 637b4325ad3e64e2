"""Rehearses docs/runbooks/accidental-deletion.md for messages, a mailbox and an account."""

from __future__ import annotations

import asyncio
import datetime as dt

import pytest
from tests.system.backup.test_backup import wait_until_archived
from tests.system.ledger.traffic import DeliveryLoad, create_retrying_senders
from tests.system.runbooks.bundle_site import BundleSite

from mailraft.client import AsyncClient, MessageView
from recorded_account import now_ms

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(1000)]

PAUSE_S = 1.5  # The runbook's timestamps have a resolution of one second.
MESSAGES, KEPT = {f"mail {each}" for each in range(5)}, {f"kept {each}" for each in range(2)}


async def create_sample_account(client: AsyncClient, account: str) -> None:
    """Create an account with five INBOX messages, two of them seen, and two in another mailbox."""
    await client.create_account(account)
    kept = await client.create_mailbox(account, "Kept")
    for number in range(5):
        receipt = await client.deliver(b"Subject: mail %d\r\n\r\n" % number, to=[account])
        message = receipt.recipients[0].message_id
        if number < 2:
            await client.modify_keywords(account, [message], add=["$seen"])
    for number in range(2):
        await client.append(account, [b"Subject: kept %d\r\n\r\n" % number], kept.id)


async def delete_everything(client: AsyncClient, account: str) -> None:
    """Simulate the accident by expunging all messages and deleting the second mailbox."""
    for mailbox in await client.list_mailboxes(account):
        page = await client.list_messages(account, mailbox.id, page_size=50)
        if page.messages:
            await client.expunge_messages(account, [each.id for each in page.messages])
        if mailbox.name == "Kept":
            await client.delete_mailbox(account, mailbox.id)


def utc(time_ms: int) -> str:
    """Format a time as the runbook does."""
    at = dt.datetime.fromtimestamp(time_ms / 1000, dt.UTC)
    return at.isoformat(timespec="milliseconds").replace("+00:00", "Z")


async def test_runbook(bundle_site: BundleSite) -> None:
    """Undelete, restore into a copy, restore in place and restore of a deleted account all work."""
    site = bundle_site
    arriving = DeliveryLoad(create_retrying_senders(site.client), ["alice"], keeps_uids=False)
    async with site.prepare_backup_host(), site.client() as client, arriving:
        for account in ("alice", "bob"):
            await create_sample_account(client, account)
        await wait_until_archived(site.store, now_ms())
        await asyncio.sleep(PAUSE_S)
        before_ms = now_ms()
        await asyncio.sleep(PAUSE_S)
        accident_ms = now_ms()
        await delete_everything(client, "alice")
        await client.delete_account("bob", force=True)
        await wait_until_archived(site.store, now_ms())
        site.names |= {
            "2026-11-24T12:00:00Z": utc(accident_ms),
            "2026-11-24T11:59:59Z": utc(before_ms),
        }
        async for step in site.run("accidental-deletion"):
            if step.command == "mailraft audit deletions alice":
                assert "delete_mailbox  Kept" in step.output
            if step.command.startswith("mailraft mail undelete") and "dry" not in step.command:
                assert await subjects(client, "alice") == {
                    "INBOX": {*MESSAGES},
                    "Kept": {*KEPT},
                }
            if step.command == "mailraft mail list alice-then":
                await assert_restored(client, "alice-then")
        await assert_restored(client, "alice")
        await assert_restored(client, "bob")
        await arriving.wait_for_more(1)
        await arriving.stop()
        for mailbox, samples in (("INBOX", MESSAGES), ("Kept", KEPT)):
            for subject in samples:
                raw = f"Subject: {subject}\r\n\r\n".encode()
                arriving.ledger.begin("alice", raw, mailbox=mailbox).acknowledge()
        await arriving.verify(client)
    assert not list(site.home.parent.rglob("restore.key"))


async def subjects(client: AsyncClient, account: str) -> dict[str, set[str]]:
    """Return the subjects of the sample messages in each mailbox."""
    by_mailbox = {}
    for mailbox in await client.list_mailboxes(account):
        listed = client.iter_messages(account, mailbox.id, view=MessageView.ENVELOPE)
        messages = [each async for each in listed]
        all_subjects = {each.derived.envelope.subject for each in messages}
        by_mailbox[mailbox.name] = all_subjects & {*MESSAGES, *KEPT}
    return by_mailbox


async def assert_restored(client: AsyncClient, account: str) -> None:
    """Assert that the account has the sample mailboxes, messages and flags."""
    assert await subjects(client, account) == {"INBOX": MESSAGES, "Kept": KEPT}
    messages = [each async for each in client.iter_messages(account)]
    assert sum("$seen" in each.keywords for each in messages) == 2
