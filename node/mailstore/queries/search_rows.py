"""Selects the messages whose records a search must read, with the help of the search index.

If the index can name a few candidates, only their records are read, and they are put into the order
of the scan. Otherwise the scan runs as usual, and the index removes the rows that cannot match.
Both ways produce the cursors of the plain scan, so any replica can continue a search, with or
without an index.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass, field
from itertools import islice

from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.queries import deleted_mailboxes, queries, search_scans
from mailraft.node.mailstore.queries.search_scans import CursorRow, IndexScan, UidRangeScan
from mailraft.node.mailstore.queries.text_conditions import Pause, TextIndex

# Batches grow from the first size to the second, because most pages end after a few rows.
BATCH_ROWS_MIN, BATCH_ROWS_MAX = 256, 2_048
# The limit on the rows of a batch times the nodes of the filter, which bounds one step's duration.
_BATCH_COST_MAX = 16_384
# The limits on the candidates, and on the chunks of the index that are read to find them. Each page
# must find them again.
CANDIDATES_MAX, CHUNKS_MAX = 10_000, 4_096
# The cost of reading one chunk of the index and one message record, in rows of a scan.
CHUNK_COST, RECORD_COST = 32, 8


@dataclass(slots=True)
class RowBatch:
    """Consecutive rows of a scan, without those that are known not to match."""

    rows: list[CursorRow]  # The rows whose records must be read.
    last_cursor: bytes  # The cursor of the last row, even if that row was removed.
    uids: list[int] = field(default_factory=list)  # The certain matches, which are not in `rows`.
    is_last: bool = False  # The scan is known to have no further rows.


# A stream of batches, interleaved with the points at which the search pauses.
RowBatches = Iterator[RowBatch | Pause]


def split_rows(rows: Iterator[CursorRow]) -> RowBatches:
    """Yield all rows of a scan in batches."""
    while chunk := list(islice(rows, search_scans.CHUNK_ROWS)):
        yield RowBatch(chunk, chunk[-1][0], is_last=len(chunk) < search_scans.CHUNK_ROWS)


class RowSelector:
    """Selects rows for one search page. `mailbox` is 0 in a search of all mailboxes.

    `view` must be pinned, and `pause` yields if the search has used up its time slice.
    """

    def __init__(
        self,
        view: View,
        account_id: str,
        mailbox: int,
        index: TextIndex,
        pause: Callable[[], Iterator[None]],
    ) -> None:
        self._view, self._mailbox, self._index, self._pause = view, mailbox, index, pause
        self._prefix, self._cleared = queries.get_read_scope(view, account_id)
        self._scope_messages = (
            queries.get_mailbox(view, account_id, mailbox).total_messages
            if mailbox
            else queries.get_account(view, account_id).used_messages
        )

    def select_rows(self, scan: IndexScan, position: bytes, *, uids_only: bool) -> RowBatches:
        """Yield the rows of a scan after `position` that may match.

        With `uids_only`, certain matches may be reported by their UID alone.
        """
        candidates = yield from self.list_candidates()
        if candidates is not None:
            yield from self._order_candidates(scan, position, sorted(candidates))
        elif uids_only and isinstance(scan, UidRangeScan):
            yield from self._filter_uids(scan.read_uid_rows(self._view, self._prefix, position))
        else:
            yield from self._filter_rows(scan.rows(self._view, self._prefix, position))

    def list_candidates(self) -> Generator[Pause, None, set[int] | None]:
        """Return the numbers of all possible matches, or None if a scan would be cheaper."""
        return self._index.list_candidates(
            min(CHUNKS_MAX, self._scope_messages // CHUNK_COST),
            min(CANDIDATES_MAX, self._scope_messages // RECORD_COST),
        )

    def _order_candidates(self, scan: IndexScan, position: bytes, numbers: list[int]) -> RowBatches:
        after = scan.parse_cursor(position) if position else None
        found: list[tuple[tuple[int, ...], CursorRow]] = []
        for number in numbers:
            yield from self._pause()
            stored = self._view.get(keys.message_record(self._prefix, number))
            record = stored and deleted_mailboxes.decode_visible_message(stored, self._cleared)
            if not record:
                continue
            if self._mailbox and all(each.mailbox != self._mailbox for each in record.memberships):
                continue
            cursor = scan.make_cursor(record)
            key = scan.parse_cursor(cursor)
            if after is None or key > after:
                found.append((key, (cursor, keys.U64.pack(number))))
        # The next page would repeat all this work, so this page must have time to use its result.
        self._index.restart_timer()
        yield from split_rows(row for _, row in sorted(found))

    def _filter_rows(self, rows: Iterator[CursorRow]) -> RowBatches:
        for batch, is_last in self._split(rows):
            numbers = [int.from_bytes(target) for _, target in batch]
            _, possible = yield from self._select(set(numbers))
            kept = [row for row, number in zip(batch, numbers, strict=True) if number in possible]
            yield RowBatch(kept, batch[-1][0], is_last=is_last)

    def _filter_uids(self, rows: Iterator[tuple[bytes, bytes]]) -> RowBatches:
        """Filter rows of the UID index, and build cursors only for the undecided ones."""
        for batch, is_last in self._split(rows):
            numbers = [int.from_bytes(target) for _, target in batch]
            certain, possible = yield from self._select(set(numbers))
            uids = keys.parse_uids(batch)
            last_cursor = search_scans.make_mailbox_cursor(self._mailbox, uids[-1], 0)
            result = RowBatch([], last_cursor, is_last=is_last)
            for uid, number in zip(uids, numbers, strict=True):
                if number in certain:
                    result.uids.append(uid)
                elif number in possible:
                    cursor = search_scans.make_mailbox_cursor(self._mailbox, uid, 0)
                    result.rows.append((cursor, keys.U64.pack(number)))
            yield result

    def _split(
        self, rows: Iterator[tuple[bytes, bytes]]
    ) -> Iterator[tuple[list[tuple[bytes, bytes]], bool]]:
        """Yield the rows in batches, each with whether it is known to be the last one."""
        size_max = min(BATCH_ROWS_MAX, _BATCH_COST_MAX // self._index.filter.node_count)
        size = min(BATCH_ROWS_MIN, size_max)
        while batch := list(islice(rows, size)):
            yield batch, len(batch) < size
            size = min(4 * size, size_max)

    def _select(self, numbers: set[int]) -> Generator[Pause, None, tuple[set[int], set[int]]]:
        for work in self._index.decide(numbers):
            yield work
            if self._index.is_expired():
                break
        yield from self._pause()
        return self._index.filter.select(numbers)
