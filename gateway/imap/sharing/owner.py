"""The account of another owner, of which the user sees only what has been shared."""

from __future__ import annotations

from mailraft.accounts.expiring_roles import exempt_renamed
from mailraft.accounts.retry import write_once
from mailraft.accounts.shares.received import SharedAccount, UserShares
from mailraft.client import AsyncClient, MailboxRole
from mailraft.client.paths import SEPARATOR
from mailraft.gateway.imap.mailbox.context import AccountContext
from mailraft.gateway.imap.mailbox.recent import RecentTracker
from mailraft.gateway.mailboxes import folders, names
from mailraft.gateway.mailboxes.imap_errors import NoError, create_permission_error
from mailraft.gateway.mailboxes.shared_folders import SharedFolders
from mailraft.gateway.mailboxes.shared_names import format_id_prefix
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
        self.id_prefix = format_id_prefix(self.account, self.incarnation)

    @property
    def _folders(self) -> SharedFolders:
        return SharedFolders(self.mail, self.account)

    async def refresh_principal(self) -> None:
        """Make later requests with the user's current groups."""
        self.principal = await self._user.get_principal()
        self.mail = self.unrestricted.for_principal(self.principal)

    async def find(self, path: str, code: str = "NONEXISTENT") -> mailbox_pb2.Mailbox:
        """Read a mailbox, or raise NoError with the given code if it is missing or hidden."""
        if (mailbox := await self._folders.find(path)) is None:
            raise NoError("Mailbox does not exist", code)
        return mailbox

    async def read_tree(self, path: str = "") -> folders.MailboxTree:
        """Read all mailboxes that the user may list."""
        del path
        return await self._folders.read_tree()

    async def create(self, path: str, role: MailboxRole) -> mailbox_pb2.Mailbox:
        """Create a mailbox and its missing superiors, which inherit the rights of their parents."""
        if role:
            raise create_permission_error()
        return await self._folders.create(path)

    async def rename(self, mailbox: mailbox_pb2.Mailbox, path: str) -> None:
        """Give a mailbox another name in this account. The mailbox keeps its rights."""
        parent_id = await self._folders.prepare_parent(path)
        name = names.normalize(path).rpartition(SEPARATOR)[2]
        await write_once(
            self.mail.update_mailbox, self.account, mailbox.id, name=name, parent_id=parent_id
        )
        # A grantee may not change an age, but the store has just permitted the rename.
        await exempt_renamed(self.unrestricted, self.account, mailbox, names.split(path))
