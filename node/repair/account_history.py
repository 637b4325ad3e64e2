"""Reads from the change log of an account what its current rows cannot tell.

A missing document may have been deleted or may never have existed, and a revoked password or grant
leaves no row. A restore after a forced recovery asks this of both the old and the live account.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from mailraft.internal.v1 import record_pb2
from mailraft.internal.v1.backup_service_pb2 import AccountHistory
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix

OBJECTS_PER_PART: Final = 500


def iter_history(view: View, account_id: str, after_modseq: int) -> Iterator[AccountHistory]:
    """Yield the history of an account after a MODSEQ, in parts that are merged in their order."""
    stored = view.get(keys.account_record(account_key_prefix(account_id))) or b""
    trimmed_modseq = record_pb2.AccountRecord.FromString(stored).trimmed_modseq
    changes = scan_changes(view, account_id, after_modseq)
    while True:
        batch = list(islice(changes, OBJECTS_PER_PART))
        part = AccountHistory(trimmed_modseq=trimmed_modseq)
        for modseq, change in batch:
            if change.object == record_pb2.OBJECT_KIND_ACCOUNT:
                part.account_modseq = modseq
            elif change.name and change.change != record_pb2.CHANGE_KIND_UPDATED:
                is_deletion = change.change == record_pb2.CHANGE_KIND_DESTROYED
                part.documents.add(name=change.name, modseq=modseq, is_deletion=is_deletion)
        yield part
        if len(batch) < OBJECTS_PER_PART:
            return


def scan_changes(
    view: View, account_id: str, after_modseq: int
) -> Iterator[tuple[int, record_pb2.ObjectChange]]:
    """Yield each logged change of an object after a MODSEQ, with its own MODSEQ."""
    prefix = account_key_prefix(account_id)
    start = keys.change(prefix, min(after_modseq + 1, keys.INDEX_END))
    for key, value in view.scan(start, keys.change(prefix, keys.INDEX_END)):
        for change in record_pb2.ChangeRecord.FromString(value).changes:
            yield _parse_modseq(key), change


def scan_times(view: View, account_id: str, last_modseq: int) -> Iterator[tuple[int, int]]:
    """Yield the MODSEQ and the time of each logged change up to a MODSEQ, the newest first."""
    prefix = account_key_prefix(account_id)
    rows = view.scan(keys.change(prefix), keys.change(prefix, last_modseq + 1), reverse=True)
    for key, value in rows:
        yield _parse_modseq(key), record_pb2.ChangeRecord.FromString(value).time_ms


def _parse_modseq(key: bytes) -> int:
    return int.from_bytes(key[-keys.U64.size :])
