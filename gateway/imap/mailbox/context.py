"""The account that a mailbox belongs to, as one logged-in user may access it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from mailraft.accounts.keywords import KeywordSpellings
from mailraft.client import AsyncClient, MailboxRole
from mailraft.gateway.imap.mailbox.recent import RecentTracker
from mailraft.gateway.mailboxes import folders
from mailraft.gateway.mailboxes.imap_errors import create_permission_error
from mailraft.v1 import common_pb2, mailbox_pb2, message_pb2
from mailraft.wire.rights import LETTERS

ALL_RIGHTS: Final = LETTERS


class AccountContext:
    """The user's own account. The accounts of other owners have a subclass.

    `mail` makes requests with the rights of the user. `unrestricted` is for the gateway's own
    bookkeeping, and what it reads is never sent to the client. `prefix` precedes the names of the
    account's mailboxes, and `id_prefix` precedes its object identifiers (RFC 8474).
    """

    is_shared = False
    prefix = id_prefix = ""

    def __init__(
        self, client: AsyncClient, account: str, incarnation: str, recent: RecentTracker
    ) -> None:
        self.account, self.incarnation = self.key = account, incarnation
        self.mail = self.unrestricted = client.for_incarnation(account, incarnation)
        self.principal = common_pb2.Principal(account_id=account, incarnation=incarnation)
        self.recent = recent.for_incarnation(incarnation)
        self.spellings = KeywordSpellings(self.unrestricted, account)

    def get_rights(self, mailbox: mailbox_pb2.Mailbox) -> str:
        """Return the user's rights on a mailbox that was read with `mail`."""
        return mailbox.my_rights if self.is_shared else ALL_RIGHTS

    def require_rights(self, mailbox: mailbox_pb2.Mailbox, rights: str) -> None:
        """Raise NoError unless the user has all the given rights on a mailbox.

        The nodes enforce the rights. This check lets a command fail before it has changed anything.
        """
        if self.is_shared and not set(rights) <= set(mailbox.my_rights):
            raise create_permission_error()

    def get_special_use(self, mailbox: mailbox_pb2.Mailbox) -> str:
        """Return the special-use attribute of a mailbox, which only its owner sees."""
        return "" if self.is_shared else folders.get_special_use(mailbox)

    def qualify_ids(self, messages: Iterable[message_pb2.Message]) -> None:
        """Give messages that were just read the EMAILID and the THREADID that the user sees."""
        if self.is_shared:
            for message in messages:
                message.original_id = self.id_prefix + (message.original_id or message.id)
                # Threads span hidden mailboxes, and all grantees are served from one index.
                message.thread_id = ""
                message.original_thread_id = ""

    async def refresh_principal(self) -> None:
        """Make later requests with the user's current groups. An owner needs no groups."""

    async def find(self, path: str, code: str = "NONEXISTENT") -> mailbox_pb2.Mailbox:
        """Read a mailbox by its name without the prefix, or raise NoError with the given code."""
        return await folders.find(self.mail, self.account, path, code)

    async def read_tree(self, path: str) -> folders.MailboxTree:
        """Read a tree that includes the mailbox with this name."""
        return await folders.read_for_existing(self.mail, self.account, path)

    async def create(self, path: str, role: MailboxRole) -> mailbox_pb2.Mailbox:
        """Create a mailbox and its missing superiors."""
        return await folders.create(self.mail, self.account, path, role)
