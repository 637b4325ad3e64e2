"""Exports a process's traces in the background, as OTLP over gRPC. Requires mailraft[tracing]."""

from __future__ import annotations

from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.sampling import ParentBased, TraceIdRatioBased

# If more spans than this are queued for the collector, they are dropped so that calls never block.
QUEUE_SPANS_MAX = 4_096
# An unresponsive collector delays shutdown by about this long at most.
EXPORT_TIMEOUT_S = 2


def create_provider(address: str, share: float, service: str) -> TracerProvider:
    """Create a tracer provider that exports spans to the collector at `address`.

    `share` is the sampling rate for traces that start in this process. A trace that a caller
    started follows the caller's sampling decision.
    """
    provider = TracerProvider(
        sampler=ParentBased(TraceIdRatioBased(share)),
        resource=Resource.create({"service.name": service}),
        shutdown_on_exit=False,
    )
    exporter = OTLPSpanExporter(endpoint=address, insecure=True, timeout=EXPORT_TIMEOUT_S)
    provider.add_span_processor(BatchSpanProcessor(exporter, max_queue_size=QUEUE_SPANS_MAX))
    return provider
