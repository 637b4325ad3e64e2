"""Detects the targets whose account is deleted or renamed while they are being stored.

An alias and its targets are in different shards. A writer therefore reads the owners of the targets
again after its write, and a deletion or a rename searches the aliases again after its own. The
operation that writes second sees the first write, and corrects the alias.

Removing a target keeps the alias's time. If a deletion is killed before its second search, the
remaining target is older than the deletion, so gateways never connect it to the next owner of the
name. A writer that is killed between its write and its second read can leave the target of an
account that was deleted just before that write.

These alternatives were rejected:

- A lock would not bind gRPC callers, and its killed holder would block the others.
- Storing each target's incarnation would not fit targets that are external, or that do not exist
  yet.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Final

from mailraft.accounts.addresses.directory import AddressDirectory, DirectoryEntry
from mailraft.accounts.addresses.rename_intents import CopyMark
from mailraft.accounts.aliases.storage import read_alias
from mailraft.accounts.renaming.intents import read_account
from mailraft.accounts.renaming.tracing import find_renamed, read_deletion_time_ms
from mailraft.accounts.shares.pointers import follow_renames
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.common.concurrency import run_concurrently
from mailraft.v1.account_pb2 import Account
from mailraft.wire.addresses import MailAddress

# Concurrent reads share calls, which makes each of them several times cheaper.
CONCURRENT_TARGETS_MAX: Final = 64


class TargetOwners:
    """The accounts and aliases to which the targets of `holder` lead before a write."""

    def __init__(
        self, client: AsyncClient, directory: AddressDirectory, holder: DirectoryEntry
    ) -> None:
        self.directory = directory
        self._client = client
        self._holder = holder
        self._domain = MailAddress.parse(holder.name).domain
        self._owners: dict[str, DirectoryEntry | None] = {}

    async def look_up(self, targets: Iterable[str]) -> None:
        """Record the owners of some targets, which the directory then has in its cache."""

        async def look_up_one(target: str) -> None:
            with suppress(errors.AccountNotAllowedError):
                owner = await self.directory.find_target(self._holder, target, self._domain)
                self._owners[target] = owner

        if reads := [partial(look_up_one, each) for each in targets if each not in self._owners]:
            await run_concurrently(reads, min(len(reads), CONCURRENT_TARGETS_MAX))

    def select_accounts(self) -> list[str]:
        """Return the recorded targets that name an account."""
        return [target for target, owner in self._owners.items() if owner and owner.is_account]

    def is_unknown(self, target: str) -> bool:
        """Return whether a target was looked up, and names neither an account nor an alias."""
        return target in self._owners and self._owners[target] is None

    def is_obsolete(self, target: str) -> bool:
        """Return whether a stored target was meant for an account that has been deleted since.

        Storing such a target again would connect it to the next owner of the name.
        """
        if target not in self._owners or target not in self._holder.targets:
            return False
        if owner := self._owners[target]:
            deleted_ms = owner.predecessor_deleted_ms
        else:
            address = MailAddress.parse(target)
            address = address._replace(domain=address.domain or self._domain)
            deleted_ms = self.directory.get_deletion_time_ms(address)
        return 0 < self._holder.targets_set_ms <= deleted_ms

    async def find_replacements(self, targets: Iterable[str]) -> dict[str, str]:
        """Return the new names of the targets whose owners are gone. "" stands for a deletion."""
        replacements: dict[str, str] = {}

        async def check(target: str, owner: DirectoryEntry) -> None:
            if await self._exists(owner):
                return
            account = await self._trace(target, owner)
            replacement = account.account_id if account else ""
            if replacement and owner.extension:
                address = MailAddress.parse(replacement)
                replacement = self.directory.delimiter.extend(
                    address, owner.extension
                ).to_unquoted()
            if replacement != target:
                replacements[target] = replacement

        owners = {each: self._owners.get(each) for each in targets}
        if checks := [partial(check, target, owner) for target, owner in owners.items() if owner]:
            await run_concurrently(checks, min(len(checks), CONCURRENT_TARGETS_MAX))
        return replacements

    async def _exists(self, owner: DirectoryEntry) -> bool:
        if not owner.is_account:
            return bool((await read_alias(self._client, owner.name)).targets)
        try:
            account = await self._client.get_account(owner.name, consistency=Consistency.LEASE)
        except errors.AccountNotFoundError:
            return False
        if incarnation := self.directory.get_account(owner).incarnation:
            return account.incarnation == incarnation
        # A directory that was built from a listing knows no incarnations.
        return account.predecessor_deleted_time_ms == owner.predecessor_deleted_ms

    async def _trace(self, target: str, owner: DirectoryEntry) -> Account | None:
        client = self._client
        if owner.is_account:
            renamed = await find_renamed(client, owner.name)
            # The target may be the new name, and the rename may have dropped the old one.
            return renamed or await find_renamed(client, owner.name, target)
        if len(owner.targets) != 1:
            return None
        # Only the alias of a rename stands for an account, which may have got that name back.
        account = await read_account(client, owner.name)
        if account is not None and CopyMark.read(account):
            return account
        if account is not None or await read_deletion_time_ms(client, owner.name):
            return await follow_renames(client, owner.targets[0])
        return None
