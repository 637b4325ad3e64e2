"""Helpers that deliver messages before a runbook rehearsal and verify them afterwards."""

from __future__ import annotations

from mailraft.client import AsyncClient, Consistency

ACCOUNTS, MESSAGES = 8, 5
# The IDs of the acknowledged messages, keyed by account.
MessageIds = dict[str, set[str]]


async def create_sample_accounts(client: AsyncClient, accounts: int = ACCOUNTS) -> MessageIds:
    """Create accounts, deliver a few messages to each, and return the message IDs."""
    message_ids: MessageIds = {}
    for number in range(accounts):
        account = f"user-{number}"
        await client.create_account(account)
        receipts = [
            await client.deliver(b"Subject: %d\r\n\r\n" % each, to=[account])
            for each in range(MESSAGES)
        ]
        message_ids[account] = {receipt.recipients[0].message_id for receipt in receipts}
    return message_ids


async def list_message_ids(client: AsyncClient, account: str) -> set[str]:
    """Return the IDs of the messages in the account's INBOX, using a linearizable read."""
    consistency = Consistency.LINEARIZABLE
    return {each.id async for each in client.iter_messages(account, consistency=consistency)}


async def assert_stored(client: AsyncClient, kept: MessageIds) -> None:
    """Assert that each account contains exactly the recorded messages."""
    for account, ids in kept.items():
        assert await list_message_ids(client, account) == ids, account


async def deliver_one_more(client: AsyncClient, kept: MessageIds, account: str = "user-0") -> None:
    """Deliver one more message and record its ID."""
    receipt = await client.deliver(b"Subject: more\r\n\r\n", to=[account])
    kept[account].add(receipt.recipients[0].message_id)
