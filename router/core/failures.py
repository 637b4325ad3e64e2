"""What a failed try says of its request: was it sent, may it have been done. Pure."""

from __future__ import annotations

import grpc

from mailraft.v1 import error_pb2
from mailraft.wire import errors

# How gRPC names a broken connection under other codes than UNAVAILABLE; the last one is a write to
# a stream that the other end has closed.
_BROKEN_CONNECTION = ("Stream removed", "RST_STREAM", "Internal error from Core")

CLIENT_CLOSED = "this client is closed"


class UnreachableError(errors.UnavailableError):
    """No connection: the request was not sent."""


class LostError(errors.UnavailableError):
    """The connection broke, or no answer came in time: what was done is not known."""


class NoAnswerError(LostError):
    """No answer came in the time of one try."""


def failure(address: str, error: errors.MailraftError) -> errors.MailraftError:
    """What a failed call says: the server's own error, or UnreachableError or LostError."""
    if error.reason:
        return error
    message = f"{address}: {error.message}"
    # "failed to connect" is gRPC's own word for a request that stayed here.
    if error.code is grpc.StatusCode.UNAVAILABLE and "failed to connect" in error.message:
        return UnreachableError(message)
    if error.code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return NoAnswerError(message)
    broken = error.code in {grpc.StatusCode.UNKNOWN, grpc.StatusCode.INTERNAL}
    # CANCELLED comes from a server that stops: what is cancelled here never gets that far.
    if error.code in {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED} or (
        broken and any(words in error.message for words in _BROKEN_CONNECTION)
    ):
        return LostError(message)
    return error


def commit_unknown(error: errors.MailraftError, request_id: bytes) -> errors.CommitUnknownError:
    """COMMIT_UNKNOWN for this reason, with the request id that the call is repeated by."""
    detail = error_pb2.CommitUnknown(request_id=request_id)
    if isinstance(error.detail, error_pb2.CommitUnknown):
        detail.shard = error.detail.shard
    return errors.CommitUnknownError(
        error.message, detail=detail, retry_after_ms=error.retry_after_ms
    )
