"""Verifies the download of a decoded MIME part, and tracks where it must resume."""

from __future__ import annotations

import copy

import google_crc32c

from mailraft.client.failures import IntegrityError
from mailraft.v1 import display_pb2


class PartDownload:
    """The state of one DownloadPart call. It has the same interface as content.Download."""

    def __init__(self, request: display_pb2.DownloadPartRequest) -> None:
        self._request = request
        self._header: display_pb2.DownloadPartHeader | None = None
        self.received_bytes = 0

    def build_request(self) -> display_pb2.DownloadPartRequest:
        """Return the request for the bytes that have not been received yet."""
        request = copy.deepcopy(self._request)
        request.offset_bytes += self.received_bytes
        return request

    @property
    def is_complete(self) -> bool:
        """Whether all requested bytes have been received."""
        return self._header is not None and self.received_bytes == max(
            0, self._header.part.size_bytes - self._request.offset_bytes
        )

    @property
    def state(self) -> str:
        """The account state at which the part was read, or "" before the header has arrived."""
        return "" if self._header is None else self._header.state

    def feed(self, response: display_pb2.DownloadPartResponse) -> bytes:
        """Verify one response of the stream and return its data, which is empty for the header."""
        if response.HasField("header"):
            first, header = self._header or response.header, response.header
            if (first.blob_id, first.part.size_bytes) != (header.blob_id, header.part.size_bytes):
                raise IntegrityError("the resumed download returned a different part")
            self._header = header
            return b""
        data = response.chunk.data
        if google_crc32c.value(data) != response.chunk.crc32c:
            raise IntegrityError(f"CRC-32C of a chunk of {len(data)} bytes does not match")
        self.received_bytes += len(data)
        return data

    def finish(self) -> None:
        """Raise IntegrityError unless the download had the size that its header announced."""
        if not self.is_complete:
            raise IntegrityError(f"the download has the wrong size: {self.received_bytes} bytes")
