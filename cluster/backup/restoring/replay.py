"""Reconstructs a shard at a point in time.

A backup is loaded into a temporary engine, and the archived log is applied with the same state
machine that the nodes run.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path

import google_crc32c

from mailraft.cluster.backup.format.chunks import packs
from mailraft.cluster.backup.format.manifest import Manifest, ShardBackup, backups
from mailraft.cluster.backup.format.sealed import DamagedBackupError
from mailraft.cluster.backup.format.store import BackupStore
from mailraft.cluster.backup.restoring.archived_log import LogBehind
from mailraft.cluster.backup.restoring.bases import Bases
from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import (
    AppendEntries,
    ApplyWrite,
    Configuration,
    Entry,
    EntryKind,
    InstallSnapshot,
    LogBase,
    View,
    replica_id,
)
from mailraft.node.engine import keys
from mailraft.node.engine.records import AppliedPosition
from mailraft.node.engine.snapshot import Pack, SnapshotDamagedError, Totals
from mailraft.node.engine.store import Store
from mailraft.node.mailstore.machine import MailStateMachine

# The temporary engine acts as a single node with the only replica.
_NODE = 1
_REPLICA = replica_id(_NODE, 1)
_ALONE = Configuration(1, (_REPLICA,))


class ShardAt:
    """A shard in a temporary engine, which can be read and advanced by applying log entries."""

    def __init__(self, store: Store, group: int) -> None:
        self._store, self.group = store, group
        self._machine = MailStateMachine()

    @property
    def view(self) -> View:
        return self._store.view(self.group)

    @property
    def clock_ms(self) -> int:
        """The highest timestamp of any command that has been applied."""
        row = self.view.get(keys.SHARD_CLOCK) or b""
        return record_pb2.ClockRecord.FromString(row).clock_ms

    @property
    def position(self) -> tuple[int, int, bytes]:
        """The applied index, term and digest. Live replicas have the same digest at that index."""
        return self._store.applied(self.group)

    def body(self, index: int, ordinal: int) -> bytes | None:
        """Return a stored body in its compressed form, or None if it is missing."""
        return self._store.body(self.group, index, ordinal)

    def apply(self, entries: Iterable[Entry], until_ms: int | None) -> bool:
        """Apply entries until the shard clock would pass `until_ms`, and return whether it would
        have.

        Raises DamagedBackupError if an entry cannot be applied.
        """
        view, clock_ms = self.view, self.clock_ms
        for whole in entries:
            entry, clock_ms = cut(whole, clock_ms, until_ms)
            if entry is None:
                return True
            try:
                effects = self._machine.apply(view, entry).effects
            except Exception as error:
                raise DamagedBackupError(
                    f"shard {self.group}: entry {entry.index} cannot be applied to the "
                    "preceding state"
                ) from error
            # Write every kind of entry as a replica would, so that the digests match.
            applied = ApplyWrite(self.group, entry.index, entry.term, effects)
            self._store.write([AppendEntries(self.group, (entry,)), applied])
            if entry is not whole:
                return True
        return False


@contextmanager
def shard_at(
    store: BackupStore,
    cluster_id: str,
    group: int,
    at_ms: int | None,
    *,
    backup: str = "",
    before_history: int = 0,
    folder: Path | None = None,
    tell: Callable[[int], None] = lambda _: None,
) -> Iterator[ShardAt]:
    """Reconstruct a shard at `at_ms`, or at the end of the archive if it is None, for the block.

    `backup` selects the base backup. A nonzero `before_history` instead reconstructs everything
    that is archived of the history before that one. The temporary engine is created in `folder`.

    Raises NotArchivedError, DamagedBackupError or NotStoredError.
    """
    bases = Bases(backups(store, cluster_id), store, group)
    base = bases.before(before_history) if before_history else bases.at(at_ms, backup)
    trust, settled = True, False
    while True:
        behind = LogBehind(store, base, group, trust=trust)
        with loaded(store, base, group, folder=folder, tell=tell) as found:
            passed = found.apply(behind, at_ms)
            if settled or not behind.is_doubtful:
                if at_ms is not None and not passed and behind.until_ms < at_ms:
                    raise bases.not_archived(at_ms, behind, found.clock_ms)
                yield found
                return
        trust, settled = _leads_on(store, bases, base, group, folder), True


def _leads_on(
    store: BackupStore, bases: Bases, base: Manifest, group: int, folder: Path | None
) -> bool:
    """Return whether replaying the log after `base` leads to the next backup, or True if
    unknown.
    """
    following = bases.after(base)
    if following is None:
        return True
    with loaded(store, base, group, folder=folder) as state:
        return leads_to(state, LogBehind(store, base, group), following)


def leads_to(state: ShardAt, behind: Iterable[Entry], following: Manifest) -> bool:
    """Apply the log up to the index of the next backup, and return whether the digests match.

    Returns True if that index and term are not reached, because nothing can then be compared.
    """
    then = following.shard(state.group)
    assert then is not None, "the caller checked that the backup has this shard"
    state.apply(islice(behind, max(0, then.index - state.position[0])), None)
    index, term, digest = state.position
    return (index, term) != (then.index, then.term) or digest.hex() == then.digest


@contextmanager
def loaded(
    store: BackupStore,
    base: Manifest,
    group: int,
    *,
    folder: Path | None = None,
    tell: Callable[[int], None] = lambda _: None,
    look: Callable[[Pack], None] = lambda _: None,
) -> Iterator[ShardAt]:
    """Load a shard from a backup into a temporary engine for the duration of the block.

    `on_pack` is called with each pack of rows before it is loaded. Raises DamagedBackupError or
    NotStoredError.
    """
    shard = base.shard(group)
    assert shard is not None, "the caller checked that the backup has this shard"
    with tempfile.TemporaryDirectory(prefix="mailraft-restore-", dir=folder) as name:
        engine = Store.open(Path(name), cluster_id=base.cluster_id, node=_NODE)
        try:
            yield _load(engine, store, shard, tell, look)
        finally:
            engine.close()


def _load(
    engine: Store,
    store: BackupStore,
    base: ShardBackup,
    tell: Callable[[int], None],
    look: Callable[[Pack], None],
) -> ShardAt:
    group = base.group
    engine.create_group(group, _REPLICA, _ALONE)
    generation = engine.burn_generation(group)
    engine.flush()
    sink = engine.receive(group, generation)
    applied = AppliedPosition(base.index, base.term, bytes.fromhex(base.digest))
    rows = checksum = 0
    try:
        for pack in packs(store, base, tell):
            look(pack)
            sink.add(pack)
            rows += pack.row_count
            checksum = google_crc32c.extend(checksum, pack.crc32c.to_bytes(4, "little"))
        sink.finish(Totals(sink.packs_held, rows, checksum), applied)
    except SnapshotDamagedError as error:
        raise DamagedBackupError(f"the backup of shard {group}: {error}") from error
    log_base = LogBase(base.index, base.term, _ALONE)
    engine.write([InstallSnapshot(group, generation, log_base, applied.digest)])
    return ShardAt(engine, group)


def cut(entry: Entry, clock_ms: int, until_ms: int | None) -> tuple[Entry | None, int]:
    """Truncate an entry to the commands up to `until_ms`, and return it with the resulting clock.

    The result is None if no command remains, and the same object if all do. Bodies keep their
    ordinals.
    """
    if entry.kind is not EntryKind.COMMAND or until_ms is None:
        return entry, clock_ms
    batch = command_pb2.CommandBatch.FromString(entry.payload)
    for number, command in enumerate(batch.commands):
        if max(clock_ms, command.time_ms) > until_ms:
            if not number:
                return None, clock_ms
            del batch.commands[number:]
            payload = batch.SerializeToString(deterministic=True)
            return Entry(entry.index, entry.term, entry.kind, payload, entry.bodies), clock_ms
        clock_ms = max(clock_ms, command.time_ms)
    return entry, clock_ms
