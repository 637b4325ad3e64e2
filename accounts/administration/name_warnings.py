"""Warns of the effects that a new account or alias has on the mail and logins of other names.

The result is a warning and not an error, because `anna` and `anna@example.org` may be two people.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from mailraft.accounts import search
from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.addresses.overlaps import OverlapDirectory
from mailraft.accounts.addresses.similar_names import SIMILAR_NAMES_MAX, find_similar_names
from mailraft.accounts.aliases.changes import add_local_domains
from mailraft.accounts.aliases.references import AliasReferences, list_entries
from mailraft.accounts.domains.table import Domains, DomainTable
from mailraft.client import AsyncClient
from mailraft.wire import errors
from mailraft.wire.addresses import MailAddress

OVERLAPS_DESCRIBED_MAX: Final = 10
# Each search calls every shard, so one listing is cheaper for an import of many names.
SEARCHED_NAMES_MAX: Final = 20
SEARCH_TIMEOUT_S: Final = 10.0


class NewNameCheck:
    """Checks any number of new names against the existing ones, and against each other.

    The related names are searched for, unless `entries` already holds them. A check may run before
    or after its name is stored. If the names cannot be read, the first check returns that as its
    warning, so that creating an account does not depend on every shard.
    """

    def __init__(
        self,
        client: AsyncClient,
        entries: Sequence[DirectoryEntry] | None = None,
        *,
        can_see: Callable[[str], bool] = lambda _: True,
        domains: Domains = (),
    ) -> None:
        self._table = DomainTable.coerce(domains)
        self._client = client
        self._can_see = can_see
        self._lock = asyncio.Lock()
        self._directory = OverlapDirectory(
            client, entries or (), self._table, is_partial=entries is None
        )
        self._references = (
            None if entries is None else AliasReferences(client, entries, self._table)
        )
        self._searches = 0
        self._has_failed = False

    def assume(self, entry: DirectoryEntry) -> None:
        """Add a name that is about to be stored."""
        self._directory.assume(entry)

    async def check_account(self, account_id: str, *, replacing: str = "") -> list[str]:
        """Return the warnings for a new account. `replacing` is its old name in a rename."""
        if replacing:
            self._directory.hide(replacing)
        return await self._check(DirectoryEntry(account_id, is_account=True))

    async def check_alias(self, alias: DirectoryEntry) -> list[str]:
        """Return the warnings for an alias that is created or gets other targets."""
        # The forwarding addresses of an account add recipients, but no name.
        return [] if alias.is_account else await self._check(alias)

    async def _check(self, entry: DirectoryEntry) -> list[str]:
        async with self._lock:
            if self._has_failed:
                return []
            try:
                return await self._describe(entry, self._references or await self._load(entry))
            except errors.PermissionDeniedError:
                cause = ", because this certificate may not list them all"
            except errors.MailraftError as error:
                cause = f": {error}"
            except TimeoutError:
                cause = ", because a shard did not respond in time"
            self._has_failed = True
            return [f"other accounts and aliases were not checked{cause}"]

    async def _load(self, entry: DirectoryEntry) -> AliasReferences:
        """Add the related names to the directory, and return the related alias targets."""
        self._searches += 1
        if self._searches <= SEARCHED_NAMES_MAX:
            # A server before 0.6.0 cannot search, and a gateway's certificate may only list.
            with suppress(errors.UnimplementedError, errors.MethodNotAllowedError):
                async with asyncio.timeout(SEARCH_TIMEOUT_S):
                    references = await self._search(entry)
                    if self._searches == 1:
                        await search.require_unlimited_scope(self._client)
                    return references
        entries = await list_entries(self._client)
        self._directory.complete(entries)
        self._references = AliasReferences(self._client, entries, self._table)
        return self._references

    async def _search(self, entry: DirectoryEntry) -> AliasReferences:
        client = self._client
        delimiter = self._directory.delimiter
        await self._directory.load(await find_similar_names(client, entry.name, delimiter))
        if not entry.is_account:
            return AliasReferences(client, (), ())
        page = await search.search_names(
            client,
            (search.USER, search.TEAM, search.ALIAS),
            limit=SIMILAR_NAMES_MAX,
            target_user=delimiter.fold_user(entry.name),
        )
        holders = await self._directory.load(filter(self._can_see, page.items))
        named = {MailAddress.parse(target).domain for each in holders for target in each.targets}
        used = await search.find_used_domains(client, named)
        return AliasReferences(client, holders, add_local_domains(self._table, used))

    async def _describe(self, entry: DirectoryEntry, references: AliasReferences) -> list[str]:
        overlaps = [
            each for each in await self._directory.add(entry) if self._can_see(each.existing.name)
        ]
        warnings = [each.describe() for each in overlaps[:OVERLAPS_DESCRIBED_MAX]]
        if omitted := len(overlaps) - len(warnings):
            warnings.append(
                f"{entry.name} also shares addresses with at least {omitted} more names"
            )
        if entry.is_account:
            # Such an alias may be meant for a former owner of the name.
            warnings += [
                f"the existing alias {holder.name} has the target {target}, "
                f"so it delivers to the new account {entry.name}"
                for holder, target, _ in await references.find_for_new_account(entry.name)
                if self._can_see(holder.name)
            ]
        return warnings


async def check_if_new(client: AsyncClient, account_id: str, domains: Domains = ()) -> list[str]:
    """Return the warnings for an account that an operation creates unless it exists."""
    try:
        await client.get_account(account_id)
    except errors.AccountNotFoundError:
        return await NewNameCheck(client, domains=domains).check_account(account_id)
    return []
