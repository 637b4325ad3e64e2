"""Replaces or removes single targets of an alias, without undoing any concurrent change."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import NamedTuple

from mailraft.accounts.addresses.directory import AddressDirectory, DirectoryEntry
from mailraft.accounts.addresses.name_index import NameIndex
from mailraft.accounts.aliases import storage
from mailraft.accounts.aliases.owners import TargetOwners
from mailraft.accounts.conflicts import retry_on_conflict
from mailraft.accounts.domains.table import Domains, DomainTable
from mailraft.client import AsyncClient
from mailraft.wire.addresses import MailAddress, ascii_domain

# This receives the current state of the holder, and returns whether a change is still wanted.
ChangeGuard = Callable[[DirectoryEntry], Awaitable[bool]]


def add_local_domains(domains: Domains, added: Iterable[str]) -> DomainTable:
    """Return a table in which exactly the listed local domains and the added ones are local."""
    table = DomainTable.coerce(domains)
    # The empty domain keeps the list from being empty, which would make every domain local.
    local = {"", *table.overrides.ascii_domains, *map(ascii_domain, added)}
    return table.with_local_domains(sorted(local))


class AliasChange(NamedTuple):
    """The replacement of targets in one alias. An empty replacement removes the target."""

    holder: DirectoryEntry
    replacements: Mapping[str, str]

    @property
    def targets(self) -> list[str]:
        """The alias's targets after the change."""
        replaced = (self.replacements.get(each, each) for each in self.holder.targets)
        return list(dict.fromkeys(filter(None, replaced)))

    @property
    def deletes_alias(self) -> bool:
        """Whether the change deletes an alias, because that has no target left."""
        return not self.holder.is_account and not self.targets

    async def apply(
        self, client: AsyncClient, domains: Domains = (), guard: ChangeGuard | None = None
    ) -> AliasChange | None:
        """Apply the change to the current targets, and return what it has done, if anything.

        Targets that were meant for deleted accounts are removed too. In `domains`, the target
        `user@domain` refers to the account `user`. `guard` is called just before each write.
        """
        rewrite = _Rewrite(client, self, domains, guard)
        return await retry_on_conflict(self.holder.name, rewrite.attempt)


class _Rewrite:
    """The attempts to apply one change, which share their lookups where that is safe."""

    def __init__(
        self,
        client: AsyncClient,
        change: AliasChange,
        domains: Domains,
        guard: ChangeGuard | None,
    ) -> None:
        self._client = client
        self._change = change
        self._domains = add_local_domains(domains, [MailAddress.parse(change.holder.name).domain])
        self._guard = guard
        self._owners: TargetOwners | None = None
        self._owners_time_ms = 0

    async def attempt(self) -> AliasChange | None:
        """Read the holder and write it once. Raises EtagMismatchError."""
        client = self._client
        holder = await storage.read_again(client, self._change.holder)
        change = self._change._replace(holder=holder)
        if change.targets == list(holder.targets):
            return None
        owners = self._get_owners(holder)
        await owners.look_up(change.targets)
        obsolete = dict.fromkeys(filter(owners.is_obsolete, change.targets), "")
        change = AliasChange(holder, {**change.replacements, **obsolete})
        only_removes = not any(change.replacements.values())
        keep_time = only_removes and await storage.can_keep_time(client, holder)
        if self._guard is not None and not await self._guard(holder):
            return None
        await storage.replace_targets(client, holder, change.targets, keep_time=keep_time)
        # A new time makes gateways accept a target whose account has just been deleted.
        if not keep_time and (late := await owners.find_replacements(change.targets)):
            await AliasChange(holder, late).apply(client, self._domains)
            return AliasChange(holder, {**change.replacements, **late})
        return change

    def _get_owners(self, holder: DirectoryEntry) -> TargetOwners:
        # Parallel deletions keep the time, so their retries need not read a long list again.
        if self._owners is None or self._owners_time_ms != holder.targets_set_ms:
            directory = AddressDirectory(self._client, NameIndex(self._client), self._domains)
            self._owners = TargetOwners(self._client, directory, holder)
            self._owners_time_ms = holder.targets_set_ms
        return self._owners
