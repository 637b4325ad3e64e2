"""The usage of an account, exact also while deleted mailboxes are being cleared.

The account's record counts their messages until they are taken out, a thousand at a time. Readers
on any replica get that count without the messages that only deleted mailboxes hold. These are
counted by reading them, in parts from the highest UID down. Clearing begins at the lowest, and
nothing else but another deletion changes them: so each part is counted once.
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

ACCOUNTS_MAX = 64  # whose parts are kept; past it those of the one that came first are forgotten


@dataclass(slots=True)
class _Counted:
    """Parts of each deleted mailbox, the highest UIDs first."""

    since: tuple[int, ...]
    parts: dict[int, list[deleted_mailboxes.Part]] = field(default_factory=dict)


class Usage:
    """One a node."""

    def __init__(self) -> None:
        self._counted: FIFOCache[str, _Counted] = FIFOCache(ACCOUNTS_MAX)

    async def account(
        self, replica: Replica, account_id: str, call: Call
    ) -> record_pb2.AccountRecord:
        """The account's record as it is now, with what it uses.

        Raises ACCOUNT_NOT_FOUND, and DEADLINE_EXCEEDED where counting takes longer than the call
        has: the next call goes on with it.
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
                    "what was deleted in this account is still being counted: try again"
                )
            await asyncio.sleep(0)

    def _counted_of(self, account_id: str, record: record_pb2.AccountRecord) -> _Counted:
        # A mailbox that is deleted, even a small one, may have been what kept messages of the
        # others alive: all is counted anew once one more has gone of those that ever were.
        gone = record.next_mailbox - record.mailbox_count
        since = record.restore_epoch, record.creation_index, gone
        known = self._counted.get(account_id)
        if known is None or known.since != since:
            known = self._counted[account_id] = _Counted(since)
        return known
