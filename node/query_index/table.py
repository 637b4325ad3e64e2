"""A table with one short row for each message of an account, in the order of their numbers."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import compress
from typing import NamedTuple

import numpy as np
import xxhash
from numpy.typing import DTypeLike

from mailraft.internal.v1 import record_pb2
from mailraft.node.mailstore import rules
from mailraft.node.query_index.arrays import Column, Mask, Rows, expand_ranges, grow
from mailraft.node.query_index.text_column import TextColumn
from mailraft.v1 import message_pb2

NO_DATE = -(1 << 63)
NUMBER_MAX = (1 << 63) - 1
UIDS_PER_ROW = 3
ROW = np.dtype(
    [
        ("number", "<i8"),
        ("thread", "<i8"),
        ("received", "<i8"),
        ("sent", "<i8"),
        ("size", "<u4"),
        ("sender", "<u4"),  # A hash of the address, or 0 without one.
        ("label", "<u4"),
        ("uids", "<u4", UIDS_PER_ROW),  # The UIDs in the label's first mailboxes; 0 is unknown.
    ],
    align=True,
)
# The rows are sorted by thread again once this many have been added.
UNSORTED_ROWS_MAX = 4_096
# The table is compacted when its unused rows or labels outnumber the messages by this much.
GARBAGE_MIN = 1_024
_NO_UIDS = (0,) * UIDS_PER_ROW


class MessageLabel(NamedTuple):
    """The properties that many messages have in common. Each combination is stored once."""

    keywords: tuple[str, ...] = ()
    mailboxes: tuple[int, ...] = ()
    deleted: tuple[bool, ...] = ()  # The Deleted flag in each of the mailboxes.
    has_attachment: bool = False

    @property
    def is_unread(self) -> bool:
        """Whether the messages are unread as RFC 8621 section 2 defines it."""
        return rules.SEEN not in self.keywords and "$draft" not in self.keywords

    def leave(self, mailboxes: Collection[int]) -> MessageLabel:
        """Return the label that the messages have after leaving some mailboxes."""
        pairs = zip(self.mailboxes, self.deleted, strict=True)
        kept = {number: deleted for number, deleted in pairs if number not in mailboxes}
        if not kept:
            return MessageLabel()
        return self._replace(mailboxes=tuple(kept), deleted=tuple(kept.values()))


def find_sender(derived: message_pb2.Derived) -> message_pb2.Address | None:
    """Return the first address of the From field that is not a group marker, if there is one."""
    for each in derived.envelope.from_addrs:
        if each.host or each.without_host:
            return each
    return None


class QueryTable:
    """The messages of one account. An expunged message keeps its row, with the empty label 0."""

    rows: Column
    _buffer: Column  # The rows, followed by space for more.
    _by_thread: Rows  # The first rows, sorted by thread.

    def __init__(self, rows: Column | None = None, labels: Iterable[MessageLabel] = ()) -> None:
        self.layout = 0  # This is raised whenever rows change their positions.
        self.texts: dict[str, TextColumn] = {}  # The keys of the orders by text, by their field.
        self._replace_rows(np.zeros(0, ROW) if rows is None else rows)
        self._replace_labels(labels)

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, name: str) -> Column:
        return self.rows[name]

    @property
    def size_bytes(self) -> int:
        text_bytes = sum(each.size_bytes for each in self.texts.values())
        return self._buffer.nbytes + self._by_thread.nbytes + self._label_bytes + text_bytes

    def open_text(self, name: str) -> TextColumn:
        """Return a text column with an item for each row, and create it if necessary."""
        if name not in self.texts:
            self.texts[name] = TextColumn()
        column = self.texts[name]
        column.codes = grow(column.codes, len(self))
        return column

    # ---- Reading ---------------------------------------------------------------------------------

    def locate(self, numbers: Column) -> tuple[Rows, Mask]:
        """Return the row at which each message number belongs, and whether it is there."""
        rows = np.searchsorted(self["number"], numbers)
        return rows, np.searchsorted(self["number"], numbers, "right") > rows

    def find_rows(self, numbers: Sequence[int] | Column) -> Rows:
        """Return the rows of those of the message numbers that are in the table."""
        rows, is_found = self.locate(np.asarray(numbers, np.int64))
        return rows[is_found]

    def find_previous_threads(self, entries: Column) -> Column:
        """Return the threads that messages leave when their new values are stored."""
        rows, is_found = self.locate(entries["number"])
        stored = self["thread"][rows[is_found]]
        return np.unique(stored[stored != entries["thread"][is_found]])

    def find_members(self, threads: Sequence[int] | Column) -> Rows:
        """Return the rows of the given threads in ascending order, including expunged messages."""
        column = self["thread"]
        wanted = np.sort(np.asarray(threads, np.int64))
        if len(self) - len(self._by_thread) > UNSORTED_ROWS_MAX:
            self._by_thread = np.argsort(column, kind="stable")
        sorter, end = self._by_thread, len(self._by_thread)
        # For the few unsorted rows, two binary searches are several times as fast as np.isin.
        unsorted = column[end:]
        is_wanted = wanted.searchsorted(unsorted, "right") > wanted.searchsorted(unsorted)
        newest = end + np.flatnonzero(is_wanted)
        if not end:
            return newest
        wanted = np.unique(wanted)
        starts = np.searchsorted(column[:end], wanted, "left", sorter)
        lengths = np.searchsorted(column[:end], wanted, "right", sorter) - starts
        return np.concatenate([np.sort(sorter[expand_ranges(starts, lengths)]), newest])

    def list_labels(self, rows: Rows) -> tuple[list[MessageLabel], Column]:
        """Return at most as many labels as rows, and the position of each row's label in them."""
        column = self["label"][rows]
        if len(self.labels) <= len(rows):
            return self.labels[:], column
        numbers, positions = np.unique(column, return_inverse=True)
        return [self.labels[each] for each in numbers.tolist()], positions

    def map_labels(
        self, rows: Rows, function: Callable[[MessageLabel], object], dtype: DTypeLike = bool
    ) -> Column:
        """Return the result of a function for the label of each row."""
        labels, positions = self.list_labels(rows)
        results: Column = np.array([function(each) for each in labels], dtype)[positions]
        return results

    def is_in_mailbox(self, rows: Rows, mailbox: int) -> Mask:
        """Return for each row whether it is in a mailbox, or with 0, in any mailbox."""
        if not mailbox:
            return self["label"][rows].astype(bool)
        return self.map_labels(rows, lambda each: mailbox in each.mailboxes)

    def get_uids(self, rows: Rows, mailbox: int) -> Column:
        """Return the UID of each row in a mailbox, or 0 where the table does not have it."""

        def find_slot(label: MessageLabel) -> int:
            stored = label.mailboxes[:UIDS_PER_ROW]
            return stored.index(mailbox) if mailbox in stored else -1

        slots = self.map_labels(rows, find_slot, np.int8)
        return np.where(slots >= 0, self["uids"][rows, slots], 0)

    # ---- Writing ---------------------------------------------------------------------------------

    def encode(self, record: record_pb2.MessageRecord) -> tuple[object, ...]:
        """Return the values of a message's row."""
        derived = message_pb2.Derived.FromString(record.derived)
        envelope, sender = derived.envelope, find_sender(derived)
        sender_hash = 0
        if sender is not None:
            address = f"{sender.mailbox}@{sender.host}".lower()
            sender_hash = xxhash.xxh32_intdigest(address.encode()) or 1
        memberships = [(each.mailbox, each.deleted, each.uid) for each in record.memberships[:]]
        mailboxes, deleted, uids = zip(*memberships, strict=True)
        label = MessageLabel(tuple(record.keywords[:]), mailboxes, deleted, derived.has_attachment)
        return (
            record.message,
            record.thread,
            record.internal_time_ms,
            envelope.sent_time_ms if envelope.HasField("sent_time_ms") else NO_DATE,
            record.size_bytes,
            sender_hash,
            self._intern(label),
            (uids + _NO_UIDS)[:UIDS_PER_ROW],
        )

    def store(self, entries: Column) -> Rows:
        """Add or update messages, which are sorted by number, and return their rows."""
        rows, is_found = self.locate(entries["number"])
        if is_found.any():
            self._update_rows(rows[is_found], entries[is_found])
        added, positions, count = entries[~is_found], rows[~is_found], len(self)
        if len(added) and positions[0] < count:  # A message without a row was undeleted.
            for column in map(self.open_text, self.texts):
                column.codes = np.insert(column.codes, positions, 0)
            self._replace_rows(np.insert(self.rows, positions, added))
        elif len(added):
            self._buffer = grow(self._buffer, count + len(added))
            self.rows = self._buffer[: count + len(added)]
            self.rows[count:] = added
        return self.find_rows(entries["number"])

    def remove_mailboxes(self, mailboxes: frozenset[int]) -> Rows:
        """Remove all messages from some mailboxes, and return their rows."""
        return self._remove_memberships(lambda each: mailboxes.intersection(each.mailboxes))

    def remove_deleted(self) -> None:
        """Remove each message from the mailboxes in which it has the Deleted flag."""
        self._remove_memberships(lambda each: set(compress(each.mailboxes, each.deleted)))

    def compact(self, messages: int) -> None:
        """Drop the unused rows and labels if they outnumber the `messages` of the account."""
        limit = 2 * messages + GARBAGE_MIN
        if len(self) > limit:
            self.texts = self._copy_live_texts()
            self._replace_rows(self.rows[self["label"] != 0])
        if len(self.labels) > limit:
            self._drop_unused_labels()

    def copy_without_expunged(self) -> QueryTable:
        """Return a table that has no rows, keywords or text of expunged messages."""
        table = QueryTable(self.rows[self["label"] != 0], self.labels)
        table._drop_unused_labels()
        table.texts = self._copy_live_texts()
        return table

    def _remove_memberships(self, select: Callable[[MessageLabel], Collection[int]]) -> Rows:
        everything = np.arange(len(self))
        rows: Rows = everything[self.map_labels(everything, lambda each: bool(select(each)))]
        self["label"][rows] = self.map_labels(
            rows, lambda each: self._intern(each.leave(select(each))), np.uint32
        )
        self["uids"][rows] = 0
        return rows

    def _update_rows(self, rows: Rows, entries: Column) -> None:
        if (self["thread"][rows] != entries["thread"]).any():
            self._by_thread = np.zeros(0, np.intp)
        # The other columns must not change, because a list finds its rows by their values.
        for name in ("thread", "label", "uids"):
            self[name][rows] = entries[name]

    def _copy_live_texts(self) -> dict[str, TextColumn]:
        live = np.flatnonzero(self["label"])
        return {name: self.open_text(name).select(live) for name in self.texts}

    def _drop_unused_labels(self) -> None:
        used = np.union1d(self["label"], [0])
        self["label"][:] = np.searchsorted(used, self["label"])
        self._replace_labels([self.labels[each] for each in used.tolist()])

    def _replace_rows(self, rows: Column) -> None:
        self.rows = self._buffer = rows
        self._by_thread = np.zeros(0, np.intp)
        self.layout += 1

    def _replace_labels(self, labels: Iterable[MessageLabel]) -> None:
        self.labels: list[MessageLabel] = []
        self._label_numbers: dict[MessageLabel, int] = {}
        self._label_bytes = 0
        for each in (MessageLabel(), *labels):
            self._intern(each)

    def _intern(self, label: MessageLabel) -> int:
        number = self._label_numbers.get(label)
        if number is None:
            number = self._label_numbers[label] = len(self.labels)
            self.labels.append(label)
            items = len(label.keywords) + len(label.mailboxes)
            self._label_bytes += 320 + 56 * items + sum(map(len, label.keywords))
        return number
