"""Installs one shard of a backup on its nodes, and then restores what an installation leaves out.

That is the queued mail, which is sent only on request, and the place of the cold bodies.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import replace
from itertools import islice

import google_crc32c

from mailraft.accounts.copy.documents import DocumentWriter
from mailraft.accounts.copy.policy import CopyPolicy, CopyResult
from mailraft.accounts.copy.target import CopyTarget
from mailraft.cluster.backup.concurrency import call_in_thread
from mailraft.cluster.backup.format.chunks import Row
from mailraft.cluster.backup.format.store import BackupStore
from mailraft.cluster.backup.install_client import InstallClient
from mailraft.cluster.backup.restoring.account import AccountSnapshot
from mailraft.cluster.backup.restoring.account_writer import RestoreTarget
from mailraft.cluster.backup.restoring.comparison import find_account
from mailraft.cluster.backup.restoring.install_plan import ShardPart
from mailraft.cluster.backup.restoring.replay import RestoredShard
from mailraft.cluster.backup.restoring.shard_bodies import iter_body_rows
from mailraft.cluster.backup.restoring.shard_rewrite import NewHistory, rewrite_shard
from mailraft.cluster.backup.restoring.shard_state import ShardState
from mailraft.cluster.backup.restoring.shard_survey import list_queue_documents
from mailraft.cluster.backup.restoring.snapshot_source import BackupSnapshotSource
from mailraft.cluster.backup.shard_map import find_shard
from mailraft.cluster.errors import ClusterError
from mailraft.internal.v1 import restore_service_pb2 as pb
from mailraft.internal.v1 import snapshot_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.consensus.forcing import count_forced_recoveries
from mailraft.node.engine import keys
from mailraft.node.engine.records import AppliedPosition, encode_applied
from mailraft.node.engine.snapshot import (
    BODY_FAMILY,
    PACK_BYTES_MAX,
    STATE_FAMILY,
    build_pack,
    encode_row,
)
from mailraft.node.runtime.snapshot_frames import pack_to_wire
from mailraft.v1 import cluster_pb2
from mailraft.wire import reserved_attributes, tokens
from mailraft.wire.data_kinds import Operation

# Callers keep the leader hint with the highest term, which may be one of the empty shard.
_TERMS_SKIPPED = 1 << 16
_PACK_ROWS_MAX = 2_000  # This bounds the time for which a pack blocks the event loop of a node.
_SCANNED_MESSAGES_MAX = 500


class PinnedShard(ShardState):
    """The rows of some slots as the backup has them, while their shard is being rewritten."""

    def __init__(self, shard: RestoredShard, slots: Collection[int]) -> None:
        super().__init__(shard.group, slots)
        self._view: View | None = shard.pin()
        self._history = shard.history

    def close(self) -> None:
        """Release the rows. RocksDB would otherwise write to its directory while it is deleted."""
        self._view = None

    @property
    def view(self) -> View:
        assert self._view is not None, "the shard is closed"
        return self._view

    @property
    def history(self) -> int:
        return self._history

    def body(self, index: int, ordinal: int) -> bytes | None:
        return None


async def install_shard(
    client: InstallClient,
    store: BackupStore,
    shard: RestoredShard,
    part: ShardPart,
    *,
    pending: cluster_pb2.Shard,
    history: NewHistory,
    on_progress: Callable[[int], None],
) -> None:
    """Rewrite a reconstructed shard, send it to the replicas of a pending one, and start that."""
    number = count_forced_recoveries(pending.configuration_version)
    if number <= shard.history or not shard.collect_slots().issuperset(part.slots):
        raise ClusterError(
            "a shard of the backed-up cluster was split or recovered after this restore began",
            "restore into another new cluster, with a time before that as --at",
        )
    await call_in_thread(rewrite_shard, shard, part.slots, history)
    _, term, digest = shard.position
    applied = AppliedPosition(history.compute_first_index(number), term + _TERMS_SKIPPED, digest)
    begin = pb.InstallShardBegin(
        cluster_id=history.cluster_id,
        attempt=client.attempt,
        group=pending.id,
        index=applied.index,
        term=applied.term,
        digest=applied.digest,
        size_bytes=part.size_bytes,
    )
    # An open scan would keep the temporary engine running, too.
    with closing(_encode_frames(store, shard, applied, on_progress)) as frames:
        await client.install(pending, begin, frames)
    await client.record_installed(pending.id)
    await client.wait_until_running(pending.id)


def _iter_state_rows(shard: RestoredShard, applied: AppliedPosition) -> Iterator[Row]:
    first_dead, end_dead = keys.DEAD_BODIES
    for key, value in shard.scan_rows():
        if key == keys.SHARD_RECORD:
            yield key, encode_applied(applied)
        elif not first_dead <= key < end_dead:  # These rows refer to entries of the old log.
            yield key, value


def _encode_frames(
    store: BackupStore,
    shard: RestoredShard,
    applied: AppliedPosition,
    on_progress: Callable[[int], None],
) -> Generator[bytes]:
    """Yield the serialized packs of a snapshot, and then its end."""
    families = (
        (STATE_FAMILY, _iter_state_rows(shard, applied)),
        (BODY_FAMILY, iter_body_rows(store, shard, lambda _: None)),
    )
    end = snapshot_pb2.SnapshotEnd()
    for family, rows in families:
        for batch in _batch_rows(rows):
            pack = build_pack(end.pack_count, family, len(batch), b"".join(batch))
            end.pack_count += 1
            end.row_count += pack.row_count
            end.crc32c = google_crc32c.extend(end.crc32c, pack.crc32c.to_bytes(4, "little"))
            yield pb.InstallShardRequest(pack=pack_to_wire(pack)).SerializeToString()
            on_progress(pack.size_bytes)
    yield pb.InstallShardRequest(end=end).SerializeToString()


def _batch_rows(rows: Iterable[Row]) -> Iterator[list[bytes]]:
    """Group encoded rows. A large one stays alone, so that every batch fits into one request."""
    batch: list[bytes] = []
    size_bytes = 0
    for key, value in rows:
        row = encode_row(key, value)
        if batch and (size_bytes + len(row) > PACK_BYTES_MAX or len(batch) == _PACK_ROWS_MAX):
            yield batch
            batch = []
            size_bytes = 0
        batch.append(row)
        size_bytes += len(row)
    if batch:
        yield batch


async def restore_queue(
    target: RestoreTarget, snapshot: AccountSnapshot, *, requeue: bool, dry_run: bool
) -> CopyResult:
    """Count the mail that an account had queued, or queue it again. Raises MailraftError."""
    result = CopyResult(snapshot.account_id)
    names = list_queue_documents(snapshot.shard, snapshot.account_id)
    # The source of an unfinished rename has the same mail in its queue.
    is_copy = any(
        each.key == reserved_attributes.RENAME_COPY for each in snapshot.record.attributes
    )
    if not names or is_copy:
        return result
    copy_target = None
    if not dry_run:
        account = await find_account(target.client, snapshot.account_id)
        record = snapshot.record
        incarnation = tokens.encode_incarnation(record.restore_epoch, record.creation_index)
        if account is None or account.incarnation != incarnation:
            result.add_note("its queued mail is not sent, because it was deleted or renamed since")
            return result
        copy_target = CopyTarget(target.client, account)
    source = BackupSnapshotSource(snapshot)
    # Some of these documents may have expired.
    unexpired = set(source.describe().documents).intersection(names)
    policy = CopyPolicy(operation=Operation.RESTORE, keep=True, requeue=requeue)
    writer = DocumentWriter(source, copy_target, policy, result)
    await writer.write(replace(source.describe(), documents=unexpired), dry_run=dry_run)
    return result


async def move_cold_bodies(target: RestoreTarget, snapshot: AccountSnapshot) -> None:
    """Move the formerly cold bodies of an account to cold storage. Raises ColdMoveError."""
    if target.cold is None:
        return
    group = find_shard(target.map, snapshot.account_id)
    messages = snapshot.iter_messages()
    # A registration rarely waits, so the scan of a large account would block the event loop.
    while batch := await call_in_thread(lambda: list(islice(messages, _SCANNED_MESSAGES_MAX))):
        pairs = [(each, tokens.format_message_id(each.message)) for each in batch]
        await target.cold.add(group, snapshot, pairs)
