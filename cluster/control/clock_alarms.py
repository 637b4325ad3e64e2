"""The alarms about clocks that disagree with those of the nodes."""

from __future__ import annotations

from collections.abc import Iterator

from mailraft.cluster.control.observed import ClusterObservation
from mailraft.cluster.control.upgrades import get_enabled_level
from mailraft.v1 import admin_pb2
from mailraft.wire import feature_levels, limits


def iter_clock_alarms(observed: ClusterObservation) -> Iterator[admin_pb2.Alarm]:
    """Yield an alarm for shards that are ahead, and one for writes with a wrong time."""
    reports = [
        each.clocks for node, each in observed.reports.items() if observed.is_reachable(node)
    ]
    if groups := sorted({group for each in reports for group in each.ahead_groups}):
        yield _build_shard_alarm(observed, groups, max(each.ahead_ms for each in reports))
    if offset_ms := max((each.client_ahead_ms for each in reports), key=abs, default=0):
        yield admin_pb2.Alarm(
            id="client-clock-off",
            severity=admin_pb2.ALARM_SEVERITY_WARNING,
            message=f"writes are rejected, because the time of a gateway or client differs from "
            f"that of the nodes by {offset_ms // 1000:+} s: correct the clock that is wrong",
        )


def _build_shard_alarm(
    observed: ClusterObservation, groups: list[int], ahead_ms: int
) -> admin_pb2.Alarm:
    can_rewind = get_enabled_level(observed) >= feature_levels.CLOCK_JUMPS
    command = "mailraft clock rewind" if can_rewind else "mailraft upgrade finalize"
    alarm = admin_pb2.Alarm(
        id="shard-clock-ahead",
        severity=admin_pb2.ALARM_SEVERITY_WARNING,
        message=f"the clocks of {len(groups)} shards are up to {ahead_ms // 1000} s ahead of the "
        f"nodes: correct the nodes' clocks, or run `{command}` if they are right",
        shards=groups,
    )
    if (
        ahead_ms > limits.REQUEST_ID_WINDOW_MS
    ):  # These shards reject every write at the nodes' time.
        alarm.severity = admin_pb2.ALARM_SEVERITY_CRITICAL
    return alarm
