"""Searches the index of one account for one page of a search.

The work runs on the node's search thread in short steps, between which other searches run and a
cancelled search ends. Each step is one read transaction. If text has been removed from the account
since the first step, the lookup decides nothing more, because the search may still see those
messages in its older view of the replica.

On a busy node, each step waits for an iteration of the event loop, which can take far longer than
the step itself. A lookup therefore takes as few steps as its work allows.

If few chunks can match, the search reads only the records of their hits. Otherwise it scans the
mailbox, and the index excludes messages. Page tokens are the same either way, so any replica can
continue a search.
"""

from __future__ import annotations

import time
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Awaitable, Callable, Collection, Generator, Iterator
from functools import partial

from mailraft.node.mailstore.queries.text_conditions import Pause, TextFilter, TextVerdicts
from mailraft.node.search_index import ngrams
from mailraft.node.search_index.checksums import IndexDamagedError
from mailraft.node.search_index.chunks import TextPart, TextQuery
from mailraft.node.search_index.database import IndexReader, Segment
from mailraft.node.search_index.history import IndexedAccount, PinnedAccount

# The search of another account waits for one step before each of its own. This is CPU time, because
# the search thread of a busy node waits for the GIL and for a core after every SQL statement.
STEP_S = 0.004
STEP_ELAPSED_MAX_S = 0.25  # A step that waits for a slow disk uses little CPU time.
# Within these limits, a scan would ask for the whole account in its first batch of rows.
SMALL_ACCOUNT_MESSAGES = 256
SMALL_ACCOUNT_CHUNKS = 48
# A search page that uses the index ends after this time.
PAGE_S = 1.0
# The limits on the n-grams that are looked up for one condition and for a whole filter.
GRAMS_MAX, FILTER_GRAMS_MAX = 12, 64
# Candidates are not listed if more than this many of the newest messages are not indexed yet.
UNINDEXED_MAX = 1_000

# Returns the result of a function that it calls on the search thread, or None if that fails.
ReadRunner = Callable[[Callable[[IndexReader], bool]], Awaitable[bool | None]]


class IndexLookup:
    """Implements text_conditions.TextIndex. `open` must succeed before any other method is used."""

    _db: IndexReader
    _indexed: IndexedAccount

    def __init__(
        self, snapshot: PinnedAccount, text_filter: TextFilter, run: ReadRunner, within_s: float
    ) -> None:
        self.filter = text_filter
        self._snapshot, self._run = snapshot, run
        self._start_s, self._within_s = time.monotonic(), min(PAGE_S, within_s)
        self._queries = [TextQuery(each) for each in text_filter.conditions]
        self._is_usable, self._is_finished = True, False
        # Range i has the numbers from bounds[i] to bounds[i + 1]. For each query, character i of
        # its string is "1" if range i may contain a match.
        self._bounds = array("Q", [0])
        self._ranges: list[str] = []
        self._candidate_ranges = 0  # The same for the whole filter, as a bitmap.
        self._newest_chunks = 0  # The chunks that follow the last segment.
        self._is_searched = False  # Whether `open` has decided all indexed messages.

    @property
    def unindexed_count(self) -> int:
        return self._snapshot.record.next_message - self._indexed.indexed_end

    async def open(self, *, expects_scan: bool = False) -> bool:
        """Read the bitmaps for the filter, and return whether the index can be used.

        With `expects_scan`, the same steps also decide all messages of a small account.
        """
        # The first step runs before the index is known to describe the messages of the snapshot.
        # Its verdicts are withheld until then, because a search trusts those of its filter.
        verdicts = TextVerdicts()
        work = self._prepare(verdicts, expects_scan=expects_scan)
        has_account = await self._run(partial(self._begin, work))
        if not has_account or not self._snapshot.continues(self._indexed):
            return False
        while self._is_usable and not self._is_finished:
            await self._run_step(work)
        if self._is_usable:
            self.filter.verdicts.update(verdicts)
        return self._is_usable

    def is_expired(self) -> bool:
        return time.monotonic() >= self._start_s + self._within_s

    def restart_timer(self) -> None:
        self._start_s = time.monotonic()

    def decide(self, numbers: Collection[int]) -> Iterator[Awaitable[None]]:
        indexed, decided = self._indexed, self.filter.verdicts.decided
        pending = set(numbers).difference(decided, indexed.unreadable)
        ordered = sorted(number for number in pending if number < indexed.indexed_end)
        return self._split_into_steps(self._decide(ordered)) if ordered else iter(())

    def list_candidates(
        self, chunks_max: int, messages_max: int
    ) -> Generator[Pause, None, set[int] | None]:
        if self._is_searched:
            return None  # A scan needs no further step.
        indexed, ranges = self._indexed, self._candidate_ranges
        chunk_count = ranges.bit_count() + self._newest_chunks
        if chunk_count > chunks_max or self.unindexed_count > UNINDEXED_MAX:
            return None
        found = {
            *indexed.unreadable,
            *range(indexed.indexed_end, self._snapshot.record.next_message),
        }
        for step in self._split_into_steps(self._collect(found, messages_max)):
            yield step
            # The scan that follows a failed attempt needs the other half of the time.
            if not self._is_finished and time.monotonic() >= self._start_s + self._within_s / 2:
                return None
        return found if self._is_usable and len(found) <= messages_max else None

    def _split_into_steps(self, work: Iterator[None]) -> Iterator[Awaitable[None]]:
        self._is_finished = False
        while self._is_usable and not self._is_finished:
            yield self._run_step(work)

    async def _run_step(self, work: Iterator[None]) -> None:
        self._is_usable = bool(await self._run(partial(self._advance, work)))

    # ---- On the search thread --------------------------------------------------------------------

    def _begin(self, work: Iterator[None], db: IndexReader) -> bool:
        """Run the first step of some work, and return whether the index has the account."""
        indexed = db.read_account(self._snapshot.prefix)
        if indexed is None:
            return False
        self._indexed = indexed
        self._work_for_one_step(work, db)
        return True

    def _advance(self, work: Iterator[None], db: IndexReader) -> bool:
        """Run one step of some work, and return whether the index is still usable."""
        current = db.read_account(self._snapshot.prefix)
        if current is None or current.epoch != self._indexed.epoch:
            return False
        self._work_for_one_step(work, db)
        return True

    def _work_for_one_step(self, work: Iterator[None], db: IndexReader) -> None:
        self._db = db
        cpu_end_s = time.thread_time() + STEP_S
        end_s = time.monotonic() + STEP_ELAPSED_MAX_S
        for _ in work:
            if time.thread_time() >= cpu_end_s or time.monotonic() >= end_s:
                return
        self._is_finished = True

    def _prepare(self, verdicts: TextVerdicts, *, expects_scan: bool) -> Iterator[None]:
        yield from self._read_bitmaps()
        if expects_scan and self._is_small_account():
            number = 0
            while number < self._indexed.indexed_end:
                number, _ = yield from self._search_chunk(0, number, verdicts)
            self._is_searched = True

    def _is_small_account(self) -> bool:
        if self._indexed.segments_end or self._newest_chunks > SMALL_ACCOUNT_CHUNKS:
            return False
        return self._snapshot.record.used_messages <= SMALL_ACCOUNT_MESSAGES

    def _read_bitmaps(self) -> Iterator[None]:
        indexed, bounds, queries = self._indexed, self._bounds, self._queries
        grams_max = max(1, min(GRAMS_MAX, FILTER_GRAMS_MAX // len(queries)))
        buckets = [ngrams.list_buckets(each, grams_max) for each in queries]
        bitmaps = [0] * len(queries)
        gaps = 0  # The ranges that have no segment, and so may contain anything.
        for segment in self._db.list_segments(indexed.row):
            if segment.bounds[-1] > indexed.indexed_end:
                break  # The segment was added after the first step.
            if segment.bounds[0] < bounds[-1]:
                raise IndexDamagedError("two segments overlap")
            if segment.bounds[0] > bounds[-1]:
                gaps |= 1 << len(bounds) - 1
                bounds.append(segment.bounds[0])
            for position, each in enumerate(buckets):
                bitmaps[position] |= self._intersect(segment, each) << len(bounds) - 1
                yield
            bounds.extend(segment.bounds[1:])
        if bounds[-1] < indexed.indexed_end:
            newest = self._db.list_chunk_starts(indexed.row, bounds[-1], 2 * ngrams.SEGMENT_CHUNKS)
            self._newest_chunks = len(newest)
            gaps |= 1 << len(bounds) - 1
            bounds.append(indexed.indexed_end)
        bitmaps = [each | gaps for each in bitmaps]
        self._ranges = [_to_digits(each, len(bounds)) for each in bitmaps]
        by_condition = dict(zip(self.filter.conditions, bitmaps, strict=True))
        self._candidate_ranges = self.filter.select_ranges(by_condition, (1 << len(bounds) - 1) - 1)

    def _intersect(self, segment: Segment, buckets: list[int]) -> int:
        """Return the bitmap of a segment's ranges that have an n-gram in each of the buckets."""
        bitmap = (1 << len(segment.bounds) - 1) - 1
        for bucket in buckets:
            row = self._db.read_bitmaps(segment.id, bucket // ngrams.ROW_BUCKETS)
            if row is not None:
                bitmap &= ngrams.read_bitmap(row, bucket)
            if not bitmap:
                break
        return bitmap

    def _decide(self, numbers: list[int]) -> Iterator[None]:
        verdicts = self.filter.verdicts
        position = 0
        while position < len(numbers):
            column = bisect_right(self._bounds, numbers[position]) - 1
            if self._select_queries(column):
                end, _ = yield from self._search_chunk(column, numbers[position], verdicts)
                position = bisect_left(numbers, end, position)
            else:
                following = bisect_left(numbers, self._bounds[column + 1], position)
                verdicts.decided.update(numbers[position:following])
                position = following
            yield

    def _collect(self, found: set[int], messages_max: int) -> Iterator[None]:
        """Add the possible matches to `found`, until there are more than `messages_max`."""
        verdicts = self.filter.verdicts
        digits, column = _to_digits(self._candidate_ranges, 0), -1
        while (column := digits.find("1", column + 1)) >= 0:
            number = self._bounds[column]
            while number < self._bounds[column + 1]:
                number, decided = yield from self._search_chunk(column, number, verdicts)
                found |= self.filter.select(decided)[1]
                if len(found) > messages_max:
                    return
                yield

    def _select_queries(self, column: int) -> list[TextQuery]:
        pairs = zip(self._queries, self._ranges, strict=True)
        return [query for query, digits in pairs if digits[column] == "1"]

    def _search_chunk(
        self, column: int, number: int, verdicts: TextVerdicts
    ) -> Generator[None, None, tuple[int, set[int]]]:
        """Decide the messages that are in range `column` and in the same chunk as `number`.

        Returns the number that follows these messages, and their numbers.
        """
        queries = self._select_queries(column)
        in_body = all(each.part is TextPart.BODY for each in queries)
        chunk = self._db.read_chunk(
            self._indexed.row, number, TextPart.BODY if in_body else TextPart.FIELD_NAMES
        )
        for query in queries:
            verdicts.hits[query.condition].update(chunk.search(query))
            yield
        first, end = self._bounds[column], min(chunk.end, self._bounds[column + 1])
        decided = {each for each in chunk.numbers if first <= each < end}
        verdicts.decided |= decided
        return end, decided


def _to_digits(bitmap: int, length: int) -> str:
    """Return a string with one digit per bit, because testing a bit of a large integer is slow."""
    return f"{bitmap:0{length}b}"[::-1]
