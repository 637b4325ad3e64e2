"""Configures structlog for a process, and gives the logs of libraries the same format."""

from __future__ import annotations

import logging
import secrets
import sys
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, TextIO

import structlog

from mailraft.cluster.process.log_level import LogLevel
from mailraft.cluster.process.settings import Component, LogFormat
from mailraft.gateway.maillog import lines
from mailraft.wire.server import call_stats

# The level of a component also applies to these packages, which have no setting of their own.
_FURTHER_PACKAGES = {"gateway": ("accounts",), "cluster": ("migrate",), "wire": ("objects",)}
# Tracebacks omit local variables, which structlog includes by default, because they may contain
# mail.
_TRACEBACKS = structlog.processors.ExceptionRenderer(
    structlog.tracebacks.ExceptionDictTransformer(show_locals=False)
)


def configure(
    level: LogLevel,
    log_format: LogFormat,
    *,
    levels: Mapping[Component, LogLevel] | None = None,
    stream: TextIO | None = None,
    account_key: bytes | None = None,
    context: Mapping[str, str | int] = MappingProxyType({}),
) -> None:
    """Configure logging.

    Call this once at the start of a process.

    Args:
        level: The minimum severity to log.
        log_format: "auto" selects readable lines on a terminal and JSON lines elsewhere.
        levels: Log levels for components that differ from `level`.
        stream: The output stream; standard error by default.
        account_key: The key with which account names are hashed; random by default.
        context: Fields that are added to every line, such as the node number.
    """
    stream = sys.stderr if stream is None else stream
    on_terminal = log_format == "console" or (log_format == "auto" and stream.isatty())
    before: list[structlog.typing.Processor] = [
        structlog.contextvars.merge_contextvars,
        _CallIdProcessor(account_key or secrets.token_bytes(32)),
        structlog.stdlib.ExtraAdder(),
        structlog.stdlib.add_log_level,
        structlog.stdlib.add_logger_name,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
        structlog.processors.StackInfoRenderer(),
    ]
    after: list[structlog.typing.Processor] = (
        [
            structlog.dev.ConsoleRenderer(
                colors=stream.isatty(), exception_formatter=structlog.dev.plain_traceback
            ),
            _mark_continuation_lines,
        ]
        if on_terminal
        else [_TRACEBACKS, structlog.processors.JSONRenderer()]
    )
    structlog.configure(
        processors=[
            structlog.stdlib.filter_by_level,
            *before,
            structlog.stdlib.ProcessorFormatter.wrap_for_formatter,
        ],
        logger_factory=structlog.stdlib.LoggerFactory(),
        wrapper_class=structlog.stdlib.BoundLogger,
        cache_logger_on_first_use=True,
    )
    handler = logging.StreamHandler(stream)
    handler.setFormatter(
        _Formatter(
            lines.render_console if on_terminal else lines.render_json,
            context,
            foreign_pre_chain=before,
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *after],
        )
    )
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    for component, component_level in (levels or {}).items():
        for package in (component, *_FURTHER_PACKAGES.get(component, ())):
            logging.getLogger(f"mailraft.{package}").setLevel(component_level.upper())
    structlog.contextvars.bind_contextvars(**context)


def _mark_continuation_lines(_logger: object, _method: str, text: Any) -> Any:
    """Prevent text from a client from beginning a line, which fail2ban would believe."""
    # The journal also ends a line at a NUL character.
    return text.replace("\0", "\\0").replace("\r", "\\r").replace("\n", "\n  | ")


class _Formatter(structlog.stdlib.ProcessorFormatter):
    """Formats the lines of a gateway's mail log directly, and all others with structlog."""

    def __init__(
        self,
        render_mail_log: Callable[[logging.LogRecord, Mapping[str, object]], str],
        context: Mapping[str, str | int],
        **options: Any,
    ) -> None:
        super().__init__(**options)
        self._render_mail_log, self._context = render_mail_log, dict(context)

    def format(self, record: logging.LogRecord) -> str:
        if (fields := record.__dict__.get(lines.FIELDS_ATTRIBUTE)) is None:
            return super().format(record)
        return self._render_mail_log(record, fields | self._context)


class _CallIdProcessor:
    """A structlog processor that adds the identifiers of the current RPC to each log line."""

    def __init__(self, account_key: bytes) -> None:
        self._account_key = account_key

    def __call__(
        self, _logger: object, _method: str, event: structlog.typing.EventDict
    ) -> structlog.typing.EventDict:
        call = call_stats.get_current_call()
        if call is None:
            return event
        account = call.account_id and call_stats.pseudonymize(call.account_id, self._account_key)
        ids = {"request_id": call.request_id, "trace_id": call.trace_id, "account": account}
        event.setdefault("method", call.method)
        for name, value in ids.items():
            if value:
                event.setdefault(name, value)
        return event
