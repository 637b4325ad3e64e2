"""Selects the base backup from which a shard is restored to a point in time."""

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
    """The requested time is before the first backup or after the end of the archived log."""

    reason = "TIME_NOT_COVERED"


class Bases:
    """The backups that contain one shard.

    Each forced recovery starts a new history, and a point in time is restored from the history that
    was current at that time.
    """

    def __init__(self, manifests: Iterable[Manifest], store: BackupStore, group: int) -> None:
        """Index the given manifests, which must be those of one cluster, oldest first."""
        self._store, self._group = store, group
        self.manifests = [each for each in manifests if each.shard(group)]
        # A later backup never belongs to an earlier history, whatever its manifest records.
        self._histories = list(accumulate((each.history(group) for each in self.manifests), max))

    def at(self, at_ms: int | None, backup: str = "") -> Manifest:
        """Return the newest backup whose shard clock is not after `at_ms`, or the one with the ID
        `backup`.

        Raises NotArchivedError if there is none.
        """
        found = [each for each in self.manifests if not backup or each.id == backup]
        what = f"there is no backup {backup}".rstrip() + f" of shard {self._group}"
        if at_ms is not None:
            what += " from before that time"
            if not backup:
                history = self._history_at(at_ms)
                found = self._of(history)
                what += " and after its forced recovery" * bool(history)
            found = [each for each in found if self.clock_ms(each) <= at_ms]
        if not found:
            hint = self._hint(at_ms) or "list the backups: mailraft backup list"
            raise NotArchivedError(what, hint)
        return found[-1]

    def before(self, history: int) -> Manifest:
        """Return the newest backup from before the given history.

        Replaying the log after it yields the data that the forced recovery lost.

        Raises NotArchivedError if there is none.
        """
        earlier = [each for each in self._histories if each < history]
        if not earlier:
            raise NotArchivedError(
                f"there is no backup of shard {self._group} from before it lost its majority",
                "list the backups: mailraft backup list",
            )
        return self._of(earlier[-1])[-1]

    def after(self, base: Manifest) -> Manifest | None:
        """Return the shard's next backup after `base`, or None if it is the newest."""
        return next(iter(self.manifests[self.manifests.index(base) + 1 :]), None)

    def not_archived(self, at_ms: int, behind: LogBehind, clock_ms: int) -> NotArchivedError:
        """Build the error for a replay that ended before `at_ms`, with a hint at what can be
        restored.
        """
        until = when(max(behind.until_ms, clock_ms))
        why = f" ({behind.why})" if behind.why else ""
        return NotArchivedError(
            f"shard {self._group} is archived only until {until}, which is before that time{why}",
            self._hint(at_ms) or "see how far the log is archived: mailraft backup list",
        )

    def _hint(self, at_ms: int | None) -> str:
        later = self.clocks_above(at_ms) if at_ms is not None else []
        return f"the next time that can be restored is {when(later[0])}" if later else ""

    def clocks_above(self, at_ms: int) -> list[int]:
        """Return the shard clocks of the backups that are later than `at_ms`, earliest first."""
        return sorted(each for each in map(self.clock_ms, self.manifests) if each > at_ms)

    def _of(self, history: int) -> list[Manifest]:
        both = zip(self.manifests, self._histories, strict=True)
        return [each for each, own in both if own == history]

    def _history_at(self, at_ms: int) -> int:
        *earlier, last = sorted(set(self._histories)) or [0]
        return next((each for each in earlier if at_ms <= self._end_ms(each)), last)

    def _end_ms(self, history: int) -> int:
        """Return the latest time that is known to belong to the given history."""
        newest = self._of(history)[-1]
        behind = LogBehind(self._store, newest, self._group)
        last_ms = max((_time_ms(entry) for entry in behind), default=0)
        return max(last_ms, behind.until_ms, self.clock_ms(newest))

    def clock_ms(self, manifest: Manifest) -> int:
        """Return the highest timestamp of any command in the backup of this shard."""
        shard = manifest.shard(self._group)
        assert shard is not None, "only manifests with this shard are kept"
        return shard.clock_ms


def _time_ms(entry: Entry) -> int:
    """Return the highest timestamp of the entry's commands, or 0 if it has none."""
    if entry.kind is not EntryKind.COMMAND:
        return 0
    commands = command_pb2.CommandBatch.FromString(entry.payload).commands
    return max((each.time_ms for each in commands), default=0)
