"""Brings the index of one account up to date with a pinned view of its replica.

The text of a message is kept from when it is indexed until the message is purged, including the
time in which it can be undeleted. Whether a message is indexed thus follows from its number alone.

The work is done by generators, which yield every few milliseconds and never within `transaction`.
Each transaction leaves a correct index, so the work can be abandoned at any point.

New messages get a small chunk of their own, and small chunks are merged later.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from heapq import merge
from itertools import islice

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.queries import queries
from mailraft.node.search_index import chunks, history, ngrams
from mailraft.node.search_index.chunks import StoredText, TextPart
from mailraft.node.search_index.database import IndexWriter
from mailraft.node.search_index.history import IndexedAccount, PinnedAccount

# One update adds at most this many messages and about this much text, so that accounts take turns.
UPDATE_MESSAGES_MAX = 512
UPDATE_BYTES_MAX = 1024 * 1024
# The index of an account is not extended once this many of its messages could not be read.
UNREADABLE_MAX = 1_000
# New messages get a small chunk of their own until an account ends with this many such chunks.
SMALL_CHUNKS_MAX = 16
_BATCH_ROWS, _BATCH_CHANGES = 128, 8

# Returns the text of a message, or None if searches must keep reading the message.
TextReader = Callable[[record_pb2.MessageRecord], StoredText | None]


class BodiesPendingError(Exception):
    """A TextReader does not have a message yet, so the update ends before that message."""


def list_accounts(db: IndexWriter, view: View) -> Generator[None, None, list[bytes]]:
    """Return the key prefixes of all accounts that are in the replica or in its index."""
    yield from _clear_deleted(db)  # The last process may have ended during a deletion.
    prefixes: list[bytes] = []
    while batch := db.list_accounts(prefixes[-1] if prefixes else b"", _BATCH_ROWS):
        prefixes += batch
        yield
    for _, prefix in queries.scan_account_names(view, ""):
        prefixes.append(prefix)
        yield
    return prefixes


def update_account(
    db: IndexWriter,
    view: View,
    prefix: bytes,
    source: str,
    read_text: TextReader,
    messages_max: int,
) -> Generator[None, None, tuple[int, bool]]:
    """Remove the text of an account's purged messages, and index up to `messages_max` new ones.

    Returns the number of messages that were added, and whether more remain.
    """
    snapshot, indexed = history.read_snapshot(view, prefix, source), db.read_account(prefix)
    if indexed is not None:
        existing = snapshot and _AccountIndexer(db, snapshot, indexed)
        if existing and (yield from existing.catch_up()):
            return (yield from existing.update(read_text, messages_max))
        with db.transaction():
            db.mark_deleted(indexed.row)
        yield from _clear_deleted(db)
    if snapshot is None or not snapshot.has_mail:
        return 0, False
    if not messages_max:
        return 0, True
    with db.transaction():
        indexed = db.create_account(prefix)
        snapshot.mark_current(indexed)
        db.save_account(prefix, indexed)
    return (yield from _AccountIndexer(db, snapshot, indexed).update(read_text, messages_max))


def _clear_deleted(db: IndexWriter) -> Iterator[None]:
    while True:
        with db.transaction():
            if not db.clear_deleted():
                return
        yield


class _AccountIndexer:
    def __init__(self, db: IndexWriter, snapshot: PinnedAccount, indexed: IndexedAccount) -> None:
        self._db, self._snapshot, self._indexed = db, snapshot, indexed
        self._view, self._prefix, self._row = snapshot.view, snapshot.prefix, indexed.row

    def catch_up(self) -> Generator[None, None, bool]:
        """Note all messages that were expunged, and return False if the index must be replaced."""
        if self._snapshot.continues(self._indexed):
            if self._indexed.modseq == self._snapshot.record.modseq:
                return True
            yield from self._read_changes()
        elif not (yield from self._verify()):
            return False
        self._snapshot.mark_current(self._indexed)
        with self._db.transaction():
            self._save()
        return True

    def update(
        self, read_text: TextReader, messages_max: int
    ) -> Generator[None, None, tuple[int, bool]]:
        """Remove and add messages as `update_account` does, once the index has caught up."""
        indexed = self._indexed
        yield from self._remove_purged()
        if self._db.count_expunged(self._row) > self._snapshot.record.kept_messages:
            # A full disk or a corrected clock has purged messages out of their order.
            with self._db.transaction():
                self._db.forget_expiries(self._row)
            yield from self._remove_purged()
        added = 0
        if messages_max:
            added = yield from self._add_messages(read_text, min(messages_max, UPDATE_MESSAGES_MAX))
            yield from self._add_segments()
        yield from self._rebuild_sparse_segments()
        is_behind = indexed.indexed_end < self._snapshot.record.next_message
        return added, is_behind and len(indexed.unreadable) < UNREADABLE_MAX

    def _save(self) -> None:
        self._db.save_account(self._prefix, self._indexed)

    def _scan_messages(
        self, first: int, end: int
    ) -> Iterator[tuple[record_pb2.MessageRecord, int]]:
        """Yield the messages in a range of numbers, each with its expiry if expunged, or else 0."""
        view, prefix = self._view, self._prefix
        rows = view.scan(keys.message_record(prefix, first), keys.message_record(prefix, end))
        present = ((record_pb2.MessageRecord.FromString(stored), 0) for _, stored in rows)
        rows = view.scan(keys.expunged_record(prefix, first), keys.expunged_record(prefix, end))
        records = (record_pb2.ExpungedRecord.FromString(stored) for _, stored in rows)
        expunged = ((each.message, each.expires_ms) for each in records)
        return merge(present, expunged, key=lambda each: each[0].message)

    # ---- Finding expunged messages ---------------------------------------------------------------

    def _read_changes(self) -> Iterator[None]:
        start = keys.change(self._prefix, self._indexed.modseq + 1)
        rows = iter(self._view.scan(start, keys.prefix_end(start[:-8])))
        while batch := list(islice(rows, _BATCH_CHANGES)):
            yield from self._note_expunged(
                [
                    each.number
                    for _, stored in batch
                    for each in record_pb2.ChangeRecord.FromString(stored).changes[:]
                    if each.change == record_pb2.CHANGE_KIND_DESTROYED
                    and each.object == record_pb2.OBJECT_KIND_MESSAGE
                    and each.number < self._indexed.indexed_end
                ]
            )

    def _verify(self) -> Generator[None, None, bool]:
        """Compare the index with the message records, and return whether it can be kept."""
        indexed, number = self._indexed, 0
        # An unreadable message may have been repaired, so it gets another attempt.
        if indexed.unreadable or indexed.indexed_end > self._snapshot.record.next_message:
            return False
        while number < indexed.indexed_end:
            chunk = self._db.read_chunk(self._row, number, None)
            absent = dict(zip(chunk.numbers, chunk.fingerprints, strict=True))
            for record, expires_ms in self._scan_messages(chunk.first, chunk.end):
                if absent.get(record.message) != chunks.compute_fingerprint(record.sha256):
                    return False
                if not expires_ms:
                    del absent[record.message]
            yield from self._note_expunged(list(absent))
            number = chunk.end
        return True

    def _note_expunged(self, numbers: list[int]) -> Iterator[None]:
        if numbers:
            with self._db.transaction():
                self._db.put_expunged(self._row, [(number, 0) for number in numbers])
        yield

    # ---- Removing purged messages ----------------------------------------------------------------

    def _remove_purged(self) -> Iterator[None]:
        """Remove the text of the expunged messages that the replica no longer stores.

        A purge leaves no change record. Messages are normally purged in the order of their expiry,
        so the search for them ends at the first message that is still waiting.
        """
        count, is_done = 1, False  # Usually the first message is still waiting.
        while not is_done and (rows := self._db.list_expunged(self._row, count)):
            undeleted, purged = [], []
            expiries: list[tuple[int, int]] = []
            for number, noted_ms in rows:
                if stored := self._view.get(keys.expunged_record(self._prefix, number)):
                    expires_ms = record_pb2.ExpungedRecord.FromString(stored).expires_ms
                    if expires_ms == noted_ms:
                        is_done = not expiries
                        break
                    expiries.append((number, expires_ms))
                elif self._view.get(keys.message_record(self._prefix, number)):
                    undeleted.append(number)
                else:
                    purged.append(number)
            yield from self._remove_texts(sorted(purged))
            with self._db.transaction():
                self._db.delete_expunged(self._row, undeleted + purged)
                self._db.put_expunged(self._row, expiries)
            count = _BATCH_ROWS
            yield

    def _remove_texts(self, numbers: list[int]) -> Iterator[None]:
        db, indexed = self._db, self._indexed
        while numbers:
            chunk = db.read_chunk(self._row, numbers[0])
            purged = {number for number in numbers if number < chunk.end}
            numbers = numbers[len(purged) :]
            first = chunk.first
            texts = [each for each in chunk.read_texts() if each.number not in purged]
            indexed.messages -= len(chunk.numbers) - len(texts)
            indexed.unreadable = [each for each in indexed.unreadable if each not in purged]
            indexed.epoch = history.new_epoch()
            if first and chunks.measure_fill(texts) < 0.5:
                previous = db.read_chunk(self._row, first - 1)
                merged = previous.read_texts() + texts
                if not texts or chunks.measure_fill(merged) <= 1:
                    first, texts = previous.first, merged
            with db.transaction():
                db.delete_chunks(self._row, [chunk.first])
                db.put_chunks(self._row, [chunks.encode_chunk(self._row, first, chunk.end, texts)])
                db.count_removals(self._row, purged.intersection(chunk.numbers))
                self._save()
            yield

    # ---- Adding messages -------------------------------------------------------------------------

    def _add_messages(self, read_text: TextReader, messages_max: int) -> Generator[None, None, int]:
        indexed, end = self._indexed, self._snapshot.record.next_message
        texts: list[StoredText] = []
        expiries: list[tuple[int, int]] = []
        size_bytes = 0
        for record, expires_ms in self._scan_messages(indexed.indexed_end, end):
            is_full = len(texts) >= messages_max or size_bytes >= UPDATE_BYTES_MAX
            if is_full or len(indexed.unreadable) >= UNREADABLE_MAX:
                end = record.message
                break
            try:
                text = read_text(record)
            except BodiesPendingError:
                end = record.message
                break
            if text is None:
                indexed.unreadable.append(record.message)
            else:
                texts.append(text)
                size_bytes += text.size_bytes
            if expires_ms:
                expiries.append((record.message, expires_ms))
            yield
        if end > indexed.indexed_end:
            yield from self._append(texts, end, expiries)
        return len(texts)

    def _append(
        self, texts: list[StoredText], end: int, expiries: list[tuple[int, int]]
    ) -> Iterator[None]:
        indexed = self._indexed
        indexed.messages += len(texts)
        first = number = self._find_merge_start(chunks.measure_fill(texts))
        earlier: list[StoredText] = []
        while number < indexed.indexed_end:
            chunk = self._db.read_chunk(self._row, number)
            earlier, number = earlier + chunk.read_texts(), chunk.end
        rows = []
        for row in chunks.pack_chunks(self._row, first, end, earlier + texts):
            rows.append(row)
            yield
        indexed.indexed_end = end
        with self._db.transaction():
            self._db.replace_last_chunks(self._row, rows)
            self._db.put_expunged(self._row, expiries)
            self._save()

    def _find_merge_start(self, added_fill: float) -> int:
        """Return the number from which the last chunks are rewritten together with new texts.

        Small chunks are merged when they fill a chunk, so that a text is usually written twice,
        and not again for each message that follows it.
        """
        first, fill = self._indexed.indexed_end, 0.0
        for _ in range(SMALL_CHUNKS_MAX):
            chunk = self._db.read_chunk(self._row, first - 1, None) if first else None
            if chunk is None or fill + chunk.measure_fill() >= 1:
                return first if fill + added_fill >= 1 else self._indexed.indexed_end
            first, fill = chunk.first, fill + chunk.measure_fill()
        return first

    # ---- Building bitmaps ------------------------------------------------------------------------

    def _add_segments(self) -> Iterator[None]:
        db, indexed, count = self._db, self._indexed, ngrams.SEGMENT_CHUNKS
        while (
            len(starts := db.list_chunk_starts(self._row, indexed.segments_end, count + 1)) > count
        ):
            built = yield from self._build_segment(indexed.segments_end, starts[-1])
            indexed.segments_end = starts[-1]
            with db.transaction():
                db.put_segment(self._row, built.bounds, built.messages, built.build_rows())
                self._save()

    def _rebuild_sparse_segments(self) -> Iterator[None]:
        db = self._db
        while self._indexed.segments_end and (sparse := db.find_sparse_segment(self._row)):
            segment, first, end = sparse
            built = yield from self._build_segment(first, end)
            with db.transaction():
                db.delete_segment(segment)
                if built.messages and len(built.bounds) > ngrams.SEGMENT_CHUNKS_MIN:
                    db.put_segment(self._row, built.bounds, built.messages, built.build_rows())

    def _build_segment(self, first: int, end: int) -> Generator[None, None, ngrams.SegmentBuilder]:
        builder = ngrams.SegmentBuilder(first)
        while builder.bounds[-1] < end:
            chunk = self._db.read_chunk(self._row, builder.bounds[-1], TextPart.FIELD_VALUES)
            yield from builder.add(chunk, min(chunk.end, end))
        return builder
