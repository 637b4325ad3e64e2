"""Restores the aliases of a cluster, without reviving references to deleted accounts.

A cluster recognizes an outdated alias target or former name by the time at which an account was
deleted. A new cluster lacks those times, so a restore has to remove such references. The reference
and the deletion may be in different shards, which is why this step follows the last shard.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress

from mailraft.accounts.address_report import find_local_domains
from mailraft.accounts.addresses import former_names
from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.aliases.references import AliasChange, AliasReferences
from mailraft.accounts.aliases.storage import create_if_unused
from mailraft.accounts.domains.cache import read_domain_table
from mailraft.accounts.domains.table import AddressOverrides
from mailraft.accounts.logins import web_documents
from mailraft.client import AsyncClient, Consistency
from mailraft.cluster.backup.restoring.account import iter_account_ids
from mailraft.cluster.backup.restoring.replay import RestoredShard
from mailraft.node.mailstore.accounts import tombstones
from mailraft.node.mailstore.queries import documents, logins, queries
from mailraft.node.mailstore.splits import ownership
from mailraft.node.services.convert import to_account
from mailraft.wire import errors
from mailraft.wire.documents import PUSH_SUBSCRIPTIONS, get_kind
from mailraft.wire.name_search import WEB_ACCOUNT

WEB_RECORDS_NOTE = (
    "admins and API tokens are not restored, because they may have been revoked; "
    "create them again with `mailraft admin add` and `mailraft token create`"
)


def has_web_records(shard: RestoredShard) -> bool:
    """Return whether a shard has records of the web process, which no restore brings back."""
    if not shard.owns(WEB_ACCOUNT):
        return False
    # Without a web process, the account has only domains and a VAPID key.
    records = documents.scan_names(shard.view, WEB_ACCOUNT, shard.clock_ms, web_documents.PREFIX)
    return any(get_kind(each) is not PUSH_SUBSCRIPTIONS for each, _ in records)


class SavedNames:
    """The accounts, aliases and deletion times of the shards that have been restored so far."""

    def __init__(self) -> None:
        self._entries: list[DirectoryEntry] = []
        self._deleted_ms: dict[str, int] = {}
        self._archived_ms: dict[bytes, int] = {}
        self._renamed: list[str] = []
        self._has_web_records = False

    def add_shard(self, shard: RestoredShard) -> None:
        """Remember the names of a shard, whose files are removed before the next one is read."""
        view = shard.view
        for name, _ in queries.scan_account_names(view, ""):
            if shard.owns(name) and (deleted_ms := queries.deletion_time_ms(view, name)):
                self._deleted_ms[name] = deleted_ms
        self._archived_ms.update(tombstones.scan_archived_times(view, ownership.read_slots(view)))
        for name in iter_account_ids(shard):
            account = to_account(name, queries.get_account(view, name))
            account.predecessor_deleted_time_ms = self._deleted_ms.get(name, 0)
            self._entries.append(DirectoryEntry.from_account(account))
            if any(documents.scan_names(view, name, shard.clock_ms, former_names.PREFIX)):
                self._renamed.append(name)
        self._has_web_records |= has_web_records(shard)
        self._entries += (
            DirectoryEntry(
                name, is_account=False, targets=tuple(each.targets), targets_set_ms=each.created_ms
            )
            for _, name, each in logins.scan_aliases(view, b"")
            if shard.owns(name)
        )

    async def restore(self, client: AsyncClient) -> list[str]:
        """Restore the aliases whose names are unused, and return notes for the operator."""
        await former_names.remove_outdated(
            client, self._renamed, self._deleted_ms, self._archived_ms
        )
        stale, notes = await self._find_stale_targets(client)
        # A catch-all must not receive the mail of an alias that is still missing.
        for entry in sorted(self._entries, key=lambda each: each.name.startswith("@")):
            change = AliasChange(entry, dict.fromkeys(stale.get(entry.name, ()), ""))
            if not entry.is_account:
                await _create_alias(client, entry.name, change.targets)
            elif change.replacements:
                await _correct_forwarding(client, change)
        if self._has_web_records:
            notes.append(WEB_RECORDS_NOTE)
        return notes + self._describe_unfinished_renames()

    def _describe_unfinished_renames(self) -> list[str]:
        accounts = {each.name for each in self._entries if each.is_account}
        return [
            f"{each.name}: this is the unfinished copy that a rename of {each.copy_of} had made; "
            "compare the two accounts, and remove the copy before you repeat the rename"
            for each in self._entries
            if each.copy_of in accounts
        ]

    async def _find_stale_targets(
        self, client: AsyncClient
    ) -> tuple[dict[str, list[str]], list[str]]:
        """Return the targets that the backed-up cluster ignored, by their holder, and notes."""
        reused = [each for each in self._entries if each.predecessor_deleted_ms]
        if not reused:
            return {}, []
        table = await read_domain_table(client, AddressOverrides(await find_local_domains(client)))
        references = AliasReferences(client, self._entries, table)
        references.assume(self._entries)
        stale, notes = defaultdict(list), []
        for holder, target, _ in await references.find_stale():
            stale[holder.name].append(target)
            notes.append(
                f"{holder.name}: the target {target} was not restored, because it was meant for a "
                "deleted account of that name"
            )
        for account in reused:
            notes += [
                f"{holder.name}: if the domain of the target {target} is local, remove that "
                f"target, because it was meant for a deleted account named {account.name}"
                for holder, target, _ in await references.find_ambiguous(account.name)
                if 0 < holder.targets_set_ms <= account.predecessor_deleted_ms
            ]
        return stale, notes


async def _create_alias(client: AsyncClient, name: str, targets: list[str]) -> None:
    try:
        await client.get_alias(name)
    except errors.AliasNotFoundError:
        if targets:
            await create_if_unused(client, name, targets)


async def _correct_forwarding(client: AsyncClient, change: AliasChange) -> None:
    """Change the forwarding addresses of an account, unless they were set in the new cluster."""
    with suppress(errors.AccountNotFoundError):
        account = await client.get_account(change.holder.name, consistency=Consistency.LINEARIZABLE)
        if DirectoryEntry.from_account(account).targets_set_ms == change.holder.targets_set_ms:
            await change.apply(client)
