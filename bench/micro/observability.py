"""Microbenchmarks of the tracing and metrics overhead of one delivery.

Tracing is measured when disabled, unsampled and sampled, for a client, a router, a leader and two
followers together. The metrics overhead is that of one server, excluding gRPC.
"""

from __future__ import annotations

import time

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import (
    SimpleSpanProcessor,
    SpanExporter,
    SpanExportResult,
)
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ALWAYS_ON, Sampler
from prometheus_client import CollectorRegistry

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.timing import EntryTimes, FlushTimer, report_stages
from mailraft.node.consensus.messages import ProposalAppended
from mailraft.node.runtime.entry_traces import EntryTraces
from mailraft.v1 import delivery_pb2
from mailraft.wire import tracing
from mailraft.wire.server.call_stats import ServedCall, get_level_label
from mailraft.wire.server.interceptor import Interceptor
from mailraft.wire.server.rate_limits import CallerLimiter, CallerLimits
from mailraft.wire.server.rpc_metrics import RpcMetrics
from mailraft.wire.server.slow_log import SlowLog

DELIVERIES = 64
GROUP, TOKEN, INDEX = 1, 1, 1
NO_FRAME = raft_pb2.ExchangeRequest()


class NullExporter(SpanExporter):
    """A span exporter that discards all spans."""

    def export(self, spans: object) -> SpanExportResult:
        return SpanExportResult.SUCCESS

    def shutdown(self) -> None:
        """Do nothing, because the exporter holds no resources."""


def trace_delivery(
    delivery: delivery_pb2.Delivery,
    flushes: FlushTimer,
    leader: EntryTraces,
    others: list[EntryTraces],
) -> None:
    """Make all tracing and timing calls of one delivery, without its actual work."""
    for _ in ("client", "router"):
        with (
            tracing.span("deliver", parent=delivery.traceparent),
            tracing.span("try", {"shard": 1, "node": "n1"}),
        ):
            delivery.traceparent = tracing.traceparent() or delivery.traceparent
    with tracing.span("commit", {"shard": 1, "node": "n1"}, parent=delivery.traceparent):
        now_s, trace, times = time.monotonic(), tracing.recorded_traceparent(), EntryTimes()
        frame = NO_FRAME
        if trace:
            leader.on_proposed(GROUP, TOKEN, (trace,))
            frame = raft_pb2.ExchangeRequest()
            entry = frame.envelopes.add(group=GROUP).append_entries.entries.add()
            entry.index = INDEX
        if leader:
            leader.attach([ProposalAppended(TOKEN, GROUP, INDEX, 1)], [(2, frame)])
        flushes.record_write(1, times, now_s)
        flushes.record_flush(1, now_s)
        times.committed_s = times.applied_s = now_s
        for follower in others:
            if frame.traces:
                follower.on_received(frame, now_s)
            if follower:
                follower.on_written(1, now_s)
                follower.on_flushed(1, now_s)
                follower.on_applied(GROUP, INDEX, now_s, now_s)
        if leader:
            leader.on_applied(GROUP, INDEX, now_s, now_s)
        report_stages(GROUP, now_s, times, now_s=now_s)


class TracingLayer:
    """Measures the tracing overhead of deliveries. Tracing is disabled if `sampler` is None."""

    def __init__(self, sampler: Sampler | None) -> None:
        self._provider: TracerProvider | None = None
        if sampler is not None:
            self._provider = TracerProvider(sampler=sampler)
            self._provider.add_span_processor(SimpleSpanProcessor(NullExporter()))
        self._flushes, self._leader = FlushTimer(), EntryTraces(1)
        self._others = [EntryTraces(2), EntryTraces(3)]

    async def run(self) -> int:
        if self._provider is not None:
            tracing.enable(self._provider)
        try:
            for _ in range(DELIVERIES):
                trace_delivery(delivery_pb2.Delivery(), self._flushes, self._leader, self._others)
        finally:
            tracing.disable()
        return DELIVERIES


class MetricsLayer:
    """Measures how the server interceptor records empty calls in metrics and the slow log."""

    def __init__(self) -> None:
        calls, slow = RpcMetrics(CollectorRegistry()), SlowLog(1_000, "handler")
        callers = CallerLimiter(CallerLimits())
        self._server = Interceptor(lambda _: None, callers, (calls.on_call_end, slow.on_call_end))
        self._request = delivery_pb2.DeliverMessagesRequest()

    async def run(self) -> int:
        for _ in range(DELIVERIES):
            call = ServedCall("S/M", self._request, get_level_label(self._request))
            self._server.begin(call)
            self._server.end(call)
        return DELIVERIES


def layers() -> dict[str, TracingLayer | MetricsLayer]:
    """Return the observability layers by name. Their costs are included in other layers."""
    return {
        "traces off": TracingLayer(None),
        "traces, not sampled": TracingLayer(ALWAYS_OFF),
        "traces, sampled": TracingLayer(ALWAYS_ON),
        "metrics, slow log": MetricsLayer(),
    }
