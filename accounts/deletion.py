"""Deletes an account, and removes it from all aliases and forwarding addresses.

The aliases change first, so that an interrupted deletion can be repeated. Meanwhile, a mark keeps a
rename from taking away the account. A second search after the deletion removes the targets that
were added in between. If that search is interrupted, those targets are older than the deletion, so
they never reach a later account with the same name.
"""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Self

from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.addresses.rename_intents import (
    DELETION_ATTRIBUTE,
    CopyMark,
    DeletionMark,
    SourceMark,
)
from mailraft.accounts.aliases import warnings as alias_warnings
from mailraft.accounts.aliases.cleanup import ReferenceCleanup
from mailraft.accounts.aliases.references import AliasChange
from mailraft.accounts.conflicts import retry_on_conflict
from mailraft.accounts.domains.table import Domains
from mailraft.accounts.queue import entries
from mailraft.accounts.renaming.intents import RenameConflictError, Stage, get_stage, read_account
from mailraft.accounts.renaming.protocol import AccountRename
from mailraft.client import AsyncClient, Consistency
from mailraft.common.errors import SettingsError
from mailraft.v1 import account_pb2
from mailraft.wire import errors, limits
from mailraft.wire.documents import is_queued_mail
from mailraft.wire.name_search import WEB_ACCOUNT


@dataclass(frozen=True, slots=True)
class AccountDeletion:
    """What the deletion of an account would remove, so that it can be confirmed before it runs."""

    account: account_pb2.Account
    alias_changes: list[AliasChange]
    queued_mails: int
    warnings: list[str]
    domains: Domains = ()
    nested_aliases: tuple[str, ...] = ()
    original: str = ""  # The account of which this one is the unfinished copy.
    copy: str = ""  # The unfinished copy of this account, whose name also leads to it.

    @classmethod
    async def plan(cls, client: AsyncClient, account_id: str, domains: Domains = ()) -> Self:
        """Plan a deletion. In `domains`, the target `user@domain` refers to the account `user`."""
        if account_id == WEB_ACCOUNT:  # The admins would keep their rights without being listed.
            raise SettingsError(f"{WEB_ACCOUNT} belongs to the web process and cannot be deleted")
        account = await client.get_account(account_id, consistency=Consistency.LINEARIZABLE)
        references, warnings = await alias_warnings.load_references(
            client, domains, deleting=account_id
        )
        if original := await _find_original(client, account):
            # The rename may already have pointed the aliases of the original at its copy.
            references.assume([DirectoryEntry.from_account(account)])
            changes = await references.plan_rename(account_id, original)
        else:
            changes = await references.plan_deletion(account_id)
        emptied = [each.holder.name for each in changes if each.deletes_alias]
        nested = [each for each in emptied if await references.find(each)]
        if copy := await _find_copy(client, account):
            of_copy, _ = await alias_warnings.load_references(
                client, references.domains, deleting=copy
            )
            of_copy.assume([DirectoryEntry(copy, is_account=True)])
            changes += await of_copy.plan_deletion(copy)
            warnings.append(f"an unfinished rename has copied the mail to {copy}; delete that too")
        warnings += await alias_warnings.describe_ambiguous(references, account_id)
        if queued_mails := await _count_queued_mails(client, account):
            warnings.append(
                f"deleting {account_id} discards {queued_mails} queued outgoing mails; "
                f"see: mailraft queue list --account {account_id}"
            )
        local = references.domains
        return cls(account, changes, queued_mails, warnings, local, tuple(nested), original, copy)

    async def run(self, client: AsyncClient, *, etag: str = "") -> list[AliasChange]:
        """Delete the account, but no later one of the same name, and return the changes to aliases.

        Raises EtagMismatchError before any change, and RenameConflictError or MailraftError.
        """
        name = self.account.account_id
        pinned = client.for_incarnation(name, self.account.incarnation)
        cleanup = ReferenceCleanup(client, self.domains)
        if self.original:
            await self._delete_copy(pinned, cleanup)
            return cleanup.changes
        if interrupted := DeletionMark.read(self.account):
            for each in interrupted.nested_aliases:
                await cleanup.remove_deleted(DirectoryEntry(each, is_account=False))
        if SourceMark.read(self.account):
            await retry_on_conflict(name, partial(self._stop_rename, pinned, name))
        if self.alias_changes:
            await retry_on_conflict(name, partial(self._mark, pinned, etag), has_etag=bool(etag))
            etag = ""  # The mark has changed it.
            await cleanup.remove_account(self.account, self.copy)
        await retry_on_conflict(name, partial(self._delete, pinned, etag), has_etag=bool(etag))
        await cleanup.remove_deleted(DirectoryEntry(name, is_account=True))
        return [each for each in cleanup.changes if each.holder.name != name]

    async def _read_account(self, client: AsyncClient, etag: str) -> account_pb2.Account:
        name = self.account.account_id
        account = await client.get_account(name, consistency=Consistency.LINEARIZABLE)
        if etag and etag != account.etag:
            raise errors.EtagMismatchError("the account has changed since it was read")
        if SourceMark.read(account):
            raise RenameConflictError(f"{name} is being renamed, so it was not deleted")
        return account

    async def _mark(self, client: AsyncClient, etag: str) -> None:
        account = await self._read_account(client, etag)
        mark = DeletionMark(int(time.time()), list(self.nested_aliases))
        while len(mark.to_attribute()[DELETION_ATTRIBUTE].encode()) > limits.ATTRIBUTE_MAX_BYTES:
            mark.nested_aliases.pop()
        attributes = {**account.attributes, **mark.to_attribute()}
        # Below feature level 8, the map can be full. No rename can then mark the account either.
        with suppress(errors.LimitReachedError):
            await client.update_account(
                account.account_id,
                attributes=attributes,
                keep_reserved_attributes=False,
                etag=account.etag,
            )

    async def _delete(self, client: AsyncClient, etag: str) -> None:
        account = await self._read_account(client, etag)
        force = bool(self.account.usage.messages)
        await client.delete_account(account.account_id, force=force, etag=account.etag)

    async def _delete_copy(self, client: AsyncClient, cleanup: ReferenceCleanup) -> None:
        """Stop the rename first, so that it cannot delete the original after its copy has gone."""
        name = self.account.account_id
        await retry_on_conflict(name, partial(self._stop_rename, client, self.original))
        current = await self.plan(client, name, self.domains)
        if not current.original:
            raise RenameConflictError(f"{name} has replaced {self.original}, so it was not deleted")
        for change in current.alias_changes:
            await cleanup.apply(change)
        await self._delete(client, current.account.etag)

    async def _stop_rename(self, client: AsyncClient, old: str) -> None:
        """Stop the rename of `old` unless it has made a copy that the plan does not know."""
        source = await read_account(client, old)
        mark = SourceMark.read(source) if source else None
        if source is None or mark is None:
            return
        if mark.new in (self.account.account_id, self.copy) or not await _find_copy(client, source):
            await AccountRename(client, old, mark.new).stop(source)

    def describe_interruption(self) -> list[str]:
        """Return the sentences that tell an administrator what a failed `run` may have changed."""
        return [
            f"the alias {holder.name} may have been changed; its targets were: "
            + " ".join(holder.targets)
            for holder, _ in self.alias_changes
        ]


async def _find_original(client: AsyncClient, account: account_pb2.Account) -> str:
    """Return the name of the account that a rename is still copying into this one, or ""."""
    mark = CopyMark.read(account)
    if mark is None or get_stage(mark, await read_account(client, mark.old)) is not Stage.COPYING:
        return ""
    return mark.old


async def _find_copy(client: AsyncClient, account: account_pb2.Account) -> str:
    """Return the name of the account into which a rename is copying this one, or ""."""
    mark = SourceMark.read(account)
    copy = await read_account(client, mark.new) if mark else None
    if copy is None or await _find_original(client, copy) != account.account_id:
        return ""
    return copy.account_id


async def _count_queued_mails(client: AsyncClient, account: account_pb2.Account) -> int:
    # A cluster that is older than 0.5.0 reports no documents, and cannot list them.
    if not account.documents:
        return 0
    listing = client.list_documents(
        account.account_id, entries.PREFIX, page_size=limits.PAGE_SIZE_MAX
    )
    return sum([is_queued_mail(each.name) async for each in listing])
