"""Finds and rewrites the alias targets that refer to an account.

A target is only a name, and an alias may be stored in a different shard than the account. The
commands that rename or create an account therefore scan all aliases and forwarding addresses, and a
deletion searches every shard.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from typing import NamedTuple, Self

from mailraft.accounts import search
from mailraft.accounts.addresses.delimiter import get_delimiter
from mailraft.accounts.addresses.directory import (
    AddressDirectory,
    DirectoryEntry,
    forwarding_targets,
    with_forwarding,
)
from mailraft.accounts.addresses.name_index import NameIndex
from mailraft.client import AsyncClient, Consistency
from mailraft.wire import errors, limits
from mailraft.wire.addresses import (
    MailAddress,
    ascii_domain,
)


class AliasReference(NamedTuple):
    """One target of an alias, or one forwarding address of an account."""

    holder: DirectoryEntry
    target: str
    extension: str = ""


class AliasChange(NamedTuple):
    """The replacement of targets in one alias. An empty replacement removes the target."""

    holder: DirectoryEntry
    replacements: Mapping[str, str]

    @property
    def targets(self) -> list[str]:
        """The alias's targets after the change."""
        return self._replace_in(self.holder.targets)

    async def apply(self, client: AsyncClient) -> None:
        """Apply the change to a fresh read of the alias, so that targets added in the meantime are
        kept.
        """
        name = self.holder.name
        try:
            if self.holder.is_account:
                await self._apply_to_forwarding(client)
            elif targets := self._replace_in((await client.get_alias(name)).targets):
                await client.set_alias(name, targets)
            else:
                await client.delete_alias(name)
        except (errors.AliasNotFoundError, errors.AccountNotFoundError):
            return  # The holder was deleted in the meantime, so nothing is left to change.

    async def _apply_to_forwarding(self, client: AsyncClient) -> None:
        account = await client.get_account(self.holder.name, consistency=Consistency.LINEARIZABLE)
        attributes = with_forwarding(account, self._replace_in(forwarding_targets(account)))
        await client.update_account(account.account_id, attributes=attributes, etag=account.etag)

    def _replace_in(self, targets: Iterable[str]) -> list[str]:
        replaced = (self.replacements.get(each, each) for each in targets)
        return list(dict.fromkeys(filter(None, replaced)))


async def list_entries(client: AsyncClient) -> list[DirectoryEntry]:
    """Return all aliases and accounts, sorted by name. Raises MailraftError."""
    return sorted([each async for each in _iterate_entries(client)])


async def _iterate_entries(client: AsyncClient) -> AsyncIterator[DirectoryEntry]:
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

    def __init__(
        self, client: AsyncClient, entries: Sequence[DirectoryEntry], domains: Iterable[str]
    ):
        name_domains = {MailAddress.parse(each.name).domain for each in entries}
        # The empty domain keeps the list from being empty, which would make every domain local.
        local = sorted({ascii_domain(each) for each in (*name_domains, *domains, "")})
        self._directory = AddressDirectory(client, NameIndex(client), local)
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
    async def load(cls, client: AsyncClient, domains: Iterable[str] = ()) -> Self:
        """Read all aliases and accounts. Raises MailraftError."""
        entries, local = [], set(domains)
        # Most accounts contribute only their domain, so a server need not hold them in memory.
        async for each in _iterate_entries(client):
            local.add(_domain(each))
            if each.targets or each.predecessor_deleted_ms:
                entries.append(each)
        return cls(client, sorted(entries), local)

    @classmethod
    async def load_for_deletion(
        cls, client: AsyncClient, account_id: str, domains: Iterable[str] = ()
    ) -> Self:
        """Read only what may lead to one account, for `plan_deletion` and `find_ambiguous`."""
        fold_user = get_delimiter().fold_user
        holders: dict[str, DirectoryEntry] = {}
        pending, searched = {fold_user(account_id)}, set[str]()
        try:
            while pending:
                searched.add(user := pending.pop())
                found = await search.find_holders(client, user)
                holders |= {each.name: each for each in found}
                pending |= {
                    fold_user(each.name) for each in found if not each.is_account
                } - searched
            targets = (target for each in holders.values() for target in each.targets)
            named = {MailAddress.parse(each).domain for each in targets}
            used = await search.find_used_domains(client, named)
        except (errors.UnimplementedError, errors.DeadlineExceededError):
            # A server is older than 0.6.0, or a busy node is still indexing its names.
            return await cls.load(client, domains)
        return cls(client, sorted(holders.values()), [*domains, *used])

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

    async def find_stale(self, account_id: str = "") -> list[AliasReference]:
        """Return the targets that gateways ignore because their account was deleted and recreated.

        With `account_id`, return only the targets that have the user part of that account.
        """
        users = (
            self._reused_users & {self._delimiter.fold_user(account_id)}
            if account_id
            else self._reused_users
        )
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
                changes[holder][target] = ""
                if not holder.is_account and len(changes[holder]) == len(holder.targets):
                    removed.append(holder.name)
        return [each for each in await self._to_changes(changes) if each.holder.name != account_id]

    async def _to_changes(
        self, changes: Mapping[DirectoryEntry, dict[str, str]]
    ) -> list[AliasChange]:
        """Return the alias changes, extended to remove the targets meant for deleted accounts.

        Rewriting an alias renews its timestamp, which would make such targets valid again.
        """
        for holder, replacements in changes.items():
            for target in holder.targets:
                if await self._directory.is_stale(holder, target, _domain(holder)):
                    replacements[target] = ""
        return [AliasChange(*each) for each in changes.items()]


def _domain(holder: DirectoryEntry) -> str:
    return MailAddress.parse(holder.name).domain
