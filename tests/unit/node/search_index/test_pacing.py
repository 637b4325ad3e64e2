"""Indexing uses an idle node fully, and a busy node only a little."""

from __future__ import annotations

import pytest

from mailraft.node.search_index import pacing


def measure_share(start_s: float, request_interval_s: float) -> float:
    """Simulate ten seconds of a backlog that began at time 0, and return the share of indexing."""
    now_s, step_s, steps = 0.0, 0.004, 0
    pacer = pacing.IndexPacer(lambda: now_s)
    now_s = next_request_s = start_s
    while now_s < start_s + 10:
        steps += 1
        end_s = now_s = now_s + step_s
        while True:
            if now_s >= next_request_s:
                pacer.note_activity()
                next_request_s += request_interval_s
            if now_s >= pacer.compute_resume_s(end_s, step_s):
                break
            now_s += 0.001
    return steps * step_s / 10


def test_the_share_depends_on_the_load_and_the_age_of_the_backlog() -> None:
    """Under constant load, the share starts small and grows to a limit, but is never zero."""
    assert measure_share(0, 60) > 0.95
    assert 0.7 < measure_share(0, 1) < 0.8
    assert measure_share(0, 0.01) == pytest.approx(pacing.SHARE_MIN, rel=0.3)
    assert measure_share(10 * pacing.RAMP_S, 0.01) == pytest.approx(pacing.SHARE_MAX, rel=0.05)
