"""Computes the exact quota usage of an account while its deleted mailboxes are being emptied.

The account record counts the messages of a deleted mailbox until they are removed, 1,000 at a time.
Readers on any replica get the usage without the messages that are only in deleted mailboxes. Those
messages are counted by reading them in ranges, from the highest UID down. Removal starts at the
lowest UID, and only another mailbox deletion can affect the counts, so each range is counted once.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from cachetools import FIFOCache

from mailraft.internal.v1 import record_pb2
from mailraft.node.mailstore.accounts.account_change import prefix_of
from mailraft.node.mailstore.queries import deleted_mailboxes, queries
from mailraft.node.replica.shard import Replica
from mailraft.node.services.accounts import clearing
from mailraft.node.services.base import Call
from mailraft.wire import errors

# The number of accounts whose counts are cached. The oldest entry is evicted first.
ACCOUNTS_MAX = 64


@dataclass(slots=True)
class _Counted:
    """The counted UID ranges of each deleted mailbox of an account, highest UIDs first."""

    since: tuple[int, ...]
    parts: dict[int, list[deleted_mailboxes.Part]] = field(default_factory=dict)


class Usage:
    """Computes the usage of accounts, caching partial counts. Each node has one instance."""

    def __init__(self) -> None:
        self._counted: FIFOCache[str, _Counted] = FIFOCache(ACCOUNTS_MAX)

    async def account(
        self, replica: Replica, account_id: str, call: Call
    ) -> record_pb2.AccountRecord:
        """Return an account's current record, with deleted mailboxes excluded from its usage.

        Raises ACCOUNT_NOT_FOUND, or DEADLINE_EXCEEDED if counting outlasts the call. A retry
        continues the count.
        """
        prefix = prefix_of(account_id)
        while True:
            record = queries.account(replica.view, account_id)
            cleared = deleted_mailboxes.being_cleared(replica.view, prefix, record)
            if not cleared:
                self._counted.pop(account_id, None)
                return record
            counted = self._counted_of(account_id, record)
            for mailbox in cleared:
                parts = counted.parts.setdefault(mailbox, [])
                if not deleted_mailboxes.count_on(replica.view, prefix, cleared, mailbox, parts):
                    break
            else:
                found = [part for mailbox in cleared for part in counted.parts[mailbox]]
                record.used_messages -= sum(part.messages for part in found)
                record.used_bytes -= sum(part.size_bytes for part in found)
                return record
            if call.node.now_s() > call.deadline_s - clearing.CALL_S:
                raise errors.DeadlineExceededError(
                    "the usage of this account is being recalculated after a mailbox "
                    "deletion; retry the request"
                )
            await asyncio.sleep(0)

    def _counted_of(self, account_id: str, record: record_pb2.AccountRecord) -> _Counted:
        # Deleting any mailbox can leave more messages only in deleted mailboxes, so counting
        # restarts whenever the total number of deleted mailboxes changes.
        gone = record.next_mailbox - record.mailbox_count
        since = record.restore_epoch, record.creation_index, gone
        known = self._counted.get(account_id)
        if known is None or known.since != since:
            known = self._counted[account_id] = _Counted(since)
        return known
