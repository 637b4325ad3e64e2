"""Which backup a point in time is restored from, and the archived log that follows it."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import accumulate

from mailraft.cluster.backup.format.manifest import Manifest
from mailraft.cluster.backup.format.store import BackupStore
from mailraft.cluster.backup.restoring.archived_log import LogBehind
from mailraft.cluster.backup.when import when
from mailraft.cluster.errors import ClusterError
from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import Entry, EntryKind


class NotArchivedError(ClusterError):
    """The time is not covered: before the first backup, or behind what is archived."""

    reason = "TIME_NOT_COVERED"


class Bases:
    """The backups of one shard. A shard that was forced has several histories, one after the other:
    a time is of the one that went on then.
    """

    def __init__(self, manifests: Iterable[Manifest], store: BackupStore, group: int) -> None:
        """manifests: of its cluster, oldest first."""
        self._store, self._group = store, group
        self.manifests = [each for each in manifests if each.shard(group)]
        # A later backup is never of an earlier history, whatever it says.
        self._histories = list(accumulate((each.history(group) for each in self.manifests), max))

    def at(self, at_ms: int | None, backup: str = "") -> Manifest:
        """The newest whose clock is not above the time. backup: this one.

        Raises NotArchivedError.
        """
        found = [each for each in self.manifests if not backup or each.id == backup]
        what = f"there is no backup {backup}".rstrip() + f" of shard {self._group}"
        if at_ms is not None:
            what += " from before that time"
            if not backup:
                history = self._history_at(at_ms)
                found = self._of(history)
                what += " and after it was recovered without its majority" * bool(history)
            found = [each for each in found if self.clock_ms(each) <= at_ms]
        if not found:
            hint = self._hint(at_ms) or "see what there is: mailraft backup list"
            raise NotArchivedError(what, hint)
        return found[-1]

    def before(self, history: int) -> Manifest:
        """The newest of an earlier history: the log behind it leads to what was lost.

        Raises NotArchivedError.
        """
        earlier = [each for each in self._histories if each < history]
        if not earlier:
            raise NotArchivedError(
                f"there is no backup of shard {self._group} from before it lost its majority",
                "see what there is: mailraft backup list",
            )
        return self._of(earlier[-1])[-1]

    def after(self, base: Manifest) -> Manifest | None:
        """The next backup of the shard."""
        return next(iter(self.manifests[self.manifests.index(base) + 1 :]), None)

    def not_archived(self, at_ms: int, behind: LogBehind, clock_ms: int) -> NotArchivedError:
        """That a replay ended before the time: why, and what can be restored instead."""
        until = when(max(behind.until_ms, clock_ms))
        why = f" ({behind.why})" if behind.why else ""
        return NotArchivedError(
            f"shard {self._group} is archived until {until}, not up to that time{why}",
            self._hint(at_ms) or "see how far it goes: mailraft backup list",
        )

    def _hint(self, at_ms: int | None) -> str:
        later = self.clocks_above(at_ms) if at_ms is not None else []
        return f"it can be restored again from {when(later[0])} on" if later else ""

    def clocks_above(self, at_ms: int) -> list[int]:
        """Of the backups behind a time, the earliest first."""
        return sorted(each for each in map(self.clock_ms, self.manifests) if each > at_ms)

    def _of(self, history: int) -> list[Manifest]:
        both = zip(self.manifests, self._histories, strict=True)
        return [each for each, own in both if own == history]

    def _history_at(self, at_ms: int) -> int:
        *earlier, last = sorted(set(self._histories)) or [0]
        return next((each for each in earlier if at_ms <= self._end_ms(each)), last)

    def _end_ms(self, history: int) -> int:
        """The last time that is known to be of a history."""
        newest = self._of(history)[-1]
        behind = LogBehind(self._store, newest, self._group)
        last_ms = max((_time_ms(entry) for entry in behind), default=0)
        return max(last_ms, behind.until_ms, self.clock_ms(newest))

    def clock_ms(self, manifest: Manifest) -> int:
        """The highest time of any command that it has of the shard."""
        shard = manifest.shard(self._group)
        assert shard is not None, "only those are held"
        return shard.clock_ms


def _time_ms(entry: Entry) -> int:
    """The highest of its commands."""
    if entry.kind is not EntryKind.COMMAND:
        return 0
    commands = command_pb2.CommandBatch.FromString(entry.payload).commands
    return max((each.time_ms for each in commands), default=0)
