"""Finds the alias targets that refer to an account, and plans their changes.

A target is only a name, and an alias may be stored in a different shard than the account. An
operation on one name therefore searches the index of targets in every shard.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from typing import NamedTuple, Self

from mailraft.accounts import search
from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.accounts.addresses.directory import (
    AddressDirectory,
    DirectoryEntry,
)
from mailraft.accounts.addresses.name_index import NameIndex
from mailraft.accounts.aliases.changes import AliasChange, add_local_domains
from mailraft.accounts.aliases.owners import TargetOwners
from mailraft.accounts.domains.table import Domains
from mailraft.client import AsyncClient, Consistency
from mailraft.wire import errors, limits
from mailraft.wire.addresses import (
    MailAddress,
    fold,
)

__all__ = ["AliasChange", "AliasReference", "AliasReferences", "list_entries", "matches_target"]


class AliasReference(NamedTuple):
    """One target of an alias, or one forwarding address of an account."""

    holder: DirectoryEntry
    target: str
    extension: str = ""


def matches_target(target: str, name: str, delimiter: RecipientDelimiter) -> bool:
    """Return whether a target is a name in any spelling, with or without an extension."""
    untagged = delimiter.strip(MailAddress.parse(target)).to_unquoted()
    return fold(name) in {fold(target), fold(untagged)}


async def list_entries(client: AsyncClient) -> list[DirectoryEntry]:
    """Return all aliases and accounts, sorted by name. Raises MailraftError."""
    return sorted([each async for each in iterate_entries(client)])


async def iterate_entries(client: AsyncClient) -> AsyncGenerator[DirectoryEntry]:
    """Yield all aliases and then all accounts. Raises MailraftError."""
    async for alias in client.list_aliases(page_size=limits.PAGE_SIZE_MAX):
        yield DirectoryEntry.from_alias(alias)
    async for account in client.list_accounts(
        page_size=limits.PAGE_SIZE_MAX, consistency=Consistency.LINEARIZABLE
    ):
        yield DirectoryEntry.from_account(account)


class AliasReferences:
    """A snapshot of all alias targets and forwarding addresses, indexed by their local part.

    Only gateways know in which domains `user@domain` maps to the account `user`. Here a domain
    counts as local if the caller names it, or if it occurs in the name of an alias or an account.
    """

    def __init__(self, client: AsyncClient, entries: Sequence[DirectoryEntry], domains: Domains):
        name_domains = {MailAddress.parse(each.name).domain for each in entries}
        local = add_local_domains(domains, name_domains)
        self._directory = AddressDirectory(client, NameIndex(client), local)
        self.domains = local
        self._client = client
        self._delimiter = self._directory.delimiter
        self._reused_users = {
            self._delimiter.fold_user(each.name) for each in entries if each.predecessor_deleted_ms
        }
        self._by_user: defaultdict[str, list[AliasReference]] = defaultdict(list)
        for entry in entries:
            for target in entry.targets:
                self._by_user[self._delimiter.fold_user(target)].append(
                    AliasReference(entry, target)
                )

    @classmethod
    async def load(cls, client: AsyncClient, domains: Domains = ()) -> Self:
        """Read all aliases and accounts. Raises MailraftError."""
        await search.require_unlimited_scope(client)
        entries = []
        used = set()
        # Most accounts contribute only their domain, so a server need not hold them in memory.
        async for each in iterate_entries(client):
            used.add(_domain(each))
            if each.targets or each.predecessor_deleted_ms:
                entries.append(each)
        return cls(client, sorted(entries), add_local_domains(domains, used))

    @classmethod
    async def load_for_name(
        cls, client: AsyncClient, account_id: str, domains: Domains = (), *, nested: bool = False
    ) -> Self:
        """Read only what may lead directly to one name, and with `nested` also through aliases.

        With `nested`, each alias that is found costs another search of all shards.
        """
        await search.require_unlimited_scope(client)
        domains = add_local_domains(domains, ())
        fold_user = domains.delimiter.fold_user
        holders: dict[str, DirectoryEntry] = {}
        pending, searched = {fold_user(account_id)}, set[str]()
        try:
            while pending:
                searched.add(user := pending.pop())
                found = await search.find_holders(client, user)
                holders |= {each.name: each for each in found}
                if nested:
                    users = {fold_user(each.name) for each in found if not each.is_account}
                    pending |= users - searched
            targets = (target for each in holders.values() for target in each.targets)
            named = {MailAddress.parse(each).domain for each in targets}
            used = await search.find_used_domains(client, named)
        except errors.UnimplementedError, errors.DeadlineExceededError:
            # A server is older than 0.6.0, or a busy node is still indexing its names.
            return await cls.load(client, domains)
        return cls(client, sorted(holders.values()), add_local_domains(domains, used))

    @classmethod
    async def load_for_deletion(
        cls, client: AsyncClient, account_id: str, domains: Domains = ()
    ) -> Self:
        """Read what `plan_deletion` needs, which follows the aliases that become empty."""
        return await cls.load_for_name(client, account_id, domains, nested=True)

    def assume(self, entries: Iterable[DirectoryEntry]) -> None:
        """Make later lookups use these entries instead of the stored ones."""
        for entry in entries:
            self._directory.assume(entry)

    async def find(self, name: str) -> list[AliasReference]:
        """Return the targets that deliver to the account or alias of this name."""
        references = []
        for reference in self._by_user.get(self._delimiter.fold_user(name), ()):
            holder, target, _ = reference
            entry = await self._directory.find_target(holder, target, _domain(holder))
            if entry is None or entry.name != name or holder.name == name:
                continue
            if not await self._directory.is_stale(holder, target, _domain(holder)):
                references.append(reference._replace(extension=entry.extension))
        return references

    def find_literal(self, address: str) -> list[AliasReference]:
        """Return the targets that spell an address, whether or not it is local."""
        candidates = self._by_user.get(self._delimiter.fold_user(address), ())
        return [
            each for each in candidates if matches_target(each.target, address, self._delimiter)
        ]

    async def find_for_deleted(self, deleted: DirectoryEntry) -> list[AliasReference]:
        """Return the targets that would deliver to a deleted account or alias if it existed."""
        if self._delimiter.fold_user(deleted.name) not in self._by_user:
            return []
        other = await self._directory.find_name(deleted.name)
        self._directory.assume(DirectoryEntry(deleted.name, deleted.is_account))
        references = await self.find(deleted.name)
        if other is None or other.name == deleted.name:
            return references
        # A target in a third spelling may always have meant the other name.
        return [each for each in references if each.target == deleted.name]

    async def find_stale(self, account_id: str = "") -> list[AliasReference]:
        """Return the targets that gateways ignore because their account was deleted and recreated.

        With `account_id`, return only the targets that have the user part of that account.
        """
        users = {self._delimiter.fold_user(account_id)} if account_id else self._reused_users
        return [
            each
            for user in sorted(users)
            for each in self._by_user.get(user, ())
            if await self._directory.is_stale(each.holder, each.target, _domain(each.holder))
        ]

    async def find_for_new_account(self, account_id: str) -> list[AliasReference]:
        """Return the targets that deliver to an account once it exists."""
        existing = (
            await self._directory.find_name(account_id)
            if self._delimiter.fold_user(account_id) in self._by_user
            else None
        )
        if existing is None or existing.name != account_id:
            self._directory.assume(DirectoryEntry(account_id, is_account=True))
        return await self.find(account_id)

    async def find_ambiguous(self, account_id: str) -> list[AliasReference]:
        """Return the targets that refer to the account only if a gateway treats their domain as
        local.
        """
        if MailAddress.parse(account_id).domain:
            return []
        return [
            reference
            for reference in self._by_user.get(self._delimiter.fold_user(account_id), ())
            if not self._directory.is_local(MailAddress.parse(reference.target).domain)
        ]

    async def plan_rename(self, old: str, new: str) -> list[AliasChange]:
        """Return the changes that point targets at the renamed account, keeping their address
        extensions.
        """
        changes: defaultdict[DirectoryEntry, dict[str, str]] = defaultdict(dict)
        for holder, target, extension in await self.find(old):
            tagged = self._delimiter.extend(MailAddress.parse(new), extension).to_unquoted()
            changes[holder][target] = tagged if extension else new
        # Targets that were meant for an earlier account would reach the alias with the old name.
        for holder, target, _ in await self.find_stale(old):
            changes[holder][target] = ""
        return await self._to_changes(changes)

    async def plan_deletion(self, account_id: str) -> list[AliasChange]:
        """Return the changes that remove an account from all aliases, and each alias that becomes
        empty from the others.
        """
        changes: defaultdict[DirectoryEntry, dict[str, str]] = defaultdict(dict)
        removed = [account_id]
        for name in removed:  # The list grows in the loop.
            for holder, target, _ in await self.find(name):
                changes[holder] |= dict.fromkeys([target, *await self._find_obsolete(holder)], "")
                is_deleted = AliasChange(holder, changes[holder]).deletes_alias
                if is_deleted and holder.name not in removed:
                    removed.append(holder.name)
        return [
            AliasChange(holder, each)
            for holder, each in changes.items()
            if holder.name != account_id
        ]

    async def _to_changes(
        self, changes: Mapping[DirectoryEntry, dict[str, str]]
    ) -> list[AliasChange]:
        """Return the alias changes, extended to remove the targets meant for deleted accounts.

        Rewriting an alias renews its timestamp, which would make such targets valid again.
        """
        for holder, replacements in changes.items():
            replacements.update(dict.fromkeys(await self._find_obsolete(holder), ""))
        return [AliasChange(*each) for each in changes.items()]

    async def _find_obsolete(self, holder: DirectoryEntry) -> list[str]:
        owners = TargetOwners(self._client, self._directory, holder)
        await owners.look_up(holder.targets)
        return list(filter(owners.is_obsolete, holder.targets))


def _domain(holder: DirectoryEntry) -> str:
    return MailAddress.parse(holder.name).domain
