"""Changes an account at random while it is restored, when no model can predict its contents."""

from __future__ import annotations

import random
from contextlib import suppress

from tests.sim.account_model.user import FOLDERS

from mailraft.client import AsyncClient, errors

# The restore changes the same mailboxes and messages, so an operation may come too late.
_CONFLICTS = (
    errors.MailboxNotFoundError,
    errors.MailboxExistsError,
    errors.MailboxHasChildrenError,
    errors.MessageNotFoundError,
    errors.OverQuotaError,
)


class Meddler:
    """A user who never removes new mail, so that all of it must be left after the restore."""

    def __init__(self, client: AsyncClient, name: str, seed: int, log: list[str]) -> None:
        self._client, self._name, self._random, self._log = client, name, random.Random(seed), log
        self._delivered: set[str] = set()
        self.is_restore_running = False
        self.operations = 0

    def begin_restore(self) -> None:
        """Forget the mail so far, because a restore expunges mail that precedes it."""
        self._delivered.clear()
        self.is_restore_running = False

    async def act(self) -> None:
        """Run one random operation."""
        client, name, choose = self._client, self._name, self._random.choice
        kind = choose(["deliver", "deliver", "create", "rename", "delete", "expunge", "move"])
        is_protected = self.is_restore_running
        mailboxes = await client.list_mailboxes(name)
        mailbox = choose(mailboxes)
        self._log.append(f"user {name}: {kind} {mailbox.name}")
        self.operations += 1
        with suppress(*_CONFLICTS):
            ids = [each.id async for each in client.iter_messages(name, mailbox.id)]
            ids = sorted(set(ids) - self._delivered)
            if kind == "deliver":
                raw = b"Message-ID: <%d@example.net>\r\n\r\n" % self._random.getrandbits(64)
                (appended,) = await client.append(name, [raw])
                if is_protected:
                    self._delivered.add(appended.message_id)
            elif kind == "create":
                await client.create_mailbox(name, choose(FOLDERS))
            elif kind == "rename" and mailbox.name != "INBOX":
                await client.update_mailbox(name, mailbox.id, name=choose(FOLDERS), parent_id="")
            elif kind == "delete" and mailbox.name != "INBOX":
                await client.delete_mailbox(name, mailbox.id, force=True)
            elif kind == "expunge" and ids:
                await client.expunge_messages(name, [choose(ids)])
            elif kind == "move" and ids and (target := choose(mailboxes)).id != mailbox.id:
                await client.move_messages(name, [choose(ids)], target.id, source=mailbox.id)

    async def check_deliveries(self) -> None:
        """Assert that INBOX has all mail that arrived during the restore."""
        stored = {each.id async for each in self._client.iter_messages(self._name)}
        assert self._delivered <= stored, f"the restore expunged {self._delivered - stored}"
