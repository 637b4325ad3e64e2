"""Tests of the arithmetic that leaves the jumps of a clock out of an age."""

from random import Random

import pytest

from mailraft.internal.v1 import clock_pb2
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.clock.jumps import ClockJumps, record_gap


@pytest.mark.parametrize("count", [20, 3 * rules.CLOCK_JUMPS_MAX])
def test_no_age_exceeds_the_running_time(count):
    """Ages are exact while all jumps fit into the record, and merging them makes nothing older."""
    rng = Random(count)
    history = clock_pb2.ClockHistoryRecord()
    now_ms = running_ms = 0
    events = {}
    for _ in range(count):
        events[now_ms] = running_ms
        gap_ms = rng.randrange(2, 1000) * rules.CLOCK_JUMP_MS
        record_gap(history, now_ms, now_ms + gap_ms)
        uptime_ms = rng.randrange(1, 10**9)
        now_ms += gap_ms + uptime_ms
        running_ms += uptime_ms
    assert len(history.jumps) == min(count, rules.CLOCK_JUMPS_MAX)
    jumps = ClockJumps(history.jumps, now_ms)
    for time_ms, earlier_ms in events.items():
        age_ms = running_ms - earlier_ms
        assert not jumps.has_elapsed(time_ms, age_ms + 1)
        assert jumps.compute_cutoff_ms(age_ms + 1) < time_ms
        if count <= rules.CLOCK_JUMPS_MAX or not time_ms:
            assert jumps.has_elapsed(time_ms, age_ms)
            assert jumps.compute_cutoff_ms(age_ms) >= time_ms
