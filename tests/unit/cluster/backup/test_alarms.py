"""Tests of the alarms and the metrics that follow from the reports of the backup service."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from mailraft.cluster.control.observed import ClusterObservation
from mailraft.cluster.control.overview import build_overview
from mailraft.internal.v1 import control_pb2
from mailraft.internal.v1.backup_status_pb2 import BackupStatus
from mailraft.node.admin.backup_status import BackupStatusCollector, BackupStatusFile
from mailraft.node.admin.last_backup import LastBackupTime
from mailraft.v1 import admin_pb2, cluster_pb2

HOUR_MS = 3_600_000
HEALTHY = [{"group": 1}, {"group": 2}]


def list_alarms(*statuses: BackupStatus | None, down: int = 0) -> dict[str, list[int]]:
    """Return the shards of each backup alarm, given the status that each node has."""
    reports = {
        node: control_pb2.ReportResponse(node_id=node, backup_status=status)
        for node, status in enumerate(statuses, 1)
    }
    ages_s = {node: 3600.0 if node == down else 0.0 for node in reports}
    cluster_map = cluster_pb2.ClusterMap(shards=[{"id": 1}, {"id": 2}])
    observed = ClusterObservation(cluster_map, admin_pb2.Settings(), [], reports, ages_s)
    alarms = build_overview(observed).alarms
    return {each.id: list(each.shards) for each in alarms if each.id.startswith("backup-")}


def test_each_problem_names_its_shards() -> None:
    """A healthy shard hides no problem of another one."""
    shards = [
        {"group": 1},
        {"group": 2, "lag_ms": HOUR_MS, "has_open_gap": True, "is_damaged": True},
    ]
    status = BackupStatus(shards=shards, prune_problem="locked", backup_problem="no leader")
    assert list_alarms(status) == {
        "backup-behind": [2],
        "backup-gap": [2],
        "backup-damaged": [2],
        "backup-failed": [1, 2],
        "backup-prune-blocked": [1, 2],
    }


def test_an_incomplete_backup_hides_no_failed_one() -> None:
    """The omission has an alarm and a metric of its own, and counts as failing too."""
    shards = [{"group": 1}, {"group": 2, "omitted_bodies": 3}]
    status = BackupStatus(shards=shards, omission="no pack", backup_problem="no pack")
    assert list_alarms(status) == {"backup-incomplete": [2]}
    metrics = {
        each.name: [sample.value for sample in each.samples]
        for each in BackupStatusCollector(lambda: status).collect()
    }
    assert metrics["mailraft_backup_omitted_bodies"] == [0, 3]
    assert metrics["mailraft_backup_failing"] == [1, 1]
    status.backup_problem = "no leader"
    assert list_alarms(status) == {"backup-incomplete": [2], "backup-failed": [1, 2]}


def test_the_newest_report_of_a_reachable_node_counts() -> None:
    """A cluster without a backup service has no alarm, whether or not it once had one."""
    old = BackupStatus(shards=HEALTHY, age_ms=HOUR_MS)
    assert not list_alarms(None)
    assert not list_alarms(old, BackupStatus())
    assert not list_alarms(old, BackupStatus(shards=HEALTHY))
    assert list_alarms(old, BackupStatus(shards=HEALTHY), None, down=2) == {"backup-behind": [1, 2]}


def test_a_restart_does_not_hide_a_dead_service(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The report keeps its age, in the alarm and in the metric, until the alarms are cleared."""
    BackupStatusFile(tmp_path).record(BackupStatus(shards=HEALTHY))
    later_s = time.time() + 3600
    monkeypatch.setattr(time, "time", lambda: later_s)
    restarted = BackupStatusFile(tmp_path)
    assert list_alarms(restarted.read()) == {"backup-behind": [1, 2]}
    lag = next(BackupStatusCollector(restarted.read).collect())
    assert [round(each.value / 3600) for each in lag.samples] == [1, 1]
    restarted.record(BackupStatus())
    assert not list_alarms(BackupStatusFile(tmp_path).read())


def test_the_last_backup_is_never_in_the_future(tmp_path: Path) -> None:
    """Such a time would hide those of the other nodes."""
    last = LastBackupTime(tmp_path)
    last.record(time.time_ns() // 1_000_000 + HOUR_MS)
    assert 0 < last.time_ms <= time.time_ns() // 1_000_000
    assert LastBackupTime(tmp_path).time_ms == 0
