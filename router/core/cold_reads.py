"""The rule that keeps reads from cold storage away from the calls for recent mail.

A client does not know whether a body is cold, so it first reads it with `defer_cold_read` set. If
the node would have to wait for the bucket, it responds with COLD_READ_DEFERRED. The read is then
repeated in a call of its own, which has a long timeout and is not hedged. A slow bucket therefore
delays no batch, and makes no node appear slow or unresponsive.
"""

from __future__ import annotations

from types import TracebackType

from mailraft.router.core.attempts import Destination
from mailraft.router.core.methods import Duration
from mailraft.v1.blob_pb2 import DownloadBlobRequest, GetBlobRequest
from mailraft.v1.message_service_pb2 import BatchGetMessagesRequest
from mailraft.wire import errors, limits

_BODY_READS = (GetBlobRequest, DownloadBlobRequest, BatchGetMessagesRequest)


def may_defer(request: object) -> bool:
    """Return whether a request reads a body, and its sender does not handle a deferral itself."""
    if isinstance(request, BatchGetMessagesRequest) and not request.body_page_bytes:
        return False
    return isinstance(request, _BODY_READS) and not request.defer_cold_read


def is_bulk_read(request: object) -> bool:
    """Return whether a request reads so many bodies that it is treated as a cold read at once.

    In a batch, it would delay the short calls of other users even if its bodies are local.
    """
    return (
        isinstance(request, BatchGetMessagesRequest)
        and request.body_page_bytes >= limits.BODY_IN_PAGE_MAX_BYTES
    )


def to_cold_destination(destination: Destination) -> Destination:
    return destination._replace(duration=Duration.LONG)


class DeferredColdRead:
    """A context manager that sets `defer_cold_read`, and suppresses COLD_READ_DEFERRED."""

    __slots__ = ("_request",)

    def __init__(self, request: object) -> None:
        assert isinstance(request, _BODY_READS)
        self._request = request

    def __enter__(self) -> None:
        self._request.defer_cold_read = True

    def __exit__(self, _: object, error: BaseException | None, __: TracebackType | None) -> bool:
        self._request.defer_cold_read = False
        return isinstance(error, errors.ColdReadDeferredError)
