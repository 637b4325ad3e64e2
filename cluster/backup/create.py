"""Takes a backup, reading each shard at one applied index, preferably from a follower."""

from __future__ import annotations

import asyncio
import datetime as dt
import secrets
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from importlib.metadata import version

import grpc
from google.protobuf.json_format import MessageToDict

from mailraft.cluster.backup.format.chunks import ShardWriter
from mailraft.cluster.backup.format.history import history_of
from mailraft.cluster.backup.format.manifest import Manifest, ShardBackup, backups, taken_over
from mailraft.cluster.backup.format.sealed import DamagedBackupError
from mailraft.cluster.backup.format.store import BackupStore
from mailraft.cluster.backup.nodes import Nodes
from mailraft.cluster.backup.together import together
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.v1 import admin_pb2, cluster_pb2
from mailraft.wire import errors

TRIES, PAUSE_S = 5, 1.0
# The number of shards that are read concurrently, from different nodes.
CONCURRENT = 8

Tell = Callable[[int], None]


async def create(
    nodes: Nodes,
    store: BackupStore,
    *,
    settings: admin_pb2.Settings | None = None,
    full: bool = False,
    bytes_per_s: int = 0,
    tell: Tell = lambda _: None,
    locked: bool = False,
) -> Manifest:
    """Take a new backup of the cluster and return its manifest.

    The manifest is written last, because its existence marks the backup as complete. With `full`,
    the bodies of the previous backup are not reused. `bytes_per_s` limits the read rate per node,
    and `on_progress` is called with the number of bytes read. `locked` means that the caller
    already holds the store's lock.

    Raises StoreBusyError, DamagedBackupError, or MailraftError if a shard cannot be read.
    """
    lock: AbstractContextManager[None] = nullcontext() if locked else store.lock()
    with lock:
        await nodes.renew()
        cluster_id = nodes.map.cluster_id
        earlier = backups(store, cluster_id)
        parent = earlier[-1] if earlier and not full else None
        began_ms = time.time_ns() // 1_000_000
        shard = partial(_shard, nodes, store, parent, bytes_per_s, tell)
        done = await together((partial(shard, group) for group in nodes.groups), CONCURRENT)
        done.sort(key=lambda each: each.shard.group)
        cluster_map = cluster_pb2.ClusterMap()
        cluster_map.CopyFrom(nodes.map)
        versions = {each.shard.group: each.configuration_version for each in done}
        # After a recent forced recovery, a shard's version may be ahead of the map.
        for each in cluster_map.shards:
            each.configuration_version = versions.get(each.id, each.configuration_version)
        manifest = Manifest(
            id=new_id(began_ms),
            cluster_id=cluster_id,
            release=version("mailraft"),
            began_ms=began_ms,
            ended_ms=time.time_ns() // 1_000_000,
            parent=parent.id if parent is not None else "",
            new_bytes=sum(each.new_bytes for each in done),
            cluster_map=MessageToDict(cluster_map),
            settings=MessageToDict(settings) if settings is not None else {},
            shards=tuple(each.shard for each in done),
        )
        store.put(manifest.name, manifest.encode())
        return manifest


def new_id(began_ms: int) -> str:
    """Generate a backup ID that sorts by time and is unique even within one second."""
    began = dt.datetime.fromtimestamp(began_ms / 1000, dt.UTC)
    return f"b-{began:%Y%m%d-%H%M%S}-{secrets.token_hex(2)}"


@dataclass(frozen=True, slots=True)
class _Done:
    shard: ShardBackup
    new_bytes: int  # The bytes that were added to the store.
    configuration_version: int


class _OtherHistoryError(Exception):
    """The shard had a forced recovery since the parent backup, whose bodies cannot be reused."""


async def _shard(
    nodes: Nodes,
    store: BackupStore,
    parent: Manifest | None,
    bytes_per_s: int,
    tell: Tell,
    group: int,
) -> _Done:
    """Back up one shard, retrying with another replica if a read fails."""
    candidates = nodes.replicas(group, leader_first=False)
    before = parent
    for attempt in range(TRIES):
        node = candidates[attempt % len(candidates)]
        read = partial(_read, nodes, node, group, store, bytes_per_s=bytes_per_s, tell=tell)
        try:
            async with nodes.turns[node]:
                try:
                    return await read(before)
                except _OtherHistoryError:
                    before = None
                    return await read(before)
        except (errors.MailraftError, grpc.aio.AioRpcError, DamagedBackupError) as error:
            if attempt == TRIES - 1:
                if isinstance(error, grpc.aio.AioRpcError):
                    raise errors.from_rpc_error(error) from error
                raise
        await asyncio.sleep(PAUSE_S)
    raise AssertionError("unreachable: the last attempt raises")


async def _read(
    nodes: Nodes,
    node: int,
    group: int,
    store: BackupStore,
    parent: Manifest | None,
    *,
    bytes_per_s: int,
    tell: Tell,
) -> _Done:
    """Read one shard from one node into the store.

    Raises _OtherHistoryError if the parent backup cannot be used.
    """
    before = parent.shard(group) if parent is not None else None
    request = pb.ReadShardRequest(
        group=group,
        bodies_above=before.index if before is not None else 0,
        bytes_per_s=bytes_per_s,
    )
    read = nodes.read_shard(node, request)
    try:
        await read.begin()
        version = nodes.version(group, node, read.configuration_version)
        history = history_of(read.applied.index, version)
        if before is not None and taken_over(parent, group, history) is None:
            raise _OtherHistoryError
        writer = ShardWriter(store, group, read.applied, before)
        async for family, rows in read.rows():
            for key, value in rows:
                writer.add(family, key, value)
            tell(sum(len(key) + len(value) for key, value in rows))
        return _Done(writer.finish(), writer.new_bytes, version)
    finally:
        read.cancel()
