"""Prometheus metrics about the calls that a router or a client sends to the nodes.

The values are read at scrape time. This module needs prometheus-client, which is not part of the
base install.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from mailraft.router.aio.batching import BatchCounts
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
        counts = BatchCounts() if dispatcher is None else dispatcher.queues.counts
        epoch = 0 if dispatcher is None else dispatcher.table.epoch
        yield self._make_counter(
            "batch_calls", "Number of batched calls sent to nodes.", counts.calls
        )
        yield self._make_counter(
            "batch_items",
            "Number of deliveries and small calls sent in batches. Divide by batch_calls "
            "for the mean batch size.",
            counts.items,
        )
        yield self._make_counter(
            "batch_refused",
            "Number of items rejected because a batch queue was full.",
            counts.rejected,
        )
        yield self._make_gauge(
            "batch_items_max", "Number of items in the largest batch so far.", counts.largest
        )
        if dispatcher is not None:
            yield from self._collect_retries_and_hedges(dispatcher)
        yield self._make_gauge("map_epoch", "Epoch of the cluster map in use.", epoch)

    def _collect_retries_and_hedges(self, dispatcher: Dispatcher) -> Iterable[Metric]:
        balancer = dispatcher.nodes.balancer
        retry_state, hedging = balancer.retries, balancer.hedging
        retries = CounterMetricFamily(
            f"{self._prefix}_retries",
            "Number of retries, by the reason why the previous attempt failed.",
            labels=("reason",),
        )
        for reason, count in retry_state.reasons.items():
            retries.add_metric((reason,), count)
        yield retries
        yield self._make_counter(
            "retries_refused",
            "Number of calls that were not retried because the retry budget was exhausted.",
            retry_state.budget.denied,
        )
        yield self._make_counter(
            "hedges",
            "Number of slow reads that were also sent to a second replica.",
            hedging.budget.spent,
        )
        yield self._make_counter(
            "hedges_won",
            "Number of hedged reads in which the second replica responded first.",
            hedging.won,
        )
        yield self._make_counter(
            "hedges_refused",
            "Number of slow reads that were not hedged because the hedging budget was exhausted.",
            hedging.budget.denied,
        )
        yield self._make_counter(
            "stale_routes",
            "Number of calls that a node rejected because it has a newer cluster map.",
            balancer.stale_routes,
        )

    def _make_counter(self, name: str, documentation: str, value: float) -> Metric:
        return CounterMetricFamily(f"{self._prefix}_{name}", documentation, value)

    def _make_gauge(self, name: str, documentation: str, value: float) -> Metric:
        return GaugeMetricFamily(f"{self._prefix}_{name}", documentation, value)
