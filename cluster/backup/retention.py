"""Selects the weekly and monthly backups that a prune keeps in addition to the newest ones.

The selection never reads a clock, and counts only the periods that have a backup. The newest
backups do not count, so a wrong date that is corrected while they are kept displaces nothing.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Sequence

from mailraft.cluster.backup.format.manifest import BackupManifest

_ISO_WEEK = "%G-%V"
_MONTH = "%Y-%m"


def select_long_term(
    older: Sequence[BackupManifest], newest_ms: int, *, weekly: int, monthly: int
) -> set[str]:
    """Return the IDs of the first backups of the last `weekly` weeks and `monthly` months.

    `older` has the backups that would otherwise be removed, oldest first. `newest_ms` is the start
    time of the newest backup in the store.
    """
    weeks = _select_periods(older, newest_ms, weekly, _ISO_WEEK)
    months = _select_periods(older, newest_ms, monthly, _MONTH)
    return {older[position].id for position in (*weeks, *months)}


def _select_periods(
    older: Sequence[BackupManifest], newest_ms: int, count: int, period_format: str
) -> list[int]:
    if not count:
        return []
    past: dict[str, int] = {}
    future: dict[str, int] = {}
    for position, each in enumerate(older):
        period = dt.datetime.fromtimestamp(each.began_ms / 1000, dt.UTC).strftime(period_format)
        firsts = past if each.began_ms <= newest_ms else future
        firsts.setdefault(period, position)
    counted = [past[period] for period in sorted(past)[-count:]]
    # If a backup is dated after the newest one, either date may be the wrong one. It is kept
    # without counting, until all counted backups have been taken after it.
    start = min(counted) if len(counted) == count else 0
    return counted + [position for position in future.values() if position >= start]
