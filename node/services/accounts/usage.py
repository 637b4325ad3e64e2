"""Computes the exact quota usage of an account while its deleted mailboxes are being emptied.

The account record counts the messages of a deleted mailbox until they are removed, 1,000 at a time.
Readers on any replica get the usage without the messages that are only in deleted mailboxes. Those
messages are counted by reading them in ranges, from the highest UID down. Removal starts at the
lowest UID, and only another mailbox deletion can affect the counts, so each range is counted once.

The delete command could carry the new usage, but counting the messages takes as long as deleting
them, and any concurrent write would invalidate the count.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from mailraft.internal.v1 import record_pb2
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import deleted_mailboxes, queries
from mailraft.node.replica.shard import Replica
from mailraft.node.services import stale_routes
from mailraft.node.services.accounts import clearing
from mailraft.node.services.base import HandlerCall
from mailraft.wire import errors
from mailraft.wire.caches import BudgetedLruCache

# The number of accounts whose counts are cached.
ACCOUNTS_MAX = 64


@dataclass(slots=True)
class _DeletedMailboxCounts:
    """The counted UID ranges of each deleted mailbox of an account, highest UIDs first."""

    version: tuple[int, ...]
    parts: dict[int, list[deleted_mailboxes.UidRangeUsage]] = field(default_factory=dict)


class UsageCalculator:
    """Computes the usage of accounts, caching partial counts. Each node has one instance."""

    def __init__(self) -> None:
        self._counted: BudgetedLruCache[str, _DeletedMailboxCounts] = BudgetedLruCache(
            "usage_counts", ACCOUNTS_MAX, entry_bytes=16 * 1024, entries_min=ACCOUNTS_MAX
        )

    async def read_account(
        self, replica: Replica, account_id: str, call: HandlerCall
    ) -> record_pb2.AccountRecord:
        """Return an account's current record, with deleted mailboxes excluded from its usage.

        Raises ACCOUNT_NOT_FOUND, or DEADLINE_EXCEEDED if counting outlasts the call. A retry
        continues the count.
        """
        prefix = account_key_prefix(account_id)
        while True:
            record = queries.get_account(replica.view, account_id)
            cleared = deleted_mailboxes.find_clearing_mailboxes(replica.view, prefix, record)
            if not cleared:
                self._counted.pop(account_id, None)
                return record
            counted = self._get_counts(account_id, record)
            for mailbox in cleared:
                parts = counted.parts.setdefault(mailbox, [])
                if not deleted_mailboxes.count_next_range(
                    replica.view, prefix, cleared, mailbox, parts
                ):
                    break
            else:
                all_parts = [part for mailbox in cleared for part in counted.parts[mailbox]]
                record.used_messages -= sum(part.messages for part in all_parts)
                record.used_bytes -= sum(part.size_bytes for part in all_parts)
                return record
            if call.node.now_s() > call.deadline_s - clearing.CALL_RESERVE_S:
                raise errors.DeadlineExceededError(
                    "the usage of this account is being recalculated after a mailbox "
                    "deletion; retry the request"
                )
            await asyncio.sleep(0)
            # Both sides of a split would otherwise add to the same cached counts.
            stale_routes.check_owner(replica, account_id, call)

    def _get_counts(
        self, account_id: str, record: record_pb2.AccountRecord
    ) -> _DeletedMailboxCounts:
        # Deleting any mailbox can leave more messages only in deleted mailboxes, so counting
        # restarts whenever the number of unused mailbox numbers changes.
        unused_count = record.next_mailbox - record.mailbox_count
        version = record.restore_epoch, record.creation_index, unused_count
        counts = self._counted.get(account_id)
        if counts is None or counts.version != version:
            counts = self._counted[account_id] = _DeletedMailboxCounts(version)
        return counts
