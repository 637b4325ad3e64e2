"""Uploads a blob that the server holds in memory, so that its caller needs no checksum or resume.

The leader must know the size and the hash of a blob before the first chunk.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import NamedTuple

import google_crc32c

from mailraft.router.aio.dispatch import Dispatcher
from mailraft.router.aio.uploads import CHUNK_TIMEOUT_S, upload
from mailraft.v1 import blob_pb2, error_pb2
from mailraft.wire import errors, limits
from mailraft.wire.request_ids import check_request_id
from mailraft.wire.server import call_memory, large_requests
from mailraft.wire.server.incoming import RequestStream

# This is the default and the maximum time for storing the large messages of one call.
STORE_MAX_S = 300.0
# An upload fails if it could not be resumed for this long.
STALLED_MAX_S = 15.0
RETRY_PAUSE_S = 0.1
# The reservation of the stream itself covers a blob of this size.
SMALL_BLOB_BYTES = call_memory.STREAM_BYTES // 2

_WaitForTurn = Callable[[None], Awaitable[None]]


class BufferedBlob(NamedTuple):
    data: bytes | bytearray
    sha256: bytes


async def hash_blob(data: bytes | bytearray) -> BufferedBlob:
    """Return a blob with its hash, or raise MessageTooLargeError."""
    if len(data) > limits.UPLOAD_MAX_BYTES:
        raise errors.make_too_large_error(len(data))
    return BufferedBlob(data, (await asyncio.to_thread(hashlib.sha256, data)).digest())


async def receive_blob(header: blob_pb2.UploadHeader, requests: RequestStream) -> BufferedBlob:
    """Read an upload to its end, and verify whichever size and checksums the caller supplied."""
    check_request_id(header.request_id)
    if header.offset_bytes:
        problem = "must be 0 unless size_bytes and sha256 are set; send the blob from its start"
        raise errors.BadFieldError(fields={"offset_bytes": problem})
    if header.size_bytes > limits.UPLOAD_MAX_BYTES:
        raise errors.make_too_large_error(header.size_bytes)
    data = bytearray()
    is_covered = requests.open_call is None  # The rest of the blob needs no further reservation.
    while len(data) <= limits.UPLOAD_MAX_BYTES and (chunk := await _read_chunk(requests)):
        requests.hold(len(chunk))
        if not is_covered and len(data) + len(chunk) > SMALL_BLOB_BYTES:
            is_covered = await _reserve_memory(requests, len(chunk))
        data += chunk
    if not data:
        raise errors.BadFieldError(fields={"chunk": "at least one must follow the header"})
    blob = await hash_blob(data)
    if header.size_bytes not in (0, len(data)) or header.sha256 not in (b"", blob.sha256):
        raise errors.ContentMismatchError(
            f"the upload of {len(data)} bytes does not match its declared size_bytes or sha256"
        )
    return blob


async def _reserve_memory(requests: RequestStream, chunk_bytes: int) -> bool:
    """Reserve the memory for a chunk, or return True after reserving it for the largest blob.

    Uploads that reserve it only chunk by chunk could fill the budget without any of them
    completing. Raises OverloadedError.
    """
    assert requests.open_call is not None
    if call_memory.ARRIVING_UPLOADS.try_reserve(chunk_bytes):
        requests.open_call.adopt(call_memory.ARRIVING_UPLOADS, chunk_bytes)
        return False
    requests.open_call.release_seat(succeeded=False)
    pool = call_memory.BUFFERED_UPLOADS
    try:
        async with asyncio.timeout(large_requests.WAIT_MAX_S):
            await pool.acquire(limits.UPLOAD_MAX_BYTES)
    except TimeoutError:
        raise pool.reject() from None
    requests.open_call.adopt(pool, limits.UPLOAD_MAX_BYTES)
    return True


async def store_blob(
    dispatcher: Dispatcher,
    template: blob_pb2.UploadHeader,
    blob: BufferedBlob,
    end_s: float,
    wait_for_turn: _WaitForTurn | None = None,
) -> blob_pb2.UploadBlobResponse:
    """Upload a blob with the account and options of `template`, resuming after a failover.

    A call that holds no seat passes `wait_for_turn`, which takes one for each chunk.
    """
    first = blob_pb2.UploadBlobRequest(header=template)
    header = first.header
    header.size_bytes, header.sha256 = len(blob.data), blob.sha256
    header.request_id = _derive_upload_id(template.request_id, blob.sha256)
    stalled_s = None
    while True:
        chunks = _split(blob, header.offset_bytes, wait_for_turn)
        try:
            return await upload(dispatcher, first, chunks, end_s)
        except errors.UploadOffsetMismatchError as error:
            if not isinstance(error.detail, error_pb2.UploadOffsetMismatch):
                raise
            if time.monotonic() >= end_s:
                raise errors.DeadlineExceededError from None
            header.offset_bytes, stalled_s = error.detail.offset_bytes, None
        except (errors.UnavailableError, errors.OverloadedError) as error:
            now_s = time.monotonic()
            stalled_s = stalled_s or now_s
            pause_s = max(RETRY_PAUSE_S, (error.retry_after_ms or 0) / 1000)
            if now_s + pause_s >= min(end_s, stalled_s + STALLED_MAX_S):
                if isinstance(error.detail, error_pb2.CommitUnknown):
                    error.detail.request_id = template.request_id
                raise
            await asyncio.sleep(pause_s)


def _derive_upload_id(request_id: bytes, sha256: bytes) -> bytes:
    """Return the request id of an upload, with which a retry at any server resumes it.

    It depends on the content, because a call can have several messages, and because a cancelled
    stream can look like a complete upload of fewer bytes.
    """
    check_request_id(request_id)
    # The first nine bytes contain the time, the version and the variant.
    return request_id[:9] + hashlib.sha256(request_id + sha256).digest()[:7]


async def _split(
    blob: BufferedBlob, offset: int, wait_for_turn: _WaitForTurn | None
) -> AsyncIterator[blob_pb2.UploadBlobRequest]:
    for start in range(offset, len(blob.data), limits.CHUNK_BYTES):
        if wait_for_turn is not None:
            await wait_for_turn(None)
        data = bytes(blob.data[start : start + limits.CHUNK_BYTES])
        chunk = blob_pb2.BlobChunk(data=data, crc32c=google_crc32c.value(data))
        yield blob_pb2.UploadBlobRequest(chunk=chunk)


async def _read_chunk(requests: AsyncIterator[blob_pb2.UploadBlobRequest]) -> bytes:
    """Return the data of the next chunk that is not empty, or b"" at the end of the stream."""
    try:
        async with asyncio.timeout(CHUNK_TIMEOUT_S):
            async for request in requests:
                if not request.HasField("chunk"):
                    problem = "every message after the header must be a chunk"
                    raise errors.BadFieldError(fields={"chunk": problem})
                data, crc32c = request.chunk.data, request.chunk.crc32c
                if crc32c and crc32c != google_crc32c.value(data):
                    raise errors.ContentMismatchError("a chunk does not match its CRC32C checksum")
                if data:
                    return data
    except TimeoutError:
        raise errors.DeadlineExceededError(
            "timed out waiting for the next chunk; close the stream after the last one"
        ) from None
    return b""
