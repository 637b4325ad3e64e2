"""Tests of the lag of zones, and of the recovery point that the controller sends to each node."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from mailraft.cluster.cli.observe import site_tables
from mailraft.cluster.control.overview import build_overview
from mailraft.cluster.control.recovery_points import RecoveryPointTracker
from mailraft.cluster.control.zone_lag_metric import ZoneLagCollector
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.cluster.ops.status_report import build_report
from mailraft.internal.v1 import control_pb2
from mailraft.node.common.interfaces import get_node_number
from mailraft.node.common.recovery_point import LastRecoveryPoint
from observed_cluster import make_linked_observation

NODE_CLOCK_S = 5_000.0  # The monotonic clocks of the nodes are this far ahead of the controller's.


class PolledCluster:
    """A cluster with one node per letter of `zones`, in which n1 leads all groups."""

    def __init__(self, zones: str = "aab", witnesses: tuple[int, ...] = ()) -> None:
        self.observed = make_linked_observation(len(zones), witnesses)
        for node, zone in zip(self.observed.map.nodes, zones, strict=True):
            node.zone = zone
        self.tracker = RecoveryPointTracker()
        self.now_s = 0.0
        self.silent: set[int] = set()
        self.points = {node: LastRecoveryPoint(self._read_clock) for node in self.observed.reports}

    def _read_clock(self) -> float:
        return NODE_CLOCK_S + self.now_s

    def write(self, *, followers: tuple[int, ...], shard: int = 1) -> int:
        """Append an entry, bring these followers up to date, and return the entry's index."""
        leader = self.observed.reports[1].replicas[shard]
        leader.last_index += 1
        for node in followers:
            self.store(node, leader.last_index, shard)
        return leader.last_index

    def store(self, node: int, index: int, shard: int = 1) -> None:
        for each in self.observed.reports[1].replicas[shard].progress:
            if get_node_number(each.replica_id) == node:
                each.match_index = index

    def poll(self, after_s: float = 1.0) -> dict[str, float]:
        """Let time pass, poll the nodes, and return the metric of each zone."""
        self.now_s += after_s
        reports = {}
        for node, earlier in self.observed.reports.items():
            report = control_pb2.ReportResponse.FromString(earlier.SerializeToString())
            reports[node] = report
            report.replicas_version = 1 + abs(hash(str(report.replicas)))
            point = self.tracker.take_point(node)
            if node in self.silent:
                continue
            if point is not None:
                self.points[node].record(point)
            report.monotonic_ms = int(self._read_clock() * 1000)
            self.tracker.record_poll(report, self.now_s, self.now_s)
        ages_s = {node: 12.0 if node in self.silent else 0.0 for node in reports}
        polled = replace(self.observed, reports=reports, report_age_s=ages_s)
        polled.trends.zone_lags = self.tracker.update(polled, self.now_s)
        self.status = ClusterStatus(build_overview(polled))
        [metric] = ZoneLagCollector(lambda: polled).collect()
        return {each.labels["zone"]: each.value for each in metric.samples}

    def list_shown_lags(self) -> list[str]:
        """Return the lags in the table of `cluster status`, which the status page must share."""
        shown = [row[-1] for row in site_tables.format_zone_rows(self.status)]
        assert [each.lag for each in build_report(self.status, 0).zones] == shown
        return shown


def test_an_idle_zone_is_not_behind_and_its_lag_begins_with_the_first_write() -> None:
    """The hours for which a zone was cut off from an idle cluster do not count."""
    cluster = PolledCluster()
    cluster.poll()
    cluster.silent = {3}
    for _ in range(3):
        assert cluster.poll(3_600) == {"a": 0, "b": 0}
    cluster.write(followers=(2,))
    assert cluster.poll() == {"a": 0, "b": 1}
    assert cluster.poll(60) == {"a": 0, "b": 61}
    assert cluster.list_shown_lags() == ["0.0 s", "61.0 s"]


@pytest.mark.parametrize("delay_s", [1, 25])
def test_the_lag_is_a_close_upper_bound_under_continuous_writes(delay_s: int) -> None:
    """A follower that receives every entry late never has the whole log."""
    cluster = PolledCluster()
    cluster.poll()
    indexes = []
    for second in range(3 * delay_s + 3):
        indexes.append(cluster.write(followers=(2,)))
        if second >= delay_s:
            cluster.store(3, indexes[second - delay_s])
        real_s = min(second + 1, delay_s)
        assert real_s <= cluster.poll()["b"] <= 1.15 * real_s + 1


def test_the_samples_of_a_long_outage_are_few() -> None:
    """The number of samples grows with the logarithm of the outage's duration."""
    cluster = PolledCluster()
    for _ in range(80):
        cluster.write(followers=(2,))
        cluster.poll()
    assert max(len(each.backlog) for each in cluster.tracker._replicas.values()) < 30


def test_a_zone_is_as_current_as_its_best_replica_of_its_worst_shard() -> None:
    """The two nodes of zone b complement each other, until both lack an entry."""
    cluster = PolledCluster("abb")
    cluster.poll()
    cluster.write(followers=(2,), shard=1)
    cluster.write(followers=(3,), shard=2)
    assert cluster.poll()["b"] == 0
    cluster.write(followers=(), shard=2)
    assert cluster.poll()["b"] == 1


def test_a_new_controller_does_not_know_the_lag_of_a_zone_that_is_behind() -> None:
    """The lag stays unknown everywhere until the zone has an entry whose time is known."""
    cluster = PolledCluster()
    index = cluster.write(followers=(2,))
    cluster.poll()
    cluster.write(followers=(2,))
    assert cluster.poll() == {"a": 0, "b": math.inf}
    assert cluster.list_shown_lags() == ["0.0 s", "unknown"]
    assert [each["lag_s"] for each in site_tables.sites_to_json(cluster.status)["zones"]] == [
        0,
        None,
    ]
    assert cluster.points[3].measure_age_ms(1) is None
    assert cluster.points[3].measure_age_ms(2) == 1_000
    cluster.store(3, index)
    assert cluster.poll()["b"] == 2


@pytest.mark.parametrize("condition", ["amnesic", "fetching", "stopped"])
def test_the_lag_of_a_replica_without_its_data_is_unknown(condition: str) -> None:
    """The leader's record of that replica's progress is ignored."""
    cluster = PolledCluster()
    cluster.poll()
    setattr(cluster.observed.reports[3].replicas[1], condition, True)
    assert cluster.poll()["b"] == math.inf


def test_the_lag_grows_while_the_leader_cannot_be_reached() -> None:
    """That leader may still accept writes."""
    cluster = PolledCluster()
    cluster.poll()
    cluster.silent = {1}
    assert cluster.poll(20)["b"] == 20


def test_a_witness_is_no_copy() -> None:
    """A zone with only a witness has no lag, because no shard could continue from it."""
    cluster = PolledCluster("abc", witnesses=(3,))
    assert cluster.poll() == {"a": 0, "b": 0}
    assert cluster.list_shown_lags()[2] == "no replicas"


def test_a_node_knows_the_age_of_its_data_after_the_polls_have_ended() -> None:
    """The age includes the lag at the last poll, and follows the node's own clock."""
    cluster = PolledCluster()
    assert cluster.points[3].measure_age_ms(1) is None
    for _ in range(3):
        cluster.poll(100)
    assert cluster.points[3].measure_age_ms(1) == 100_000
    cluster.write(followers=(2,))
    for _ in range(7):
        cluster.poll()
    cluster.now_s += 30
    assert cluster.points[3].measure_age_ms(1) == 37_000
    assert cluster.points[2].measure_age_ms(1) == 31_000
