"""Exports a process's traces in the background, as OTLP over gRPC. Requires mailraft[tracing]."""

from __future__ import annotations

import grpc
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.sampling import ParentBased, TraceIdRatioBased

from mailraft.cluster.control.topology.addresses import is_loopback
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.process.settings import ProcessSettings

# If more spans than this are queued for the collector, they are dropped so that calls never block.
QUEUE_SPANS_MAX = 4_096
# An unresponsive collector delays shutdown by about this long at most.
EXPORT_TIMEOUT_S = 2


def load_collector_credentials(settings: ProcessSettings) -> grpc.ChannelCredentials | None:
    """Return the TLS credentials for the collector, or None for plaintext. Raises SettingsError."""
    assert settings.trace_address is not None
    path = settings.trace_ca_file
    if path is None:
        is_plaintext = settings.trace_insecure or is_loopback(settings.trace_address)
        return None if is_plaintext else grpc.ssl_channel_credentials()
    try:
        authorities = x509.load_pem_x509_certificates(path.read_bytes())
    except OSError as error:
        raise SettingsError(f"bad setting trace_ca_file: {path}: {error.strerror}") from error
    except ValueError as error:
        raise SettingsError(f"bad setting trace_ca_file: {path} has no PEM certificate") from error
    trusted = b"".join(each.public_bytes(Encoding.PEM) for each in authorities)
    return grpc.ssl_channel_credentials(trusted)


def create_provider(
    address: str, share: float, service: str, credentials: grpc.ChannelCredentials | None = None
) -> TracerProvider:
    """Create a tracer provider that exports spans to the collector at `address`.

    `share` is the sampling rate for traces that start in this process. A trace that a caller
    started follows the caller's sampling decision.
    """
    provider = TracerProvider(
        sampler=ParentBased(TraceIdRatioBased(share)),
        resource=Resource.create({"service.name": service}),
        shutdown_on_exit=False,
    )
    exporter = OTLPSpanExporter(
        endpoint=address,
        insecure=credentials is None,
        credentials=credentials,
        timeout=EXPORT_TIMEOUT_S,
    )
    provider.add_span_processor(BatchSpanProcessor(exporter, max_queue_size=QUEUE_SPANS_MAX))
    return provider
