"""Tests that a process exports its traces to an OTLP collector over gRPC."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
from opentelemetry.proto.collector.trace.v1 import (
    trace_service_pb2,
    trace_service_pb2_grpc,
)

from mailraft.cluster.errors import SettingsError
from mailraft.cluster.process import settings, traces
from mailraft.wire import tracing


class FakeCollector(trace_service_pb2_grpc.TraceServiceServicer):
    """A fake OTLP collector that records the service name and the name of each span."""

    def __init__(self) -> None:
        self.names: list[tuple[str, str]] = []
        self.received = threading.Event()

    def Export(self, request: Any, context: Any) -> Any:
        for resource in request.resource_spans:
            attributes = {
                each.key: each.value.string_value for each in resource.resource.attributes
            }
            for scope in resource.scope_spans:
                self.names += [(attributes["service.name"], span.name) for span in scope.spans]
        self.received.set()
        return trace_service_pb2.ExportTraceServiceResponse()


@contextmanager
def collect_traces(ratio: float) -> Iterator[FakeCollector]:
    """Enable tracing to a fake collector with a sampling ratio, and flush all spans on exit."""
    collector, server = FakeCollector(), grpc.server(ThreadPoolExecutor(1))
    serve: Any = trace_service_pb2_grpc.add_TraceServiceServicer_to_server
    serve(collector, server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    provider = traces.create_provider(f"127.0.0.1:{port}", ratio, "mailraft-1")
    tracing.enable(provider)
    try:
        yield collector
    finally:
        tracing.disable()
        provider.shutdown()
        server.stop(0).wait()


def test_spans_arrive() -> None:
    """Spans reach the collector with the name of their process, at the latest when it stops."""
    with collect_traces(1.0) as collector, tracing.span("commit"):
        pass
    assert collector.received.wait(5)
    assert collector.names == [("mailraft-1", "commit")]


def test_zero_sampling_ratio_starts_no_trace() -> None:
    """With a sampling ratio of 0, no trace is started, but a caller's sampled trace is recorded."""
    with collect_traces(0.0):
        with tracing.span("server"):
            assert not tracing.recorded_traceparent()
        with tracing.span("server", parent=f"00-{'a' * 32}-{'b' * 16}-01"):
            assert tracing.trace_id() == "a" * 32


def test_collector_must_be_on_loopback(tmp_path: Path) -> None:
    """The collector must have a loopback address, because traces are sent in plaintext."""
    path = tmp_path / "router.toml"
    path.write_text(
        'listen_address = "127.0.0.1:1"\nmap_file = "map.json"\ninsecure = true\n'
        'trace_address = "192.0.2.7:4317"\n'
    )
    with pytest.raises(SettingsError, match=r"trace_address.*: must be a loopback address"):
        settings.load(settings.RouterSettings, path)
