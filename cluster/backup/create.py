"""Takes a backup, reading each shard at one applied index, preferably from a follower.

During a split, the backup has each account once, in the shard that owned it when it was read. The
new shard reuses the bodies that were backed up for its parent.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import secrets
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import partial
from importlib.metadata import version

import grpc
from google.protobuf.json_format import MessageToDict

from mailraft.cluster.backup.concurrency import call_store, enter_store
from mailraft.cluster.backup.format.chunks import ShardWriter
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.history import compute_history
from mailraft.cluster.backup.format.manifest import (
    BackupManifest,
    ShardBackup,
    compute_tag,
    find_reusable_shard,
    format_backups_prefix,
    list_intact_backups,
)
from mailraft.cluster.backup.format.store import BackupReservation, BackupStore
from mailraft.cluster.backup.layout import BackupLayout
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.ownership import StoreOwnership
from mailraft.cluster.backup.renames import RenameCheck, ShardDeletions
from mailraft.cluster.backup.shard_map import iter_ancestors
from mailraft.common.concurrency import run_concurrently
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.node.engine.snapshot import STATE_FAMILY
from mailraft.v1 import admin_pb2, cluster_pb2
from mailraft.wire import errors

ATTEMPTS, RETRY_DELAY_S = 5, 1.0
# The number of shards that are read concurrently, from different nodes.
CONCURRENT = 8
# A shard is read at most this often because accounts are being renamed.
PASSES_MAX = 4

ProgressCallback = Callable[[int], None]


async def create(
    nodes: BackupNodeClient,
    store: BackupStore,
    *,
    settings: admin_pb2.Settings | None = None,
    full: bool = False,
    skip_lost: bool = False,
    bytes_per_s: int = 0,
    on_progress: ProgressCallback = lambda _: None,
    locked: bool = False,
    is_log_archived: bool = False,
) -> BackupManifest:
    """Take a new backup of the cluster and return its manifest.

    The manifest is written last, because its existence marks the backup as complete. With `full`,
    the bodies of the previous backup are not reused. `bytes_per_s` limits the read rate per node,
    and `on_progress` is called with the number of bytes read. `locked` means that the caller
    already holds the store's lock. With `skip_lost`, the bodies of lost packs are omitted.
    `is_log_archived` means that a restore can bring all shards to the same point in time.

    Raises StoreBusyError, StoreSharedError, DamagedBackupError, or MailraftError if a shard cannot
    be read or accounts keep being renamed.
    """
    async with AsyncExitStack() as stack:
        if not locked:
            await stack.enter_async_context(enter_store(store, store.lock()))
        await nodes.refresh_map()
        await StoreOwnership(nodes, store).confirm()
        cluster_id = nodes.map.cluster_id
        earlier, damaged = await call_store(store, list_intact_backups, store, cluster_id)
        parent = None if full else await call_store(store, find_parent, store, earlier, damaged)
        began_ms = time.time_ns() // 1_000_000
        backup_id = generate_backup_id(began_ms)
        name = format_backups_prefix(cluster_id) + backup_id
        # A full backup reserves the newest one too, because that keeps the log which follows it.
        reservation = BackupReservation(name, compute_tag(earlier[-1].name if earlier else ""))
        await stack.enter_async_context(enter_store(store, store.reserve(reservation)))
        options = pb.ReadShardRequest(
            bytes_per_s=bytes_per_s, skip_lost_bodies=skip_lost, follows_splits=True
        )
        layout = BackupLayout(nodes)
        shard = partial(_back_up_shard, nodes, layout, store, name, parent, options, on_progress)
        back_up = partial(_back_up_with_children, layout, shard)
        results = await back_up(nodes.groups)
        if len(results) > 1 and not is_log_archived:
            results = await _follow_renames(layout, results, back_up)
        results.sort(key=lambda each: each.shard.group)
        cluster_map = layout.build_map()
        versions = {each.shard.group: each.configuration_version for each in results}
        # After a recent forced recovery, a shard's version may be ahead of the map.
        for each in cluster_map.shards:
            each.configuration_version = versions.get(each.id, each.configuration_version)
        manifest = BackupManifest(
            id=backup_id,
            cluster_id=cluster_id,
            release=version("mailraft"),
            began_ms=began_ms,
            ended_ms=time.time_ns() // 1_000_000,
            parent=parent.id if parent is not None else "",
            new_bytes=sum(each.new_bytes for each in results),
            cluster_map=MessageToDict(cluster_map),
            settings=MessageToDict(settings) if settings is not None else {},
            shards=tuple(each.shard for each in results),
        )
        await call_store(store, store.put, manifest.name, manifest.encode())
        return manifest


def find_parent(
    store: BackupStore, earlier: list[BackupManifest], damaged: Iterable[str] = ()
) -> BackupManifest | None:
    """Return the backup whose chunks a new one reuses, or None if the new one must be full.

    Chunks are not reused across a key rotation, or the old key could never be retired.
    `damaged` names the damaged manifests. If the newest is among them, no older backup takes its
    place, because a concurrent prune that can read the newest may remove the older ones.
    """
    if not earlier or max(damaged, default="") > earlier[-1].name:
        return None
    return earlier[-1] if store.has_current_key(earlier[-1].name) else None


def generate_backup_id(started_ms: int) -> str:
    """Generate a backup ID that sorts by time and is unique even within one second."""
    start = dt.datetime.fromtimestamp(started_ms / 1000, dt.UTC)
    return f"b-{start:%Y%m%d-%H%M%S}-{secrets.token_hex(2)}"


@dataclass(frozen=True, slots=True)
class _ShardResult:
    shard: ShardBackup
    new_bytes: int  # The bytes that were added to the store.
    configuration_version: int
    deletions: ShardDeletions
    last_slot: int


class _DivergedHistoryError(Exception):
    """The shard had a forced recovery since the parent backup, whose bodies cannot be reused."""


async def _back_up_with_children(
    layout: BackupLayout,
    back_up_shard: Callable[[int], Awaitable[_ShardResult]],
    groups: Iterable[int],
) -> list[_ShardResult]:
    """Back up shards, and then the children to which they turn out to have given slots."""
    results, pending = list[_ShardResult](), sorted(groups)
    while pending:
        reads, pending = [partial(back_up_shard, group) for group in pending], []
        for each in await run_concurrently(reads, CONCURRENT):
            results.append(each)
            pending += await layout.narrow(each.shard.group, each.last_slot)
    return results


async def _follow_renames(
    layout: BackupLayout,
    results: list[_ShardResult],
    back_up: Callable[[Iterable[int]], Awaitable[list[_ShardResult]]],
) -> list[_ShardResult]:
    """Read shards again until the backup has every account that was renamed in the meantime."""
    check = RenameCheck(layout.find_shard)
    latest, passes = {each.shard.group: each for each in results}, 1
    while outdated := check.find_outdated({key: each.deletions for key, each in latest.items()}):
        if passes == PASSES_MAX:
            raise errors.UnavailableError(
                "accounts keep being renamed, so the backup could lack some of them; "
                "repeat it later, or use `mailraft backup stream`"
            )
        for each in await back_up(outdated):
            group = each.shard.group
            earlier_bytes = latest[group].new_bytes if group in latest else 0
            latest[group] = replace(each, new_bytes=earlier_bytes + each.new_bytes)
        passes += 1
    return list(latest.values())


async def _back_up_shard(
    nodes: BackupNodeClient,
    layout: BackupLayout,
    store: BackupStore,
    manifest_name: str,
    parent: BackupManifest | None,
    options: pb.ReadShardRequest,
    on_progress: ProgressCallback,
    group: int,
) -> _ShardResult:
    """Back up one shard, retrying with another replica if a read fails."""
    candidates = nodes.list_replica_nodes(group, leader_first=False)
    base = parent
    for attempt in range(ATTEMPTS):
        node = candidates[attempt % len(candidates)]
        read = partial(
            _read_shard,
            nodes,
            node,
            group,
            store,
            manifest_name,
            slots=layout.slots[group],
            options=options,
            on_progress=on_progress,
        )
        try:
            async with nodes.read_locks[node]:
                try:
                    return await read(base)
                except _DivergedHistoryError:
                    base = None
                    return await read(base)
        except (errors.MailraftError, grpc.aio.AioRpcError, DamagedBackupError) as error:
            if attempt == ATTEMPTS - 1:
                if isinstance(error, grpc.aio.AioRpcError):
                    raise errors.from_rpc_error(error) from error
                raise
        await asyncio.sleep(RETRY_DELAY_S)
    raise AssertionError("unreachable code: the last attempt must return or raise")


def _find_base(
    parent: BackupManifest, cluster_map: cluster_pb2.ClusterMap, group: int
) -> ShardBackup | None:
    """Return the part of the previous backup that has a shard's earlier bodies."""
    if (own := parent.shard(group)) is not None:
        return own
    for ancestor, shared_index in iter_ancestors(cluster_map, group):
        if (base := parent.shard(ancestor)) is not None:
            # After a split, both sides use the same log positions for different mail.
            return base if base.index <= shared_index else None
    return None


async def _read_shard(
    nodes: BackupNodeClient,
    node: int,
    group: int,
    store: BackupStore,
    manifest_name: str,
    parent: BackupManifest | None,
    *,
    slots: set[int],
    options: pb.ReadShardRequest,
    on_progress: ProgressCallback,
) -> _ShardResult:
    """Read one shard from one node into the backup store.

    Raises _DivergedHistoryError if the parent backup cannot be used as the base of this incremental
    backup.
    """
    base = _find_base(parent, nodes.map, group) if parent is not None else None
    request = pb.ReadShardRequest(group=group, bodies_above=base.index if base is not None else 0)
    request.MergeFrom(options)
    read = nodes.read_shard(node, request)
    try:
        await read.begin()
        version = nodes.resolve_version(group, node, read.configuration_version)
        history = compute_history(read.applied.index, version)
        if base is not None and find_reusable_shard(parent, base.group, history) is None:
            raise _DivergedHistoryError
        owned = {each for each in slots if each <= read.last_slot}
        writer = ShardWriter(store, group, read.applied, base, manifest_name, owned)
        deletions = ShardDeletions(read.time_ms, owned)
        async for family, rows in read.iter_rows():
            if family == STATE_FAMILY:
                deletions.add_rows(rows)
            await call_store(store, writer.add_rows, family, rows)
            on_progress(sum(len(key) + len(value) for key, value in rows))
        shard = await call_store(store, writer.finish)
        return _ShardResult(shard, writer.new_bytes, version, deletions, read.last_slot)
    finally:
        read.cancel()
