"""The forwarding of UploadBlob to the leader: first the header, then each chunk as it arrives."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator

import grpc

from mailraft.router.aio.dispatch import Dispatcher
from mailraft.router.aio.nodes import AsyncClusterView
from mailraft.router.aio.pool import NodeConnection
from mailraft.router.core.call import AttemptPlan, RoutedCall
from mailraft.router.core.destinations import make_upload_destination
from mailraft.router.core.failures import LostError, make_commit_unknown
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
    account_id = header.header.account_id
    shard = nodes.table.topology.find_shard(account_id)
    destination = make_upload_destination(shard, idempotent=bool(request_id))
    end_s = deadline_s or time.monotonic() + UPLOAD_START_S
    call = RoutedCall(
        nodes.balancer, destination, end_s, stream=True, get_account=lambda: account_id
    )
    buffer = _ReplayBuffer(chunks)

    async def send(plan: AttemptPlan) -> blob_pb2.UploadBlobResponse:
        buffer.rewind()
        node = nodes.pool.get_connection(plan.endpoint.address, streams=True)
        timeout_s = None if deadline_s is None else plan.timeout_s
        try:
            return await _send_stream(nodes, node, header, buffer, timeout_s)
        except errors.MailraftError as error:
            if buffer.source_failed:
                raise _NotReplayableError(error) from None
            if buffer.is_replayable:
                raise
            # The retry loop will not see this error. Without the leader that it names, the caller
            # would resume the upload at the same node again and again.
            nodes.balancer.record_failure(call.destination.shard, plan.endpoint.address, error)
            if isinstance(error, errors.StaleRouteError | errors.NotLeaderError):
                nodes.observe_epoch(nodes.table.epoch + 1)  # The account may have another shard.
            if isinstance(error, LostError):
                unknown = errors.CommitUnknownError(
                    f"the upload was interrupted, and its outcome is unknown: {error.message}"
                )
                raise _NotReplayableError(unknown) from None
            raise _NotReplayableError(error) from None

    try:
        try:
            return await dispatcher.run(call, send)
        except _NotReplayableError as not_replayable:
            raise not_replayable.error from None
    except errors.CommitUnknownError as error:
        raise make_commit_unknown(error, request_id) from None


class _NotReplayableError(Exception):
    """A wrapper that stops the retry loop when an upload cannot be replayed to another node."""

    def __init__(self, error: errors.MailraftError) -> None:
        super().__init__(error)
        self.error = error


class _ReplayBuffer:
    """The caller's chunks. The first ones are buffered in case a node responds NOT_LEADER late."""

    def __init__(self, chunks: AsyncIterator[blob_pb2.UploadBlobRequest]) -> None:
        self._chunks = chunks
        self._buffered: list[blob_pb2.UploadBlobRequest] = []
        self._buffered_bytes = self._position = 0
        self.is_replayable = True  # This is True while all chunks read so far can be sent again.
        self.source_failed = False  # This is True if the caller's stream failed or timed out.

    def rewind(self) -> None:
        self._position = 0

    async def read_chunk(self) -> blob_pb2.UploadBlobRequest | None:
        if self._position < len(self._buffered):
            self._position += 1
            return self._buffered[self._position - 1]
        try:
            async with asyncio.timeout(CHUNK_TIMEOUT_S):
                chunk = await anext(self._chunks)
        except StopAsyncIteration:
            return None
        except TimeoutError:
            self.source_failed = True
            raise errors.DeadlineExceededError(
                "the client did not send the next upload chunk before the timeout"
            ) from None
        except errors.MailraftError:
            self.source_failed = True
            raise
        self._buffered_bytes += len(chunk.chunk.data)
        if self.is_replayable and self._buffered_bytes <= REPLAY_MAX_BYTES:
            self._buffered.append(chunk)
            self._position += 1
        else:
            self.is_replayable = False
            self._buffered.clear()
            self._position = 0
        return chunk


async def _send_stream(
    nodes: AsyncClusterView,
    node: NodeConnection,
    header: blob_pb2.UploadBlobRequest,
    buffer: _ReplayBuffer,
    timeout_s: float | None,
) -> blob_pb2.UploadBlobResponse:
    call = await node.open_stream(_UPLOAD, timeout_s, nodes.make_metadata())
    try:
        try:
            await call.write(header)
            while not call.done() and (chunk := await buffer.read_chunk()) is not None:
                async with asyncio.timeout(CHUNK_TIMEOUT_S):
                    await call.write(chunk)
            if not call.done():
                await call.done_writing()
        except asyncio.InvalidStateError, grpc.aio.AioRpcError:
            pass  # The call has ended, and awaiting it raises the cause.
        except TimeoutError:
            raise LostError(f"{node.address} stopped accepting upload chunks") from None
        response = await call
    except grpc.aio.AioRpcError as error:
        raise node.classify_failure(error) from None
    finally:
        call.cancel()
    assert isinstance(response, blob_pb2.UploadBlobResponse)
    return response
