"""The account of another owner, of which the user sees only what has been shared."""

from __future__ import annotations

import hashlib
from contextlib import suppress

from mailraft.accounts.expiring_roles import exempt_renamed
from mailraft.accounts.retry import write_once
from mailraft.accounts.shares.received import SharedAccount, UserShares
from mailraft.client import AsyncClient, Consistency, MailboxRole, errors
from mailraft.client.paths import LEVELS_MAX, SEPARATOR
from mailraft.gateway.imap.mailbox.context import AccountContext
from mailraft.gateway.imap.mailbox.recent import RecentTracker
from mailraft.gateway.mailboxes import folders, names
from mailraft.gateway.mailboxes.imap_errors import NoError, create_permission_error
from mailraft.v1 import common_pb2, mailbox_pb2


class SharedContext(AccountContext):
    """An account whose requests all name the user as their principal.

    Any of its mailboxes can be hidden, including INBOX and the superiors of a visible mailbox.
    """

    is_shared = True

    def __init__(
        self,
        client: AsyncClient,
        share: SharedAccount,
        recent: RecentTracker,
        *,
        user: UserShares,
        principal: common_pb2.Principal,
        prefix: str,
    ) -> None:
        super().__init__(client, share.owner_id, share.incarnation, recent)
        self.share, self.prefix, self._user = share, prefix, user
        self.principal, self.mail = principal, self.unrestricted.for_principal(principal)
        # The identifiers of the store are unique only within one account.
        digest = hashlib.sha256(f"{self.incarnation} {self.account}".encode()).hexdigest()
        self.id_prefix = f"S{digest[:16]}-"

    async def refresh_principal(self) -> None:
        """Make later requests with the user's current groups."""
        self.principal = await self._user.get_principal()
        self.mail = self.unrestricted.for_principal(self.principal)

    async def find(self, path: str, code: str = "NONEXISTENT") -> mailbox_pb2.Mailbox:
        """Read a mailbox, or raise NoError with the given code if it is missing or hidden."""
        # The stored name may contain the separator, or be in another normalization form.
        return await self._look_up(path) or (await self.read_tree()).find(path, code)

    async def read_tree(self, path: str = "") -> folders.MailboxTree:
        """Read all mailboxes that the user may list."""
        del path
        with suppress(errors.AccountNotFoundError):
            return await folders.read(self.mail, self.account)
        return folders.MailboxTree()

    async def create(self, path: str, role: MailboxRole) -> mailbox_pb2.Mailbox:
        """Create a mailbox and its missing superiors, which inherit the rights of their parents."""
        if role:
            raise create_permission_error()
        return await self._create_child(await self._prepare_parent(path), names.normalize(path))

    async def rename(self, mailbox: mailbox_pb2.Mailbox, path: str) -> None:
        """Give a mailbox another name in this account. The mailbox keeps its rights."""
        parent_id = await self._prepare_parent(path)
        name = names.normalize(path).rpartition(SEPARATOR)[2]
        await write_once(
            self.mail.update_mailbox, self.account, mailbox.id, name=name, parent_id=parent_id
        )
        # A grantee may not change an age, but the store has just permitted the rename.
        await exempt_renamed(self.unrestricted, self.account, mailbox, names.split(path))

    async def _prepare_parent(self, path: str) -> str:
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
                self.mail.create_mailbox, self.account, name, parent_id=parent_id
            )
        except errors.NotFoundError:
            raise create_permission_error() from None

    async def _look_up(self, path: str) -> mailbox_pb2.Mailbox | None:
        mail, level = self.mail, Consistency.LEASE
        with suppress(errors.NotFoundError, errors.BadFieldError):
            if path == folders.INBOX:
                return await mail.get_mailbox(self.account, MailboxRole.INBOX, consistency=level)
            levels = path.split(SEPARATOR, LEVELS_MAX)
            return await mail.get_mailbox_by_path(self.account, levels, consistency=level)
        return None
