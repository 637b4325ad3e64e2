"""Warns of the effects that a new account or alias has on the mail and logins of other names.

Every operation that creates a name calls this module. The result is a warning and not an error,
because `anna` and `anna@example.org` may be two people, and only gateways know the local domains.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final, NamedTuple

from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.addresses.overlaps import OverlapDirectory
from mailraft.accounts.aliases.references import AliasReferences, list_entries
from mailraft.client import AsyncClient
from mailraft.wire import errors

# A name without a domain, such as `info`, can overlap with a name in each of thousands of domains.
OVERLAPS_DESCRIBED_MAX: Final = 10


class _NameListing(NamedTuple):
    directory: OverlapDirectory
    references: AliasReferences


class NewNameCheck:
    """Checks any number of new names against the existing ones, and against each other.

    All names are listed once, at the first check, unless `entries` already holds them. A check may
    run before or after its name is stored. If the names cannot be listed, the first check returns
    that as its warning, so that creating an account does not depend on every shard.
    """

    def __init__(
        self, client: AsyncClient, entries: Sequence[DirectoryEntry] | None = None
    ) -> None:
        self._client, self._lock = client, asyncio.Lock()
        self._listing = None if entries is None else self._index(entries)
        self._has_failed = False

    def assume(self, entry: DirectoryEntry) -> None:
        """Add a name that is about to be stored to the `entries` that were given."""
        assert self._listing is not None
        self._listing.directory.assume(entry)

    async def check_account(self, account_id: str, *, replacing: str = "") -> list[str]:
        """Return the warnings for a new account. `replacing` is its old name in a rename."""
        return await self._check(DirectoryEntry(account_id, is_account=True), replacing)

    async def check_alias(self, alias: DirectoryEntry) -> list[str]:
        """Return the warnings for an alias that is created or gets other targets."""
        # The forwarding addresses of an account add recipients, but no name.
        return [] if alias.is_account else await self._check(alias)

    async def _check(self, entry: DirectoryEntry, replacing: str = "") -> list[str]:
        async with self._lock:
            if self._has_failed:
                return []
            try:
                self._listing = self._listing or self._index(await list_entries(self._client))
                return await _find_warnings(self._listing, entry, replacing)
            except errors.PermissionDeniedError:
                cause = ", because this certificate may not list them"
            except errors.MailraftError as error:
                cause = f": {error}"
            self._has_failed = True
            return [f"other accounts and aliases were not checked{cause}"]

    def _index(self, entries: Sequence[DirectoryEntry]) -> _NameListing:
        return _NameListing(
            OverlapDirectory(self._client, entries), AliasReferences(self._client, entries, ())
        )


async def check_if_new(client: AsyncClient, account_id: str) -> list[str]:
    """Return the warnings for an account that an operation creates unless it exists."""
    try:
        await client.get_account(account_id)
    except errors.AccountNotFoundError:
        return await NewNameCheck(client).check_account(account_id)
    return []


async def _find_warnings(listing: _NameListing, entry: DirectoryEntry, replacing: str) -> list[str]:
    if replacing:
        listing.directory.hide(replacing)
    overlaps = await listing.directory.add(entry)
    warnings = [each.describe() for each in overlaps[:OVERLAPS_DESCRIBED_MAX]]
    if omitted := len(overlaps) - len(warnings):
        warnings.append(f"{entry.name} also shares addresses with {omitted} more names")
    if entry.is_account:
        # Such an alias may be meant for a former owner of the name.
        warnings += [
            f"the existing alias {holder.name} has the target {target}, "
            f"so it delivers to the new account {entry.name}"
            for holder, target, _ in await listing.references.find_for_new_account(entry.name)
        ]
    return warnings
