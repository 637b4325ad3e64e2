"""The errors that the client itself raises. The server's errors are in mailraft.wire.errors."""

from __future__ import annotations

import re
from typing import Any

from mailraft.router.core.failures import make_commit_unknown
from mailraft.router.core.methods import ApiMethod, Route
from mailraft.v1 import common_pb2
from mailraft.wire import errors, feature_levels

# This maps request fields to the method parameters that have a different name.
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
_FIELD_PREFIX = re.compile(r"(read_options|write_options|account|mailbox)\.")


class IntegrityError(errors.DataLossError):
    """The received bytes differ from the stored bytes, so they were corrupted in transit."""


class LevelNotMetError(errors.MailraftError):
    """The write is committed, but fewer replicas confirmed it than its `ack` level requested.

    Do not send the write again with a new request_id. `result` holds the value that the call would
    have returned.
    """

    def __init__(self, message: str = "", *, result: Any = None) -> None:
        super().__init__(message)
        self.result = result


def is_level_met(served: common_pb2.Served) -> bool:
    """Return whether the response to a write confirms its acknowledgement level."""
    # A leader that is deposed while it waits reports UNKNOWN, which guarantees only QUORUM.
    return served.level_met not in (common_pb2.LEVEL_MET_NO, common_pb2.LEVEL_MET_UNKNOWN)


def explain_unknown_method(
    method: ApiMethod, error: errors.UnimplementedError
) -> errors.MailraftError:
    """Replace gRPC's "Method not found" from a server that cannot forward calls to a gateway."""
    if method.route is not Route.GATEWAY or error.received is not None:
        return error
    release = feature_levels.get_first_release(feature_levels.GATEWAY_CALLS)
    return errors.FeatureNotEnabledError(
        f"the server does not know {method.name}: upgrade every node and router to {release} or "
        "newer, then run `mailraft upgrade finalize`"
    )


def to_call_error(
    error: errors.MailraftError, request_id: bytes, *, partly_applied: bool = False
) -> errors.MailraftError:
    """Convert the error of one step of a call to the error of the whole call.

    Field names are replaced with parameter names. `partly_applied` is True if earlier steps have
    been applied. A temporary error then becomes CommitUnknownError with `request_id`, because the
    caller must repeat the call with that id to complete it.
    """
    if isinstance(error, errors.BadFieldError):
        field, colon, problem = error.message.partition(": ")
        if colon:
            error.message = f"{_to_parameter_name(field)}: {problem}"
            error.args = (error.message,)
    temporary = error.retryable or isinstance(error, errors.UnavailableError | errors.TimedOutError)
    if isinstance(error, errors.CommitUnknownError) or (partly_applied and temporary):
        return make_commit_unknown(error, request_id)
    return error


def _to_parameter_name(field: str) -> str:
    """Return the name of the client method's parameter that corresponds to a request field."""
    inner = _FIELD_PREFIX.sub("", field, count=1)
    return re.sub(r"\w+", lambda name: _PARAMETERS.get(name[0], name[0]), inner)
