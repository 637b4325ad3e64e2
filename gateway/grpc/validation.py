"""Checks the request fields that several servicers have in common."""

from __future__ import annotations

from mailraft.accounts.queue.entries import now_ms
from mailraft.wire import errors, limits
from mailraft.wire.request_ids import check_request_id


def check_current_request_id(request_id: bytes) -> None:
    """Refuse a request id that the store would refuse in one of the steps of a call."""
    check_request_id(request_id)
    age_ms = now_ms() - int.from_bytes(request_id[:6])
    if age_ms > limits.REQUEST_ID_WINDOW_MS:
        raise errors.RequestIdTooOldError
    if -age_ms > limits.REQUEST_ID_FUTURE_MS:
        problem = "its time is in the future; check the clocks of the caller and the gateway"
        raise errors.BadFieldError(fields={"request_id": problem})


def check_size(field: str, text: str, max_bytes: int) -> None:
    """Raise BadFieldError if a text is too long. The error does not quote the text."""
    if len(text.encode()) > max_bytes:
        raise errors.BadFieldError(fields={field: f"must have at most {max_bytes} bytes"})
