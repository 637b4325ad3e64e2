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
    """A stored blob that a mutation refers to."""

    position: record_pb2.BodyPosition
    sha256: bytes
    derived: bytes


def packed(replica: Replica, row: queries.BodyRow, call: Call) -> bytes:
    """As they lie on the disk here, the checksum verified. Raises BLOB_CORRUPT."""
    try:
        stored = call.node.body(replica.group, row.index, row.ordinal)
    except CorruptionError:
        raise corrupt(replica, row, "not to be read") from None
    if stored is None or len(stored) != row.stored_bytes:
        raise corrupt(replica, row, "missing or cut" if stored is None else "of another length")
    return stored


def bodies_of(row: queries.BodyRow) -> tuple[queries.BodyRow, ...]:
    """Where the bytes of a blob lie: in one body, or in several, in order."""
    return row.parts or (row,)


async def opened(replica: Replica, row: queries.BodyRow, call: Call) -> bytes:
    """The bytes of one body, verified. Raises BLOB_CORRUPT."""
    stored = packed(replica, row, call)
    if row.size_bytes <= INLINE_MAX_BYTES:
        return raw(replica, row, stored)
    return await asyncio.to_thread(raw, replica, row, stored)


async def read(
    replica: Replica, row: queries.BodyRow, offset_bytes: int, end_bytes: int, call: Call
) -> AsyncIterator[bytes]:
    """The bytes from an offset to an end, at most a body at a time, each verified first."""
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
    """The bytes of a body that were appended, hash for hash; of a part, by its checksum. Raises
    BLOB_CORRUPT.
    """
    try:
        unpacked = bodies.unpack(stored, row.size_bytes)
    except bodies.BodyCorruptError as error:
        raise corrupt(replica, row, str(error)) from None
    if row.sha256 and hashlib.sha256(unpacked).digest() != row.sha256:
        raise corrupt(replica, row, "of another hash")
    return unpacked


def corrupt(replica: Replica, row: queries.BodyRow, what: str) -> errors.BlobCorruptError:
    blob_id = tokens.blob_id(row.index, row.ordinal)
    return errors.BlobCorruptError(
        f"blob {blob_id} is damaged here: {what}",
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
    """The blob that a mutation refers to, if the account may read it. Apply checks that again.

    A retry may come when the blob is gone: it is named as it was, and apply answers as it did.
    Raises BLOB_NOT_FOUND, BLOB_CORRUPT, OVERLOADED: the budget is spent.
    """
    at = record_pb2.BodyPosition(index=position[0], ordinal=position[1])
    try:
        row = await _readable(replica, account_id, position, call)
    except Refused:
        sha256 = _sha256_of_first_try(replica.view, account_id, request_id, at)
        if sha256 is None:
            raise
        return Named(at, sha256, b"")
    first = bodies_of(row)[0]  # the header is in there
    budget.take(first.size_bytes)
    head = await opened(replica, first, call)
    return Named(at, row.sha256, derived_of(given, head)[0])


def _sha256_of_first_try(
    view: View, account_id: str, request_id: bytes, position: record_pb2.BodyPosition
) -> bytes | None:
    """Of the blob, if this request was done with it before."""
    known = incarnations.remembered(view, request_id, account_id)
    if known is None:
        return None
    messages = command_pb2.Reply.FromString(known.reply).append.messages
    return next((each.sha256 for each in messages if each.body == position), None)


async def _readable(
    replica: Replica, account_id: str, position: tuple[int, int], call: Call
) -> queries.BodyRow:
    """What is not found is looked for once more with a quorum: a new leader may know less than was
    acknowledged until it has applied all of its log.
    """
    try:
        return queries.body(replica.view, account_id, *position)
    except Refused as refused:
        if refused.reason == error_pb2.ERROR_REASON_BAD_FIELD:
            raise
    point = await replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=call.deadline_s)
    return queries.body(point.view, account_id, *position)
