"""The mailboxes of an account under their IMAP names, such as Archive/2026."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate, chain

from mailraft.accounts.expiring_roles import (
    assign_inferred_role,
    can_expire,
    is_guess,
    release_role,
)
from mailraft.accounts.retry import write_once
from mailraft.accounts.special_use import suggest_role
from mailraft.client import AsyncClient, Consistency, MailboxRole, errors
from mailraft.client.paths import LEVELS_MAX, SEPARATOR
from mailraft.common.pacing import iterate_paced
from mailraft.gateway.mailboxes import attributes, lookup, names
from mailraft.gateway.mailboxes.imap_errors import NoError
from mailraft.v1 import mailbox_pb2
from mailraft.wire.tokens import parse_mailbox_id

INBOX = "INBOX"
# The other roles of the store have no attribute in IMAP (RFC 6154, RFC 8457).
_SPECIAL_USE_ATTRIBUTES: dict[int, str] = {
    MailboxRole.ALL: "\\All",
    MailboxRole.ARCHIVE: "\\Archive",
    MailboxRole.DRAFTS: "\\Drafts",
    MailboxRole.FLAGGED: "\\Flagged",
    MailboxRole.IMPORTANT: "\\Important",
    MailboxRole.JUNK: "\\Junk",
    MailboxRole.SENT: "\\Sent",
    MailboxRole.TRASH: "\\Trash",
}
ROLES = {use.lower(): MailboxRole(number) for number, use in _SPECIAL_USE_ATTRIBUTES.items()}


def is_inbox(mailbox: mailbox_pb2.Mailbox) -> bool:
    """Return whether a mailbox is INBOX, which may have another name in the store."""
    return int(mailbox.role) == MailboxRole.INBOX


def get_special_use(mailbox: mailbox_pb2.Mailbox) -> str:
    """Return the special-use attribute of the mailbox, or an empty string."""
    return _SPECIAL_USE_ATTRIBUTES.get(int(mailbox.role), "")


class MailboxTree:
    """A snapshot of all mailboxes of an account, or of some mailboxes and their superiors."""

    def __init__(self) -> None:
        self.by_path: dict[str, mailbox_pb2.Mailbox] = {}
        self.path_by_role: dict[int, str] = {}
        self.parent_ids: set[str] = set()
        # This includes subscribed names that have no mailbox.
        self.subscribed: set[str] = set()
        # The API and earlier releases store names without normalizing them.
        self._stored_paths: dict[str, str] = {}

    @classmethod
    async def build(cls, mailboxes: Sequence[mailbox_pb2.Mailbox]) -> MailboxTree:
        """Index the mailboxes by name."""
        folders = cls()
        by_id = {each.id: each async for each in iterate_paced(mailboxes)}
        async for mailbox in iterate_paced(mailboxes):
            folders.add(_build_path(mailbox, by_id), mailbox)
        if inbox := folders.by_path.get(INBOX):
            folders.subscribed.update(map(folders.resolve, attributes.list_subscriptions(inbox)))
        return folders

    def add(self, path: str, mailbox: mailbox_pb2.Mailbox) -> None:
        """Add a mailbox under its full name."""
        if path in self.by_path:
            # In the store a name may contain the separator, so two mailboxes can share a path.
            path = f"{path} ({mailbox.id})"
        self.by_path[path] = mailbox
        self._stored_paths.setdefault(names.normalize(path), path)
        self.parent_ids.add(mailbox.parent_id)
        if mailbox.role:
            self.path_by_role[mailbox.role] = path
        if mailbox.subscribed:
            self.subscribed.add(path)

    def resolve(self, path: str) -> str:
        """Return the name under which LIST shows this mailbox, or would show it if it existed."""
        if path in self.by_path:
            return path
        path = names.normalize(path)
        return self._stored_paths.get(path, path)

    def get(self, path: str) -> mailbox_pb2.Mailbox | None:
        """Return the mailbox with this name in any normalization form, if there is one."""
        return self.by_path.get(self.resolve(path))

    def find(self, path: str, code: str = "NONEXISTENT") -> mailbox_pb2.Mailbox:
        """Return the mailbox with this name. Raises NoError with the given response code."""
        mailbox = self.get(path)
        if mailbox is None:
            raise NoError("Mailbox does not exist", code)
        return mailbox


def _build_path(mailbox: mailbox_pb2.Mailbox, by_id: dict[str, mailbox_pb2.Mailbox]) -> str:
    levels: list[str] = []
    current: mailbox_pb2.Mailbox | None = mailbox
    # The list is read in pages, so a concurrent rename can make the parents appear as a cycle.
    while current is not None and len(levels) < LEVELS_MAX:
        if is_inbox(current):
            levels.append(INBOX)
            break
        levels.append(current.name)
        parent = by_id.get(current.parent_id)
        if parent is None and current.parent_id:  # The parent is hidden from a grantee.
            levels += reversed(current.parent_path)
        current = parent
    return SEPARATOR.join(reversed(levels))


async def read(mail: AsyncClient, account: str) -> MailboxTree:
    """Read the current mailboxes of the account."""
    mailboxes = await mail.list_mailboxes(account, consistency=Consistency.LEASE)
    return await MailboxTree.build(mailboxes)


async def read_related(mail: AsyncClient, account: str, *paths: str) -> MailboxTree:
    """Read only INBOX, the mailboxes with these names, and their superiors.

    The cost does not depend on the number of other mailboxes. A name that is stored in neither
    normalization form is found only with its exact spelling.
    """
    inbox, branches = await asyncio.gather(
        find(mail, account, INBOX),
        asyncio.gather(*(lookup.find_along_path(mail, account, each) for each in paths)),
    )
    # If INBOX has another place in the store, the names below it are not their stored paths.
    if (inbox.parent_id, inbox.name) != ("", INBOX) or None in branches:
        return await read(mail, account)
    return await _build_in_list_order([inbox, *chain(*filter(None, branches))])


async def read_for_existing(
    mail: AsyncClient, account: str, path: str, *other_paths: str
) -> MailboxTree:
    """Read as `read_related` does, but find the mailbox at `path` however its name is stored."""
    folders = await read_related(mail, account, path, *other_paths)
    # The name may be stored partly composed, or end with the id that LIST adds to a duplicate.
    if folders.get(path) is None and (not path.isascii() or path.endswith(")")):
        return await read(mail, account)
    return folders


async def add_inferiors(
    mail: AsyncClient, account: str, folders: MailboxTree, superior: mailbox_pb2.Mailbox
) -> MailboxTree:
    """Return a tree that also has all mailboxes below one of its mailboxes."""
    inferiors = await mail.list_mailboxes(
        account, descendants_of=superior.id, consistency=Consistency.LEASE
    )
    return await _build_in_list_order([*inferiors, *folders.by_path.values()])


async def _build_in_list_order(mailboxes: Sequence[mailbox_pb2.Mailbox]) -> MailboxTree:
    """Build a tree in which, as in LIST, the oldest of several mailboxes gets a shared name."""
    by_number = {parse_mailbox_id(each.id): each async for each in iterate_paced(mailboxes)}
    return await MailboxTree.build([by_number[each] for each in sorted(by_number)])


async def find(
    mail: AsyncClient, account: str, path: str, code: str = "NONEXISTENT"
) -> mailbox_pb2.Mailbox:
    """Read one mailbox. Raises NoError with the given response code if it does not exist."""
    level = Consistency.LEASE
    if path == INBOX:
        return await mail.get_mailbox(account, MailboxRole.INBOX, consistency=level)
    with suppress(errors.MailboxNotFoundError, errors.BadFieldError):
        levels = path.split(SEPARATOR, LEVELS_MAX)
        return await mail.get_mailbox_by_path(account, levels, consistency=level)
    # The stored name may contain the separator, or be in another normalization form.
    return (await read_for_existing(mail, account, path)).find(path, code)


async def create(
    mail: AsyncClient,
    account: str,
    path: str,
    role: MailboxRole = MailboxRole.NONE,
    *,
    subscribe: bool = False,
) -> mailbox_pb2.Mailbox:
    """Create a mailbox and any of its parent mailboxes that are missing.

    With `subscribe`, all mailboxes that are created are subscribed.
    """
    folders = await read_related(mail, account, path)
    if folders.get(path) is not None:
        raise NoError("Mailbox already exists", "ALREADYEXISTS")
    path = names.validate(path)
    if subscribe:
        levels = path.split(SEPARATOR)
        folders.subscribed.update(
            accumulate(levels, lambda parent, name: parent + SEPARATOR + name)
        )
    implied = suggest_role(names.split(path))
    if can_expire(implied) and role in (implied, MailboxRole.NONE):
        await release_role(mail, account, implied)
    try:
        if role and await _is_role_taken(mail, account, role):
            raise errors.MailboxRoleExistsError(role.name)
        parent_id = await ensure_exists(mail, account, folders, names.get_parent(path))
        return await _create_child(mail, account, folders, parent_id, path, role)
    except errors.MailboxRoleExistsError:
        raise NoError("Another mailbox has this special use", "USEATTR") from None


async def _is_role_taken(mail: AsyncClient, account: str, role: MailboxRole) -> bool:
    with suppress(errors.MailboxNotFoundError):
        await mail.get_mailbox(account, role, consistency=Consistency.LEASE)
        return True
    return False


async def ensure_exists(mail: AsyncClient, account: str, folders: MailboxTree, path: str) -> str:
    """Return the id of the mailbox at `path`, creating it and its superiors if necessary.

    An empty path stands for the top level, and has an empty id.
    """
    if not path:
        return ""
    if existing := folders.get(path):
        return existing.id
    parent_id = await ensure_exists(mail, account, folders, names.get_parent(path))
    try:
        return (await _create_child(mail, account, folders, parent_id, path)).id
    except errors.MailboxExistsError:  # Another connection has just created it.
        return (await find(mail, account, path)).id


async def _create_child(
    mail: AsyncClient,
    account: str,
    folders: MailboxTree,
    parent_id: str,
    path: str,
    role: MailboxRole = MailboxRole.NONE,
) -> mailbox_pb2.Mailbox:
    async def create_with(role: MailboxRole) -> mailbox_pb2.Mailbox:
        return await write_once(
            mail.create_mailbox,
            account,
            path.rpartition(SEPARATOR)[2],
            parent_id=parent_id,
            role=role,
            subscribed=path in folders.subscribed,
        )

    # Few clients send USE with CREATE, but most look for the attributes in LIST.
    levels = names.split(path)
    implied = suggest_role(levels)
    if role or not implied or implied in folders.path_by_role:
        return await create_with(role)
    if is_guess(levels, implied):
        created = await create_with(MailboxRole.NONE)
        with suppress(errors.MailboxRoleExistsError, errors.MailboxNotFoundError):
            return await assign_inferred_role(mail, account, created, levels, implied)
        return created
    with suppress(errors.MailboxRoleExistsError):
        return await create_with(implied)
    return await create_with(MailboxRole.NONE)
