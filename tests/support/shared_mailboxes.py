"""A gateway on which alice shares mailboxes with bob, for the tests of IMAP."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from imap_client import ImapTestClient, connect_client
from mailraft.client import AsyncClient

MAIL = b"Subject: one\r\n\r\ntext\r\n"
TEAM = "Shared/alice/Team"
ACCESS_LOST = "* BYE The selected mailbox was deleted or is no longer shared"


@dataclass
class SharingUsers:
    """The connections of the owner alice and the grantee bob, and a client without a principal."""

    alice: ImapTestClient
    bob: ImapTestClient
    mail: AsyncClient
    port: int

    async def grant(self, rights: str, mailbox: str = "Team") -> None:
        """Replace the rights of bob on a mailbox of alice."""
        await self.alice.ok(f'SETACL {mailbox} bob "{rights}"')

    async def read_bodies(self, account: str, name: str) -> list[bytes]:
        """Return the messages of a top-level mailbox, in UID order."""
        mailbox = await self.mail.get_mailbox_by_path(account, [name])
        messages = self.mail.iter_messages(account, mailbox.id)
        return [await self.mail.fetch_body(account, each.id) async for each in messages]


@asynccontextmanager
async def connect_users(node: str, port: int) -> AsyncIterator[SharingUsers]:
    """Create bob, and the mailbox Team of alice, which has one message and is not shared yet."""
    async with AsyncClient(node, insecure=True) as mail:
        await mail.create_account("bob")
        async with connect_client(port) as alice, connect_client(port, "bob") as bob:
            await alice.ok("CREATE Team")
            await alice.append("Team", MAIL)
            yield SharingUsers(alice, bob, mail, port)
