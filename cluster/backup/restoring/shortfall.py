"""Decides whether a replay has reached the state that a restore has asked for."""

from __future__ import annotations

from dataclasses import dataclass

from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.restoring.archived_log import LogAfterBackup
from mailraft.cluster.backup.restoring.base_backups import NotArchivedError
from mailraft.cluster.backup.restoring.known_backups import KnownBackups
from mailraft.cluster.backup.time_format import format_time
from mailraft.cluster.errors import ClusterError

PARTIAL_HINT = (
    "choose a time that `mailraft backup list` shows, or restore what remains with --accept-partial"
)


@dataclass(frozen=True, slots=True)
class RestoreGoal:
    """The requested state of a shard. By default, it is the latest that the store has ever had."""

    at_ms: int | None = None
    backup: str = ""  # Without a time, this backup and whatever log was kept after it.
    before_history: int = 0  # The last state before the forced recovery with this number.

    def find_shortfall(
        self, log: LogAfterBackup, known: KnownBackups, clock_ms: int
    ) -> ClusterError | None:
        """Return an error if a log that has been replayed to its end falls short of the goal."""
        until_ms = max(log.until_ms, known.find_confirmed_ms(log.group, log.position))
        until = format_time(max(until_ms, clock_ms))
        cause = log.stop_reason + (f", because {log.loss}" if log.loss else "")
        if self.at_ms is not None:
            if until_ms >= self.at_ms:
                return None
            message = f"shard {log.group} is archived only until {until}, which is before that time"
            parts = filter(None, (message, cause, *known.notes))
            return NotArchivedError("; ".join(parts), PARTIAL_HINT)
        later = ""
        if self.backup:
            is_short = bool(log.loss)
        elif self.before_history:
            later = known.describe_later(log.group, log.position, any_history=False)
            is_short = bool(log.has_gap or log.loss or later)
        else:
            later = known.describe_later(log.group, log.position, any_history=True)
            is_short = bool(cause or later)
        if not is_short:
            return None
        causes = "; ".join(filter(None, (cause, later)))
        kind = DamagedBackupError if log.loss or later else NotArchivedError
        return kind(f"shard {log.group} can be restored only until {until}: {causes}", PARTIAL_HINT)
