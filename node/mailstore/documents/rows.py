"""Keeps the rows of an account's documents consistent with each other.

A document has a record, a row with its content, and an entry in the expiry index and in the due
index if it has those times. The content has its own row, so that listing or rescheduling a document
neither reads nor rewrites it. One summary row per account holds the totals of its collections. The
account record holds nothing about documents, because the native core would otherwise leave every
delivery to such an account to Python.
"""

from __future__ import annotations

from itertools import islice

from mailraft.internal.v1 import record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import AccountChange
from mailraft.node.mailstore.documents.validation import get_collection
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.mailstore.transaction import Transaction


def is_expired(record: record_pb2.DocumentRecord, now_ms: int) -> bool:
    return 0 < record.expire_ms <= now_ms


class DocumentRows:
    """The documents of an account, opened for modification by one command.

    The command must call close() after its last change.
    """

    def __init__(self, account: AccountChange) -> None:
        self._account, self._txn, self._prefix = account, account.txn, account.prefix
        key = keys.document_summary(account.prefix)
        summary = self._txn.read(key, record_pb2.DocumentSummaryRecord)
        # The time of the account's queued purge task, or 0 if it has none.
        self.purge_due_ms = 0 if summary is None else summary.purge_due_ms
        self._collections: dict[str, record_pb2.CollectionTotals] = {}
        for stored in () if summary is None else summary.collections:
            self._collections[stored.name] = totals = record_pb2.CollectionTotals()
            totals.CopyFrom(stored)
        self._modseq = 0 if summary is None else summary.modseq
        self._next_purge_ms = self.purge_due_ms
        self._is_modified = False

    def list_collections(self) -> list[record_pb2.CollectionTotals]:
        """Return the totals of the collections that contain documents, ordered by name."""
        return [totals for _, totals in sorted(self._collections.items()) if totals.documents]

    def read(self, name: str) -> record_pb2.DocumentRecord | None:
        """Return the record of a document, even if it has expired. It must not be modified."""
        return self._txn.read(keys.document(self._prefix, name), record_pb2.DocumentRecord)

    def write(
        self,
        name: str,
        old: record_pb2.DocumentRecord | None,
        new: record_pb2.DocumentRecord,
        content: bytes | None,
    ) -> None:
        """Replace the stored record `old` with `new`. A `content` of None keeps the content."""
        totals = self._edit_totals(name)
        if old is None:
            totals.documents += 1
        else:
            totals.size_bytes -= old.size_bytes
            _delete_index_entries(self._txn, self._prefix, name, old)
        totals.size_bytes += new.size_bytes
        self._txn.put(keys.document(self._prefix, name), new)
        if content is not None:
            self._txn.put(keys.document_content(self._prefix, name), content)
        for key in _list_index_keys(self._prefix, name, new):
            self._txn.put(key, b"")
        if new.expire_ms:
            due_ms = _round_up_to_purge(new.expire_ms)
            self._next_purge_ms = min(due_ms, self._next_purge_ms or due_ms)
        kind = record_pb2.CHANGE_KIND_CREATED if old is None else record_pb2.CHANGE_KIND_UPDATED
        self._account.record_document_change(name, kind)

    def delete(self, name: str, old: record_pb2.DocumentRecord) -> None:
        """Delete the document whose stored record is `old`."""
        totals = self._edit_totals(name)
        totals.documents -= 1
        totals.size_bytes -= old.size_bytes
        self._txn.delete(keys.document(self._prefix, name))
        self._txn.delete(keys.document_content(self._prefix, name))
        _delete_index_entries(self._txn, self._prefix, name, old)
        self._account.record_document_change(name, record_pb2.CHANGE_KIND_DESTROYED)

    def schedule_purge(self, expire_ms: int) -> None:
        """Move the purge task to the first run after `expire_ms`, or cancel it if that is 0."""
        self._next_purge_ms = _round_up_to_purge(expire_ms)
        self._is_modified = True

    def close(self) -> None:
        """Write the summary row and update the queued purge task."""
        if not self._is_modified:
            return
        txn, prefix, collections = self._txn, self._prefix, self.list_collections()
        due_ms = self._next_purge_ms if collections else 0
        if due_ms != self.purge_due_ms:
            if self.purge_due_ms:
                task_queue.remove(txn, self.purge_due_ms, task_queue.PURGE_DOCUMENTS, prefix)
            if due_ms:
                task_queue.enqueue(txn, due_ms, task_queue.PURGE_DOCUMENTS, prefix)
        if not collections:
            txn.delete(keys.document_summary(prefix))
            return
        summary = record_pb2.DocumentSummaryRecord(
            format=rules.FORMAT, collections=collections, modseq=self._modseq, purge_due_ms=due_ms
        )
        txn.put(keys.document_summary(prefix), summary)

    def _edit_totals(self, name: str) -> record_pb2.CollectionTotals:
        collection = get_collection(name)
        if collection not in self._collections:
            self._collections[collection] = record_pb2.CollectionTotals(name=collection)
        totals = self._collections[collection]
        totals.modseq = self._modseq = self._account.modseq
        self._is_modified = True
        return totals


def clear(txn: Transaction, prefix: bytes, budget: int) -> int:
    """Remove up to `budget` documents of a deleted account, and return the unused budget.

    Only the due index lies outside the key range that is deleted with the account. The records are
    deleted here as well, so that the next step continues where this one stopped.
    """
    start = keys.document(prefix)
    for key, value in islice(txn.scan(start, keys.prefix_end(start)), max(budget, 0)):
        record = record_pb2.DocumentRecord.FromString(value)
        _delete_index_entries(txn, prefix, key[len(start) :].decode(), record)
        txn.delete(key)
        budget -= 1
    return budget


def reschedule(
    txn: Transaction,
    prefix: bytes,
    name: str,
    old: record_pb2.DocumentRecord,
    new: record_pb2.DocumentRecord,
) -> None:
    """Update the indexes and the purge task for a document's times after a rewind of the clock."""
    if new != old:
        _delete_index_entries(txn, prefix, name, old)
        for key in _list_index_keys(prefix, name, new):
            txn.put(key, b"")
    due_ms = _round_up_to_purge(new.expire_ms)
    summary = txn.read(keys.document_summary(prefix), record_pb2.DocumentSummaryRecord)
    if summary is not None and 0 < due_ms < summary.purge_due_ms:
        task_queue.remove(txn, summary.purge_due_ms, task_queue.PURGE_DOCUMENTS, prefix)
        task_queue.enqueue(txn, due_ms, task_queue.PURGE_DOCUMENTS, prefix)
        edited = txn.edit_or_create(keys.document_summary(prefix), record_pb2.DocumentSummaryRecord)
        edited.purge_due_ms = due_ms


def _list_index_keys(prefix: bytes, name: str, record: record_pb2.DocumentRecord) -> list[bytes]:
    index_keys = []
    if record.expire_ms:
        index_keys.append(keys.document_expiry(prefix, record.expire_ms, name))
    if record.due_ms:
        position = keys.due_position(record.due_ms, prefix, name)
        index_keys.append(keys.due_documents(get_collection(name)) + position)
    return index_keys


def _delete_index_entries(
    txn: Transaction, prefix: bytes, name: str, record: record_pb2.DocumentRecord
) -> None:
    for key in _list_index_keys(prefix, name, record):
        txn.delete(key)


def _round_up_to_purge(time_ms: int) -> int:
    """Round a time up, so that one command purges all documents that expire close together."""
    return -(-time_ms // rules.DOCUMENT_PURGE_INTERVAL_MS) * rules.DOCUMENT_PURGE_INTERVAL_MS
