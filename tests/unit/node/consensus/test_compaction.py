"""Tests of when and how far a log is compacted."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

import pytest

from mailraft.node.consensus.compaction import (
    COMPACTED_ENTRIES_MAX,
    CompactionLimits,
    LogSizes,
    choose_compaction_index,
)

LIMITS = CompactionLimits(entries_max=1_000, bytes_max=100_000, follower_bytes_max=400_000)


def through(
    sizes: LogSizes,
    last: int,
    *,
    base: int = 1,
    applied: int | None = None,
    needed: Sequence[int] = (),
    receivers: Sequence[int] = (),
    released: int = 0,
) -> int | None:
    """Return the index through which a log would be compacted under LIMITS."""
    return choose_compaction_index(
        sizes,
        base_index=base,
        applied_index=last if applied is None else applied,
        last_index=last,
        needed_from=needed,
        receivers_from=receivers,
        limits=LIMITS,
        released_index=released,
    )


def make_log(count: int, size_bytes: int) -> LogSizes:
    """Return the sizes of a log with `count` entries of equal size, starting at index 2."""
    sizes = LogSizes(1, 1, 0)
    for index in range(2, count + 2):
        sizes.add(index, size_bytes)
    return sizes


def test_a_log_within_its_limits_stays() -> None:
    """A log below both the entry limit and the byte limit is not compacted."""
    assert through(make_log(1_000, 100), 1_001) is None
    assert through(make_log(10, 10_000), 11) is None


def test_released_entries_are_compacted_unless_they_are_still_needed() -> None:
    """A small log drops released entries that are applied and on every connected follower."""
    sizes = make_log(100, 10)
    assert through(sizes, 101, released=60) == 60
    assert through(sizes, 101, released=60, applied=50) == 50
    assert through(sizes, 101, released=60, needed=[40, 101]) == 40
    assert through(sizes, 101, released=60, needed=[0]) is None
    assert through(sizes, 101, released=60, base=60) is None


def test_a_log_over_the_entry_limit_is_compacted_to_half() -> None:
    """A log over the entry limit keeps its newer half, for followers that lag slightly."""
    assert through(make_log(1_001, 10), 1_002) == 502


def test_a_log_over_the_byte_limit_is_compacted_to_half() -> None:
    """A log over the byte limit is compacted to at most half of that limit."""
    index = through(make_log(200, 1_000), 201)
    assert index is not None
    assert 101 <= index <= 201
    assert 201 - index <= 50


def test_unapplied_entries_are_kept() -> None:
    """An unapplied entry is never compacted, because it exists only in the log."""
    assert through(make_log(2_000, 10), 2_001, applied=300) == 300
    assert through(make_log(2_000, 10), 2_001, applied=1) is None


def test_entries_that_a_connected_follower_needs_are_kept() -> None:
    """Entries that a connected follower needs are kept, up to a limit that bounds the log."""
    assert through(make_log(2_000, 10), 2_001, needed=(2_001, 700)) == 700
    assert through(make_log(2_000, 10), 2_001, needed=(2_001, 1)) is None
    capped = through(make_log(2_000, 1_000), 2_001, needed=(1,))
    assert capped is not None
    assert 1_590 <= capped <= 1_670


def test_more_entries_are_kept_for_the_receiver_of_a_snapshot() -> None:
    """The receiver of a snapshot has a higher limit, which still bounds the log."""
    assert through(make_log(2_000, 1_000), 2_001, receivers=(1,), needed=(0,)) is None
    assert through(make_log(2_000, 1_000), 2_001, receivers=(700,)) == 700
    assert through(make_log(100, 10), 101, released=60, receivers=(40,)) == 40
    assert through(make_log(300, LIMITS.receiver_bytes_max // 200), 301, receivers=(1,)) == 101


def test_a_long_log_is_compacted_in_steps() -> None:
    """The log that was kept for a failed transfer is not removed by a single write."""
    assert through(LogSizes(1, 10**6, 10**9), 10**6) == 1 + COMPACTED_ENTRIES_MAX


def test_a_small_compaction_is_skipped() -> None:
    """A follower that advances slowly does not cause one compaction per entry."""
    sizes = make_log(2_000, 10)
    assert through(sizes, 2_001, needed=(100,)) is None
    assert through(sizes, 2_001, needed=(130,)) == 130


@pytest.mark.parametrize("seed", range(20))
def test_sizes_follow_the_log(seed: int) -> None:
    """The size estimate stays accurate to about one run across appends, truncation and
    compaction.
    """
    draw = Random(seed)
    sizes, kept, base = LogSizes(1, 1, 0), dict[int, int](), 1
    last = 1
    for _ in range(500):
        match draw.randrange(12):
            case 0 if last > base:
                first = draw.randint(max(base + 1, last - 20), last)
                sizes.truncate(first)
                kept = {index: size for index, size in kept.items() if index < first}
                last = first - 1
            case 1 if last > base:
                base = draw.randint(base, min(base + 30, last))
                sizes.compact(base)
                kept = {index: size for index, size in kept.items() if index > base}
            case _:
                last += 1
                kept[last] = draw.randrange(64, 2_000)
                sizes.add(last, kept[last])
        assert sum(run.entries for run in sizes._runs) == len(kept)
        assert abs(sizes.size_bytes - sum(kept.values())) <= 2 * 64 * 2_000
        if not kept:
            assert sizes.size_bytes == 0
        limit = draw.randrange(1, 50_000)
        left = sizes.find_index_retaining(limit)
        above = sum(size for index, size in kept.items() if index > left)
        assert above <= limit + 2 * 64 * 2_000


def test_compaction_estimates_entry_sizes_from_the_total() -> None:
    """The total size known at startup is enough to find the middle of the log."""
    sizes = LogSizes(100, 1_100, 200_000)
    assert sizes.size_bytes == 200_000
    assert 590 <= sizes.find_index_retaining(100_000) <= 670
    sizes.compact(600)
    assert 95_000 <= sizes.size_bytes <= 105_000
    sizes.compact(1_100)
    assert sizes.size_bytes == 0
    assert sizes.find_index_retaining(0) == 0
