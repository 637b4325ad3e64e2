"""Prometheus metrics about the calls that a router or a client sends to the nodes.

The values are read at scrape time. This module needs prometheus-client, which is not part of the
base install.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from mailraft.router.aio.batching import LaneCounts
from mailraft.router.aio.dispatch import Dispatcher


class DispatchCollector(Collector):
    """A Prometheus collector for the batching, retry and hedging counters of one dispatcher.

    `dispatcher` returns the dispatcher, or None while the client is not connected. `prefix` starts
    every metric name and is either mailraft_router or mailraft_client.
    """

    def __init__(
        self, dispatcher: Callable[[], Dispatcher | None], prefix: str = "mailraft_router"
    ) -> None:
        self._dispatcher, self._prefix = dispatcher, prefix

    def collect(self) -> Iterable[Metric]:
        dispatcher = self._dispatcher()
        lanes = LaneCounts() if dispatcher is None else dispatcher.lanes.counts
        epoch = 0 if dispatcher is None else dispatcher.table.epoch
        yield self._counter("batch_calls", "Number of batched calls sent to nodes.", lanes.calls)
        yield self._counter(
            "batch_items",
            "Number of deliveries and small calls sent in batches. Divide by batch_calls "
            "for the mean batch size.",
            lanes.items,
        )
        yield self._counter(
            "batch_refused",
            "Number of items rejected because a batch queue was full.",
            lanes.refused,
        )
        yield self._gauge(
            "batch_items_max", "Number of items in the largest batch so far.", lanes.largest
        )
        if dispatcher is not None:
            yield from self._extra_calls(dispatcher)
        yield self._gauge("map_epoch", "Epoch of the cluster map in use.", epoch)

    def _extra_calls(self, dispatcher: Dispatcher) -> Iterable[Metric]:
        balancer = dispatcher.nodes.balancer
        retried, hedging = balancer.retries, balancer.hedging
        retries = CounterMetricFamily(
            f"{self._prefix}_retries",
            "Number of retries, by the reason why the previous attempt failed.",
            labels=("reason",),
        )
        for reason, count in retried.reasons.items():
            retries.add_metric((reason,), count)
        yield retries
        yield self._counter(
            "retries_refused",
            "Number of calls that were not retried because the retry budget was exhausted.",
            retried.budget.refused,
        )
        yield self._counter(
            "hedges",
            "Number of slow reads that were also sent to a second replica.",
            hedging.budget.spent,
        )
        yield self._counter(
            "hedges_won",
            "Number of hedged reads in which the second replica responded first.",
            hedging.won,
        )
        yield self._counter(
            "hedges_refused",
            "Number of slow reads that were not hedged because the hedging budget was exhausted.",
            hedging.budget.refused,
        )
        yield self._counter(
            "stale_routes",
            "Number of calls that a node rejected because it has a newer cluster map.",
            balancer.stale_routes,
        )

    def _counter(self, name: str, documentation: str, value: float) -> Metric:
        return CounterMetricFamily(f"{self._prefix}_{name}", documentation, value)

    def _gauge(self, name: str, documentation: str, value: float) -> Metric:
        return GaugeMetricFamily(f"{self._prefix}_{name}", documentation, value)
