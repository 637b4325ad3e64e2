"""Reads the bodies of a shard whose temporary engine has only its state and its replayed log.

The other bodies go from the chunks of the base backup straight to the nodes. That saves a copy of
all mail, and the temporary directory needs no space for it.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby
from operator import itemgetter

from mailraft.cluster.backup.format.chunks import Row, decode_rows, iter_chunks_or_damage
from mailraft.cluster.backup.format.envelope import BackupFileKind, DamagedBackupError
from mailraft.cluster.backup.format.manifest import BackupChunk
from mailraft.cluster.backup.format.store import BackupStore
from mailraft.cluster.backup.restoring.account import iter_account_ids, read_account
from mailraft.cluster.backup.restoring.replay import RestoredShard
from mailraft.cluster.backup.restoring.snapshot_source import BackupSnapshotSource
from mailraft.node.engine import keys
from mailraft.node.engine.snapshot import BODY_FAMILY, build_pack
from mailraft.wire import bodies


def check_bodies(
    store: BackupStore, shard: RestoredShard, on_progress: Callable[[int], None]
) -> list[str]:
    """Read all bodies that a shard needs, and describe each message whose body is absent.

    A repeated call only checks whether the absent bodies have been added since.
    """
    if not shard.are_bodies_checked:
        rows = _iter_bodies(store, shard, on_progress)
        absent = {keys.relative_body_position(key) for key, body in rows if body is None}
        shard.omitted |= {each for each in absent if not _is_in_lost_chunk(shard, each[0])}
        shard.are_bodies_checked = True
    absent = shard.find_absent_bodies()
    problems = []
    for account_id in iter_account_ids(shard) if absent else ():
        snapshot = read_account(shard, account_id)
        assert snapshot is not None, "the account was just listed"
        source = BackupSnapshotSource(snapshot)
        for record in snapshot.iter_messages():
            if lost := absent.intersection(snapshot.locate_parts(record)):
                cause = shard.describe_missing_body(*min(lost))
                problems.append(source.describe_loss(record, cause))
    return problems


def iter_body_rows(
    store: BackupStore, shard: RestoredShard, on_progress: Callable[[int], None]
) -> Iterator[Row]:
    """Yield the bodies that the state refers to, in the order of their keys.

    Raises DamagedBackupError if one is absent that `check_bodies` has not found to be absent.
    """
    known_absent = shard.find_absent_bodies() if shard.are_bodies_checked else set()
    for key, body in _iter_bodies(store, shard, on_progress):
        position = keys.relative_body_position(key)
        if body is not None:
            yield key, body
        elif position not in known_absent:
            raise DamagedBackupError(
                f"{shard.describe_missing_body(*position)}, although it was intact a moment ago",
                "run the command again",
            )


def _iter_bodies(
    store: BackupStore, shard: RestoredShard, on_progress: Callable[[int], None]
) -> Iterator[tuple[bytes, bytes | None]]:
    """Yield the key of each body that the state refers to, with the body or with None."""
    chunks = _select_chunks(shard)
    # Of equal keys, the merge yields that of the engine first, which may replace a damaged body.
    stored = heapq.merge(
        shard.scan_bodies(), _read_chunks(store, shard, chunks, on_progress), key=itemgetter(0)
    )
    copies = groupby(stored, key=itemgetter(0))
    candidate = next(copies, None)
    for blob_key, _ in shard.view.scan(*keys.BLOBS):
        key = blob_key.removeprefix(keys.BLOBS[0])
        while candidate is not None and candidate[0] < key:
            candidate = next(copies, None)
        rows = candidate[1] if candidate is not None and candidate[0] == key else ()
        yield key, next((body for _, body in rows if bodies.is_intact(body)), None)


def _select_chunks(shard: RestoredShard) -> list[BackupChunk]:
    """Return the chunks of the base backup that have a body to which the state refers."""

    def is_needed(chunk: BackupChunk) -> bool:
        rows = shard.view.scan(keys.blob(chunk.first_index, 0), keys.blob(chunk.last_index + 1, 0))
        return next(iter(rows), None) is not None

    return list(filter(is_needed, shard.body_chunks))


def _read_chunks(
    store: BackupStore,
    shard: RestoredShard,
    chunks: list[BackupChunk],
    on_progress: Callable[[int], None],
) -> Iterable[Row]:
    for chunk, data in iter_chunks_or_damage(store, BackupFileKind.BODIES, chunks):
        if isinstance(data, bytes):
            yield from decode_rows(chunk.name, build_pack(0, BODY_FAMILY, chunk.rows, data))
        else:
            shard.lost_bodies[chunk] = str(data)
        on_progress(chunk.size_bytes)


def _is_in_lost_chunk(shard: RestoredShard, index: int) -> bool:
    return any(each.first_index <= index <= each.last_index for each in shard.lost_bodies)
