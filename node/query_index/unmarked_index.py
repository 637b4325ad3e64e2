"""The query index of the callers that set `hide_deleted`.

Its table lacks the memberships with the Deleted flag, so no list, count or filter needs a rule for
them, and their number does not affect the cost of a page.
"""

from __future__ import annotations

from collections.abc import Sequence

from mailraft.internal.v1 import record_pb2
from mailraft.node.mailstore.queries.deleted_mailboxes import ClearingMailboxes
from mailraft.node.mailstore.queries.marked_messages import drop_deleted_memberships
from mailraft.node.query_index.account_index import AccountIndex, TableProgress
from mailraft.node.query_index.table import QueryTable


class UnmarkedIndex(AccountIndex):
    """The query index of an account as it would be after an EXPUNGE in each mailbox."""

    def reset(self, table: QueryTable, progress: TableProgress) -> None:
        table.remove_deleted()  # The file of an account has all memberships.
        super().reset(table, progress)

    def restrict(self, records: Sequence[record_pb2.MessageRecord]) -> None:
        for record in records:
            drop_deleted_memberships(record)

    def _decode(self, stored: bytes, cleared: ClearingMailboxes) -> record_pb2.MessageRecord | None:
        record = super()._decode(stored, cleared)
        if record is None:
            return None
        drop_deleted_memberships(record)
        return record if record.memberships else None
