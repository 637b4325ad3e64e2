"""Verifies that a backup store can be restored.

It reads all files, restores each shard of each backup into a temporary engine, and replays the
archived log that follows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from google.protobuf.json_format import ParseDict, ParseError
from google.protobuf.message import DecodeError

from mailraft.cluster.backup.format.archive import proven, read_head, read_segment, segment_names
from mailraft.cluster.backup.format.manifest import Manifest, ShardBackup, decode, manifest_names
from mailraft.cluster.backup.format.sealed import DamagedBackupError, NewerBackupError
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError
from mailraft.cluster.backup.proof import Rows, check_bodies, unreadable
from mailraft.cluster.backup.restoring.archived_log import LogBehind
from mailraft.cluster.backup.restoring.bases import Bases
from mailraft.cluster.backup.restoring.replay import ShardAt, leads_to, loaded
from mailraft.cluster.backup.when import when
from mailraft.v1 import cluster_pb2

_WRONG = (DamagedBackupError, NewerBackupError, NotStoredError, DecodeError)


@dataclass(slots=True)
class Verified:
    """The amounts of data that a verification read, and the problems that it found."""

    backups: int = 0
    shards: int = 0
    segments: int = 0
    entries: int = 0
    rows: int = 0
    bodies: int = 0
    size_bytes: int = 0
    problems: list[str] = field(default_factory=list)


def verify(
    store: BackupStore,
    cluster_id: str,
    ids: tuple[str, ...] = (),
    tell: Callable[[int], None] = lambda _: None,
    *,
    folder: Path | None = None,
) -> Verified:
    """Verify the backups with the given IDs, or all of them, and the entire archived log.

    Verification continues after damage is found. Temporary engines are created in `folder`, one
    shard at a time.
    """
    return _Verifier(store, cluster_id, tell, folder).run(ids)


class _Verifier:
    def __init__(
        self,
        store: BackupStore,
        cluster_id: str,
        tell: Callable[[int], None],
        folder: Path | None,
    ) -> None:
        self._store, self._cluster_id = store, cluster_id
        self._tell, self._folder = tell, folder
        self._found = Verified()
        # For each intact segment, the last archived index of each shard.
        self._last: dict[str, dict[int, int]] = {}

    def run(self, ids: tuple[str, ...]) -> Verified:
        found = self._found
        self._log()
        known = list(self._manifests())
        chosen = [each for each in known if not ids or each.id in ids]
        found.backups = len(chosen)
        if not known and not found.problems:
            found.problems.append("there is no backup, and the log cannot be restored without one")
        groups = {shard.group for each in chosen for shard in each.shards}
        for group in sorted(groups):
            bases = Bases(known, self._store, group)
            for manifest in chosen:
                shard = manifest.shard(group)
                if shard is not None:
                    self._shard(bases, manifest, shard)
        return found

    def _manifests(self) -> Iterator[Manifest]:
        """Yield the readable manifests, oldest first, and record problems with the others."""
        readable = []
        for name in manifest_names(self._store, self._cluster_id):
            try:
                manifest = decode(name, self._store.get(name))
                cluster_map = cluster_pb2.ClusterMap()
                ParseDict(manifest.cluster_map, cluster_map, ignore_unknown_fields=True)
            except (*_WRONG, ParseError) as error:
                self._found.problems.append(str(error))
                continue
            groups = {each.group for each in manifest.shards}
            missing = {each.id for each in cluster_map.shards} - groups
            if missing - {0}:
                self._found.problems.append(f"{manifest.id}: shards {sorted(missing)} are missing")
            readable.append(manifest)
        yield from sorted(readable, key=Manifest.order)

    def _log(self) -> None:
        """Verify every log segment, with its entries and their bodies, and the head file."""
        for name in segment_names(self._store, self._cluster_id):
            try:
                shards = read_segment(self._store, name).shards
                for shard in shards:
                    for entry in proven(name, shard):
                        check_bodies(entry)
                        self._found.entries += 1
                        self._found.size_bytes += entry.size_bytes
            except _WRONG as error:
                self._found.problems.append(
                    f"{error}" if name in str(error) else f"{name}: {error}"
                )
            else:
                self._last[name] = {each.group: each.last_index for each in shards}
                self._found.segments += 1
        try:
            read_head(self._store, self._cluster_id)
        except _WRONG as error:
            self._found.problems.append(str(error))

    def _shard(self, bases: Bases, manifest: Manifest, shard: ShardBackup) -> None:
        """Verify one shard of a backup, then replay the log up to the next backup or to its end."""
        found, rows, problems = self._found, Rows(), list[str]()
        found.shards += 1
        load = partial(loaded, self._store, manifest, shard.group, folder=self._folder)
        try:
            with load(tell=self._tell, look=rows.add) as state:
                rows.end(shard)
                problems += [*rows.problems, *unreadable(state)]
                behind = self._behind(manifest, state)
                leads_on = self._is_right(bases, manifest, state, behind)
                problems += unreadable(state, shard.index)
                clock_ms = state.clock_ms
            if not leads_on and behind.is_doubtful:
                with load() as state:
                    behind = self._behind(manifest, state, trust=False)
                    leads_on = self._is_right(bases, manifest, state, behind)
                    clock_ms = state.clock_ms
            if behind.is_mixed:
                problems.append(_mixed(bases, behind, clock_ms))
            elif not leads_on:
                problems.append("replaying the log after it does not lead to the next backup")
        except _WRONG as error:
            problems.append(str(error))
        found.problems += [f"{manifest.id} shard {shard.group}: {why}" for why in problems]
        found.rows += rows.rows
        found.bodies += rows.bodies
        found.size_bytes += rows.size_bytes

    def _behind(self, base: Manifest, state: ShardAt, *, trust: bool = True) -> LogBehind:
        names = self._names_behind(state.group, state.position[0])
        return LogBehind(self._store, base, state.group, trust=trust, names=names)

    def _is_right(self, bases: Bases, base: Manifest, state: ShardAt, behind: LogBehind) -> bool:
        """Replay the log, and return whether the result matches the next backup, if there is
        one.
        """
        following = bases.after(base)
        if following is not None:
            return leads_to(state, behind, following)
        state.apply(behind, None)
        return True

    def _names_behind(self, group: int, index: int) -> Iterator[str]:
        """Yield the segments with entries of the shard after `index`, up to the first damaged
        segment.
        """
        for name in segment_names(self._store, self._cluster_id):
            if name not in self._last:
                return
            if self._last[name].get(group, 0) > index:
                yield name


def _mixed(bases: Bases, behind: LogBehind, clock_ms: int) -> str:
    again = bases.clocks_above(clock_ms)
    return (
        (
            "the archive continued in another history after a forced recovery under release "
            f"0.3.0: times up to {when(clock_ms)} can be restored, later ones"
        )
        + (f" only from {when(again[0])} on" if again else " cannot")
        + f" ({behind.why})"
    )
