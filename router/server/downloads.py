"""Continues a DownloadBlob stream at another replica if its node fails."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing

from mailraft.router.aio.dispatch import Dispatcher
from mailraft.router.core.methods import get_method
from mailraft.v1 import blob_pb2
from mailraft.wire import errors

RESUMES_MAX = 3


async def download(
    dispatcher: Dispatcher, request: blob_pb2.DownloadBlobRequest, deadline_s: float | None
) -> AsyncIterator[blob_pb2.DownloadBlobResponse]:
    """Yield one header and each requested byte once. `request` tracks the remaining range."""
    method, has_header = get_method(request), False
    for resumes in range(RESUMES_MAX + 1):
        try:
            async with aclosing(dispatcher.stream(method, request, deadline_s)) as responses:
                async for response in responses:
                    assert isinstance(response, blob_pb2.DownloadBlobResponse)
                    if not response.HasField("header"):
                        size_bytes = min(len(response.chunk.data), request.length_bytes)
                        request.offset_bytes += size_bytes
                        request.length_bytes -= size_bytes
                    elif has_header:
                        continue
                    else:
                        has_header = True
                        _pin_blob(request, response.header)
                    yield response
        except errors.UnavailableError:
            if has_header and not request.length_bytes:
                return
            if not has_header or resumes == RESUMES_MAX:
                raise
        else:
            return


def _pin_blob(request: blob_pb2.DownloadBlobRequest, header: blob_pb2.DownloadHeader) -> None:
    """Make a request name the exact bytes of a header, at a replica that is no further behind."""
    available_bytes = max(0, header.size_bytes - request.offset_bytes)
    request.length_bytes = min(request.length_bytes or available_bytes, available_bytes)
    request.defer_cold_read, options = False, request.read_options
    if not options.HasField("principal"):  # A principal's rights depend on the message.
        request.blob_id = header.blob_id
    if options.consistency or options.min_state:  # A default read is current without the state.
        options.min_state = header.state
