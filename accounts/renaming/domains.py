"""Plans the renaming of a mail domain, and moves its aliases.

The store has no record of a domain, which is only the end of account IDs and alias names. A rename
first points each new address at its old one, and reverses that alias when the account or alias has
moved, so that both addresses receive mail wherever the rename is interrupted. An alias cannot share
its name with an account, so `@old → @new` covers the moment after an old account is deleted.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Self

from mailraft.accounts.addresses.delimiter import get_delimiter
from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.addresses.syntax import (
    MailAddress,
    ascii_domain,
    fold,
    is_valid_domain,
)
from mailraft.accounts.aliases.references import AliasChange, AliasReferences, list_entries
from mailraft.client import AsyncClient
from mailraft.common.errors import ClusterError, ExitCode, SettingsError
from mailraft.wire import errors, limits

LISTED_NAMES_MAX = 10


class DomainNotFoundError(ClusterError):
    """No account or alias is in the domain."""

    exit_code = ExitCode.NOT_FOUND
    reason = "DOMAIN_NOT_FOUND"


class NameConflictError(ClusterError):
    """An address in the new domain is already in use."""

    reason = "NAME_CONFLICT"


def get_domain(name: str) -> str:
    """Return the canonical domain of an account ID, alias name or target, or "" if it has none."""
    return ascii_domain(MailAddress.parse(name).domain)


class DomainRename:
    """The plan for renaming one domain, and the steps that change aliases.

    The caller runs `map_domain`, renames each of `accounts` between `release_name` and
    `keep_old_address`, and then runs `move_aliases`. A new plan resumes an interrupted rename.
    """

    def __init__(
        self, client: AsyncClient, old: str, new: str, entries: Sequence[DirectoryEntry]
    ) -> None:
        self._client, self.old, self.new, self._entries = client, old, new, entries
        self._by_name = {fold(each.name): each for each in entries}
        moving = [each for each in entries if self._is_moving(each)]
        self.accounts = [each.name for each in moving if each.is_account]
        self.aliases = [each.name for each in moving if not each.is_account]
        # These aliases and forwarding accounts have targets in the old domain.
        self.referrers = [each.holder.name for each in self._plan_targets(entries)]

    @classmethod
    async def plan(cls, client: AsyncClient, old: str, new: str) -> Self:
        """Read all accounts and aliases, and check that the domain can be renamed.

        Raises SettingsError, DomainNotFoundError or NameConflictError.
        """
        for domain in (old, new):
            if not is_valid_domain(domain):
                raise SettingsError(f"{domain!r} is not a valid domain", "example: example.org")
        old, new = ascii_domain(old), ascii_domain(new)
        if old == new:
            raise SettingsError("the old and the new domain are the same")
        rename = cls(client, old, new, await list_entries(client))
        if not any(get_domain(each.name) == old for each in rename._entries):
            raise DomainNotFoundError(
                f"no account or alias is in the domain {old}",
                "accounts without a domain receive mail in every domain of the gateway's "
                "`domains` setting; see: mailraft domain list",
            )
        rename._check_conflicts()
        return rename

    def rename(self, name: str) -> str:
        """Return a name or target as it is after the rename. Other domains stay unchanged."""
        if get_domain(name) != self.old:
            return name
        return f"{name.rpartition('@')[0]}@{self.new}"

    async def map_domain(self) -> None:
        """Make the addresses of both domains reach the accounts and aliases, wherever they are."""
        # A target that was meant for a deleted account would otherwise reach its successor.
        stale: defaultdict[DirectoryEntry, dict[str, str]] = defaultdict(dict)
        for holder, target, _ in await AliasReferences(
            self._client, self._entries, ()
        ).find_stale():
            if self.old in map(get_domain, (holder.name, *holder.targets)):
                stale[holder][target] = ""
        for each in stale.items():
            await AliasChange(*each).apply(self._client)
        for name in (*self.accounts, *self.aliases):
            if not name.startswith("@") and fold(self.rename(name)) not in self._by_name:
                await self._client.set_alias(self.rename(name), [name])
        await self.release_name(f"@{self.old}")
        catch_all = self._by_name.get(f"@{self.old}")
        if catch_all is not None and self._is_moving(catch_all):
            targets = AliasChange(catch_all, stale.get(catch_all, {})).targets
            if targets:
                # The targets keep their old addresses until `move_aliases`. A new address may name
                # an unfinished copy, whose deletion would remove it from the catch-all.
                await self._client.set_alias(f"@{self.new}", list(map(self._qualify, targets)))
        name = catch_all.name if catch_all else f"@{self.old}"
        await self._client.set_alias(name, [f"@{self.new}"])

    async def release_name(self, name: str) -> None:
        """Delete the alias, if any, that has so far pointed the new address at the old one."""
        existing = self._by_name.get(fold(self.rename(name)))
        with contextlib.suppress(errors.AliasNotFoundError):
            alias = await self._client.get_alias(existing.name if existing else self.rename(name))
            if self._points_back(DirectoryEntry.from_alias(alias)):
                await self._client.delete_alias(alias.name)

    async def keep_old_address(self, name: str) -> None:
        """Point an address that has moved at its new name."""
        await self._client.set_alias(name, [self.rename(name)])

    async def move_aliases(self, *, drop_old_addresses: bool) -> None:
        """Move the aliases of the old domain, and then update all targets that are in it."""
        for entry in await list_entries(self._client):
            if entry.is_account or not self._is_moving(entry):
                continue
            existing = self._by_name.get(fold(self.rename(entry.name)))
            name = existing.name if existing else self.rename(entry.name)
            await self._client.set_alias(name, self._rename_all(entry.targets))
            await self.keep_old_address(entry.name)
        entries = await list_entries(self._client)
        for entry in entries:
            if self._points_back(entry):  # Rewriting it would make it refer to itself.
                await self._client.delete_alias(entry.name)
        for change in self._plan_targets(entries):
            await change.apply(self._client)
        for entry in entries:
            # The alias @old makes Postfix accept mail for unknown users, so it remains only if it
            # is older than this run: it replaces a catch-all, or covers an interrupted run.
            is_temporary = entry.name == f"@{self.old}" and entry.name not in self._by_name
            is_old = get_domain(entry.name) == self.old and not self._is_moving(entry)
            if is_old and (is_temporary or drop_old_addresses):
                await self._client.delete_alias(entry.name)

    def _is_moving(self, entry: DirectoryEntry) -> bool:
        """Return whether the entry is in the old domain, and does not merely point at the new."""
        if get_domain(entry.name) != self.old:
            return False
        return entry.is_account or not _has_only_target(entry, self.rename(entry.name))

    def _points_back(self, entry: DirectoryEntry) -> bool:
        """Return whether the entry is an alias from a new address to the same old address."""
        if entry.is_account or get_domain(entry.name) != self.new:
            return False
        return _has_only_target(entry, f"{entry.name.rpartition('@')[0]}@{self.old}")

    def _plan_targets(self, entries: Sequence[DirectoryEntry]) -> list[AliasChange]:
        return [
            AliasChange(entry, {each: self.rename(each) for each in entry.targets})
            for entry in entries
            if self.old in map(get_domain, entry.targets)
            and get_domain(entry.name) != self.old
            and not self._points_back(entry)
        ]

    def _rename_all(self, targets: Iterable[str]) -> list[str]:
        return list(dict.fromkeys(map(self.rename, targets)))

    def _qualify(self, target: str) -> str:
        """Append the old domain to a target that refers to a name in that domain."""
        user = get_delimiter().split(target)[0]
        if "@" in target or any(fold(each) in self._by_name for each in (target, user)):
            return target
        is_in_domain = any(fold(f"{each}@{self.old}") in self._by_name for each in (target, user))
        return f"{target}@{self.old}" if is_in_domain else target

    def _check_conflicts(self) -> None:
        conflicts, new_names = [], dict[str, str]()
        for entry in filter(self._is_moving, self._entries):
            name = self.rename(entry.name)
            if len(name.encode()) > limits.ACCOUNT_ID_MAX_BYTES:
                raise SettingsError(f"{name} is longer than {limits.ACCOUNT_ID_MAX_BYTES} bytes")
            if name in new_names:
                raise NameConflictError(
                    f"{new_names[name]} and {entry.name} would both become {name}",
                    "rename or delete one of them first",
                )
            new_names[name] = entry.name
            existing = self._by_name.get(fold(name))
            if existing is None or self._points_back(existing):
                continue
            # An interrupted rename may have copied an alias already.
            copied, original = (
                self._rename_all(map(self._qualify, each.targets)) for each in (existing, entry)
            )
            if entry.is_account or existing.is_account or copied != original:
                conflicts.append(existing.name)
        if conflicts:
            listed = ", ".join(conflicts[:LISTED_NAMES_MAX])
            raise NameConflictError(
                f"{len(conflicts)} addresses already exist in {self.new}: {listed}"
                + ", ..." * (len(conflicts) > LISTED_NAMES_MAX),
                "rename or delete them first; an unfinished copy from an interrupted run may hold "
                "new mail, so keep that",
            )


def _has_only_target(entry: DirectoryEntry, target: str) -> bool:
    return [fold(each) for each in entry.targets] == [fold(target)]
