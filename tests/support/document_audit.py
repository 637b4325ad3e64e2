"""Recompute the totals and indexes of a shard's documents and compare them with the stored ones."""

from __future__ import annotations

from collections import Counter

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.documents.validation import get_collection
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.mailstore.queries import documents, queries


def audit_documents(view: View) -> None:
    """Raise AssertionError at the first row about documents that a full scan does not confirm."""
    due_keys = set()
    for account_id, prefix in queries.scan_account_names(view, ""):
        records = {
            name.decode(): record_pb2.DocumentRecord.FromString(value)
            for name, value in _read_rows(view, keys.document(prefix)).items()
        }
        due_keys |= {
            keys.due_documents(get_collection(name))
            + keys.due_position(record.due_ms, prefix, name)
            for name, record in records.items()
            if record.due_ms
        }
        # The other rows of a deleted account remain until its last removal step.
        if view.get(keys.account_record(prefix)) is not None:
            _audit_account(view, account_id, prefix, records)
    index = keys.due_documents("")[:-1]
    assert {index + key for key in _read_rows(view, index)} == due_keys


def _audit_account(
    view: View, account_id: str, prefix: bytes, records: dict[str, record_pb2.DocumentRecord]
) -> None:
    contents = _read_rows(view, keys.document_content(prefix, ""))
    assert {name.decode(): len(content) for name, content in contents.items()} == {
        name: record.size_bytes for name, record in records.items()
    }
    expiries = sorted((each.expire_ms, name) for name, each in records.items() if each.expire_ms)
    indexed = view.scan(*keys.document_expiries(prefix))
    assert sorted(keys.parse_document_expiry(key) for key, _ in indexed) == expiries
    summary = documents.read_summary(view, account_id)
    if summary is None:
        assert not records
        return
    counts, sizes = Counter(map(get_collection, records)), Counter[str]()
    for name, record in records.items():
        sizes[get_collection(name)] += record.size_bytes
    assert counts
    assert [(each.name, each.documents, each.size_bytes) for each in summary.collections] == [
        (name, counts[name], sizes[name]) for name in sorted(counts)
    ]
    if expiries:
        assert 0 < summary.purge_due_ms < expiries[0][0] + rules.DOCUMENT_PURGE_INTERVAL_MS
        task = keys.maintenance_task(summary.purge_due_ms, task_queue.PURGE_DOCUMENTS, prefix)
        assert view.get(task) is not None


def _read_rows(view: View, prefix: bytes) -> dict[bytes, bytes]:
    """Return the rows whose keys start with a prefix, by the rest of their keys."""
    return {key[len(prefix) :]: value for key, value in view.scan(prefix, keys.prefix_end(prefix))}
