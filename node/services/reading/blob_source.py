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
from mailraft.node.mailstore.errors import Refused
from mailraft.node.mailstore.queries import queries
from mailraft.node.replica.shard import Replica
from mailraft.node.services.base import Call
from mailraft.node.services.writing.content import INLINE_MAX_BYTES, Budget, derived_of
from mailraft.v1 import common_pb2, error_pb2, message_pb2
from mailraft.wire import bodies, errors, tokens


class Named(NamedTuple):
    """The position, hash and parsed metadata of a stored blob that a write references."""

    position: record_pb2.BodyPosition
    sha256: bytes
    derived: bytes


def packed(replica: Replica, row: queries.BodyRow, call: Call) -> bytes:
    """Return a body's compressed bytes from the local disk, or raise BLOB_CORRUPT."""
    try:
        stored = call.node.body(replica.group, row.index, row.ordinal)
    except CorruptionError:
        raise corrupt(replica, row, "it cannot be read from disk") from None
    if stored is None or len(stored) != row.stored_bytes:
        raise corrupt(
            replica,
            row,
            "it is missing or truncated" if stored is None else "it has the wrong length",
        )
    return stored


def bodies_of(row: queries.BodyRow) -> tuple[queries.BodyRow, ...]:
    """Return the stored bodies that make up a blob, in order. A small blob is a single body."""
    return row.parts or (row,)


async def opened(replica: Replica, row: queries.BodyRow, call: Call) -> bytes:
    """Read, decompress and verify one stored body. Raises BLOB_CORRUPT."""
    stored = packed(replica, row, call)
    if row.size_bytes <= INLINE_MAX_BYTES:
        return raw(replica, row, stored)
    return await asyncio.to_thread(raw, replica, row, stored)


async def read(
    replica: Replica, row: queries.BodyRow, offset_bytes: int, end_bytes: int, call: Call
) -> AsyncIterator[bytes]:
    """Yield a byte range of a blob, one stored body at a time, verifying each body first."""
    begin = 0
    for body in bodies_of(row):
        if begin >= end_bytes:
            return
        if begin + body.size_bytes > offset_bytes:
            data = await opened(replica, body, call)
            first, last = max(0, offset_bytes - begin), min(len(data), end_bytes - begin)
            yield data if last - first == len(data) else data[first:last]
        begin += body.size_bytes


def raw(replica: Replica, row: queries.BodyRow, stored: bytes) -> bytes:
    """Decompress a stored body and verify it, or raise BLOB_CORRUPT.

    A complete message is verified by its SHA-256 hash, and a part of a blob by its checksum.
    """
    try:
        unpacked = bodies.unpack(stored, row.size_bytes)
    except bodies.BodyCorruptError as error:
        raise corrupt(replica, row, str(error)) from None
    if row.sha256 and hashlib.sha256(unpacked).digest() != row.sha256:
        raise corrupt(replica, row, "its SHA-256 hash does not match")
    return unpacked


def corrupt(replica: Replica, row: queries.BodyRow, what: str) -> errors.BlobCorruptError:
    blob_id = tokens.blob_id(row.index, row.ordinal)
    return errors.BlobCorruptError(
        f"blob {blob_id} is corrupt on this replica: {what}",
        detail=error_pb2.BlobCorrupt(blob_id=blob_id, replica_ids=[replica.replica]),
    )


async def named(
    replica: Replica,
    account_id: str,
    request_id: bytes,
    position: tuple[int, int],
    given: message_pb2.Derived | None,
    budget: Budget,
    call: Call,
) -> Named:
    """Look up and parse the stored blob that a write references, if the account has access.

    The state machine checks the access again. A retry can arrive after the blob was deleted; the
    blob is then described as in the first attempt, so that the state machine returns its stored
    reply. Raises BLOB_NOT_FOUND, BLOB_CORRUPT, or OVERLOADED if the call's budget is exhausted.
    """
    at = record_pb2.BodyPosition(index=position[0], ordinal=position[1])
    try:
        row = await _readable(replica, account_id, position, call)
    except Refused:
        sha256 = _sha256_of_first_try(replica.view, account_id, request_id, at)
        if sha256 is None:
            raise
        return Named(at, sha256, b"")
    first = bodies_of(row)[0]  # The first body contains the message header.
    budget.take(first.size_bytes)
    head = await opened(replica, first, call)
    return Named(at, row.sha256, derived_of(given, head)[0])


def _sha256_of_first_try(
    view: View, account_id: str, request_id: bytes, position: record_pb2.BodyPosition
) -> bytes | None:
    """Return the blob's hash if an earlier attempt of this request stored it, or else None."""
    known = incarnations.remembered(view, request_id, account_id)
    if known is None:
        return None
    messages = command_pb2.Reply.FromString(known.reply).append.messages
    return next((each.sha256 for each in messages if each.body == position), None)


async def _readable(
    replica: Replica, account_id: str, position: tuple[int, int], call: Call
) -> queries.BodyRow:
    """Return the location of a blob that the account has access to.

    A missing blob is looked up again with a linearizable read, because a new leader may not have
    applied all acknowledged writes yet.
    """
    try:
        return queries.body(replica.view, account_id, *position)
    except Refused as refused:
        if refused.reason == error_pb2.ERROR_REASON_BAD_FIELD:
            raise
    point = await replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=call.deadline_s)
    return queries.body(point.view, account_id, *position)
