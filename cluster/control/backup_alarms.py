"""Derives the alarms about backups from the last report of the backup service."""

from __future__ import annotations

from collections.abc import Iterator

from mailraft.cluster.control.observed import ClusterObservation

# The service archives every ten seconds, and restarts within about as many.
LAG_ALARM_MS = 120_000


def iter_backup_problems(observed: ClusterObservation) -> Iterator[tuple[str, list[int], str]]:
    """Yield each kind of alarm with the shards that it affects, if any, and their problem."""
    statuses = [
        report.backup_status
        for node, report in observed.reports.items()
        # The age in the last report of an unreachable node no longer grows.
        if report.HasField("backup_status") and observed.is_reachable(node)
    ]
    status = min(statuses, key=lambda each: each.age_ms, default=None)
    if status is None or not status.shards:
        return
    groups = [each.id for each in observed.map.shards]
    lags_ms = {each.group: each.lag_ms for each in status.shards}
    behind = [each for each in groups if lags_ms.get(each, 0) + status.age_ms > LAG_ALARM_MS]
    problem = (
        f"have not been archived for up to {(max(lags_ms.values()) + status.age_ms) // 1000} s"
    )
    if status.age_ms > LAG_ALARM_MS // 2:
        problem += (
            " (the backup service does not report; start it, or give it up with "
            "`mailraft backup clear-alarms`)"
        )
    yield "backup-behind", behind, problem
    with_gap = [each.group for each in status.shards if each.has_open_gap]
    yield "backup-gap", with_gap, "cannot be restored to their current state until a base backup"
    damaged = [each.group for each in status.shards if each.is_damaged]
    problem = f"have {status.damaged_files} lost backup files (such as {status.damaged_name})"
    yield "backup-damaged", damaged, problem
    incomplete = [each.group for each in status.shards if each.omitted_bodies]
    yield "backup-incomplete", incomplete, f"have mail that is not backed up ({status.omission})"
    if status.backup_problem not in ("", status.omission):
        yield "backup-failed", groups, f"have missed a base backup ({status.backup_problem})"
    if status.prune_problem:
        problem = f"have backups that cannot be pruned ({status.prune_problem})"
        yield "backup-prune-blocked", groups, problem
