"""Collects the statistics of each call for metrics and logs: level, duration, result and waits.

The interceptor creates a ServedCall for each call. Code that makes the call wait reports that with
`record_wait("flush", 0.2)`. When the call ends, the interceptor passes the ServedCall to the
metrics and the slow log.
"""

from __future__ import annotations

import asyncio
import functools
import hmac
import logging
import secrets
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

import grpc

from mailraft.v1 import common_pb2
from mailraft.wire import errors, limits

log = logging.getLogger(__name__)

_CODES = {code.value[0]: code.name for code in grpc.StatusCode}
REQUEST_ID_BYTES = 16


@dataclass(slots=True)
class ServedCall:
    """The statistics of one call that a server handles.

    `waits` maps each wait reason to seconds. For work that ran concurrently, it holds the longest
    wait.
    """

    method: str  # An example is MessageService/GetMessage.
    request: Any = None  # This is None for a stream.
    level: str = "none"
    streaming: bool = False
    code: str = "OK"
    duration_s: float = 0.0
    waits: dict[str, float] = field(default_factory=dict)
    # This counts the items that have their own result, by kind, level and status code.
    items: dict[tuple[str, str, str], int] = field(default_factory=dict)
    shard: int | None = None
    trace_id: str = ""
    request_bytes: int = 0
    _longest_s: float = 0.0

    @property
    def request_id(self) -> str:
        """The call's request_id in hexadecimal, or that of its first delivery.

        The value is written to logs, so it is truncated to the length of a valid ID.
        """
        request = self.request
        for delivery in getattr(request, "deliveries", ())[:1]:
            request = delivery
        request_id: bytes = getattr(request, "request_id", b"")
        return request_id[:REQUEST_ID_BYTES].hex()

    @property
    def account_id(self) -> str:
        """The account ID of the request, or "" if it has none or the ID is too long.

        The ID may be an email address, so it must be pseudonymized before it is logged.
        """
        account_id: str = getattr(self.request, "account_id", "")
        return account_id if len(account_id) <= limits.ACCOUNT_ID_MAX_BYTES else ""

    def record_wait(self, reason: str, wait_s: float) -> None:
        self.waits[reason] = max(wait_s, self.waits.get(reason, 0.0))

    def record_commit(self, shard: int, waits: dict[str, float]) -> None:
        """Record the stage timings of a committed log entry, if it is the call's slowest entry so
        far.
        """
        total_s = sum(waits.values())
        if total_s >= self._longest_s:
            self._longest_s, self.shard = total_s, shard
            self.waits.update(waits)


def pseudonymize(account_id: str, key: bytes) -> str:
    """Return a keyed hash that identifies an account in logs without revealing its ID."""
    return hmac.digest(key, account_id.encode(), "sha256").hex()[:16]


_current: ContextVar[ServedCall | None] = ContextVar("mailraft_served_call", default=None)


def set_current_call(call: ServedCall) -> None:
    """Make a call the current call of the running task."""
    _current.set(call)  # gRPC runs each call in its own task, so no reset is needed.


def get_current_call() -> ServedCall | None:
    """Return the call that the running task is serving, or None."""
    return _current.get()


def record_wait(reason: str, wait_s: float) -> None:
    """Record that the current call, if there is one, waited `wait_s` seconds for `reason`."""
    call = _current.get()
    if call is not None:
        call.record_wait(reason, wait_s)


@contextmanager
def measure_wait(reason: str, now: Callable[[], float]) -> Iterator[None]:
    """Measure a block with the given clock, and record it as a wait of the current call."""
    started_s = now()
    try:
        yield
    finally:
        record_wait(reason, now() - started_s)


def record_item_result(kind: str, level: str, code: int, count: int = 1) -> None:
    """Count the results of items within the current call. `code` is a numeric gRPC status code."""
    call = _current.get()
    if call is not None:
        key = kind, level, _CODES.get(code, "UNKNOWN")
        call.items[key] = call.items.get(key, 0) + count


def to_error(error: BaseException, method: str) -> errors.MailraftError:
    """Return an API error unchanged, and convert any other exception to an InternalError.

    An unexpected exception is logged with an incident ID, which the caller also receives. The log
    has the traceback but not the exception's text, which may quote the content of a message.
    """
    if isinstance(error, errors.MailraftError):
        return error
    # Generated servicers raise this for a missing handler.
    if isinstance(error, NotImplementedError):
        return errors.UnimplementedError(f"this server does not implement {method}")
    incident = secrets.token_hex(8)
    stack = "".join(traceback.format_tb(error.__traceback__))
    # The traceback of a task group ends before the code that has failed.
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
        stack += "".join(traceback.format_tb(error.__traceback__))
    log.error("incident %s: %s failed with %s\n%s", incident, method, type(error).__name__, stack)
    return errors.InternalError(
        f"internal server error; see incident {incident} in the server's log",
        metadata={"incident": incident},
    )


def get_level_label(request: Any) -> str:
    """Return the consistency or acknowledgement level of a request as a lower-case metric label.

    The label is "default" if the request leaves the level to the cluster, and "none" if the request
    has no options.
    """
    options = getattr(request, "read_options", None)
    if options is not None:
        return _format_level(common_pb2.Consistency, "CONSISTENCY_", options.consistency)
    options = getattr(request, "write_options", None)
    if options is not None:
        return _format_level(common_pb2.AckLevel, "ACK_LEVEL_", options.ack)
    return "none"


@functools.lru_cache(maxsize=64)  # This function runs for every item of every batch.
def _format_level(kind: Any, prefix: str, number: int) -> str:
    if not number:
        return "default"
    try:
        name: str = kind.Name(number)
    except ValueError:  # The enum has no value with this number.
        return "unknown"
    return name.removeprefix(prefix).lower()


def get_status_name(error: BaseException, context: Any) -> str:
    """Return the name of the status code of a call that was aborted or cancelled."""
    if isinstance(error, asyncio.CancelledError | GeneratorExit):
        return "CANCELLED"
    code = context.code()
    name = code.name if isinstance(code, grpc.StatusCode) else _CODES.get(code or 0, "UNKNOWN")
    return "UNKNOWN" if name == "OK" else name
