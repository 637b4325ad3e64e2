"""Tests of when the journal drops entries from its in-memory tail, and of its durable index."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from mailraft.node.common.interfaces import (
    AppendEntries,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    LogBase,
    StoredLog,
)
from mailraft.node.consensus import journal as journal_module
from mailraft.node.consensus.host import RaftHost
from mailraft.node.consensus.journal import Journal


class Disk:
    """A LogReader that contains only the entries whose writes have been executed."""

    def __init__(self) -> None:
        self.rows: dict[int, Entry] = {}

    def entries(self, first: int, last: int, max_bytes: int) -> Sequence[Entry]:
        """Return the stored entries from `first` to `last`."""
        return [self.rows[index] for index in range(first, last + 1) if index in self.rows]

    def term(self, index: int) -> int | None:
        """Return the term of a stored entry, or None."""
        return self.rows[index].term if index in self.rows else None


def test_unwritten_entries_stay_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Entries stay in the tail until their writes are taken, even if the tail is over its limit.

    A step reads committed entries before its writes are executed, so a follower that receives large
    committed entries must find them all in memory.
    """
    monkeypatch.setattr(journal_module, "TAIL_BYTES_MAX", 1_000)
    disk = Disk()
    base = LogBase(1, 0, Configuration(1, (1 << 32 | 1,)))
    stored = StoredLog(1 << 32 | 1, base, HardState(), 1, 0, 1)
    journal = Journal(1, stored, disk)
    first = 2
    for _ in range(3):
        for index in range(first, first + 5):
            entry = Entry(index, 1, EntryKind.COMMAND, b"", (bytes(600),))
            journal.add(entry, index, 1)
        read = journal.entries(2, journal.last_index, 1 << 30)
        assert [each.index for each in read] == list(range(2, first + 5))
        for write in journal.take_writes():
            assert isinstance(write, AppendEntries)
            disk.rows.update((each.index, each) for each in write.entries)
        assert len(journal._tail) == 1, "written entries are dropped from the tail"
        first += 5


def test_replacement_entries_are_not_durable_before_their_own_flush() -> None:
    """Truncating the log lowers the durable index, also for writes that are still pending."""
    base = LogBase(1, 0, Configuration(1, (1 << 32 | 1,)))
    journal = Journal(1, StoredLog(1 << 32 | 1, base, HardState(), 1, 0, 1), Disk())

    def append(indexes: range, term: int, sequence: int) -> None:
        for index in indexes:
            journal.add(Entry(index, term, EntryKind.COMMAND, b""), index, term)
        journal.take_writes()
        journal.record_write(sequence)

    append(range(2, 5), term=1, sequence=1)
    journal.on_durable(1)
    assert journal.durable_index == 4
    append(range(5, 7), term=1, sequence=2)
    journal.deleteEntriesFrom(2)
    append(range(3, 9), term=2, sequence=3)
    assert journal.durable_index == 2
    journal.on_durable(2)
    assert journal.durable_index == 2, "the entries of this write were truncated"
    journal.on_durable(3)
    assert journal.durable_index == 8


def test_the_groups_of_a_host_share_the_log_cache() -> None:
    """With a limit for the host, each group caches only its share."""
    host = RaftHost(1, seed=0)
    host.log_cache_max_bytes = 10_000
    base = LogBase(1, 0, Configuration(1, (1 << 32 | 1,)))
    for group in (1, 2):
        host.add_group(0.0, group, StoredLog(1 << 32 | 1, base, HardState(), 1, 0, 1), Disk())
    journal = host._groups[1].journal
    for index in range(2, 22):
        journal.add(Entry(index, 1, EntryKind.COMMAND, b"", (bytes(600),)), index, 1)
    journal.take_writes()
    assert 4_000 < host.measure_log_cache() <= 5_000
