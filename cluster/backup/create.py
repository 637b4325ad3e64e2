"""Takes a backup, reading each shard at one applied index, preferably from a follower.

During a split, the backup has each account once, in the shard that owned it when it was read. The
new shard reuses the bodies that were backed up for its parent.

Every chunk that a backup reuses is read from the store first. The rows of a missing or damaged one
are read from the cluster again, and so are the bodies that the previous backup omits.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import logging
import secrets
from collections.abc import Awaitable, Callable, Container, Iterable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from importlib.metadata import version

import grpc
from google.protobuf.json_format import MessageToDict

from mailraft.cluster.backup.body_probe import READ_ERRORS, BodyProbeResult, probe_bodies
from mailraft.cluster.backup.concurrency import call_in_thread, call_store, enter_store
from mailraft.cluster.backup.format.archive import (
    LogArchive,
    encode_head,
    format_head_copy_name,
    read_head_file,
)
from mailraft.cluster.backup.format.catalog import record_backups
from mailraft.cluster.backup.format.chunks import ShardWriter, find_damage
from mailraft.cluster.backup.format.envelope import BackupFileKind, DamagedBackupError
from mailraft.cluster.backup.format.forced_marks import delete_forced_marks, write_forced_marks
from mailraft.cluster.backup.format.history import compute_history
from mailraft.cluster.backup.format.manifest import (
    BackupChunk,
    BackupManifest,
    ShardBackup,
    compute_tag,
    find_reusable_shard,
    format_backups_prefix,
    format_head_name,
    list_intact_backups,
)
from mailraft.cluster.backup.format.store import BackupReservation, BackupStore, NotStoredError
from mailraft.cluster.backup.layout import BackupLayout
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.ownership import StoreOwnership, StoreSharedError
from mailraft.cluster.backup.renames import RenameCheck, ShardDeletions
from mailraft.cluster.backup.shard_map import iter_ancestors
from mailraft.common.concurrency import run_concurrently
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.node.engine.snapshot import STATE_FAMILY
from mailraft.v1 import admin_pb2, cluster_pb2
from mailraft.wire import errors

log = logging.getLogger(__name__)

ATTEMPTS, RETRY_DELAY_S = 5, 1.0
WANTED_BODIES_MAX = 20_000  # A node accepts this many positions in one request.
# The number of shards that are read concurrently, from different nodes.
CONCURRENT = 8
CONCURRENT_CHECKS = 4
# A shard is read at most this often because accounts are being renamed.
PASSES_MAX = 4
_ID_FORMAT = "b-%Y%m%d-%H%M%S"

ProgressCallback = Callable[[int], None]


async def create(
    nodes: BackupNodeClient,
    store: BackupStore,
    *,
    settings: admin_pb2.Settings | None = None,
    full: bool = False,
    allow_incomplete: bool = False,
    bytes_per_s: int = 0,
    on_progress: ProgressCallback = lambda _: None,
    locked: bool = False,
    is_log_archived: bool = False,
    restore_lost: Callable[[], Awaitable[None]] | None = None,
) -> BackupManifest:
    """Take a new backup of the cluster and return its manifest.

    The manifest is written last, because its existence marks the backup as finished. With `full`,
    the bodies of the previous backup are not reused. `bytes_per_s` limits the read rate per node,
    and `on_progress` is called with the number of bytes read. `locked` means that the caller
    already holds the store's lock. `is_log_archived` means that a restore can bring all shards to
    the same point in time.

    With `allow_incomplete`, the bodies that no replica can read are omitted, and the caller must
    report the manifest's `describe_omission`. `restore_lost` is called before they are given up.
    Without it, only those bodies may be absent that the previous backup omits too.

    Raises StoreBusyError, StoreSharedError, DamagedBackupError, or MailraftError if a shard cannot
    be read or accounts keep being renamed.
    """
    async with AsyncExitStack() as stack:
        if not locked:
            await stack.enter_async_context(enter_store(store, store.lock()))
        await nodes.refresh_map()
        ownership = StoreOwnership(nodes, store)
        await ownership.confirm()
        cluster_id = nodes.map.cluster_id
        earlier, damaged = await call_store(store, list_intact_backups, store, cluster_id)
        parent = None if full else await call_store(store, find_parent, store, earlier, damaged)
        if earlier and (forced := _find_forced_shards(nodes.map, earlier[-1])):
            await call_store(store, write_forced_marks, store, cluster_id, forced)
        began_ms = ownership.clock.now_ms()
        last_name = max([*damaged, *(each.name for each in earlier)], default="")
        backup_id = generate_backup_id(began_ms, last_name.rpartition("/")[2])
        name = format_backups_prefix(cluster_id) + backup_id
        # A full backup reserves the newest one too, because that keeps the log which follows it.
        reservation = BackupReservation(name, compute_tag(earlier[-1].name if earlier else ""))
        await stack.enter_async_context(enter_store(store, store.reserve(reservation)))
        options = pb.ReadShardRequest(
            bytes_per_s=bytes_per_s,
            skip_lost_bodies=allow_incomplete,
            omit_unreadable_bodies=allow_incomplete,
            follows_splits=True,
        )
        draft = BackupManifest(
            id=backup_id,
            cluster_id=cluster_id,
            release=version("mailraft"),
            began_ms=began_ms,
            ended_ms=0,
            parent=parent.id if parent is not None else "",
            new_bytes=0,
            settings=MessageToDict(settings) if settings is not None else {},
        )
        run = _BackupRun(nodes, store, BackupLayout(nodes), draft, parent, options, on_progress)
        run.restore_lost = restore_lost
        if parent is not None:
            run.damaged = await _find_damaged_bodies(store, parent)
        await _back_up_with_children(run, run.layout.slots)
        manifest = await _follow_renames(run, is_log_archived=is_log_archived)
        manifest = replace(manifest, ended_ms=max(began_ms, ownership.clock.now_ms()))
        if earlier:
            _check_is_newer(manifest, earlier[-1])
        await call_store(store, store.put, manifest.name, manifest.encode())
        await call_store(store, record_backups, store, cluster_id, [*earlier, manifest])
        await call_store(store, delete_forced_marks, store, manifest)
        await call_store(store, _repair_head, store, cluster_id)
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


def generate_backup_id(started_ms: int, last_id: str = "") -> str:
    """Generate a unique backup ID that sorts after `last_id`, even if the clock was set back.

    Only its ID shows whether a damaged manifest is the newest.
    """
    start = dt.datetime.fromtimestamp(started_ms / 1000, dt.UTC)
    with suppress(ValueError):
        last = dt.datetime.strptime(last_id.rpartition("-")[0], _ID_FORMAT).replace(tzinfo=dt.UTC)
        start = max(start, last + dt.timedelta(seconds=1))
    return f"{start.strftime(_ID_FORMAT)}-{secrets.token_hex(2)}"


@dataclass(frozen=True, slots=True)
class _ShardResult:
    shard: ShardBackup
    configuration_version: int
    deletions: ShardDeletions
    last_slot: int
    node: int


@dataclass(frozen=True, slots=True)
class _ShardBase:
    """The part of a backup whose bodies a read of a shard reuses."""

    manifest: BackupManifest
    shard: ShardBackup
    damaged: Container[str] = ()  # The names of its unusable body chunks.
    asks_singly: bool = True  # Otherwise its omitted bodies are read with all later ones.


class _DivergedHistoryError(Exception):
    """The shard had a forced recovery since the parent backup, whose bodies cannot be reused."""


@dataclass(slots=True)
class _BackupRun:
    """The inputs of one backup, and the shards that it has read so far."""

    nodes: BackupNodeClient
    store: BackupStore
    layout: BackupLayout
    draft: BackupManifest
    parent: BackupManifest | None
    options: pb.ReadShardRequest
    on_progress: ProgressCallback
    damaged: set[str] = field(default_factory=set)  # The parent's unusable body chunks.
    results: dict[int, _ShardResult] = field(default_factory=dict)
    new_bytes: int = 0
    restore_lost: Callable[[], Awaitable[None]] | None = None

    def build_base(self, result: _ShardResult) -> _ShardBase:
        """Return the base for another read of a shard, which only adds what the first one lacks."""
        shard = result.shard
        entry = {"id": shard.group, "configurationVersion": result.configuration_version}
        manifest = replace(self.draft, cluster_map={"shards": [entry]}, shards=(shard,))
        return _ShardBase(manifest, shard)

    def build_manifest(self) -> BackupManifest:
        cluster_map = self.layout.build_map()
        # After a recent forced recovery, a shard's version may be ahead of the map.
        for each in cluster_map.shards:
            if each.id in self.results:
                each.configuration_version = self.results[each.id].configuration_version
        return replace(
            self.draft,
            new_bytes=self.new_bytes,
            cluster_map=MessageToDict(cluster_map),
            shards=tuple(self.results[group].shard for group in sorted(self.results)),
        )


async def _find_damaged_bodies(store: BackupStore, parent: BackupManifest) -> set[str]:
    """Read all body chunks of a backup, and return the names of those that are not intact."""
    damaged = set[str]()

    async def check(chunk: BackupChunk) -> None:
        if problem := await call_in_thread(find_damage, store, BackupFileKind.BODIES, chunk):
            log.warning("%s; reading its bodies from the cluster again", problem)
            damaged.add(chunk.name)

    chunks = dict.fromkeys(each for shard in parent.shards for each in shard.body_chunks)
    # The default executor has at least five threads, and the log archive needs one of them.
    await run_concurrently((partial(check, each) for each in chunks), CONCURRENT_CHECKS)
    return damaged


def _find_forced_shards(
    cluster_map: cluster_pb2.ClusterMap, newest: BackupManifest
) -> dict[int, int]:
    """Return the history of each shard that had a forced recovery since a backup."""
    histories = {
        each.id: compute_history(0, each.configuration_version) for each in cluster_map.shards
    }
    return {
        shard.group: histories[shard.group]
        for shard in newest.shards
        if histories.get(shard.group, 0) > newest.history(shard.group)
    }


def _check_is_newer(manifest: BackupManifest, newest: BackupManifest) -> None:
    """Refuse a backup that restores would ignore and that prunes would remove first."""
    if manifest.sort_key()[:-1] < newest.sort_key()[:-1]:
        raise StoreSharedError(
            f"the cluster's state is older than the backup {newest.id}, so it was started from a "
            "copy or a snapshot of the data directories",
            "use another store or prefix for this cluster (docs/backup.md)",
        )


def _repair_head(store: BackupStore, cluster_id: str) -> None:
    """Replace the head file of the archive and its copy if they are missing or damaged."""
    lost = []
    for name in (format_head_name(cluster_id), format_head_copy_name(cluster_id)):
        try:
            read_head_file(store, name)
        except DamagedBackupError, NotStoredError:
            lost.append(name)
    if not lost:
        return
    archive = LogArchive(store, cluster_id)
    archive.open()
    for name in lost:
        if archive.positions or store.has(name):
            store.put(name, encode_head(archive.positions))


async def _back_up_with_children(run: _BackupRun, groups: Iterable[int]) -> None:
    """Back up shards, and then the children to which they turn out to have given slots."""
    pending = sorted(groups)
    while pending:
        reads = [partial(_back_up_shard, run, group) for group in pending]
        pending = []
        for each in await run_concurrently(reads, CONCURRENT):
            run.results[each.shard.group] = each
            pending += await run.layout.narrow(each.shard.group, each.last_slot)


async def _follow_renames(run: _BackupRun, *, is_log_archived: bool) -> BackupManifest:
    """Return a manifest that has every account that was renamed while the shards were read."""
    check = RenameCheck(run.layout.find_shard)
    passes = 1
    while True:
        manifest = run.build_manifest()
        outdated = check.find_outdated({key: each.deletions for key, each in run.results.items()})
        if not outdated:
            return manifest
        # The first pass may have taken hours, and a second one shortens the logs to replay.
        if passes > 1:
            try:
                return await _roll_forward(run, manifest, outdated)
            except errors.MailraftError as error:
                if passes >= PASSES_MAX:
                    if check.has_renames and not is_log_archived:
                        raise errors.UnavailableError(
                            f"accounts keep being renamed, and {error}, so the backup could lack "
                            "some of them; repeat it later, or use `mailraft backup stream`"
                        ) from error
                    # A service that deletes accounts all the time must still get a backup.
                    log.warning(
                        "an account was deleted during the backup, and %s; if it was renamed "
                        "instead, it can be restored only with the archived log",
                        error,
                    )
                    return manifest
        run.parent = manifest
        run.damaged = set()
        await _back_up_with_children(run, outdated)
        passes += 1


async def _roll_forward(
    run: _BackupRun, manifest: BackupManifest, outdated: set[int]
) -> BackupManifest:
    try:  # No other part of a backup needs the storage engine, which is an optional dependency.
        from mailraft.cluster.backup.roll_forward import BackupRollForward
    except ModuleNotFoundError as error:
        raise errors.UnavailableError(f"replaying the log needs the package {error.name}") from None
    roll_forward = BackupRollForward(
        run.nodes, run.store, manifest, run.layout.find_shard, run.options.bytes_per_s
    )
    return await roll_forward.run(outdated)


async def _back_up_shard(run: _BackupRun, group: int) -> _ShardResult:
    """Back up one shard, and ask each other replica for the bodies that the first one lacks."""
    candidates = run.nodes.list_replica_nodes(group, leader_first=False)
    result = await _read_from_any(run, group, candidates)
    if not result.shard.omitted or not run.options.omit_unreadable_bodies:
        return result
    if run.restore_lost is not None:
        await run.restore_lost()
    # The first node comes last, because it may have repaired its damage by then.
    start = candidates.index(result.node) + 1
    for node in candidates[start:] + candidates[:start]:
        with suppress(*READ_ERRORS, _DivergedHistoryError):
            result = await _add_omitted(run, node, result)
        if not result.shard.omitted:
            break
    return result


async def _add_omitted(run: _BackupRun, node: int, result: _ShardResult) -> _ShardResult:
    """Read a shard again if a replica may have bodies that the last read has omitted."""
    shard = result.shard
    base = run.build_base(result)
    probe = await probe_bodies(run.nodes, node, shard.group, shard.omitted[:WANTED_BODIES_MAX])
    if probe is BodyProbeResult.UNSUPPORTED:
        base = replace(base, asks_singly=False)
        await asyncio.sleep(RETRY_DELAY_S)  # The node is busy until it notices the cancellation.
    elif probe is BodyProbeResult.NONE and len(shard.omitted) <= WANTED_BODIES_MAX:
        return result
    async with run.nodes.read_locks[node]:
        return await _read_shard(run, node, shard.group, base)


async def _read_from_any(run: _BackupRun, group: int, candidates: list[int]) -> _ShardResult:
    """Read one shard, retrying with another replica if a read fails."""
    base = _find_base(run, group)
    for attempt in range(ATTEMPTS):
        node = candidates[attempt % len(candidates)]
        try:
            async with run.nodes.read_locks[node]:
                try:
                    return await _read_shard(run, node, group, base)
                except _DivergedHistoryError:
                    base = None
                    return await _read_shard(run, node, group, base)
        except READ_ERRORS as error:
            if attempt == ATTEMPTS - 1:
                if isinstance(error, grpc.aio.AioRpcError):
                    raise errors.from_rpc_error(error) from error
                raise
        await asyncio.sleep(RETRY_DELAY_S)
    raise AssertionError("unreachable code: the last attempt must return or raise")


def _find_base(run: _BackupRun, group: int) -> _ShardBase | None:
    """Return the part of the previous backup that has a shard's earlier bodies."""
    parent = run.parent
    if parent is None:
        return None
    if (own := parent.shard(group)) is not None:
        return _ShardBase(parent, own, run.damaged)
    for ancestor, shared_index in iter_ancestors(run.nodes.map, group):
        if (shard := parent.shard(ancestor)) is not None:
            # After a split, both sides use the same log positions for different mail.
            return _ShardBase(parent, shard, run.damaged) if shard.index <= shared_index else None
    return None


def _build_request(run: _BackupRun, group: int, base: _ShardBase | None) -> pb.ReadShardRequest:
    """Return a request for the state, and for all bodies that the base cannot supply."""
    request = pb.ReadShardRequest(group=group)
    request.MergeFrom(run.options)
    if base is None:
        return request
    shard = base.shard
    lost = [each.first_index for each in shard.body_chunks if each.name in base.damaged]
    count = WANTED_BODIES_MAX if base.asks_singly else 0
    for index, ordinal in shard.omitted[:count]:
        request.wanted_bodies.add(index=index, ordinal=ordinal)
    if len(shard.omitted) > count:
        lost.append(shard.omitted[count][0])
    request.bodies_above = min(lost, default=shard.index + 1) - 1
    return request


async def _read_shard(
    run: _BackupRun, node: int, group: int, base: _ShardBase | None
) -> _ShardResult:
    """Read one shard from one node into the backup store.

    Raises _DivergedHistoryError if the shard had a forced recovery since the base.
    """
    nodes = run.nodes
    store = run.store
    read = nodes.read_shard(node, _build_request(run, group, base))
    try:
        await read.begin()
        version = nodes.resolve_version(group, node, read.configuration_version)
        history = compute_history(read.applied.index, version)
        if base is not None and not find_reusable_shard(base.manifest, base.shard.group, history):
            raise _DivergedHistoryError
        owned = {each for each in run.layout.slots[group] if each <= read.last_slot}
        earlier = None if base is None else base.shard
        damaged = () if base is None else base.damaged
        writer = ShardWriter(store, group, read.applied, earlier, run.draft.name, owned, damaged)
        deletions = ShardDeletions(read.time_ms, owned)
        async for family, rows in read.iter_rows():
            if family == STATE_FAMILY:
                deletions.add_rows(rows)
            await call_store(store, writer.add_rows, family, rows)
            run.on_progress(sum(len(key) + len(value) for key, value in rows))
        shard = await call_store(store, writer.finish)
        run.new_bytes += writer.new_bytes
        if writer.missing_bodies and not run.options.omit_unreadable_bodies:
            raise errors.DataLossError(
                f"node {node} lacks {len(writer.missing_bodies)} bodies of shard {group}; run "
                "`mailraft check repair`"
            )
        if shard.omitted and read.omission.cause:
            shard = replace(
                shard,
                omission_cause=read.omission.cause,
                is_omission_temporary=read.omission.is_temporary,
            )
        return _ShardResult(shard, version, deletions, read.last_slot, node)
    finally:
        read.cancel()
