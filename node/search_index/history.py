"""Decides whether the index of an account describes the account as a replica stores it now.

Within one history of an account, a message number always means the same content and never returns
after it was purged. The index can outlive that history: an account is recreated or restored, a
replica is rebuilt or forced, or a data directory is replaced, possibly while the index is not
maintained. The index therefore records where it was built and the last change that it has seen, as
Raft identifies a log by its last entry. If either differs, it is not used until it is verified.
"""

from __future__ import annotations

import secrets
from dataclasses import dataclass, field
from typing import Protocol

import xxhash

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.splits import ownership


def new_epoch() -> int:
    return secrets.randbits(64)


class HistoryMark(Protocol):
    """The last change of an account that derived data reflects. See IndexedAccount."""

    origin: int
    modseq: int
    change_hash: int


@dataclass(slots=True)
class IndexedAccount:
    """The state of the index of one account."""

    row: int  # Identifies the account in the tables of the index.
    origin: int = 0  # A hash of the replica, its generation and the account's incarnation.
    modseq: int = 0  # All changes up to this MODSEQ have been processed.
    change_hash: int = 0  # A hash of the change record with that MODSEQ.
    # This changes whenever text is removed, so that a running search can notice the removal.
    epoch: int = field(default_factory=new_epoch)
    indexed_end: int = 0  # The messages below this number are indexed, except `unreadable`.
    segments_end: int = 0  # The last segment of bitmaps ends at this number.
    messages: int = 0
    unreadable: list[int] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class PinnedAccount:
    """An account in a pinned view. `source` identifies the replica and its generation."""

    view: View
    prefix: bytes
    record: record_pb2.AccountRecord
    source: str

    @property
    def has_mail(self) -> bool:
        return bool(self.record.used_messages or self.record.kept_messages)

    def continues(self, indexed: HistoryMark) -> bool:
        """Return whether the changes since the index was updated are all known and lead here."""
        record = self.record
        if indexed.origin != self._hash_origin():
            return False
        if not record.trimmed_modseq <= indexed.modseq <= record.modseq:
            return False
        is_trimmed = indexed.modseq == record.trimmed_modseq
        return is_trimmed or indexed.change_hash == self.hash_change(indexed.modseq)

    def mark_current(self, indexed: HistoryMark) -> None:
        """Record in `indexed` that it reflects all changes up to this state."""
        indexed.origin, indexed.modseq = self._hash_origin(), self.record.modseq
        indexed.change_hash = self.hash_change(indexed.modseq)

    def _hash_origin(self) -> int:
        record = self.record
        origin = f"{self.source} {record.restore_epoch} {record.creation_index} {record.created_ms}"
        return xxhash.xxh3_64_intdigest(origin.encode())

    def hash_change(self, modseq: int) -> int:
        return xxhash.xxh3_64_intdigest(self.view.get(keys.change(self.prefix, modseq)) or b"")


def read_snapshot(view: View, prefix: bytes, source: str) -> PinnedAccount | None:
    """Return the account with this key prefix, or None if it does not exist or is foreign."""
    stored = view.get(keys.account_record(prefix))
    if stored is None or keys.parse_slot(prefix) not in ownership.read_slots(view):
        return None
    return PinnedAccount(view, prefix, record_pb2.AccountRecord.FromString(stored), source)
