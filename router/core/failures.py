"""The classification of failed attempts by whether the request was sent and may have had effect."""

from __future__ import annotations

import grpc

from mailraft.v1 import error_pb2
from mailraft.wire import callees, errors

# With these messages, gRPC reports a broken connection under codes other than UNAVAILABLE. The last
# one results from a write to a stream that the peer has closed.
_BROKEN_CONNECTION = ("Stream removed", "RST_STREAM", "Internal error from Core")

CLIENT_CLOSED = "this client is closed"


class ConnectFailedError(errors.UnavailableError):
    """No connection to the server could be established, so the request was not sent."""


class LostError(errors.UnavailableError):
    """The connection broke or the attempt timed out, so the outcome of the request is unknown."""


class AttemptTimeoutError(LostError):
    """The server did not respond within the timeout of one attempt."""


class SilentNodeError(AttemptTimeoutError):
    """An attempt was abandoned before its timeout, because its server responds to no call."""


def convert_rpc_error(address: str, error: grpc.RpcError) -> errors.MailraftError:
    """Convert a gRPC error. A refusal by the wrong process counts as a failure to connect."""
    converted = errors.from_rpc_error(error)
    if callees.is_refusal(error):
        return ConnectFailedError(f"{address}: {converted.message}")
    return converted


def classify_transport_error(address: str, error: errors.MailraftError) -> errors.MailraftError:
    """Classify the error of a gRPC call to `address`.

    A transport failure becomes ConnectFailedError, AttemptTimeoutError or LostError. Any other
    error is returned unchanged.
    """
    if error.reason or isinstance(error, ConnectFailedError):
        return error
    message = f"{address}: {error.message}"
    # gRPC uses the words "failed to connect" only for a request that it did not send.
    if error.code is grpc.StatusCode.UNAVAILABLE and "failed to connect" in error.message:
        return ConnectFailedError(message)
    if error.code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return AttemptTimeoutError(message)
    broken = error.code in {grpc.StatusCode.UNKNOWN, grpc.StatusCode.INTERNAL}
    # CANCELLED comes from a server that is stopping, because a local cancellation never gets here.
    if error.code in {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED} or (
        broken and any(words in error.message for words in _BROKEN_CONNECTION)
    ):
        return LostError(message)
    return error


def make_commit_unknown(
    error: errors.MailraftError, request_id: bytes
) -> errors.CommitUnknownError:
    """Return a CommitUnknownError with the message of `error` and the request_id to retry with."""
    detail = error_pb2.CommitUnknown(request_id=request_id)
    if isinstance(error.detail, error_pb2.CommitUnknown):
        detail.shard = error.detail.shard
    return errors.CommitUnknownError(
        error.message, detail=detail, retry_after_ms=error.retry_after_ms
    )
