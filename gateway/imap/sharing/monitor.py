"""Keeps the mailboxes of a NOTIFY command current, and reads only the owners that have changed."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Final

from mailraft.gateway.common.watching import RETRY_S
from mailraft.gateway.imap.sharing import tree
from mailraft.gateway.imap.sharing.owner import SharedContext
from mailraft.gateway.imap.sharing.watches import AccountKey, WatchedAccounts
from mailraft.gateway.mailboxes import folders

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import ImapConnection

# An owner's first grant to a group changes none of the watched accounts.
POLL_INTERVAL_S: Final = 120.0


class MailboxMonitor:
    """Reads a user's mailboxes, and wakes the connection when a shared one changes."""

    def __init__(self, connection: ImapConnection, is_wanted: tree.PrefixFilter) -> None:
        self._namespaces, self._changed = connection.namespaces, connection.changed
        self._is_wanted = is_wanted
        self._owners = WatchedAccounts(connection.shared.mail_watches, self._changed)
        self._user = WatchedAccounts(connection.shared.share_watches, self._changed)
        self._received = tree.ReceivedShares([], connection.personal.principal)
        self._listings: dict[AccountKey, tree.OwnerListing] = {}
        self._failed: set[AccountKey] = set()
        self._poll_time_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    async def read(self) -> tree.VisibleMailboxes:
        """Return the current mailboxes. An unavailable owner keeps its previous state."""
        personal = self._namespaces.personal
        visible = tree.VisibleMailboxes(
            personal, await folders.read(personal.mail, personal.account)
        )
        if not tree.concerns_shares(self._is_wanted):
            return visible
        self._user.replace([personal.key])
        is_due = self._user.take_change(personal.key) or time.monotonic() >= self._poll_time_s
        # A group that the user has left must not open an owner's changes even once more.
        if is_due or self._received.principal.groups:
            received = await tree.read_shares(self._namespaces)
            if is_due or not received.is_complete:
                self._schedule_poll(POLL_INTERVAL_S if received.is_complete else RETRY_S)
            if not received.is_complete:
                await visible.add(self._listings.values())
                return visible
            self._received = received
        owners = tree.open_owners(self._namespaces, visible.root, self._received, self._is_wanted)
        self._owners.replace([each.key for each in owners])
        self._failed &= {each.key for each in owners}
        listings = await asyncio.gather(*(self._read_owner(each, is_due) for each in owners))
        self._listings = {each.owner.key: each for each in listings}
        if self._failed and self._poll_time_s > time.monotonic() + RETRY_S:
            self._schedule_poll(RETRY_S)
        await visible.add(listings)
        return visible

    def close(self) -> None:
        """Stop watching."""
        self._owners.replace(())
        self._user.replace(())
        if self._timer is not None:
            self._timer.cancel()

    async def _read_owner(self, owner: SharedContext, may_retry: bool) -> tree.OwnerListing:
        known = self._listings.get(owner.key)
        is_stale = self._owners.take_change(owner.key) or (may_retry and owner.key in self._failed)
        if is_stale or known is None or known.owner.principal != owner.principal:
            listing = await tree.read_listing(self._namespaces, owner)
            if listing.tree is not None:
                self._failed.discard(owner.key)
                return listing
            self._failed.add(owner.key)
        return tree.OwnerListing(owner, known.tree if known else folders.MailboxTree())

    def _schedule_poll(self, delay_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._poll_time_s = time.monotonic() + delay_s
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._request_poll)

    def _request_poll(self) -> None:
        self._poll_time_s = 0.0
        self._changed.set()
