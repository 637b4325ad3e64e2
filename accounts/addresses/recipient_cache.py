"""Remembers the addresses that lead directly to one account (docs/design/gateway.md).

An entry may be out of date at any time. It is only a guess, which the account's shard confirms or
rejects as part of the delivery. The cache therefore holds only what that one shard can confirm: an
address that is the id of its account, or whose local part is. An alias is in another shard than its
targets, and so are the names that could take over an address with an extension or capital letters.

Postfix's tables and address probes always read the store, because no write follows that could
correct them. An outdated answer would cause backscatter, or skip a new forwarding address. Scripts,
uploads and delivery reports need a lookup too, because they have effects before the write, which a
failed precondition would not undo.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from mailraft.accounts.addresses.directory import AddressDirectory, DirectoryEntry
from mailraft.accounts.domains.stages import is_served_here
from mailraft.accounts.domains.table import DomainTable
from mailraft.v1 import account_pb2, delivery_pb2
from mailraft.wire.addresses import MailAddress, fold, get_base_name
from mailraft.wire.caches import BudgetedLruCache

# An account without attributes or documents counts as one entry.
ENTRIES_MAX: Final = 20_000
ENTRY_BYTES: Final = 500
ACCOUNT_MAX_BYTES: Final = 4_096
_ENTRY_OVERHEAD_BYTES: Final = 300
_ENTRIES_MIN: Final = 100  # The cache raises an error if one value does not fit.


class CachedRecipient(NamedTuple):
    """An account as it was at the last lookup of an address, and what a delivery must verify."""

    account: account_pb2.Account
    final_address: str
    precondition: delivery_pb2.RecipientPrecondition


class _StoredRecipient(NamedTuple):
    serialized_account: bytes
    final_address: str


class RecipientCache:
    """The accounts of recently resolved addresses. Any change of the domains empties it."""

    def __init__(self) -> None:
        self._table: DomainTable | None = None
        self._recipients: BudgetedLruCache[str, _StoredRecipient] = BudgetedLruCache(
            "resolved_recipients",
            ENTRIES_MAX,
            ENTRY_BYTES,
            entries_min=_ENTRIES_MIN,
            count_entries=_count_entries,
        )

    def get(self, address: str, table: DomainTable) -> CachedRecipient | None:
        """Return the entry for an address. The caller may modify the account."""
        stored = self._recipients.get(address) if table is self._table else None
        if stored is None:
            return None
        account = account_pb2.Account.FromString(stored.serialized_account)
        precondition = delivery_pb2.RecipientPrecondition(
            etag=account.etag,
            documents_etag=account.documents_etag,
            unused_address="" if address == account.account_id else address,
        )
        return CachedRecipient(account, stored.final_address, precondition)

    def record(
        self,
        address: str,
        final_address: str,
        entry: DirectoryEntry | None,
        directory: AddressDirectory,
    ) -> None:
        """Replace the entry for an address with the result of a lookup in `directory`."""
        if directory.table is not self._table:
            self.clear()
            self._table = directory.table
        self.discard(address)
        if entry is None or not _is_verifiable(address, entry, directory):
            return
        account = directory.get_account(entry)
        if not is_served_here(directory.table, account):
            return
        serialized = account.SerializeToString()
        # An account that only a login back end knows has no etag.
        if account.etag and len(serialized) <= ACCOUNT_MAX_BYTES:
            self._recipients[address] = _StoredRecipient(serialized, final_address)

    def discard(self, address: str) -> None:
        """Remove the entry for an address, if there is one."""
        if address in self._recipients:
            del self._recipients[address]

    def clear(self) -> None:
        """Remove all entries."""
        self._recipients.clear()


def _count_entries(stored: _StoredRecipient) -> int:
    size_bytes = len(stored.serialized_account) + 2 * len(stored.final_address)
    return 1 + (_ENTRY_OVERHEAD_BYTES + size_bytes) // ENTRY_BYTES


def _is_verifiable(address: str, entry: DirectoryEntry, directory: AddressDirectory) -> bool:
    """Return whether a lookup keeps its result as long as a RecipientPrecondition holds."""
    if not entry.is_account or entry.targets or entry.extension or entry.co_owners or entry.copy_of:
        return False
    # A node with another version of Unicode may fold other characters differently.
    if not address.isascii() or fold(address) != address:
        return False
    parsed = MailAddress.parse(address)
    if parsed.to_unquoted() != address:
        return False
    if entry.name == address:  # No other name takes precedence.
        return True
    # These conditions leave the address itself as the only name that precedes its local part.
    return (
        entry.name == parsed.local_part == get_base_name(address)
        and directory.is_local(parsed.domain)
        and directory.delimiter.strip(parsed) == parsed
        and not directory.table.get_alias_target(parsed.domain)
        and directory.was_never_used(address)
    )
