"""The controller passes over all shards only after a change, and overlooks no change."""

from __future__ import annotations

import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

import observed_cluster
from call_counts import count_calls
from mailraft.cluster.control.controller import BALANCE_TICKS, Controller
from mailraft.cluster.control.observed import ClusterObservation
from mailraft.cluster.control.plan_filter import PLAN_INTERVAL_MAX_S, PlanFilter
from mailraft.internal.v1 import control_pb2
from mailraft.wire.credentials import Insecure


def observe_again(earlier: ClusterObservation) -> ClusterObservation:
    """Return a copy of an observation that shares its map, as the controller's next one does."""
    reports = {
        node: control_pb2.ReportResponse.FromString(report.SerializeToString())
        for node, report in earlier.reports.items()
    }
    return ClusterObservation(
        earlier.map, earlier.settings, (), reports, dict(earlier.report_age_s)
    )


def make_idle_observation() -> ClusterObservation:
    """Return an observation of a healthy cluster whose leaders are balanced."""
    observed = observed_cluster.make_linked_observation()
    for number, report in observed.reports.items():
        report.replicas_version = number
        node = observed.node(number)
        node.version = report.version
        report.address = node.address
        for replica in report.replicas:
            replica.leading = replica.group % 3 == number - 1
            del replica.progress[:]
    return observed


async def count_idle_tick() -> int:
    """Return the function calls of one tick of a controller that has become idle."""
    observed = make_idle_observation()
    meta: Any = SimpleNamespace(term=1, read=AsyncMock())
    maps: Any = SimpleNamespace(cluster_id="idle")
    controller = Controller(maps, meta, Insecure(), now_s=time.monotonic)
    controller._poll_nodes = AsyncMock(return_value=True)
    controller._build_observation = lambda _: observe_again(observed)
    for _ in range(2 * BALANCE_TICKS):
        await controller._tick()
    assert controller._is_idle

    def tick() -> None:
        with pytest.raises(StopIteration):
            controller._tick().send(None)

    return count_calls(tick)


async def test_an_idle_tick_does_not_grow_with_the_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither the plan nor the trends visit a shard while all reports stay the same."""
    monkeypatch.setattr(observed_cluster, "SHARDS", 6)
    few = await count_idle_tick()
    monkeypatch.setattr(observed_cluster, "SHARDS", 600)
    assert await count_idle_tick() <= 1.1 * few


CHANGES: dict[str, Callable[[Any], object]] = {
    "replicas": lambda each: setattr(each.reports[2], "replicas_version", 9),
    "older node": lambda each: setattr(each.reports[2], "replicas_version", 0),
    "slow disk": lambda each: setattr(each.reports[2], "flush_ms", 900),
    "free space": lambda each: setattr(each.reports[2], "disk_free_bytes", 1),
    "address": lambda each: setattr(each.reports[2], "address", "other:7400"),
    "link": lambda each: setattr(each.reports[2].voting.links[0], "up", False),
    "silent node": lambda each: each.report_age_s.update({2: 12.0}),
    "trend": lambda each: setattr(each.trends, "crowded_nodes", frozenset({2})),
    "rebalance": lambda each: setattr(each.trends, "is_rebalance_due", True),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_causes_a_plan(name: str) -> None:
    """A plan is skipped only while its inputs are the same, and never for long."""
    observed = make_idle_observation()
    plans = PlanFilter()
    plans.record_empty_plan(observed, 0.0)
    assert not plans.needs_plan(observe_again(observed), 1.0)
    assert plans.needs_plan(observe_again(observed), PLAN_INTERVAL_MAX_S)
    changed = observe_again(observed)
    CHANGES[name](changed)
    assert plans.needs_plan(changed, 1.0)
