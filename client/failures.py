"""Errors of the client itself; those of the server are in mailraft.wire.errors."""

from __future__ import annotations

import re
from typing import Any

from mailraft.router.core.failures import commit_unknown
from mailraft.wire import errors

# Fields of requests whose parameter in our methods has another name.
_PARAMETERS = {
    "source_mailbox_id": "source",
    "target": "to",
    "targets": "mailbox",
    "recipients": "to",
    "deliveries": "to",
    "content": "raw",
    "size_bytes": "data",
    "offset_bytes": "offset",
    "internal_time_ms": "internal_time",
}
_AROUND = re.compile(r"(read_options|write_options|account|mailbox)\.")


class IntegrityError(errors.DataLossError):
    """The bytes that came are not the bytes that were stored: they were damaged on the way."""


class LevelNotMetError(errors.MailraftError):
    """The write is committed, but not confirmed by all the replicas that its `ack` asked for.

    Do not send it again under a new request_id. `result` is what the call would have returned.
    """

    def __init__(self, message: str = "", *, result: Any = None) -> None:
        super().__init__(message)
        self.result = result


def of_call(
    error: errors.MailraftError, request_id: bytes, *, begun: bool = False
) -> errors.MailraftError:
    """The error of one step of a call as that of the call, which `request_id` repeats as a whole.

    begun: steps before it are done. Then one that did nothing, and may pass, leaves half a call:
    what became of that is as little known as after COMMIT_UNKNOWN, and is dealt with alike.
    """
    if isinstance(error, errors.BadFieldError):
        field, colon, what = error.message.partition(": ")
        if colon:
            error.message = f"{_parameter(field)}: {what}"
            error.args = (error.message,)
    passing = error.retryable or isinstance(error, errors.UnavailableError | errors.TimedOutError)
    if isinstance(error, errors.CommitUnknownError) or (begun and passing):
        return commit_unknown(error, request_id)
    return error


def _parameter(field: str) -> str:
    """What the caller of a method wrote where the request has this field."""
    inner = _AROUND.sub("", field, count=1)
    return re.sub(r"\w+", lambda name: _PARAMETERS.get(name[0], name[0]), inner)
