"""Removes or redirects the targets that name an account or an alias which is going away."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Final

from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.aliases.changes import AliasChange, ChangeGuard
from mailraft.accounts.aliases.owners import TargetOwners
from mailraft.accounts.aliases.references import AliasReference, AliasReferences
from mailraft.accounts.aliases.storage import read_alias
from mailraft.accounts.aliases.warnings import load_references
from mailraft.accounts.domains.table import Domains
from mailraft.accounts.renaming.intents import read_account
from mailraft.accounts.renaming.tracing import read_deletion_time_ms
from mailraft.client import AsyncClient, Consistency
from mailraft.v1.account_pb2 import Account

_PASSES_MAX: Final = 3


class ReferenceCleanup:
    """Removes names from all aliases and forwarding addresses, and records what it has changed.

    An alias that loses its last target is deleted, and is then removed in the same way. No plan can
    decide that, because other callers may add and remove targets at the same time.
    """

    def __init__(self, client: AsyncClient, domains: Domains = ()) -> None:
        self._client = client
        self._domains = domains
        self._changes: dict[str, AliasChange] = {}

    @property
    def changes(self) -> list[AliasChange]:
        """The changes so far, one for each alias or forwarding account."""
        return list(self._changes.values())

    async def remove_account(self, account: Account, copy: str = "") -> None:
        """Remove an account before its deletion. Raises AccountNotFoundError if it is gone.

        `copy` is the new name that an unfinished rename may already have put into aliases.
        """
        name = account.account_id
        pinned = self._client.for_incarnation(name, account.incarnation)

        async def require_account(_: DirectoryEntry) -> bool:
            # After another caller's deletion, a target may be meant for a new account.
            await pinned.get_account(name, consistency=Consistency.LINEARIZABLE)
            return True

        references = await self._load(name)
        await self._remove(await references.find(name), require_account)
        if copy:
            references = await self._load(copy)
            references.assume([DirectoryEntry(copy, is_account=True)])
            await self._remove(await references.find(copy), require_account)

    async def remove_deleted(self, deleted: DirectoryEntry) -> None:
        """Remove a deleted account or alias, except where a new owner of its name is meant."""
        for _ in range(_PASSES_MAX):
            references = await self._load(deleted.name)
            found = await references.find_for_deleted(deleted)
            await self._remove(found, partial(self._means_deleted, deleted))
            # A rename can take forwarding addresses to an account that the search did not find.
            if not any(each.holder.is_account for each in found):
                return

    async def apply(self, change: AliasChange, guard: ChangeGuard | None = None) -> None:
        """Apply one change, and remove its alias from the others if it has become empty."""
        applied = await change.apply(self._client, self._domains, guard)
        if applied is None:
            return
        self._record(applied)
        if applied.deletes_alias:
            await self.remove_deleted(applied.holder)

    def _record(self, change: AliasChange) -> None:
        name = change.holder.name
        earlier = self._changes.get(name, change)
        before = dict.fromkeys([*earlier.holder.targets, *change.holder.targets])
        removed = dict.fromkeys(before.keys() - change.holder.targets, "")
        holder = change.holder._replace(targets=tuple(before))
        self._changes[name] = AliasChange(holder, {**removed, **change.replacements})

    async def _load(self, name: str) -> AliasReferences:
        references, _ = await load_references(self._client, self._domains, name=name)
        # A domain must still count as local after its last name has been deleted.
        self._domains = references.domains
        return references

    async def _remove(self, references: Sequence[AliasReference], guard: ChangeGuard) -> None:
        removals: defaultdict[DirectoryEntry, dict[str, str]] = defaultdict(dict)
        for each in references:
            removals[each.holder][each.target] = ""
        for holder, replacements in removals.items():
            await self.apply(AliasChange(holder, replacements), guard)

    async def _means_deleted(self, deleted: DirectoryEntry, holder: DirectoryEntry) -> bool:
        """Return whether the holder's target is meant for the deleted owner of a name."""
        account = await read_account(self._client, deleted.name)
        alias = await read_alias(self._client, deleted.name)
        if account is None and not alias.targets:
            return True
        if deleted.is_account:
            return holder.targets_set_ms <= await read_deletion_time_ms(self._client, deleted.name)
        # The store does not record when an alias was deleted.
        return account is not None and holder.targets_set_ms < account.created_time_ms


async def verify_targets(
    client: AsyncClient, stored: DirectoryEntry, owners: TargetOwners
) -> list[str]:
    """Correct the new targets whose owners have gone during the write, and return warnings."""
    replacements = await owners.find_replacements(stored.targets)
    if replacements:
        await ReferenceCleanup(client, owners.directory.table).apply(
            AliasChange(stored, replacements)
        )
    return [
        f"{target} was renamed to {new} in the meantime"
        if new
        else f"{target} was deleted in the meantime, so it is not a target of {stored.name}"
        for target, new in replacements.items()
    ]


async def redirect_references(
    client: AsyncClient, old: str, new: str, domains: Domains = ()
) -> list[AliasChange]:
    """Point the targets that name the alias of a rename at the account, and return the changes."""

    async def has_no_new_owner(_: DirectoryEntry) -> bool:
        return await read_account(client, old) is None

    references, _ = await load_references(client, domains, name=old)
    references.assume([DirectoryEntry(old, is_account=False)])  # It may just have been dropped.
    cleanup = ReferenceCleanup(client, references.domains)
    for change in await references.plan_rename(old, new):
        await cleanup.apply(change, has_no_new_owner)
    return cleanup.changes
