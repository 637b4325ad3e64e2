"""Exports the lag of each zone as a metric."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from mailraft.cluster.control.observed import ClusterObservation


class ZoneLagCollector(Collector):
    """Exports the lags of the latest observation, which only the active controller has."""

    def __init__(self, get_observation: Callable[[], ClusterObservation | None]) -> None:
        self._get_observation = get_observation

    def collect(self) -> Iterator[GaugeMetricFamily]:
        family = GaugeMetricFamily(
            "mailraft_zone_lag_seconds",
            "The age above which the zone has stored every write to its shards, or +Inf if that "
            "is unknown. Only the controller exports it.",
            labels=["zone"],
        )
        observed = self._get_observation()
        for each in observed.trends.zone_lags if observed is not None else ():
            # Unlike NaN or a missing series, infinity exceeds the threshold of every alert.
            lag_s = each.lag_ms / 1000 if each.HasField("lag_ms") else math.inf
            family.add_metric([each.zone], lag_s)
        yield family
