"""OpenTelemetry tracing.

It is off by default, and costs almost nothing until it is enabled.

A trace is propagated as a W3C Trace Context `traceparent`, both in the metadata of a call and
within each delivery, because clients and routers combine the deliveries of many callers into one
call. The base installation does not include OpenTelemetry. Only `enable` needs it, from
mailraft[tracing] or from the application's own dependencies.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from opentelemetry.trace import TracerProvider

    from mailraft.wire.open_telemetry import Tracer

TRACEPARENT_KEY = "traceparent"

Attributes = dict[str, str | int | float | bool]

_OFF: AbstractContextManager[None] = nullcontext()
_tracer: Tracer | None = None


def enable(provider: TracerProvider | None = None) -> None:
    """Enable tracing in this process, with the given provider or OpenTelemetry's global provider.

    Raises ImportError if OpenTelemetry is not installed.
    """
    global _tracer  # noqa: PLW0603  # The tracer is process-wide.
    from mailraft.wire.open_telemetry import Tracer  # noqa: PLC0415  # It is optional.

    _tracer = Tracer(provider)


def disable() -> None:
    """Disable tracing in this process, so that no more spans are created."""
    global _tracer  # noqa: PLW0603
    _tracer = None


def is_enabled() -> bool:
    return _tracer is not None


def span(
    name: str, attributes: Attributes | None = None, *, parent: str = ""
) -> AbstractContextManager[None]:
    """Return a context manager that runs a block within a span.

    The span is a child of `parent`, a traceparent from a request, or otherwise of the current span.
    """
    if _tracer is None:
        return _OFF
    return _tracer.span(name, attributes, parent)


def client_span(name: str, attributes: Attributes | None = None) -> AbstractContextManager[None]:
    """Return a context manager for a client span around a call to another process."""
    if _tracer is None:
        return _OFF
    return _tracer.span(name, attributes, "", is_client=True)


def child_span(parent: str, name: str) -> AbstractContextManager[None]:
    """Return a context manager for a server span under a traceparent. An empty one disables it."""
    if _tracer is None or not parent:
        return _OFF
    return _tracer.span(name, None, parent)


def server_span(method: str, context: Any) -> AbstractContextManager[None]:
    """Return a context manager for a server span, if the call's metadata has a traceparent."""
    if _tracer is None:
        return _OFF
    for key, value in context.invocation_metadata() or ():
        if key == TRACEPARENT_KEY:
            return _tracer.span(method, None, str(value))
    return _OFF


def traceparent() -> str:
    """Return the traceparent of the current span to send with a call, or "" if there is no span.

    It includes the sampling flag, so the server records the trace if this process does.
    """
    return "" if _tracer is None else _tracer.traceparent()


def recorded_traceparent() -> str:
    """Return the traceparent of the current span, or "" if that span is not being recorded."""
    return "" if _tracer is None else _tracer.recorded_traceparent()


def trace_id() -> str:
    """Return the trace ID of the current span, or "" if that span is not being recorded."""
    return recorded_traceparent()[3:35]


def build_metadata() -> tuple[tuple[str, str], ...]:
    """Return the gRPC metadata that propagates the current trace to a server."""
    parent = traceparent()
    return ((TRACEPARENT_KEY, parent),) if parent else ()


def record_finished_span(
    parent: str,
    name: str,
    started_s: float,
    ended_s: float,
    *,
    now_s: float,
    attributes: Attributes | None = None,
) -> str:
    """Record a span that has already ended, and return its traceparent.

    The start and end times are readings of a clock whose current value is `now_s`.
    """
    if _tracer is None or not parent:
        return ""
    return _tracer.record_finished_span(
        parent, name, now_s - started_s, now_s - ended_s, attributes
    )
