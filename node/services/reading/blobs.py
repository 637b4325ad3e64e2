"""The GetBlob and DownloadBlob RPCs, which return the exact stored bytes of a message."""

from __future__ import annotations

from collections.abc import AsyncIterator

import google_crc32c

from mailraft.node.mailstore.queries import queries
from mailraft.node.services import read_levels, validate
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.reading import blob_source
from mailraft.v1 import blob_pb2 as pb
from mailraft.wire import bodies, limits

PIECE_MAX_BYTES = 1024 * 1024


async def GetBlob(request: pb.GetBlobRequest, call: HandlerCall) -> pb.GetBlobResponse:
    snapshot, row = await _find_blob(request, call)
    begin = request.offset_bytes
    # Assigning fields is faster than passing them to the constructor.
    response = pb.GetBlobResponse()
    response.served.CopyFrom(snapshot.served)
    response.state, response.blob_id = snapshot.state, blob_source.format_blob_id(row)
    response.size_bytes, response.offset_bytes, response.sha256 = row.size_bytes, begin, row.sha256
    length = min(request.length_bytes or PIECE_MAX_BYTES, PIECE_MAX_BYTES)
    if min(request.length_bytes or row.size_bytes, row.size_bytes - begin) > length:
        response.truncated = True
    defer = request.defer_cold_read
    is_whole = not begin and length >= row.size_bytes and not row.parts
    # For one small body, the switch to a thread usually costs more than the read.
    if is_whole and row.size_bytes > limits.BODY_IN_PAGE_MAX_BYTES:
        await blob_source.prefetch(snapshot.replica, [row])
    if request.accept_zstd and is_whole:
        stored = await blob_source.read_compressed(snapshot.replica, row, call, defer=defer)
        try:
            # This verifies the checksum of the compressed data, but not the hash of the message.
            zstd_payload = bodies.extract_zstd_frame(stored, request.accept_dictionary)
        except bodies.BodyCorruptError as error:
            raise blob_source.blob_corrupt_error(snapshot.replica, row, str(error)) from None
        if zstd_payload is not None:
            zstd = response.content.zstd
            zstd.data, zstd.dictionary = zstd_payload
            zstd.size_bytes, zstd.sha256 = row.size_bytes, row.sha256
            return response
    # This is the common case, which avoids the cost of an asynchronous generator.
    if is_whole and (local := blob_source.read_local(snapshot.replica, row, call)):
        response.content.raw = await blob_source.read_body(snapshot.replica, row, call, local)
        return response
    pieces = blob_source.read_range(
        snapshot.replica,
        row,
        begin,
        begin + length,
        call,
        defer_count=(len(row.parts) or 1) if defer else 0,
    )
    response.content.raw = b"".join([piece async for piece in pieces])
    return response


async def DownloadBlob(
    request: pb.DownloadBlobRequest, call: HandlerCall
) -> AsyncIterator[pb.DownloadBlobResponse]:
    """Stream a blob, or a byte range of it, as a header followed by chunks.

    Each stored body is verified completely before any of its bytes are sent.
    """
    snapshot, row = await _find_blob(request, call)
    first, end = request.offset_bytes, row.size_bytes
    if request.length_bytes:
        end = min(end, first + request.length_bytes)
    pieces = blob_source.read_range(
        snapshot.replica,
        row,
        first,
        end,
        call,
        defer_count=int(request.defer_cold_read),
        is_stream=True,
    )
    piece = await anext(pieces, b"")
    yield pb.DownloadBlobResponse(
        header=pb.DownloadHeader(
            state=snapshot.state,
            served=snapshot.served,
            blob_id=blob_source.format_blob_id(row),
            size_bytes=row.size_bytes,
            sha256=row.sha256,
            offset_bytes=request.offset_bytes,
        )
    )
    while piece:
        for begin in range(0, len(piece), limits.CHUNK_BYTES):
            await call.step.checkpoint(is_long=end - first > limits.CHUNK_BYTES)
            data = piece[begin : begin + limits.CHUNK_BYTES]
            chunk = pb.BlobChunk(data=data, crc32c=google_crc32c.value(data))
            yield pb.DownloadBlobResponse(chunk=chunk)
        piece = await anext(pieces, b"")


async def _find_blob(
    request: pb.GetBlobRequest | pb.DownloadBlobRequest, call: HandlerCall
) -> tuple[read_levels.AccountReadView, queries.BodyRow]:
    account_id = request.account_id
    validate.check_account_id(account_id)
    snapshot = await read_levels.read_account(account_id, request.read_options, call)
    match request.WhichOneof("source"):
        case "blob_id":
            return snapshot, blob_source.find_blob(
                snapshot.view, account_id, request.blob_id, snapshot.account
            )
        case "message_id":
            number = validate.parse_message_id(request.message_id)
            return snapshot, queries.get_message_body(
                snapshot.view, account_id, number, snapshot.account
            )
        case _:
            raise validate.bad_field_error("blob_id", "either blob_id or message_id must be set")
