"""Remembers the suppression lists that have refused an address, for the controller's alarm.

The node observes the refusal itself, so the alarm covers gateways, callers and imports alike.
"""

from __future__ import annotations

from typing import Final

from mailraft.internal.v1.record_pb2 import DocumentSummaryRecord
from mailraft.node.common.limited_accounts import ACCOUNTS_MAX
from mailraft.node.engine import keys
from mailraft.node.engine.errors import EngineError
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.services.base import NodeBackend
from mailraft.wire import errors
from mailraft.wire.submissions import SUPPRESSED_COLLECTIONS, SUPPRESSION_SWITCH

_SWITCH_COLLECTION: Final = SUPPRESSION_SWITCH.rpartition("/")[0]


class FullSuppressionLists:
    """The lists that have most recently refused an address while this node led their shard."""

    def __init__(self, node: NodeBackend) -> None:
        self._node = node
        self._sizes: dict[tuple[str, str], int] = {}  # The keys are an account and a collection.

    def observe_refusal(self, account_id: str, error: errors.LimitReachedError) -> None:
        """Raise the alarm if a write has exceeded the limit of a suppression list that is on."""
        collection = error.metadata.get("collection", "")
        if collection not in SUPPRESSED_COLLECTIONS:
            return
        if size := self._count_entries(account_id, collection):
            self._sizes[account_id, collection] = size
        if len(self._sizes) > ACCOUNTS_MAX:
            del self._sizes[next(iter(self._sizes))]

    def list_current(self) -> list[str]:
        """Return the accounts whose list is still on, and has not shrunk since the refusal."""
        self._sizes = {
            key: size for key, size in self._sizes.items() if self._count_entries(*key) >= size
        }
        return sorted({account_id for account_id, _ in self._sizes})

    def _count_entries(self, account_id: str, collection: str) -> int:
        """Return the size of one collection of a list, or 0 if the list is off or unreadable."""
        key = keys.document_summary(account_key_prefix(account_id))
        try:
            stored = self._node.replica_for_account(account_id).view.get(key)
        except EngineError, errors.MailraftError:  # The node must still report its status.
            return 0
        summary = DocumentSummaryRecord.FromString(stored or b"")
        sizes = {each.name: each.documents for each in summary.collections}
        return sizes.get(collection, 0) if _SWITCH_COLLECTION in sizes else 0
