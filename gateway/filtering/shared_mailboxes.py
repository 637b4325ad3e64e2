"""Finds and creates the shared mailboxes that scripts name, with the rights of the recipient.

Nothing is cached between deliveries, so a revocation applies to the next message. An outage of an
owner or of a group raises an error, which defers the message instead of filing it elsewhere.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

from mailraft.accounts.addresses.former_names import is_former_name
from mailraft.accounts.domains.stages import read_is_served_here
from mailraft.accounts.domains.table import DomainTable
from mailraft.accounts.shares.received import SharedAccount, ShareFinder, UserShares
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.gateway.mailboxes import names, shared_names
from mailraft.gateway.mailboxes.imap_errors import NoError
from mailraft.gateway.mailboxes.shared_folders import SharedFolders
from mailraft.v1.account_pb2 import Account
from mailraft.v1.mailbox_pb2 import Mailbox
from mailraft.wire.addresses import fold

_QUALIFIED_ID: Final = re.compile(r"(S[0-9a-f]{16}-)([\w-]{1,64})", re.ASCII)
# The cause is the same for a missing and for a hidden mailbox, so that names cannot be probed.
_CANNOT_CREATE: Final = 'this needs the rights "k" and "i" in its shared parent mailbox'
_OWNER_SUSPENDED: Final = "the domain of its owner is suspended"
_OWNER_NOT_MOVED: Final = "its owner has not moved from the old server"


@dataclass(frozen=True, slots=True, eq=False)
class SharingOwner:
    """An account of another owner. `client` has the user's rights, unlike `unrestricted`."""

    account_id: str
    id_prefix: str
    client: AsyncClient
    unrestricted: AsyncClient
    refusal: str = ""  # This is the reason if the account receives no mail at present.

    @property
    def folders(self) -> SharedFolders:
        """The mailboxes that the user can see."""
        return SharedFolders(self.client, self.account_id)


class SharedMailbox(NamedTuple):
    """A mailbox of another owner, and the user's rights in it."""

    owner: SharingOwner
    mailbox_id: str
    rights: str

    @property
    def qualified_id(self) -> str:
        """The MAILBOXID that IMAP shows, which is unique among all accounts."""
        return self.owner.id_prefix + self.mailbox_id


def is_shared_id(mailbox_id: str) -> bool:
    """Return whether a MAILBOXID has the form of that of a shared mailbox."""
    return _QUALIFIED_ID.fullmatch(mailbox_id) is not None


class SharedMailboxFinder:
    """The shared mailboxes of one user during one delivery. The methods raise MailraftError."""

    def __init__(self, client: AsyncClient, user: Account, table: DomainTable) -> None:
        self._client = client
        self._table = table
        self._user = user
        self._owners: dict[str, SharingOwner | None] = {}

    @cached_property
    def _shares(self) -> UserShares:
        return ShareFinder(self._client).for_user(self._user.account_id, self._user.incarnation)

    async def has_shares(self) -> bool:
        """Return whether any account may share mailboxes with the user."""
        return bool(await self._shares.list_owners(exact=True))

    async def is_user(self, owner_id: str) -> bool:
        """Return whether a name is the user's own, in a spelling that no other account has had."""
        if owner_id == self._user.account_id:
            return True
        if fold(owner_id) != fold(self._user.account_id):
            return False
        return await self._read_deletion_time_ms(owner_id) == 0

    async def find(self, owner_id: str, path: str) -> SharedMailbox | None:
        """Return a mailbox of an owner, or None if it is missing or hidden."""
        if (owner := await self._find_owner(owner_id)) is None:
            return None
        mailbox = await owner.folders.find(path)
        return None if mailbox is None else _describe(owner, mailbox)

    async def find_by_id(self, qualified_id: str) -> SharedMailbox | None:
        """Return the mailbox with a MAILBOXID, or None if it is missing or hidden."""
        if (match := _QUALIFIED_ID.fullmatch(qualified_id)) is None:
            return None
        for share in await self._shares.list_owners(exact=True):
            is_owner = shared_names.format_id_prefix(share.owner_id, share.incarnation) == match[1]
            if is_owner and (owner := await self._open(share)):
                with suppress(errors.NotFoundError, errors.BadFieldError):
                    mailbox = await owner.client.get_mailbox(
                        owner.account_id, match[2], consistency=Consistency.LEASE
                    )
                    return _describe(owner, mailbox)
        return None

    async def create(self, owner_id: str, path: str, *, dry_run: bool = False) -> None:
        """Create a mailbox into which the user can file. Raises NoError if that is not allowed."""
        path = names.validate(path)
        owner = await self._find_owner(owner_id)
        if owner is None or not set("ki") <= set(await _read_inherited_rights(owner, path)):
            raise NoError(_CANNOT_CREATE, "NOPERM")
        if owner.refusal:
            raise NoError(owner.refusal, "NOPERM")
        try:
            if not dry_run:
                await owner.folders.create(path)
        except errors.RightsMissingError:
            raise NoError(_CANNOT_CREATE, "NOPERM") from None

    async def _find_owner(self, owner_id: str) -> SharingOwner | None:
        if owner_id and owner_id not in self._owners:
            share = await self._shares.find_owner(owner_id)
            owner = await self._open(share) if share else None
            self._owners[owner_id] = owner or await self._find_by_other_name(owner_id)
        return self._owners.get(owner_id)

    async def _find_by_other_name(self, name: str) -> SharingOwner | None:
        """Return the owner that has a name in another spelling, or was the last to have it.

        A rename edits no script, and people type an international domain in Unicode.
        """
        deleted_ms = await self._read_deletion_time_ms(name)
        if deleted_ms is None:
            return None
        shares = await self._shares.list_owners(exact=True)
        if not deleted_ms:
            matches = [each for each in shares if fold(each.owner_id) == fold(name)]
            if matches:
                return await self._open(matches[0]) if len(matches) == 1 else None
            return await self._find_by_other_name(fold(name)) if fold(name) != name else None
        for share in shares:
            with suppress(errors.AccountNotFoundError, errors.AccountNotAllowedError):
                if await is_former_name(self._client, share.owner_id, name, deleted_ms):
                    return await self._open(share)
        return None

    async def _read_deletion_time_ms(self, name: str) -> int | None:
        """Return when an account last had a name, 0 for never, or None if one may have it now."""
        try:
            await self._client.get_account(name, consistency=Consistency.LEASE)
        except errors.AccountNotFoundError as error:
            return int(error.metadata.get("deleted_time_ms", "0"))
        except errors.BadFieldError, errors.AccountNotAllowedError:
            return None
        return None

    async def _open(self, share: SharedAccount) -> SharingOwner | None:
        """Return the owner of a share, or None if the share has ended."""
        unrestricted = self._client.for_incarnation(share.owner_id, share.incarnation)
        client = unrestricted.for_principal(await self._shares.get_principal())
        try:
            granted = await client.get_my_rights(share.owner_id, consistency=Consistency.LEASE)
        except errors.AccountNotFoundError, errors.AccountNotAllowedError:
            return None
        if not granted.has_grants:
            return None
        id_prefix = shared_names.format_id_prefix(share.owner_id, share.incarnation)
        refusal = ""
        if self._table.is_account_suspended(share.owner_id):
            refusal = _OWNER_SUSPENDED
        elif not await read_is_served_here(unrestricted, self._table, share.owner_id):
            refusal = _OWNER_NOT_MOVED
        return SharingOwner(share.owner_id, id_prefix, client, unrestricted, refusal)


def _describe(owner: SharingOwner, mailbox: Mailbox) -> SharedMailbox:
    return SharedMailbox(owner, mailbox.id, mailbox.my_rights)


async def _read_inherited_rights(owner: SharingOwner, path: str) -> str:
    """Return the user's rights in the nearest superior of a name, or in the whole account."""
    while path := names.get_parent(path):
        if superior := await owner.folders.find(path):
            return superior.my_rights
    granted = await owner.client.get_my_rights(owner.account_id, consistency=Consistency.LEASE)
    return granted.rights
