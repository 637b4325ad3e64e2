"""Finds and creates the mailboxes of another owner, of which a user sees only what is shared."""

from __future__ import annotations

from contextlib import suppress

from mailraft.accounts.retry import write_once
from mailraft.client import AsyncClient, Consistency, MailboxRole, errors
from mailraft.client.paths import LEVELS_MAX, SEPARATOR
from mailraft.gateway.mailboxes import folders, names
from mailraft.gateway.mailboxes.imap_errors import NoError, create_permission_error
from mailraft.v1 import mailbox_pb2


class SharedFolders:
    """The mailboxes of an account, through a client that names a user as its principal.

    Any of them can be hidden, including INBOX and the superiors of a visible mailbox.
    """

    def __init__(self, mail: AsyncClient, account: str) -> None:
        self._mail = mail
        self._account = account

    async def find(self, path: str) -> mailbox_pb2.Mailbox | None:
        """Read a mailbox, or return None if it is missing or hidden."""
        # The stored name may contain the separator, or be in another normalization form.
        return await self._look_up(path) or (await self.read_tree()).get(path)

    async def read_tree(self) -> folders.MailboxTree:
        """Read all mailboxes that the user may list."""
        with suppress(errors.AccountNotFoundError):
            return await folders.read(self._mail, self._account)
        return folders.MailboxTree()

    async def create(self, path: str) -> mailbox_pb2.Mailbox:
        """Create a mailbox and its missing superiors, which inherit the rights of their parents."""
        return await self._create_child(await self.prepare_parent(path), names.normalize(path))

    async def prepare_parent(self, path: str) -> str:
        """Create the missing superiors of a new name, and return the id of its parent."""
        path, tree = names.validate(path), await self.read_tree()
        missing, parent_id = [], ""
        while path:
            if existing := tree.get(path) or await self._look_up(path):
                parent_id = existing.id
                break
            missing.append(path)
            path = names.get_parent(path)
        if not missing:
            raise NoError("Mailbox already exists", "ALREADYEXISTS")
        if folders.INBOX in missing:
            raise create_permission_error()
        for superior in reversed(missing[1:]):
            try:
                parent_id = (await self._create_child(parent_id, superior)).id
            except errors.MailboxExistsError:
                if (created := await self._look_up(superior)) is None:
                    raise create_permission_error() from None
                parent_id = created.id
        return parent_id

    async def _create_child(self, parent_id: str, path: str) -> mailbox_pb2.Mailbox:
        name = path.rpartition(SEPARATOR)[2]
        try:
            return await write_once(
                self._mail.create_mailbox, self._account, name, parent_id=parent_id
            )
        except errors.NotFoundError:
            raise create_permission_error() from None

    async def _look_up(self, path: str) -> mailbox_pb2.Mailbox | None:
        mail, level = self._mail, Consistency.LEASE
        with suppress(errors.NotFoundError, errors.BadFieldError):
            if path == folders.INBOX:
                return await mail.get_mailbox(self._account, MailboxRole.INBOX, consistency=level)
            levels = path.split(SEPARATOR, LEVELS_MAX)
            return await mail.get_mailbox_by_path(self._account, levels, consistency=level)
        return None
