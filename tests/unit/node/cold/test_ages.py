"""Tests of the time marks that date bodies."""

from __future__ import annotations

from random import Random

from mailraft.node.cold.ages import MARKS_MAX, Mark, find_last_index, prune_marks


def test_pruning_keeps_the_marks_that_decisions_need() -> None:
    """Of the due marks, the first one that reaches the cursor and the last one remain."""
    marks = [Mark(index, index * 10) for index in (6, 1, 2, 3, 4, 5)] + [Mark(2, 55)]
    assert [mark.log_index for mark in prune_marks(marks, 2, 45)] == [2, 4, 5, 6]
    assert [mark.log_index for mark in prune_marks(marks, 9, 100)] == [6]


def test_pruning_is_bounded_and_never_makes_a_body_older() -> None:
    """However many marks are added, the newest one stays and no index is dated earlier."""
    rng, added, kept = Random(1), [], []
    for index in range(1, 4 * MARKS_MAX):
        added.append(Mark(index, index * 100 + rng.randrange(50)))
        kept = prune_marks([*kept, added[-1]], 0, 1_000)
        assert len(kept) <= MARKS_MAX
        assert kept[-1] == added[-1]
    for time_ms in range(0, added[-1].time_ms, 997):
        assert find_last_index(kept, time_ms) <= find_last_index(added, time_ms)
