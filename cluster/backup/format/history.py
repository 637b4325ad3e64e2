"""Determines which history of a shard a log position belongs to.

After a permanent loss of quorum, one replica is forced to continue alone (docs/design/recovery.md).
Entries that only the other replicas had are lost, and the log positions and IDs that they used may
be reused for other mail. Positions and IDs are therefore comparable only within one history, which
is numbered by the count of forced recoveries.
"""

from __future__ import annotations

from typing import NamedTuple

from mailraft.node.consensus import forcing


class HistoryPosition(NamedTuple):
    """A position in the log of a shard, which is ordered across forced recoveries."""

    history: int
    log_index: int


def compute_history(index: int, configuration_version: int) -> int:
    """Return the history number of a log index: the count of forced recoveries before it.

    `configuration_version` is the version of the shard's membership at that index.
    """
    return max(
        forcing.history_number(index), forcing.count_forced_recoveries(configuration_version)
    )
