"""The UploadBlob RPC, which stores a stream of chunks as parts, each with its own log command.

Several parts are proposed at a time, so that they share the round trip to the followers. No chunk
is read while that window is full, so the memory of an upload depends neither on its size nor on how
fast the client sends.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import deque
from collections.abc import AsyncIterator, Callable

import google_crc32c

from mailraft.common.pacing import Pacer
from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.accounts.incarnations import find_request_result
from mailraft.node.mailstore.messages import upload_limits
from mailraft.node.mailstore.queries import queries
from mailraft.node.replica.proposals import CommitResult
from mailraft.node.replica.shard import Replica
from mailraft.node.services import convert, stale_routes, validate, write_levels
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.reading import blob_source
from mailraft.node.services.rights import grantees
from mailraft.node.services.writing import incarnations, mutations
from mailraft.v1 import blob_pb2 as pb
from mailraft.v1 import error_pb2
from mailraft.wire import bodies, errors, feature_levels, limits, tokens
from mailraft.wire.fairness.account_shares import AccountShares

CONCURRENT_UPLOADS_MAX = 32  # This limit applies to a node, and one account can use half of it.
RETRY_AFTER_MS = 1_000
# An upload that no message has referenced within this time will probably stay until it expires.
UPLOAD_IDLE_MS = 5_000
# A part is committed when it reaches this size. It can exceed it by one chunk, which is still well
# below the 1 MiB limit of a log entry.
PART_BYTES = 512 * 1024
# The uploads of a node divide this many uncommitted parts among them, but each may have one. More
# parts would only wait for Raft's send window.
PARTS_IN_FLIGHT_MAX = 8
PART_DEADLINE_S = 10.0  # The time limit for committing one part.
CHUNK_TIMEOUT_S = 60.0  # The maximum wait for the next chunk.


class UploadHandler:
    def __init__(self) -> None:
        self._running = AccountShares()

    async def UploadBlob(
        self,
        header: pb.UploadHeader,
        requests: AsyncIterator[pb.UploadBlobRequest],
        call: HandlerCall,
    ) -> pb.UploadBlobResponse:
        """Receive a blob as a stream of chunks and store it for the account.

        Raises UPLOAD_OFFSET_MISMATCH, with the correct offset, if an interrupted upload must be
        resumed elsewhere.
        """
        _validate_header(header)
        replica = mutations.require_leader(header.account_id, call)
        # The uploads of an account must not take the slots of its incoming mail.
        holder = (header.account_id, header.for_delivery)
        if not self._running.may_take(holder, CONCURRENT_UPLOADS_MAX):
            raise errors.OverloadedError(
                "the account has used its share of the uploads that this node can run; retry later",
                retry_after_ms=RETRY_AFTER_MS,
            )
        try:
            with self._running.hold(holder):
                return await _UploadStream(replica, header, call, self._get_window).run(requests)
        except errors.StaleRouteError:  # The state machine does not know the epoch.
            raise stale_routes.make_error(
                call.node.cluster, replica.group, stale_routes.MOVED
            ) from None

    def _get_window(self) -> int:
        """Return the number of uncommitted parts that each running upload may have."""
        return max(1, PARTS_IN_FLIGHT_MAX // self._running.total)


class _UploadStream:
    """The state of one UploadBlob stream, which starts or resumes an upload."""

    def __init__(
        self,
        replica: Replica,
        header: pb.UploadHeader,
        call: HandlerCall,
        get_window: Callable[[], int],
    ) -> None:
        self._get_window = get_window
        self._in_flight: deque[asyncio.Task[CommitResult]] = deque()
        self._node, self._replica, self._header = call.node, replica, header
        self._level = write_levels.resolve_write_level(header.write_options, call)
        self._grantee_ids = grantees.list_writer_ids(header.write_options, header.account_id)
        self._hash = hashlib.sha256()
        self._sent_bytes = 0  # The number of bytes proposed so far.
        self._chunks: list[bytes] = []  # Chunks that are not proposed yet.
        self._buffered_bytes = 0

    async def run(self, requests: AsyncIterator[pb.UploadBlobRequest]) -> pb.UploadBlobResponse:
        header = self._header
        self._level.check(self._replica)
        begin = command_pb2.BeginUpload(
            account_id=header.account_id, size_bytes=header.size_bytes, sha256=header.sha256
        )
        if self._node.cluster.feature_level >= feature_levels.IGNORE_QUOTA:
            begin.ignore_quota = header.ignore_quota
        if self._node.cluster.feature_level >= feature_levels.UPLOAD_EVICTION:
            begin.evict_oldest = True
            begin.for_delivery = header.for_delivery
        if stored := self._find_previously_stored():
            # The barrier confirms the leadership, and gives the level an entry to wait for.
            barrier = command_pb2.Command(read_barrier=command_pb2.ReadBarrier())
            call = self._make_call()
            return await self._confirm(
                stored, await mutations.propose(self._replica, barrier, call)
            )
        committed = await self._commit(command_pb2.Command(begin_upload=begin))
        try:
            reply = mutations.unwrap_reply(committed)
        except errors.OverQuotaError:
            stored = self._find_previously_stored()
            if stored is None:
                raise
            return await self._confirm(stored, committed)
        except errors.OverloadedError:
            if not begin.evict_oldest:
                self._check_limit_can_clear()
            raise
        outcome = reply.upload
        if not outcome.HasField("blob"):
            with stale_routes.owning(self._replica, header.account_id, self._make_call()):
                await self._resume(outcome.offset_bytes)
            committed = await self._receive(requests)
            outcome = mutations.unwrap_reply(committed).upload
        state = mutations.unwrap_reply(committed).state
        return pb.UploadBlobResponse(
            state=convert.to_state_token(state),
            served=await self._level.wait_until_met(self._replica, committed, self._make_call()),
            blob_id=tokens.format_blob_id(
                outcome.blob.index, outcome.blob.ordinal, state.creation_index
            ),
            size_bytes=header.size_bytes,
            expires_time_ms=outcome.expires_ms,
        )

    def _check_limit_can_clear(self) -> None:
        """Raise RATE_LIMITED if only the expiry of an upload can free a slot for another.

        Clients and routers retry OVERLOADED until their deadline, and hold slots while they do.
        """
        prefix = account_key_prefix(self._header.account_id)
        uploads = upload_limits.list_uploads(self._replica.view, prefix)
        if not upload_limits.is_at_shared_limit(uploads, is_delegate=bool(self._grantee_ids)):
            return
        if self._node.wall_ms() < max(each.changed_ms for each in uploads) + UPLOAD_IDLE_MS:
            return
        raise errors.RateLimitedError(
            f"the account has {len(uploads)} uploads that no message refers to; each expires after "
            "24 hours, or is evicted after `mailraft upgrade finalize`"
        ) from None

    async def _confirm(
        self, stored: pb.UploadBlobResponse, committed: CommitResult
    ) -> pb.UploadBlobResponse:
        stored.served.CopyFrom(
            await self._level.wait_until_met(self._replica, committed, self._make_call())
        )
        return stored

    def _find_previously_stored(self) -> pb.UploadBlobResponse | None:
        """Return the blob that an earlier attempt of the same delivery or append stored, if any.

        The retry must neither store the bytes again, nor be rejected because that message already
        counts against the quota.
        """
        header, view = self._header, self._replica.view
        request_record = find_request_result(view, header.for_request_id, header.account_id)
        reply = command_pb2.Reply.FromString(
            b"" if request_record is None else request_record.reply
        )
        for message in reply.append.messages:
            if (message.size_bytes, message.sha256) == (header.size_bytes, header.sha256):
                return pb.UploadBlobResponse(
                    state=convert.to_state_token(reply.state),
                    blob_id=tokens.format_blob_id(
                        message.body.index, message.body.ordinal, reply.state.creation_index
                    ),
                    size_bytes=header.size_bytes,
                )
        return None

    async def _resume(self, offset_bytes: int) -> None:
        """Check the client's resume offset, and hash the parts that are already stored.

        The hash of the entire upload is verified after the last chunk.
        """
        header = self._header
        if header.offset_bytes != offset_bytes:
            raise errors.UploadOffsetMismatchError(
                f"wrong upload offset; resume at offset {offset_bytes}",
                detail=error_pb2.UploadOffsetMismatch(offset_bytes=offset_bytes),
            )
        if offset_bytes:
            for part in queries.get_upload_parts(
                self._replica.view, header.account_id, header.request_id
            ):
                if self._sent_bytes < offset_bytes:
                    raw = await blob_source.read_body(self._replica, part, self._make_call())
                    await asyncio.to_thread(self._hash.update, raw)
                    self._sent_bytes += len(raw)

    async def _receive(self, requests: AsyncIterator[pb.UploadBlobRequest]) -> CommitResult:
        """Store the rest of the upload, and return the result of its last part."""
        try:
            await self._read_parts(requests)
            # Another stream with the same request_id may have stored other bytes in place of a
            # part. The hash covers the blob only if none of this stream's parts was rejected.
            await self._wait_for_parts(remaining=0)
            await self._propose_part(last=True)
            return await self._in_flight[0]
        except errors.ContentMismatchError:
            await self._wait_for_parts(remaining=0)  # The client can resume after these parts.
            raise
        finally:
            for task in self._in_flight:
                task.cancel()
            await asyncio.gather(*self._in_flight, return_exceptions=True)

    async def _read_parts(self, requests: AsyncIterator[pb.UploadBlobRequest]) -> None:
        """Read all chunks, and propose every part but the last, which stays in the buffer."""
        size_bytes = self._header.size_bytes
        pacer = Pacer()
        while True:
            await pacer.checkpoint(is_long=True)
            data = await _next_chunk(requests)
            self._chunks.append(data)
            self._buffered_bytes += len(data)
            received_bytes = self._sent_bytes + self._buffered_bytes
            if received_bytes > size_bytes:
                raise errors.ContentMismatchError(
                    f"the upload is longer than its declared size of {size_bytes} bytes"
                )
            if received_bytes == size_bytes:
                return
            if self._buffered_bytes >= PART_BYTES:
                await self._propose_part(last=False)
                await self._wait_for_parts(remaining=self._get_window() - 1)

    async def _wait_for_parts(self, *, remaining: int) -> None:
        """Wait until at most `remaining` parts are uncommitted, and raise the first failure."""
        parts = self._in_flight
        while parts and (len(parts) > remaining or parts[0].done()):
            mutations.unwrap_reply(await parts.popleft())

    async def _propose_part(self, *, last: bool) -> None:
        compressed, part_sha256 = await asyncio.to_thread(self._compress)
        if last and self._hash.digest() != self._header.sha256:
            drop = command_pb2.DropUpload(account_id=self._header.account_id)
            mutations.unwrap_reply(await self._commit(command_pb2.Command(drop_upload=drop)))
            raise errors.ContentMismatchError("the upload does not match its declared sha256")
        part = command_pb2.UploadPart(
            account_id=self._header.account_id, offset_bytes=self._sent_bytes
        )
        part.body.size_bytes, part.body.stored_bytes = self._buffered_bytes, len(compressed)
        part.body.sha256 = part_sha256
        command = command_pb2.Command(upload_part=part)
        call = self._make_call(parts=len(self._in_flight) + 1)
        await self._add_conditions(command, call)
        # Tasks start in the order of their creation, and each queues its command before it waits.
        proposal = mutations.propose(self._replica, command, call, (compressed,))
        self._in_flight.append(asyncio.create_task(proposal))
        self._sent_bytes += self._buffered_bytes
        self._buffered_bytes = 0

    def _compress(self) -> tuple[bytes, bytes]:
        """Return the buffered chunks as one compressed part, and the SHA-256 of that part.

        This method runs in a worker thread.
        """
        raw = b"".join(self._chunks)
        self._chunks.clear()
        self._hash.update(raw)
        dictionary = bodies.max_dictionary_for_level(self._node.cluster.feature_level)
        compressed = bodies.encode(raw, bodies.choose_dictionary(dictionary, len(raw)))
        return compressed, hashlib.sha256(raw).digest()

    async def _commit(self, command: command_pb2.Command) -> CommitResult:
        call = self._make_call()
        await self._add_conditions(command, call)
        return await mutations.propose(self._replica, command, call)

    async def _add_conditions(self, command: command_pb2.Command, call: HandlerCall) -> None:
        header = self._header
        command.request_id = header.request_id
        command.grantee_ids.extend(self._grantee_ids)
        incarnation = header.write_options.incarnation
        await incarnations.require(command, header.account_id, incarnation, self._replica, call)

    def _make_call(self, parts: int = 1) -> HandlerCall:
        return HandlerCall(self._node, self._node.now_s() + parts * PART_DEADLINE_S)


def _validate_header(header: pb.UploadHeader) -> None:
    validate.check_account_id(header.account_id)
    validate.check_request_id(header.request_id)
    write_levels.validate_options(header.write_options)
    if header.write_options.if_in_state:
        raise validate.bad_field_error(
            "write_options.if_in_state",
            "must be empty because an upload does not change the account state",
        )
    if not header.size_bytes:
        raise validate.bad_field_error(
            "size_bytes", "must not be 0; only a router can determine it for this call"
        )
    if len(header.sha256) != hashlib.sha256().digest_size:
        raise validate.bad_field_error("sha256", "must be 32 bytes long")
    if header.offset_bytes > header.size_bytes:
        raise validate.bad_field_error("offset_bytes", "must not exceed size_bytes")
    if header.size_bytes > limits.UPLOAD_MAX_BYTES:
        raise errors.make_too_large_error(header.size_bytes)


async def _next_chunk(requests: AsyncIterator[pb.UploadBlobRequest]) -> bytes:
    try:
        async with asyncio.timeout(CHUNK_TIMEOUT_S):
            request = await anext(requests)
    except StopAsyncIteration:
        raise errors.ContentMismatchError(
            "the stream ended before the upload was complete; the upload can be resumed"
        ) from None
    except TimeoutError:
        raise errors.DeadlineExceededError(
            "timed out waiting for the next chunk of the upload"
        ) from None
    if request.WhichOneof("part") != "chunk":
        raise validate.bad_field_error("chunk", "every message after the header must be a chunk")
    data = request.chunk.data
    if not 1 <= len(data) <= limits.CHUNK_BYTES:
        raise validate.bad_field_error(
            "chunk.data", f"must be 1 to {limits.CHUNK_BYTES} bytes long"
        )
    # Without the checksum of a chunk, the hash of the blob still detects any damage.
    if request.chunk.crc32c not in (0, google_crc32c.value(data)):
        raise errors.ContentMismatchError("a chunk does not match its CRC32C checksum")
    return data
