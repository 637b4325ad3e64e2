"""Asks a replica whether it can read bodies that a backup omits, without reading its state."""

from __future__ import annotations

import enum
from collections.abc import Iterable

import grpc

from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.node.engine import keys
from mailraft.node.engine.snapshot import BODY_FAMILY
from mailraft.node.mailstore.cold.rows import Position
from mailraft.wire import bodies, errors

READ_ERRORS = (errors.MailraftError, grpc.aio.AioRpcError, DamagedBackupError)


class BodyProbeResult(enum.Enum):
    """What a replica has sent of the bodies for which it was asked."""

    SOME = enum.auto()
    NONE = enum.auto()
    UNSUPPORTED = enum.auto()  # A node before release 1.1.0 cannot send single bodies.


async def probe_bodies(
    nodes: BackupNodeClient, node: int, group: int, positions: Iterable[Position]
) -> BodyProbeResult:
    """Read bodies from one replica, and discard them. A node that fails has none."""
    request = pb.ReadShardRequest(
        group=group,
        bodies_above=keys.INDEX_END - 1,
        follows_splits=True,
        omit_unreadable_bodies=True,
        bodies_only=True,
    )
    for index, ordinal in positions:
        request.wanted_bodies.add(index=index, ordinal=ordinal)
    try:
        async with nodes.read_locks[node]:
            return await _read(nodes, node, request)
    except READ_ERRORS:
        return BodyProbeResult.NONE


async def _read(
    nodes: BackupNodeClient, node: int, request: pb.ReadShardRequest
) -> BodyProbeResult:
    result = BodyProbeResult.NONE
    read = nodes.read_shard(node, request)
    try:
        await read.begin()
        # The node stays busy until the stream ends, and a backup may follow at once.
        async for family, rows in read.iter_rows():
            if family != BODY_FAMILY:
                return BodyProbeResult.UNSUPPORTED
            if any(bodies.is_intact(stored) for _, stored in rows):
                result = BodyProbeResult.SOME
    finally:
        read.cancel()
    return result
