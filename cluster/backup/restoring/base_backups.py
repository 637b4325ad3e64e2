"""Selects the base backup from which a shard is restored to a point in time."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import accumulate

from mailraft.cluster.backup.format.manifest import (
    BackupManifest,
    ShardSelector,
)
from mailraft.cluster.backup.format.store import BackupStore
from mailraft.cluster.backup.restoring.archived_log import LogAfterBackup
from mailraft.cluster.backup.time_format import format_time
from mailraft.cluster.errors import ClusterError
from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import Entry, EntryKind


class NotArchivedError(ClusterError):
    """The requested time is before the first backup or after the end of the archived log."""

    reason = "TIME_NOT_COVERED"


class BaseBackups:
    """The backups that contain one shard, or the successive owners of one slot.

    Each forced recovery starts a new history, and a point in time is restored from the history that
    was current at that time.
    """

    def __init__(
        self,
        manifests: Iterable[BackupManifest],
        store: BackupStore,
        group: ShardSelector,
        notes: Iterable[str] = (),
    ) -> None:
        """Index the given manifests, which must be those of one cluster, oldest first.

        `notes` describe the skipped manifests, which may be why a time cannot be restored.
        """
        self._error_suffix = "".join(f"; {each}" for each in notes)
        self._store, self._group = store, group
        self.manifests = [each for each in manifests if each.shard(group)]
        newest = self.manifests[-1].shard(group) if self.manifests else None
        self._name = f"shard {newest.group if newest else group}"
        # A later backup never belongs to an earlier history, whatever its manifest records.
        self._histories = list(accumulate((each.history(group) for each in self.manifests), max))

    def find_at(self, at_ms: int | None, backup: str = "") -> BackupManifest:
        """Return the newest backup whose shard clock is not after `at_ms`, or the one with the ID
        `backup`.

        Raises NotArchivedError if there is none.
        """
        candidates = [each for each in self.manifests if not backup or each.id == backup]
        message = f"there is no backup {backup}".rstrip() + f" of {self._name}"
        if at_ms is not None:
            message += " from before that time"
            if not backup:
                history = self._find_history_at(at_ms)
                candidates = self._filter_by_history(history)
                message += " and after its forced recovery" * bool(history)
            candidates = [each for each in candidates if self.clock_ms(each) <= at_ms]
        if not candidates:
            hint = self.suggest_time(at_ms) or "list the backups: mailraft backup list"
            raise NotArchivedError(message + self._error_suffix, hint)
        return candidates[-1]

    def find_before(self, history: int) -> BackupManifest:
        """Return the newest backup from before the shard's forced recovery number `history`.

        Replaying the log after that backup yields the data that the forced recovery lost.

        Raises NotArchivedError if there is none.
        """
        earlier = [each for each in self._histories if each < history]
        if not earlier:
            raise NotArchivedError(
                f"there is no backup of {self._name} from before it lost its majority"
                f"{self._error_suffix}",
                "list the backups: mailraft backup list",
            )
        return self._filter_by_history(earlier[-1])[-1]

    def find_next(self, base: BackupManifest) -> BackupManifest | None:
        """Return the shard's next backup after `base`, or None if it is the newest."""
        return next(iter(self.manifests[self.manifests.index(base) + 1 :]), None)

    def list_fallbacks(self, base: BackupManifest) -> list[BackupManifest]:
        """Return the older backups from which the log may lead to `base`, newest first."""
        same_history = self._filter_by_history(self._histories[self.manifests.index(base)])
        return same_history[: same_history.index(base)][::-1]

    def suggest_time(self, at_ms: int | None) -> str:
        """Return a hint at the next time after `at_ms` that a backup covers, or ""."""
        later = self.list_later_clocks(at_ms) if at_ms is not None else []
        return f"the next time that can be restored is {format_time(later[0])}" if later else ""

    def list_later_clocks(self, at_ms: int) -> list[int]:
        """Return the shard clocks of the backups that are later than `at_ms`, earliest first."""
        return sorted(each for each in map(self.clock_ms, self.manifests) if each > at_ms)

    def _filter_by_history(self, history: int) -> list[BackupManifest]:
        pairs = zip(self.manifests, self._histories, strict=True)
        return [each for each, own in pairs if own == history]

    def _find_history_at(self, at_ms: int) -> int:
        *earlier, last = sorted(set(self._histories)) or [0]
        return next((each for each in earlier if at_ms <= self._find_end_ms(each)), last)

    def _find_end_ms(self, history: int) -> int:
        """Return the latest time that backups and the archived log cover in one history.

        A history is the period between two forced recoveries of the shard.
        """
        newest = self._filter_by_history(history)[-1]
        log = LogAfterBackup(self._store, newest, self._group)
        last_ms = max((_get_time_ms(entry) for entry in log), default=0)
        if log.loss:
            # The history may have lasted until the next backup, whose state lacks the lost writes.
            following = self.find_next(newest)
            last_ms = max(last_ms, following.began_ms - 1 if following else 0)
        return max(last_ms, log.until_ms, newest.began_ms, self.clock_ms(newest))

    def clock_ms(self, manifest: BackupManifest) -> int:
        """Return the highest timestamp of any command in the backup of this shard."""
        shard = manifest.shard(self._group)
        assert shard is not None, "only manifests with this shard are kept"
        return shard.clock_ms


def _get_time_ms(entry: Entry) -> int:
    """Return the highest timestamp of the entry's commands, or 0 if it has none."""
    if entry.kind is not EntryKind.COMMAND:
        return 0
    commands = command_pb2.CommandBatch.FromString(entry.payload).commands
    return max((each.time_ms for each in commands), default=0)
