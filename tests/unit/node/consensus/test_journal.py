"""The journal's tail: what it may let go, and when."""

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
from mailraft.node.consensus.journal import Journal


class Disk:
    """A LogReader that has what was carried out, and nothing else."""

    def __init__(self) -> None:
        self.rows: dict[int, Entry] = {}

    def entries(self, first: int, last: int, max_bytes: int) -> Sequence[Entry]:
        """Those that are there."""
        return [self.rows[index] for index in range(first, last + 1) if index in self.rows]

    def term(self, index: int) -> int | None:
        """Of one that is there."""
        return self.rows[index].term if index in self.rows else None


def test_what_is_not_written_yet_is_kept_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """A turn reads what is committed before its writes are taken, and so carried out: a follower
    that gets large entries, committed already, must find them all.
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
        assert len(journal._tail) == 1, "what is written is let go"
        first += 5


def test_what_replaces_removed_entries_is_not_on_disk_before_its_own_flush() -> None:
    """The index up to which the log is durable goes back with the log, for writes under way too."""
    base = LogBase(1, 0, Configuration(1, (1 << 32 | 1,)))
    journal = Journal(1, StoredLog(1 << 32 | 1, base, HardState(), 1, 0, 1), Disk())

    def append(indexes: range, term: int, sequence: int) -> None:
        for index in indexes:
            journal.add(Entry(index, term, EntryKind.COMMAND, b""), index, term)
        journal.take_writes()
        journal.written(sequence)

    append(range(2, 5), term=1, sequence=1)
    journal.on_durable(1)
    assert journal.durable_index == 4
    append(range(5, 7), term=1, sequence=2)
    journal.deleteEntriesFrom(2)
    append(range(3, 9), term=2, sequence=3)
    assert journal.durable_index == 2
    journal.on_durable(2)
    assert journal.durable_index == 2, "what it wrote is gone"
    journal.on_durable(3)
    assert journal.durable_index == 8
