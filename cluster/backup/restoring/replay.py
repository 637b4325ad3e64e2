"""Reconstructs a shard at a point in time.

A backup is loaded into a temporary engine, and the archived log is applied with the same state
machine that the nodes run.

Until the next base backup, the child of a split is rebuilt from its parent's backup and the logs of
both, so the temporary directory must hold the parent.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path

import google_crc32c

from mailraft.cluster.backup.format.chunks import iter_packs
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.forced_marks import describe_abandoned, find_abandoned
from mailraft.cluster.backup.format.manifest import (
    BackupChunk,
    BackupManifest,
    ShardBackup,
    ShardSelector,
    SlotOwner,
)
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError
from mailraft.cluster.backup.restoring.archived_log import ChildStartEntry, LogAfterBackup
from mailraft.cluster.backup.restoring.base_backups import BaseBackups, NotArchivedError
from mailraft.cluster.backup.restoring.known_backups import KnownBackups
from mailraft.cluster.backup.restoring.other_copies import load_other_copies
from mailraft.cluster.backup.restoring.partial_base import PartialBase
from mailraft.cluster.backup.restoring.rewinds import find_last_rewind, list_wrong_dates
from mailraft.cluster.backup.restoring.shard_state import ShardState
from mailraft.cluster.backup.restoring.shortfall import PARTIAL_HINT, RestoreGoal
from mailraft.cluster.backup.time_format import format_time
from mailraft.cluster.backup.wrong_dates import WRONG_CLOCK
from mailraft.cluster.errors import ClusterError
from mailraft.common.temporary_files import TemporarySpace
from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import (
    AppendEntries,
    ApplyWrite,
    CommitFork,
    Configuration,
    Effects,
    Entry,
    EntryKind,
    InstallSnapshot,
    LogBase,
    View,
    replica_id,
)
from mailraft.node.consensus.forcing import history_number
from mailraft.node.engine import keys
from mailraft.node.engine.errors import DiskError, NoSpaceError
from mailraft.node.engine.records import AppliedPosition, encode_applied
from mailraft.node.engine.snapshot import (
    STATE_FAMILY,
    SnapshotDamagedError,
    SnapshotPack,
    SnapshotSource,
    SnapshotTotals,
    build_pack,
    encode_row,
)
from mailraft.node.engine.store import NodeStore
from mailraft.node.mailstore import shard_clock
from mailraft.node.mailstore.cold.rows import Position
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.node.mailstore.splits import ownership

# The temporary engine acts as a single node with the only replica.
_NODE = 1
_EMPTY_GROUP = 1
_REPLICA = replica_id(_NODE, 1)
_SINGLE_VOTER = Configuration(1, (_REPLICA,))
SCRATCH_OPTION = "--scratch"
_SHARD_COPY = "the temporary copy of a shard"


class RestoredShard(ShardState):
    """A shard in a temporary engine, which can be read and advanced by applying log entries."""

    def __init__(
        self,
        store: NodeStore,
        group: int,
        partial: PartialBase | None = None,
        assigned: Collection[int] = ownership.ALL_SLOTS,
    ) -> None:
        # The engine keeps the number of the base backup's shard when the log continues in a child.
        super().__init__(group, assigned, partial)
        self._store = store
        self._last_effects: Effects = ()
        self._machine = MailStateMachine()
        # The chunks of the base backup that were not loaded (see shard_bodies.py).
        self.body_chunks: Sequence[BackupChunk] = ()
        self.are_bodies_checked = False
        self.state_bytes = 0  # The size of the rows in the base backup.

    @property
    def view(self) -> View:
        return self.partial or self._store.view(self.group)

    @property
    def position(self) -> tuple[int, int, bytes]:
        """The applied index, term and digest. Live replicas have the same digest at that index."""
        return self._store.applied(self.group)

    @property
    def history(self) -> int:
        return history_number(self.position[0])

    def body(self, index: int, ordinal: int) -> bytes | None:
        return self._store.body(self.group, index, ordinal)

    def add_body(self, position: Position, stored: bytes) -> None:
        """Store a body that the base backup lacks."""
        self._store.replace_body(self.group, *position, stored)

    def find_absent_bodies(self) -> set[Position]:
        """Return the bodies that the base backup could not supply, and that the state needs.

        If the base is loaded on demand, only those count that have been asked for.
        """
        if self.partial is not None:
            candidates = set(self.partial.absent)
        else:
            candidates = {each for each in self.omitted if self.view.get(keys.blob(*each))}
            for chunk in self.lost_bodies:
                start = keys.blob(chunk.first_index, 0)
                rows = self.view.scan(start, keys.blob(chunk.last_index + 1, 0))
                candidates.update(keys.parse_blob(key) for key, _ in rows)
        return {each for each in candidates if self.body(*each) is None}

    def snapshot(self, *, bodies_above: int) -> SnapshotSource:
        """Return the loaded state, with the bodies of the entries after `bodies_above`."""
        return self._store.snapshot(self.group, bodies_above=bodies_above)

    def pin(self) -> View:
        """Return the current rows, which later changes leave as they are."""
        return self._store.view(self.group).pin()

    def scan_rows(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield all rows of the state in the order of their keys."""
        return self._store.rows(self.group)

    def scan_bodies(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the bodies in the temporary engine, with the keys that a snapshot gives them."""
        rows = self._store.bodies(self.group)
        return ((key[keys.STATE_PREFIX_BYTES :], body) for key, body in rows)

    def estimate_bytes(self) -> int:
        """Return the size of the state and the bodies, including those that are not loaded."""
        blobs = self.view.scan(*keys.BLOBS)
        records = (record_pb2.BlobRecord.FromString(value) for _, value in blobs)
        # The record of a large message also counts its other parts, which have their own.
        body_bytes = sum(
            each.parts[0].stored_bytes if each.parts else each.stored_bytes for each in records
        )
        return self.state_bytes + body_bytes

    def rewrite(self, effects: Effects) -> None:
        """Change the state as if one more entry had been applied."""
        index, term, _ = self.position
        term = max(term, 1)  # An empty shard has had no leader.
        self._store.write([AppendEntries(self.group, (Entry(index + 1, term, EntryKind.NOOP),))])
        self._store.write([ApplyWrite(self.group, index + 1, term, effects)])

    def apply(self, entries: Iterable[Entry], until_ms: int | None) -> bool:
        """Apply entries until the shard clock would pass `until_ms`, and return whether it would
        have.

        Raises DamagedBackupError if an entry cannot be applied.
        """
        clock_ms = self.clock_ms
        for original in entries:
            entry, clock_ms = truncate_entry(original, clock_ms, until_ms)
            if entry is None:
                return True
            try:
                effects = self._last_effects = self._compute_effects(entry)
            except ClusterError, DiskError, OSError:
                raise  # Rows could not be loaded, which says nothing about the entry.
            except Exception as error:
                raise DamagedBackupError(
                    f"shard {self.group}: entry {entry.index} cannot be applied to the "
                    "preceding state"
                ) from error
            if self.partial is not None:
                self.partial.prepare_write(effects)
            # Write every kind of entry as a replica would, so that the digests match.
            applied = ApplyWrite(self.group, entry.index, entry.term, effects)
            # A recall reads the bodies of its own entry, so the entry is written first.
            self._store.write([AppendEntries(self.group, (entry,))])
            self._store.write([applied])
            if entry is not original:
                return True
        return False

    def _compute_effects(self, entry: Entry) -> Effects:
        if isinstance(entry, ChildStartEntry):
            [commit] = [each for each in self._last_effects if isinstance(each, CommitFork)]
            return commit.effects
        return self._machine.apply(self.view, entry).effects


def _list_lost_chunks(shard: RestoredShard) -> list[str]:
    return list(shard.lost_bodies.values())


@contextmanager
def reconstruct_shard(
    store: BackupStore,
    cluster_id: str,
    group: ShardSelector,
    at_ms: int | None,
    *,
    backup: str = "",
    before_history: int = 0,
    on_demand: bool = False,
    without_bodies: bool = False,
    accept_partial: bool = False,
    find_unreadable: Callable[[RestoredShard], list[str]] = _list_lost_chunks,
    scratch_directory: Path | None = None,
    on_progress: Callable[[int], None] = lambda _: None,
) -> Iterator[RestoredShard]:
    """Reconstruct a shard at `at_ms`, or at the end of the archive if it is None, for the block.

    `backup` selects the base backup. A nonzero `before_history` instead reconstructs everything
    that was archived before the shard's forced recovery with that number. The temporary engine is
    created in `scratch_directory`. See `load_shard` for `on_demand` and `without_bodies`.

    `find_unreadable` reads what the caller needs, and describes the lost messages. Bodies that the
    base lacks are taken from other backups or the log. If that does not replace a damaged chunk,
    older backups are tried. Messages that remain lost are listed in `unreadable`.
    With `accept_partial`, an earlier state is returned if the log ends too soon.

    Raises NotArchivedError, DamagedBackupError or NotStoredError.
    """
    known = KnownBackups(store, cluster_id)
    known.check_usable(backup)
    load = functools.partial(
        load_shard,
        store,
        group=group,
        on_demand=on_demand,
        without_bodies=without_bodies,
        scratch_directory=scratch_directory,
        on_progress=on_progress,
    )
    bases = BaseBackups(known.manifests, store, group, known.notes)
    goal = RestoreGoal(at_ms, backup, before_history)
    replay = _ShardReplay(store, known, bases, group, goal, load, find_unreadable)
    with ExitStack() as stack:
        yield replay.open_best(stack, accept_partial=accept_partial)


@dataclass(frozen=True, slots=True)
class _ShardReplay:
    """The attempts to reach one state of a shard, each from another base backup."""

    store: BackupStore
    known: KnownBackups
    bases: BaseBackups
    group: ShardSelector
    goal: RestoreGoal
    load: Callable[[BackupManifest], AbstractContextManager[RestoredShard]]
    find_unreadable: Callable[[RestoredShard], list[str]]

    def open_best(self, stack: ExitStack, *, accept_partial: bool) -> RestoredShard:
        """Return the most complete state, whose engine stays open as long as the stack."""
        failures: list[ClusterError] = []
        newest: BackupManifest | None = None  # The newest backup whose state is readable.
        lost: set[BackupChunk] = set()
        for base in self._list_candidates():
            if lost and lost <= set(base.chunks()):
                continue
            try:
                shard = self._open(stack, base)
            except (DamagedBackupError, NotStoredError) as error:
                failures.append(error)
                continue
            if shard.shortfall is not None and newest is not None:
                break  # An even older backup would need the same part of the log.
            if shard.shortfall is not None and not accept_partial:
                raise _combine([*failures, shard.shortfall])
            if shard.shortfall is not None or not (shard.unreadable and shard.lost_bodies):
                skipped = dict.fromkeys(map(str, failures))
                shard.notes += [f"{each}, so the backup {base.id} was used" for each in skipped]
                return shard
            newest = newest or base
            lost = set(shard.lost_bodies)
            failures += map(DamagedBackupError, shard.lost_bodies.values())
        if newest is None:
            raise _combine(failures)
        return self._open(stack, newest)

    def _list_candidates(self) -> list[BackupManifest]:
        goal = self.goal
        if goal.before_history:
            base = self.bases.find_before(goal.before_history)
        else:
            base = self.bases.find_at(goal.at_ms, goal.backup)
        return [base] if goal.backup else [base, *self.bases.list_fallbacks(base)]

    def _open(self, stack: ExitStack, base: BackupManifest) -> RestoredShard:
        """Replay the log after one backup, in an engine that replaces the one in the stack."""
        shard, log = self._replay(stack, base, trust=True)
        if log.is_doubtful:
            stack.close()
            shard, log = self._replay(stack, base, trust=self._reaches_next_backup(base))
        if isinstance(self.group, SlotOwner) and self.group.slot not in shard.collect_slots():
            raise DamagedBackupError(
                f"shard {log.group} was split, but the archive lacks the new shard"
            )
        shard.notes = self.known.notes
        if shard.shortfall is not None:
            shard.shortfall.hint = self.bases.suggest_time(self.goal.at_ms) or PARTIAL_HINT
        else:
            shard.shortfall = self._find_wrong_date(base, log.group, shard.position[0])
        if shard.shortfall is not None:
            shard.notes.append(f"the restore is partial: {shard.shortfall}")
        shard.notes += self._list_warnings(log, is_short=shard.shortfall is not None)
        shard.unreadable = self.find_unreadable(shard)
        # If the base is loaded on demand, only that read has shown which bodies are needed.
        if count := load_other_copies(self.store, self.known.manifests, shard):
            causes = dict.fromkeys(shard.lost_bodies.values())
            shard.notes.append(
                f"{count} bodies that the backup {base.id} lacks were taken from other files of "
                "the store" + "".join(f"; {each}" for each in causes)
            )
            shard.unreadable = self.find_unreadable(shard)
        return shard

    def _list_warnings(self, log: LogAfterBackup, *, is_short: bool) -> list[str]:
        """Say why a restore without a time may not be the state that the operator expects."""
        goal = self.goal
        if goal.at_ms is not None or goal.before_history:
            return []
        warnings = []
        if log.stop_reason and not is_short:
            warnings.append(f"the restore of shard {log.group} ends early: {log.stop_reason}")
        newest = self.known.manifests[-1]
        if log.group in find_abandoned(self.store, newest):
            warnings.append(describe_abandoned(log.group))
        return warnings

    def _find_wrong_date(self, base: BackupManifest, group: int, index: int) -> ClusterError | None:
        """Return an error if a wrong clock may have ended the replay at `index`."""
        at_ms = self.goal.at_ms
        if at_ms is None:
            return None
        for period in list_wrong_dates(self.store, base.cluster_id, group):
            if period.affects(at_ms, index):
                return NotArchivedError(
                    f"the state of shard {group} at that time is unknown, because {WRONG_CLOCK} "
                    f"until {format_time(period.until_ms)}",
                    PARTIAL_HINT,
                )
        return None

    def _replay(
        self, stack: ExitStack, base: BackupManifest, *, trust: bool
    ) -> tuple[RestoredShard, LogAfterBackup]:
        stack.close()  # The temporary directory needs space for only one shard.
        shard = stack.enter_context(self.load(base))
        pruned_ms = self.known.pruned_ms
        log = LogAfterBackup(self.store, base, self.group, trust=trust, pruned_ms=pruned_ms)
        at_ms = self.goal.at_ms
        rewind_index = 0 if at_ms is None else find_last_rewind(self.store, base, self.group, at_ms)
        entries = iter(log)
        shard.apply(islice(entries, max(0, rewind_index - log.index)), None)
        if log.index < rewind_index:
            # The times in this part of the log are wrong, and prove nothing.
            shard.shortfall = RestoreGoal().find_shortfall(log, self.known, shard.clock_ms)
        elif not shard.apply(entries, at_ms):
            shard.shortfall = self.goal.find_shortfall(log, self.known, shard.clock_ms)
        return shard, log

    def _reaches_next_backup(self, base: BackupManifest) -> bool:
        """Return whether the log after `base` leads to the next backup, or True if unknown."""
        next_backup = self.bases.find_next(base)
        if next_backup is None:
            return True
        with self.load(base) as state:
            log = LogAfterBackup(self.store, base, self.group)
            return replay_and_compare(state, log, next_backup.shard(self.group))


def _combine(failures: list[ClusterError]) -> ClusterError:
    """Return an error of the kind of the first failure that names the causes of all."""
    causes = dict.fromkeys(map(str, failures))
    return type(failures[0])("; ".join(causes), failures[-1].hint)


def replay_and_compare(
    state: RestoredShard, log: Iterable[Entry], expected: ShardBackup | None
) -> bool:
    """Apply the log up to the index of the next backup, and return whether the digests match.

    Returns True if that index and term are not reached, because nothing can then be compared.
    """
    assert expected is not None, "the caller checked that the backup has this shard"
    state.apply(islice(log, max(0, expected.index - state.position[0])), None)
    index, term, digest = state.position
    return (index, term) != (expected.index, expected.term) or digest.hex() == expected.digest


@contextmanager
def load_shard(
    store: BackupStore,
    base: BackupManifest,
    group: ShardSelector,
    *,
    on_demand: bool = False,
    without_bodies: bool = False,
    scratch_directory: Path | None = None,
    scratch_option: str = SCRATCH_OPTION,
    on_progress: Callable[[int], None] = lambda _: None,
    on_pack: Callable[[SnapshotPack], None] = lambda _: None,
) -> Iterator[RestoredShard]:
    """Load a shard from a backup into a temporary engine for the duration of the block.

    `on_pack` is called with each pack of rows before it is loaded. With `on_demand`, rows are
    instead loaded when they are used, and bodies only by `PartialBase.load_bodies`. With
    `without_bodies`, only the state is loaded. Damaged chunks of bodies are recorded in
    `lost_bodies`. Raises DamagedBackupError or NotStoredError, or TemporarySpaceError, which
    recommends `scratch_option`.
    """
    shard = base.shard(group)
    assert shard is not None, "the caller checked that the backup has this shard"
    slots = base.collect_slots(shard.group)
    skipped_chunks = shard.body_chunks if without_bodies else ()
    if without_bodies:
        shard = replace(shard, body_chunks=())
    space = TemporarySpace.choose(scratch_directory, scratch_option)
    if not on_demand:
        require_space_for_shard(space, shard)
    with _open_temporary_engine(base.cluster_id, space) as engine:
        if on_demand:
            row = encode_row(keys.SHARD_RECORD, encode_applied(_get_applied(shard)))
            _install(engine, shard, [build_pack(0, STATE_FAMILY, 1, row)], on_pack)
            partial = PartialBase(engine, store, shard, on_progress, space)
            restored = RestoredShard(engine, shard.group, partial, slots)
        else:
            restored = RestoredShard(engine, shard.group, assigned=slots)
            packs = iter_packs(store, shard, on_progress, restored.lost_bodies)
            _install(engine, shard, packs, on_pack)
        restored.omitted = frozenset(shard.omitted)
        restored.body_chunks = skipped_chunks
        restored.state_bytes = sum(each.size_bytes for each in shard.state)
        yield restored


@contextmanager
def open_empty_shard(cluster_id: str, scratch_directory: Path | None) -> Iterator[RestoredShard]:
    """Yield a shard without any rows, which stands in for one that cannot be read."""
    space = TemporarySpace.choose(scratch_directory, SCRATCH_OPTION)
    with _open_temporary_engine(cluster_id, space) as engine:
        engine.create_group(_EMPTY_GROUP, _REPLICA, _SINGLE_VOTER)
        yield RestoredShard(engine, _EMPTY_GROUP)


def require_space_for_shard(space: TemporarySpace, shard: ShardBackup) -> None:
    """Raise TemporarySpaceError if the whole backup of a shard would not fit."""
    space.require(shard.size_bytes, f"the temporary copy of shard {shard.group}")


@contextmanager
def _open_temporary_engine(cluster_id: str, space: TemporarySpace) -> Iterator[NodeStore]:
    """Yield an empty engine. Raises FileError if its disk fails, which is no fault of a backup."""
    with space.create_directory("mailraft-restore-", _SHARD_COPY) as directory:
        try:
            with space.report_full(_SHARD_COPY):
                engine = NodeStore.open(directory, cluster_id=cluster_id, node=_NODE)
            try:
                yield engine
            finally:
                # The data is discarded, and an error here would hide the one that has caused it.
                with suppress(DiskError):
                    engine.close()
        except NoSpaceError as error:
            raise space.build_full_error(_SHARD_COPY) from error
        except DiskError as error:
            raise space.build_error(_SHARD_COPY, str(error)) from error


def _get_applied(base: ShardBackup) -> AppliedPosition:
    return AppliedPosition(base.index, base.term, bytes.fromhex(base.digest))


def _install(
    engine: NodeStore,
    base: ShardBackup,
    packs: Iterable[SnapshotPack],
    on_pack: Callable[[SnapshotPack], None],
) -> None:
    group = base.group
    engine.create_group(group, _REPLICA, _SINGLE_VOTER)
    # In the state, cold bodies have no local copy, but the restore has no other.
    engine.keep_bodies(group)
    generation = engine.reserve_generation(group)
    engine.flush()
    sink = engine.receive(group, generation)
    applied = _get_applied(base)
    rows = checksum = 0
    try:
        for pack in packs:
            on_pack(pack)
            sink.add(pack)
            rows += pack.row_count
            checksum = google_crc32c.extend(checksum, pack.crc32c.to_bytes(4, "little"))
        sink.finish(SnapshotTotals(sink.packs_received, rows, checksum), applied)
    except SnapshotDamagedError as error:
        raise DamagedBackupError(f"the backup of shard {group}: {error}") from error
    log_base = LogBase(base.index, base.term, _SINGLE_VOTER)
    engine.write([InstallSnapshot(group, generation, log_base, applied.digest)])


def truncate_entry(entry: Entry, clock_ms: int, until_ms: int | None) -> tuple[Entry | None, int]:
    """Truncate an entry to the commands up to `until_ms`, and return it with the resulting clock.

    The result is None if no command remains, and the same object if all do. Bodies keep their
    ordinals.
    """
    if entry.kind is not EntryKind.COMMAND or until_ms is None:
        return entry, clock_ms
    batch = command_pb2.CommandBatch.FromString(entry.payload)
    for number, command in enumerate(batch.commands):
        if max(clock_ms, command.time_ms) > until_ms:
            # The steps of a split run after all other commands of their entry.
            kept = [each for each in batch.commands[:number] if not each.HasField("split")]
            if not kept:
                return None, clock_ms
            del batch.commands[:]
            batch.commands.extend(kept)
            payload = batch.SerializeToString(deterministic=True)
            return Entry(entry.index, entry.term, entry.kind, payload, entry.bodies), clock_ms
        clock_ms = shard_clock.compute_next_ms(clock_ms, command)
    return entry, clock_ms
