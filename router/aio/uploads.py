"""The forwarding of UploadBlob to the leader: first the header, then each chunk as it arrives."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator

import grpc

from mailraft.router.aio.dispatch import Dispatcher
from mailraft.router.aio.nodes import Nodes
from mailraft.router.aio.pool import Node
from mailraft.router.core.call import Ask, Call
from mailraft.router.core.failures import LostError, commit_unknown
from mailraft.router.core.goals import upload_goal
from mailraft.router.core.methods import METHODS
from mailraft.v1 import blob_pb2
from mailraft.wire import errors

# This limits the search for the leader. The stream itself has only the caller's deadline.
UPLOAD_START_S = 10.0
# The caller must supply, and the node must accept, each chunk within this time.
CHUNK_TIMEOUT_S = 60.0
# Up to this many bytes are buffered, so that they can be sent again to another node.
REPLAY_MAX_BYTES = 512 * 1024

_UPLOAD = METHODS["/mailraft.v1.BlobService/UploadBlob"]


async def upload(
    dispatcher: Dispatcher,
    header: blob_pb2.UploadBlobRequest,
    chunks: AsyncIterator[blob_pb2.UploadBlobRequest],
    deadline_s: float | None = None,
) -> blob_pb2.UploadBlobResponse:
    """Stream a blob to the leader of its account and return the response.

    Another node is tried only while all chunks read so far are still buffered. After
    REPLAY_MAX_BYTES, a failure is raised and the caller must resume the upload.
    """
    nodes, request_id = dispatcher.nodes, header.header.request_id
    shard = nodes.table.topology.shard_of(header.header.account_id)
    goal = upload_goal(shard, repeatable=bool(request_id))
    taken = _Chunks(chunks)

    async def send(ask: Ask) -> blob_pb2.UploadBlobResponse:
        taken.rewind()
        node = nodes.pool.node(ask.place.address, streams=True)
        timeout_s = None if deadline_s is None else ask.timeout_s
        try:
            return await _carry(nodes, node, header, taken, timeout_s)
        except LostError as error:
            if taken.whole:
                raise
            unknown = errors.CommitUnknownError(
                f"the upload was interrupted, and its outcome is unknown: {error.message}"
            )
            raise _BrokenError(unknown) from None
        except errors.MailraftError as error:
            if taken.broken or not taken.whole:
                raise _BrokenError(error) from None
            raise

    end_s = deadline_s or time.monotonic() + UPLOAD_START_S
    try:
        try:
            return await dispatcher.run(Call(nodes.balancer, goal, end_s, stream=True), send)
        except _BrokenError as broken:
            raise broken.error from None
    except errors.CommitUnknownError as error:
        raise commit_unknown(error, request_id) from None


class _BrokenError(Exception):
    """A wrapper that stops the retry loop when an upload cannot be replayed to another node."""

    def __init__(self, error: errors.MailraftError) -> None:
        super().__init__(error)
        self.error = error


class _Chunks:
    """The caller's chunks. The first ones are buffered in case a node responds NOT_LEADER late."""

    def __init__(self, chunks: AsyncIterator[blob_pb2.UploadBlobRequest]) -> None:
        self._chunks = chunks
        self._kept: list[blob_pb2.UploadBlobRequest] = []
        self._kept_bytes = self._at = 0
        self.whole = True  # This is True while all chunks read so far can be sent again.
        self.broken = False  # This is True if the caller's stream failed or timed out.

    def rewind(self) -> None:
        self._at = 0

    async def next(self) -> blob_pb2.UploadBlobRequest | None:
        if self._at < len(self._kept):
            self._at += 1
            return self._kept[self._at - 1]
        try:
            # asyncio.wait_for is avoided because it can lose a cancellation in Python 3.11.
            async with asyncio.timeout(CHUNK_TIMEOUT_S):
                chunk = await anext(self._chunks)
        except StopAsyncIteration:
            return None
        except TimeoutError:
            self.broken = True
            raise errors.DeadlineExceededError(
                "the client did not send the next upload chunk before the timeout"
            ) from None
        except errors.MailraftError:
            self.broken = True
            raise
        self._kept_bytes += len(chunk.chunk.data)
        if self.whole and self._kept_bytes <= REPLAY_MAX_BYTES:
            self._kept.append(chunk)
            self._at += 1
        else:
            self.whole = False
            self._kept.clear()
            self._at = 0
        return chunk


async def _carry(
    nodes: Nodes,
    node: Node,
    header: blob_pb2.UploadBlobRequest,
    taken: _Chunks,
    timeout_s: float | None,
) -> blob_pb2.UploadBlobResponse:
    call = await node.open_stream(_UPLOAD, timeout_s, nodes.metadata())
    try:
        try:
            await call.write(header)
            while not call.done() and (chunk := await taken.next()) is not None:
                async with asyncio.timeout(CHUNK_TIMEOUT_S):
                    await call.write(chunk)
            if not call.done():
                await call.done_writing()
        except (asyncio.InvalidStateError, grpc.aio.AioRpcError):
            pass  # The call has ended, and awaiting it raises the cause.
        except TimeoutError:
            raise LostError(f"{node.address} stopped accepting upload chunks") from None
        response = await call
    except grpc.aio.AioRpcError as error:
        raise node.failure(error) from None
    finally:
        call.cancel()
    assert isinstance(response, blob_pb2.UploadBlobResponse)
    return response
