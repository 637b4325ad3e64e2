"""Reads, verifies and decompresses stored bodies."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator
from typing import NamedTuple

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine.errors import CorruptionError
from mailraft.node.mailstore.accounts import incarnations
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import queries
from mailraft.node.replica.shard import Replica
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.writing.content import (
    INLINE_MAX_BYTES,
    DecompressionBudget,
    resolve_derived,
)
from mailraft.v1 import common_pb2, error_pb2, message_pb2
from mailraft.wire import bodies, errors, tokens


class ResolvedBlob(NamedTuple):
    """The position, hash and parsed metadata of a stored blob that a write references."""

    position: record_pb2.BodyPosition
    sha256: bytes
    derived: bytes


def read_compressed(replica: Replica, row: queries.BodyRow, call: HandlerCall) -> bytes:
    """Return a body's compressed bytes from the local disk, or raise BLOB_CORRUPT."""
    try:
        stored = call.node.body(replica.group, row.index, row.ordinal)
    except CorruptionError:
        raise blob_corrupt_error(replica, row, "it cannot be read from disk") from None
    if stored is None or len(stored) != row.stored_bytes:
        raise blob_corrupt_error(
            replica,
            row,
            "it is missing or truncated" if stored is None else "it has the wrong length",
        )
    return stored


def list_bodies(row: queries.BodyRow) -> tuple[queries.BodyRow, ...]:
    """Return the stored bodies that make up a blob, in order. A small blob is a single body."""
    return row.parts or (row,)


async def read_body(replica: Replica, row: queries.BodyRow, call: HandlerCall) -> bytes:
    """Read, decompress and verify one stored body. Raises BLOB_CORRUPT."""
    stored = read_compressed(replica, row, call)
    if row.size_bytes <= INLINE_MAX_BYTES:
        return decompress(replica, row, stored)
    return await asyncio.to_thread(decompress, replica, row, stored)


async def read_range(
    replica: Replica, row: queries.BodyRow, offset_bytes: int, end_bytes: int, call: HandlerCall
) -> AsyncIterator[bytes]:
    """Yield a byte range of a blob, one stored body at a time, verifying each body first."""
    begin = 0
    for body in list_bodies(row):
        if begin >= end_bytes:
            return
        if begin + body.size_bytes > offset_bytes:
            data = await read_body(replica, body, call)
            first, last = max(0, offset_bytes - begin), min(len(data), end_bytes - begin)
            yield data if last - first == len(data) else data[first:last]
        begin += body.size_bytes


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


def blob_corrupt_error(
    replica: Replica, row: queries.BodyRow, cause: str
) -> errors.BlobCorruptError:
    blob_id = tokens.format_blob_id(row.index, row.ordinal)
    return errors.BlobCorruptError(
        f"blob {blob_id} is corrupt on this replica: {cause}",
        detail=error_pb2.BlobCorrupt(blob_id=blob_id, replica_ids=[replica.replica]),
    )


async def resolve_blob(
    replica: Replica,
    account_id: str,
    request_id: bytes,
    position: tuple[int, int],
    client_derived: message_pb2.Derived | None,
    budget: DecompressionBudget,
    call: HandlerCall,
) -> ResolvedBlob:
    """Look up and parse the stored blob that a write references, if the account has access.

    The state machine checks the access again. A retry can arrive after the blob was deleted; the
    blob is then described as in the first attempt, so that the state machine returns its stored
    reply. Raises BLOB_NOT_FOUND, BLOB_CORRUPT, or OVERLOADED if the call's budget is exhausted.
    """
    body_position = record_pb2.BodyPosition(index=position[0], ordinal=position[1])
    try:
        row = await _find_accessible_blob(replica, account_id, position, call)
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
    replica: Replica, account_id: str, position: tuple[int, int], call: HandlerCall
) -> queries.BodyRow:
    """Return the location of a blob that the account has access to.

    A missing blob is looked up again with a linearizable read, because a new leader may not have
    applied all acknowledged writes yet.
    """
    try:
        return queries.get_body(replica.view, account_id, *position)
    except MailstoreError as rejection:
        if rejection.reason == error_pb2.ERROR_REASON_BAD_FIELD:
            raise
    point = await replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=call.deadline_s)
    return queries.get_body(point.view, account_id, *position)
