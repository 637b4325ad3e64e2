"""The mailboxes that an account gets at its first IMAP login."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from mailraft.client import AsyncClient, MailboxRole, errors
from mailraft.gateway.mailboxes.defaults import DEFAULT_MAILBOXES, create_default_mailboxes


@pytest.fixture
async def client(node: str) -> AsyncIterator[AsyncClient]:
    """Return a client of the store."""
    async with AsyncClient(node, insecure=True) as store_client:
        yield store_client


async def read_subscribed_names(client: AsyncClient) -> dict[int, str]:
    """Return the names of the subscribed mailboxes by role."""
    mailboxes = await client.list_mailboxes("alice")
    return {each.role: each.name for each in mailboxes if each.subscribed and each.name != "INBOX"}


async def test_default_mailboxes_are_created_only_once(client: AsyncClient) -> None:
    """Concurrent first logins create one set, and a deleted mailbox does not come back."""
    await asyncio.gather(*(create_default_mailboxes(client, "alice") for _ in range(3)))
    assert await read_subscribed_names(client) == DEFAULT_MAILBOXES
    junk = await client.get_mailbox("alice", MailboxRole.JUNK)
    await client.delete_mailbox("alice", junk.id)
    await create_default_mailboxes(client, "alice")
    assert len(await client.list_mailboxes("alice")) == 5


async def test_existing_mailboxes_are_used(client: AsyncClient) -> None:
    """A default mailbox is not created if a mailbox has its special use or a common name for it."""
    await client.create_mailbox("alice", "Sent Items")
    await client.create_mailbox("alice", "Unwanted", role=MailboxRole.JUNK)
    await create_default_mailboxes(client, "alice")
    reused = {MailboxRole.SENT: "Sent Items", MailboxRole.JUNK: "Unwanted"}
    assert await read_subscribed_names(client) == DEFAULT_MAILBOXES | reused
    assert len(await client.list_mailboxes("alice")) == 6


@pytest.mark.slow
async def test_failure_is_repaired_later(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A store error is logged and not raised, and the next login creates the mailboxes."""

    async def fail(*_: object, **__: object) -> None:
        raise errors.PermissionDeniedError("injected")

    with monkeypatch.context() as patch:
        patch.setattr(client, "create_mailbox", fail)
        await create_default_mailboxes(client, "alice")
    assert "injected" in caplog.text
    await create_default_mailboxes(client, "alice")
    assert await read_subscribed_names(client) == DEFAULT_MAILBOXES
