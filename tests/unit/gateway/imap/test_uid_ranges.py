"""Operations on UID ranges, compared with sets."""

from __future__ import annotations

import random

from mailraft.gateway.imap.mailbox import uids


def test_ranges_behave_like_sets() -> None:
    """Range operations agree with set operations, for lists of similar and of different lengths."""
    generator = random.Random(1)
    for _ in range(300):
        one, other = (
            set(generator.sample(range(1, 200), generator.choice((0, 3, 60, 150)))) for _ in "ab"
        )
        first, second = uids.of(one), uids.of(other)
        assert list(uids.each(first)) == sorted(one)
        assert uids.common(first, second) == uids.of(one & other)
        assert uids.without(first, second) == uids.of(one - other)
        assert uids.added(first, second) == uids.of(one | other)
        numbers = [number for number, uid in enumerate(sorted(one), 1) if uid in other]
        assert uids.UidMap(first).numbers(uids.of(one & other)) == uids.of(numbers)
        batches = [list(uids.each(batch)) for batch in uids.batches(first, 7)]
        assert batches == [sorted(one)[at : at + 7] for at in range(0, len(one), 7)]
