"""Spares a submission the read of its account's counts, limits and floor.

These documents share one collection, whose etag and number of documents come with the account that
every submission reads. If the collection is absent, so are the documents. If its only document is
the one that this gateway has written last, the counts are known and the others are absent.

An account with limits or a floor is always read. The write of the counts does not depend on them,
so its etag would not prove that they are unchanged.
"""

from __future__ import annotations

import time
from typing import Final

from mailraft.accounts.submissions.access import AccountAccess
from mailraft.client import PutDocument
from mailraft.v1.delivery_pb2 import AppendMessagesResponse
from mailraft.v1.document_pb2 import Document
from mailraft.wire import submissions
from mailraft.wire.caches import BudgetedLruCache

ENTRIES_MAX: Final = 4_096
_ENTRY_BYTES: Final = 1_024
# A floor that is raised during a slow request, such as an upload, must still refuse that request.
ACCOUNT_MAX_AGE_S: Final = 1.0
_COLLECTION: Final = submissions.PREFIX.removesuffix("/")


class UsageCache:
    """The counts that this gateway has last written for each of the recent senders."""

    def __init__(self) -> None:
        self._written: BudgetedLruCache[str, bytes] = BudgetedLruCache(
            "sending_counts", ENTRIES_MAX, _ENTRY_BYTES
        )

    def record(self, account_id: str, put: PutDocument, response: AppendMessagesResponse) -> None:
        """Remember the counts that an append has stored."""
        document = Document(
            name=put.name,
            content=put.content,
            etag=response.document_etag,
            # The store dates the message and the documents of one append alike.
            modified_time_ms=response.messages[0].memberships[0].saved_time_ms,
        )
        self._written[account_id] = document.SerializeToString()

    def find_documents(self, access: AccountAccess) -> dict[str, Document] | None:
        """Return the documents of the collection by name, or None if they have to be read."""
        if time.monotonic() - access.opened_s > ACCOUNT_MAX_AGE_S:
            return None
        collection = access.account.document_collections.get(_COLLECTION)
        written = self._written.get(access.account_id)
        if collection is None:
            # Another request may have written the first counts since the account was read.
            return {} if written is None else None
        if written is None or collection.documents != 1:
            return None
        usage = Document.FromString(written)
        return {usage.name: usage} if usage.etag == collection.etag else None
