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
from mailraft.cluster.ops.certs import authority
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


def load_credentials(
    directory: Path, lines: str, address: str = "collector.invalid:4317"
) -> grpc.ChannelCredentials | None:
    """Return the collector's credentials for a router with these settings, without connecting."""
    path = directory / "router.toml"
    path.write_text(
        'listen_address = "127.0.0.1:1"\nmap_file = "map.json"\ninsecure = true\n'
        f'trace_address = "{address}"\n{lines}\n'
    )
    return traces.load_collector_credentials(settings.load(settings.RouterSettings, path))


@contextmanager
def collect_traces(ratio: float, certs: Path | None = None) -> Iterator[FakeCollector]:
    """Enable tracing to a fake collector with a sampling ratio, and flush all spans on exit."""
    collector, server = FakeCollector(), grpc.server(ThreadPoolExecutor(1))
    serve: Any = trace_service_pb2_grpc.add_TraceServiceServicer_to_server
    serve(collector, server)
    credentials = None
    if certs is None:
        port = server.add_insecure_port("127.0.0.1:0")
    else:
        pair = ((certs / "router.key").read_bytes(), (certs / "router.pem").read_bytes())
        port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
        credentials = load_credentials(certs, 'trace_ca_file = "ca.pem"')
    server.start()
    provider = traces.create_provider(f"127.0.0.1:{port}", ratio, "mailraft-1", credentials)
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


def test_spans_arrive_over_tls(tmp_path: Path) -> None:
    """Spans reach a collector whose certificate was signed by the CA in trace_ca_file."""
    authority.ensure(tmp_path, authority.list_required_names([]))
    with collect_traces(1.0, tmp_path) as collector, tracing.span("commit"):
        pass
    assert collector.received.wait(5)
    assert collector.names == [("mailraft-1", "commit")]


def test_plaintext_leaves_the_host_only_on_request(tmp_path: Path) -> None:
    """A collector on another host is reached over TLS unless trace_insecure is set."""
    assert load_credentials(tmp_path, "") is not None
    assert load_credentials(tmp_path, "trace_insecure = true") is None
    assert load_credentials(tmp_path, "", "127.0.0.1:4317") is None


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ('trace_ca_file = "missing.pem"', "No such file"),
        ('trace_ca_file = "router.toml"', "has no PEM certificate"),
        ('trace_ca_file = "ca.pem"\ntrace_insecure = true', "must not be set together"),
    ],
)
def test_bad_collector_settings(tmp_path: Path, lines: str, message: str) -> None:
    """An unusable or contradictory CA file is reported with its cause."""
    with pytest.raises(SettingsError, match=message):
        load_credentials(tmp_path, lines)
