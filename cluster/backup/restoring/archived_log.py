"""The archived log that really follows a backup's state of a shard.

Segments say which history they are of. Those of releases up to 0.3.0 do not, and go on across a
force with whatever lay behind the archived index. It shows in the terms: a leader's first entry is
empty, or the configuration that was forced, so a term that begins with anything else began unseen.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from mailraft.cluster.backup.format.archive import (
    proven,
    put_ms,
    reach_of,
    read_head,
    read_segment,
    segment_names,
)
from mailraft.cluster.backup.format.history import history_of
from mailraft.cluster.backup.format.manifest import Manifest
from mailraft.cluster.backup.format.store import BackupStore
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.node.common.interfaces import Entry, EntryKind
from mailraft.node.consensus.forcing import times_forced
from mailraft.node.engine.records import configuration_of


class LogBehind:
    """Iterate it once, to the end: then the rest is known too."""

    def __init__(
        self,
        store: BackupStore,
        base: Manifest,
        group: int,
        *,
        trust: bool = True,
        names: Iterable[str] | None = None,
    ) -> None:
        """trust: go on where it is not sure that an entry follows; see is_doubtful. names: of the
        segments to look at, if not all.
        """
        shard = base.shard(group)
        assert shard is not None, "the caller looked"
        self._store, self._base, self._group = store, base, group
        self._trust, self._names = trust, names
        self._term = shard.term
        self._version = base.configuration_version(group)
        self._is_seen = False  # the configuration that was forced
        self.index = shard.index  # of the last entry
        self.until_ms = base.began_ms  # everything acknowledged before is in it
        self.why = ""  # it ends before the archive does
        self.is_mixed = False  # because the archive went on in another history, unseen
        # It may have done so. The next backup tells: whether it has what this log leads to.
        self.is_doubtful = False

    @property
    def term(self) -> int:
        """Of the last entry."""
        return self._term

    @property
    def history(self) -> int:
        return history_of(self.index, self._version)

    def __iter__(self) -> Iterator[Entry]:
        """Raises DamagedBackupError, NotStoredError."""
        archived = self.history
        every = segment_names(self._store, self._base.cluster_id)
        for name in every if self._names is None else self._names:
            for shard in read_segment(self._store, name).shards:
                if shard.group != self._group:
                    continue
                if shard.configuration_version:
                    archived = reach_of(shard).history
                if self._is_earlier(name, shard):
                    continue
                if shard.configuration_version and archived > self.history:
                    self.why = "the shard was forced, and went on in another history"
                    return
                for entry in proven(name, shard):
                    if entry.index <= self.index:
                        continue
                    self.why = self._broken(entry, has_version=shard.configuration_version != 0)
                    if self.why:
                        return
                    self._take(entry)
                    yield entry
                if shard.last_index <= self.index:
                    self.until_ms = max(self.until_ms, shard.time_ms)
        head = read_head(self._store, self._base.cluster_id).get(self._group)
        if head is not None and head.index <= self.index and archived == self.history:
            self.until_ms = max(self.until_ms, head.time_ms)

    def _is_earlier(self, name: str, shard: pb.ShardLog) -> bool:
        """Of a history before this one: what it has above our index was lost."""
        if shard.configuration_version:
            return reach_of(shard).history < self.history
        return self.history > 0 and put_ms(name) < self._base.began_ms

    def _broken(self, entry: Entry, *, has_version: bool) -> str:
        """Why an entry does not follow; empty: it does."""
        if entry.index != self.index + 1:
            return f"entries {self.index + 1} to {entry.index - 1} were not archived"
        if entry.term == self._term or self._is_forced(entry):
            return ""
        if entry.term > self._term and entry.kind is EntryKind.NOOP:
            # Where one entry was lost, the first that was archived behind it is empty too: then the
            # term of the forced configuration, which is missing, lies between. Or nobody won it.
            is_doubtful = not has_version and entry.term > self._term + 1 and not self._is_seen
            self.is_doubtful |= is_doubtful
            if self._trust or not is_doubtful:
                return ""
        self.is_mixed = True
        return f"entry {entry.index} is of another history: the shard was forced"

    def _is_forced(self, entry: Entry) -> bool:
        if entry.kind is not EntryKind.CONFIGURATION or entry.term <= self._term:
            return False
        return times_forced(configuration_of(entry).version) > times_forced(self._version)

    def _take(self, entry: Entry) -> None:
        self._is_seen |= self._is_forced(entry)
        self.index, self._term = entry.index, entry.term
        if entry.kind is EntryKind.CONFIGURATION:
            self._version = max(self._version, configuration_of(entry).version)
