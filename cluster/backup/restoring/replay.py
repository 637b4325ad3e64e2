"""A shard as it was at a time: a backup in a temporary engine, and the archived log applied to it
by the state machine that the nodes have.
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

# The temporary engine is that of a node on its own.
_NODE = 1
_REPLICA = replica_id(_NODE, 1)
_ALONE = Configuration(1, (_REPLICA,))


class ShardAt:
    """One shard, to be read."""

    def __init__(self, store: Store, group: int) -> None:
        self._store, self.group = store, group
        self._machine = MailStateMachine()

    @property
    def view(self) -> View:
        return self._store.view(self.group)

    @property
    def clock_ms(self) -> int:
        """The highest time of any command that is in it."""
        row = self.view.get(keys.SHARD_CLOCK) or b""
        return record_pb2.ClockRecord.FromString(row).clock_ms

    @property
    def position(self) -> tuple[int, int, bytes]:
        """Index, term and digest, as the replicas have at that index."""
        return self._store.applied(self.group)

    def body(self, index: int, ordinal: int) -> bytes | None:
        """Packed."""
        return self._store.body(self.group, index, ordinal)

    def apply(self, entries: Iterable[Entry], until_ms: int | None) -> bool:
        """Apply entries while the clock stays at or below until_ms; whether it would pass it.

        Raises DamagedBackupError.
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
                    f"shard {self.group}: entry {entry.index} does not fit what is before it"
                ) from error
            # As the replicas do it, whatever the entry is: so that their digests are equal.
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
    """A shard at a time; None: as far as the archive goes. backup: begin with this one.
    before_history: all that is archived of the one before this, instead.

    folder: where the temporary engine lies while the block runs.

    Raises NotArchivedError, DamagedBackupError, NotStoredError.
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
    """Whether the log behind a backup leads to the next one, as far as that can be told."""
    following = bases.after(base)
    if following is None:
        return True
    with loaded(store, base, group, folder=folder) as state:
        return leads_to(state, LogBehind(store, base, group), following)


def leads_to(state: ShardAt, behind: Iterable[Entry], following: Manifest) -> bool:
    """Apply the log up to where the next backup is; whether that has the same state, if it is
    reached in the same term.
    """
    then = following.shard(state.group)
    assert then is not None, "the caller looked"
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
    """A shard as a backup has it; look: at each pack of rows on its way in.

    Raises DamagedBackupError, NotStoredError.
    """
    shard = base.shard(group)
    assert shard is not None, "the caller looked"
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
    """What of an entry leaves the clock at or below until_ms, and the clock behind that.

    None: nothing of it. The entry itself: all of it. Bodies keep their ordinals.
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
