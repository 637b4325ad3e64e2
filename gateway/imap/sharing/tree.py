"""Reads the mailboxes of all owners into one tree, for LIST and NOTIFY."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import accumulate
from typing import Final, NamedTuple

from mailraft.accounts.shares.received import SharedAccount
from mailraft.client import MailraftError
from mailraft.client.paths import SEPARATOR
from mailraft.common.pacing import iterate_paced
from mailraft.gateway.imap.mailbox.context import AccountContext
from mailraft.gateway.imap.settings import OWNER_TIMEOUT_S
from mailraft.gateway.imap.sharing.namespaces import UserNamespaces
from mailraft.gateway.imap.sharing.owner import SharedContext
from mailraft.gateway.mailboxes import folders, names
from mailraft.gateway.mailboxes.shared_names import ALTERNATE_ROOT, ROOT, ROOTS, format_prefix
from mailraft.v1 import common_pb2, mailbox_pb2

SHARED_MAILBOXES_MAX: Final = 20_000
_UNAVAILABLE: Final = "[UNAVAILABLE] The list of shared mailboxes may be out of date"

PrefixFilter = Callable[[str], bool]
"""A function that returns whether a command may concern the names that start with a prefix."""


class ReceivedShares(NamedTuple):
    """The owners that may have shared mailboxes with a user, and the principal for asking them.

    `is_complete` is false if the groups are unavailable, without which mailboxes appear deleted.
    """

    shares: list[SharedAccount]
    principal: common_pb2.Principal
    is_complete: bool = True


class OwnerListing(NamedTuple):
    """The mailboxes that a user may list in one account. `tree` is None if it is unavailable."""

    owner: SharedContext
    tree: folders.MailboxTree | None

    @property
    def paths(self) -> Iterable[str]:
        """The names of the mailboxes, or the last known ones if the account is unavailable."""
        return self.owner.share.names if self.tree is None else self.tree.by_path


class VisibleMailboxes:
    """The personal and the shared mailboxes of a user.

    In `tree`, a shared mailbox has its full name, qualified ids, the user's subscription and no
    role. `placeholders` are the levels for the namespace and the owners, which are not mailboxes.
    """

    def __init__(self, personal: AccountContext, tree: folders.MailboxTree) -> None:
        self.tree, self.placeholders = tree, set[str]()
        self.root = ALTERNATE_ROOT if ROOT in tree.by_path else ROOT
        self.warning = ""  # This is the text of an untagged NO, if the tree may be incomplete.
        self._personal = personal
        self._shared: dict[str, tuple[SharedContext, mailbox_pb2.Mailbox]] = {}

    def get_source(self, path: str) -> tuple[AccountContext, mailbox_pb2.Mailbox]:
        """Return the account of a listed mailbox, and the mailbox as the store has reported it."""
        return self._shared.get(path) or (self._personal, self.tree.by_path[path])

    def get_rights(self, path: str) -> str:
        """Return the user's rights on a listed mailbox, which are empty if they are unknown."""
        owner, mailbox = self.get_source(path)
        return owner.get_rights(mailbox)

    def is_shared(self, path: str) -> bool:
        """Return whether a name belongs to a listed mailbox of another owner."""
        return path in self._shared

    async def add(self, listings: Iterable[OwnerListing]) -> None:
        """Add the mailboxes of other owners."""
        # With the small accounts first, one owner cannot push all others over the limit.
        for listing in sorted(
            listings, key=lambda each: len(each.tree.by_path) if each.tree else 0
        ):
            if listing.tree is None:
                self.warning = _UNAVAILABLE
            # A superior is added before its inferiors, which then mark it as a parent.
            async for path in iterate_paced(sorted(listing.paths)):
                if len(self._shared) == SHARED_MAILBOXES_MAX:
                    self.warning = (
                        f"[LIMIT] Only {SHARED_MAILBOXES_MAX} shared mailboxes are listed"
                    )
                    return
                mailbox = (
                    listing.tree.by_path[path] if listing.tree else mailbox_pb2.Mailbox(id=path)
                )
                self._add_mailbox(listing.owner, path, mailbox)

    def _add_mailbox(self, owner: SharedContext, path: str, mailbox: mailbox_pb2.Mailbox) -> None:
        name, tree = owner.prefix + path, self.tree
        lineage = list(accumulate(name.split(SEPARATOR), lambda a, b: a + SEPARATOR + b))
        existing = [each for each in lineage if each in tree.by_path]
        if not names.is_text(name) or not all(map(self.is_shared, existing)):
            return  # A personal mailbox takes precedence.
        shown = mailbox_pb2.Mailbox()
        shown.CopyFrom(mailbox)
        shown.ClearField("role")
        shown.id, shown.subscribed = owner.id_prefix + mailbox.id, owner.share.is_subscribed(path)
        shown.parent_id = tree.by_path[existing[-1]].id if existing else ""
        tree.add(name, shown)
        self._shared[name] = owner, mailbox
        self.placeholders.update(lineage[:2])


async def read_shares(namespaces: UserNamespaces) -> ReceivedShares:
    """Return the shares that a user has received, as far as they are available."""
    shares: list[SharedAccount] = []
    with suppress(MailraftError, TimeoutError):
        if not (shares := await namespaces.shares.list_owners()):
            return ReceivedShares([], namespaces.personal.principal)
        async with asyncio.timeout(OWNER_TIMEOUT_S):
            return ReceivedShares(shares, await namespaces.shares.get_principal())
    return ReceivedShares(shares, namespaces.personal.principal, is_complete=False)


def open_owners(
    namespaces: UserNamespaces, root: str, received: ReceivedShares, is_wanted: PrefixFilter
) -> list[SharedContext]:
    """Return the contexts of the owners that a command concerns."""
    return [
        namespaces.open(root, share, received.principal)
        for share in received.shares
        if is_wanted(format_prefix(root, share.owner_id))
    ]


async def read_listing(namespaces: UserNamespaces, owner: SharedContext) -> OwnerListing:
    """Read the mailboxes of one owner in bounded time, and save their names for an outage."""
    tree = None
    with suppress(MailraftError, TimeoutError):
        async with namespaces.outages.limit_wait(owner.account):
            tree = await owner.read_tree()
        await namespaces.shares.remember_names(owner.share, list(tree.by_path))
    return OwnerListing(owner, tree)


def concerns_shares(is_wanted: PrefixFilter) -> bool:
    """Return whether a command may concern any shared mailbox."""
    return any(is_wanted(root + SEPARATOR) for root in ROOTS)


async def read_visible(namespaces: UserNamespaces, is_wanted: PrefixFilter) -> VisibleMailboxes:
    """Read all personal mailboxes, and those of the wanted owners concurrently."""
    personal = namespaces.personal
    reading = folders.read(personal.mail, personal.account)
    if not concerns_shares(is_wanted):
        return VisibleMailboxes(personal, await reading)
    tree, received = await asyncio.gather(reading, read_shares(namespaces))
    visible = VisibleMailboxes(personal, tree)
    owners = open_owners(namespaces, visible.root, received, is_wanted)
    if not received.is_complete:
        visible.warning = _UNAVAILABLE
        await visible.add(OwnerListing(each, None) for each in owners)
    elif owners:
        await visible.add(
            await asyncio.gather(*(read_listing(namespaces, each) for each in owners))
        )
    return visible
