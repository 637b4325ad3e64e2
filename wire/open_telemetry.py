"""The OpenTelemetry backend of mailraft.wire.tracing, imported only when tracing is enabled."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace import SpanKind
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from mailraft.wire.errors import MailraftError
from mailraft.wire.tracing import TRACEPARENT_KEY, Attributes

# A longer traceparent is invalid in every version of the format, and is not parsed.
TRACEPARENT_MAX_CHARS = 128
_PROPAGATOR = TraceContextTextMapPropagator()
# By OpenTelemetry's gRPC conventions, a client span fails with any code other than OK, but a server
# span fails only with the codes below. The other codes are correct responses to bad requests.
_RPC_ATTRIBUTES: Attributes = {"rpc.system.name": "grpc"}
_SERVER_ERROR_CODES = frozenset(
    {"UNKNOWN", "DEADLINE_EXCEEDED", "UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS"}
)


class Tracer:
    """Creates OpenTelemetry spans. The provider and its sampler decide which are recorded."""

    def __init__(self, provider: trace.TracerProvider | None) -> None:
        self._tracer = trace.get_tracer("mailraft", tracer_provider=provider)

    @contextmanager
    def span(
        self, name: str, attributes: Attributes | None, parent: str, *, is_client: bool = False
    ) -> Iterator[None]:
        """Run a block within a new span.

        If `parent` is the traceparent of a remote caller, the span is a server span. Otherwise it
        is a client span if `is_client` is true, and an internal span if not.
        """
        kind = SpanKind.SERVER if parent else SpanKind.CLIENT if is_client else SpanKind.INTERNAL
        with self._tracer.start_as_current_span(
            name,
            _parse_traceparent(parent) if parent else None,
            kind,
            {**_RPC_ATTRIBUTES, **(attributes or {})}
            if kind is not SpanKind.INTERNAL
            else attributes,
            record_exception=False,
            set_status_on_exception=False,
        ) as span:
            try:
                yield
            except BaseException as error:
                _record_failure(span, kind, error)
                raise

    def traceparent(self) -> str:
        current = trace.get_current_span()
        return _format_traceparent(current) if current.get_span_context().is_valid else ""

    def recorded_traceparent(self) -> str:
        current = trace.get_current_span()
        return _format_traceparent(current) if current.is_recording() else ""

    def record_finished_span(
        self,
        parent: str,
        name: str,
        started_ago_s: float,
        ended_ago_s: float,
        attributes: Attributes | None,
    ) -> str:
        now_ns = time.time_ns()
        span = self._tracer.start_span(
            name,
            _parse_traceparent(parent),
            attributes=attributes,
            start_time=now_ns - int(started_ago_s * 1e9),
        )
        span.end(now_ns - int(ended_ago_s * 1e9))
        return _format_traceparent(span)


def _record_failure(span: trace.Span, kind: SpanKind, error: BaseException) -> None:
    """Mark a span as failed. Only the error type is recorded, as the text may name an account."""
    code = "CANCELLED" if isinstance(error, asyncio.CancelledError) else ""
    if isinstance(error, MailraftError):
        code = error.code.name
    if code and kind is not SpanKind.INTERNAL:
        span.set_attribute("rpc.response.status_code", code)
    if code and kind is SpanKind.SERVER and code not in _SERVER_ERROR_CODES:
        return
    span.set_attribute("error.type", code or type(error).__name__)
    span.set_status(trace.StatusCode.ERROR)


def _parse_traceparent(parent: str) -> Context:
    """Convert a traceparent to a context.

    An invalid value gives an empty context and a new trace.
    """
    usable = len(parent) <= TRACEPARENT_MAX_CHARS
    return _PROPAGATOR.extract({TRACEPARENT_KEY: parent} if usable else {}, Context())


def _format_traceparent(span: trace.Span) -> str:
    context = span.get_span_context()
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"
