"""Reads, verifies and decompresses stored bodies, whether they are local or cold."""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.internal.v1.cold_summary_pb2 import LocalSummary
from mailraft.node.cold.ranges import find_pack
from mailraft.node.cold.reader import PackUnreadableError
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.engine.errors import CorruptionError
from mailraft.node.mailstore.accounts import incarnations
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.cold import rows as cold_rows
from mailraft.node.mailstore.cold import summaries
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import queries
from mailraft.node.mailstore.rights.delegate import Delegate
from mailraft.node.replica import disk_reads
from mailraft.node.replica.shard import Replica
from mailraft.node.services import stale_routes, validate
from mailraft.node.services.base import BodyRepairHost, ColdStorageHost, HandlerCall
from mailraft.node.services.writing.content import (
    INLINE_MAX_BYTES,
    DecompressionBudget,
    resolve_derived,
)
from mailraft.v1 import common_pb2, error_pb2, message_pb2
from mailraft.wire import bodies, errors, limits, tokens
from mailraft.wire.deadlines import compute_time_budget

log = logging.getLogger(__name__)

CATCH_UP_S = 2.0  # A replica gets this long to catch up before it reports a pack as unreadable.


class ResolvedBlob(NamedTuple):
    """The position, hash and parsed metadata of a stored blob that a write references."""

    position: record_pb2.BodyPosition
    sha256: bytes
    derived: bytes


def read_local(replica: Replica, row: queries.BodyRow, call: HandlerCall) -> bytes | None:
    """Return a body's compressed bytes from the local disk, or None if it has no intact copy.

    `read_compressed` then looks elsewhere. Raises BLOB_CORRUPT or SHUTTING_DOWN.
    """
    # A view keeps the rows of a removed replica readable, but the node no longer finds its bodies.
    replica.check_running()
    try:
        stored = call.node.body(replica.group, row.index, row.ordinal)
    except CorruptionError:
        return None
    if stored is not None and len(stored) != row.stored_bytes:
        raise blob_corrupt_error(replica, row, "it has the wrong length")
    return stored


async def prefetch(replica: Replica, rows: Sequence[queries.BodyRow]) -> None:
    """Load bodies on a reader thread, so that `read_local` does not wait for the disk."""
    await disk_reads.prefetch_bodies(replica.view, [(row.index, row.ordinal) for row in rows])


async def read_compressed(
    replica: Replica, row: queries.BodyRow, call: HandlerCall, *, defer: bool = False
) -> bytes:
    """Return a body's compressed bytes from the local disk, cold storage or another replica.

    Raises BLOB_CORRUPT or COLD_STORAGE_UNAVAILABLE, and BLOB_NOT_FOUND if the blob has been deleted
    since `row` was read. With `defer`, it raises COLD_READ_DEFERRED instead of waiting for the
    bucket.
    """
    failed_pack, cause = b"", ""
    while (stored := read_local(replica, row, call)) is None:
        cold = cold_rows.read_body(replica.view, row.index, row.ordinal)
        if cold is None:
            return await _fetch_from_peer(replica, row, call)
        if cold.pack == failed_pack:
            log.error("shard %d: cannot read a cold body, because %s", replica.group, cause)
            raise blob_corrupt_error(replica, row, cause, "in cold storage")
        if not isinstance(call.node, ColdStorageHost):
            raise errors.ColdStorageUnavailableError("this node cannot read cold storage")
        pack = find_pack(replica.view, cold.pack)
        try:
            return await call.node.cold_reader.read(
                pack, cold.offset_bytes, cold.length_bytes, call.deadline_s, defer=defer
            )
        except PackUnreadableError as error:
            failed_pack, cause = cold.pack, str(error)
        # This replica may not know yet that the body was repacked or recalled.
        deadline_s = min(call.deadline_s, call.node.now_s() + CATCH_UP_S)
        await replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=deadline_s)
        _check_still_stored(replica, row)
    return stored


def _check_still_stored(replica: Replica, row: queries.BodyRow) -> None:
    """Raise an error if a body is absent for a reason other than damage."""
    replica.check_running()
    if replica.view.get(keys.blob(row.index, row.ordinal)) is None:
        raise errors.BlobNotFoundError("the blob was deleted while it was being read")


async def _fetch_from_peer(replica: Replica, row: queries.BodyRow, call: HandlerCall) -> bytes:
    _check_still_stored(replica, row)
    stored = None
    if isinstance(call.node, BodyRepairHost):
        stored = await call.node.fetch_body(replica.group, row.index, row.ordinal)
    if stored is None:
        _check_still_stored(replica, row)
        cause = "it is missing or damaged, and no other replica has supplied it"
        raise blob_corrupt_error(replica, row, cause)
    return stored


def list_bodies(row: queries.BodyRow) -> tuple[queries.BodyRow, ...]:
    """Return the stored bodies that make up a blob, in order. A small blob is a single body."""
    return row.parts or (row,)


async def read_body(
    replica: Replica, row: queries.BodyRow, call: HandlerCall, stored: bytes | None = None
) -> bytes:
    """Read, decompress and verify one stored body, unless `stored` already has its bytes.

    Raises BLOB_CORRUPT or COLD_STORAGE_UNAVAILABLE.
    """
    stored = stored or await read_compressed(replica, row, call)
    if row.size_bytes <= INLINE_MAX_BYTES:
        return decompress(replica, row, stored)
    return await asyncio.to_thread(decompress, replica, row, stored)


async def read_range(
    replica: Replica,
    row: queries.BodyRow,
    offset_bytes: int,
    end_bytes: int,
    call: HandlerCall,
    *,
    defer_count: int = 0,
    is_stream: bool = False,
) -> AsyncIterator[bytes]:
    """Yield a byte range of a blob, one stored body at a time, verifying each body first.

    The first `defer_count` bodies raise COLD_READ_DEFERRED instead of waiting for the bucket. The
    client sets the pace of a stream, so with `is_stream`, each further body has a new deadline.
    """
    begin, end_bytes = 0, min(end_bytes, row.size_bytes)
    for body in list_bodies(row):
        if begin >= end_bytes:
            return
        if begin + body.size_bytes > offset_bytes:
            if row.size_bytes > limits.BODY_IN_PAGE_MAX_BYTES or row.parts:
                await prefetch(replica, [body])
            stored = read_local(replica, body, call)
            if stored is None and begin <= offset_bytes:
                summary = summaries.read_summary(replica.view, row)
                if summary and (data := summaries.find_range(summary, offset_bytes, end_bytes)):
                    yield data
                    return
            stored = stored or await read_compressed(replica, body, call, defer=defer_count > 0)
            data, defer_count = await read_body(replica, body, call, stored), defer_count - 1
            first, last = max(0, offset_bytes - begin), min(len(data), end_bytes - begin)
            yield data if last - first == len(data) else data[first:last]
            if is_stream:
                renewed_s = call.node.now_s() + compute_time_budget(None)
                call = replace(call, deadline_s=max(call.deadline_s, renewed_s))
        begin += body.size_bytes


def read_local_or_summary(
    replica: Replica, row: queries.BodyRow, call: HandlerCall
) -> tuple[bytes | None, LocalSummary | None]:
    """Return the first body of a blob if it is local, or otherwise the blob's local summary.

    If both are None, the caller must read the body, which also reports why it is missing.
    """
    stored = read_local(replica, list_bodies(row)[0], call)
    if stored is not None:
        return stored, None
    return None, summaries.read_summary(replica.view, row)


def decompress(replica: Replica, row: queries.BodyRow, stored: bytes) -> bytes:
    """Decompress a stored body and verify it, or raise BLOB_CORRUPT.

    A complete message is verified by its SHA-256 hash, and a part of a blob by its checksum.
    """
    try:
        decompressed = bodies.decode(stored, row.size_bytes)
    except bodies.BodyCorruptError as error:
        raise blob_corrupt_error(replica, row, str(error)) from None
    if row.sha256 and hashlib.sha256(decompressed).digest() != row.sha256:
        raise blob_corrupt_error(replica, row, "its SHA-256 hash does not match")
    return decompressed


def format_blob_id(row: queries.BodyRow) -> str:
    return tokens.format_blob_id(row.index, row.ordinal, row.creation_index)


def find_blob(
    view: View, account_id: str, blob_id: str, account_record: queries.KnownAccount = None
) -> queries.BodyRow:
    """Return the blob that an ID names in an account, or raise BLOB_NOT_FOUND."""
    index, ordinal = validate.parse_blob_id(blob_id)
    row = queries.get_body(view, account_id, index, ordinal, account_record)
    if format_blob_id(row) != blob_id:  # The ID is from another account or incarnation.
        raise queries.blob_not_found_error()
    return row


def blob_corrupt_error(
    replica: Replica, row: queries.BodyRow, cause: str, location: str = "on this replica"
) -> errors.BlobCorruptError:
    blob_id = format_blob_id(row)
    return errors.BlobCorruptError(
        f"blob {blob_id} is corrupt {location}: {cause}",
        detail=error_pb2.BlobCorrupt(blob_id=blob_id, replica_ids=[replica.replica]),
    )


async def resolve_blob(
    replica: Replica,
    account_id: str,
    request_id: bytes,
    blob_id: str,
    client_derived: message_pb2.Derived | None,
    budget: DecompressionBudget,
    call: HandlerCall,
    *,
    grantee_ids: Sequence[bytes] = (),
) -> ResolvedBlob:
    """Look up and parse the stored blob that a write references, if the account has access.

    The state machine checks the access again. A retry can arrive after the blob was deleted; the
    blob is then described as in the first attempt, so that the state machine returns its stored
    reply. Raises BLOB_NOT_FOUND, BLOB_CORRUPT, or OVERLOADED if the call's budget is exhausted.
    """
    position = validate.parse_blob_id(blob_id)
    body_position = record_pb2.BodyPosition(index=position[0], ordinal=position[1])
    with stale_routes.owning(replica, account_id, call):
        try:
            row = await _find_accessible_blob(replica, account_id, blob_id, call)
            if grantee_ids:  # Reading a hidden blob could fail in a way that reveals it.
                view, prefix = replica.view, account_key_prefix(account_id)
                Delegate.load(view, prefix, grantee_ids).require_blob(view, prefix, *position)
        except MailstoreError:
            sha256 = _find_first_attempt_sha256(replica.view, account_id, request_id, body_position)
            if sha256 is None:
                raise
            return ResolvedBlob(body_position, sha256, b"")
        first = list_bodies(row)[0]  # The first body contains the message header.
        budget.consume(first.size_bytes)
        head = await read_body(replica, first, call)
    return ResolvedBlob(body_position, row.sha256, resolve_derived(client_derived, head)[0])


def _find_first_attempt_sha256(
    view: View, account_id: str, request_id: bytes, position: record_pb2.BodyPosition
) -> bytes | None:
    """Return the blob's hash if an earlier attempt of this request stored it, or else None."""
    request_record = incarnations.find_request_result(view, request_id, account_id)
    if request_record is None:
        return None
    messages = command_pb2.Reply.FromString(request_record.reply).append.messages
    return next((each.sha256 for each in messages if each.body == position), None)


async def _find_accessible_blob(
    replica: Replica, account_id: str, blob_id: str, call: HandlerCall
) -> queries.BodyRow:
    """Return the location of a blob that the account has access to.

    A missing blob is looked up again with a linearizable read, because a new leader may not have
    applied all acknowledged writes yet.
    """
    try:
        return find_blob(replica.view, account_id, blob_id)
    except MailstoreError as rejection:
        if rejection.reason == error_pb2.ERROR_REASON_BAD_FIELD:
            raise
    point = await replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=call.deadline_s)
    return find_blob(point.view, account_id, blob_id)
