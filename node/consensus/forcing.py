"""Makes one replica the only voter of its group after a majority is permanently lost.

The functions in this module are pure. The forced replica continues under a new id. Messages that
the other replicas may still send are therefore addressed to a replica that no longer exists, and
the old id's votes no longer apply. The new configuration is placed in the log as if the replica had
been elected and had appended it. Its version is higher than any that the other replicas can have
created.

Forcing starts a new history of the group, because the lost voters may have had entries that no
survivor knows. The log therefore continues at a much higher index, so that an index never refers to
two different entries. Code that compares log positions (backups, archives, blob ids) thereby also
compares histories.

Recovering several survivors at once was rejected, because it requires proof that the shorter logs
are prefixes of the longest. Modifying the data directory of a stopped node offers no way to check
that the shard has no leader.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from mailraft.node.common.interfaces import (
    AppendEntries,
    Configuration,
    Entry,
    EntryKind,
    GroupId,
    HardState,
    LogBase,
    ReplaceReplicaId,
    ReplicaId,
    SaveHardState,
    StoredLog,
    TruncateLog,
    Write,
)
from mailraft.node.engine.records import encode_configuration

# The upper 32 bits of a configuration version count how often the group was forced.
FORCED_VERSION = 1 << 32
# The upper byte of a replica's incarnation holds the same count. The meta group assigns the lower
# bytes sequentially.
FORCED_INCARNATION = 1 << 24
_INCARNATION_MAX = (1 << 32) - 1
# The bits of a log index above HISTORY_BITS hold the count too. Releases up to 0.3.0 continued at
# the end of the log instead.
HISTORY_BITS = 40


def count_forced_recoveries(version: int) -> int:
    """Return how often a group was forced, given the version of its configuration."""
    return version // FORCED_VERSION


def history_number(index: int) -> int:
    """Return the history number of a log index: the count of forced recoveries before it."""
    return index >> HISTORY_BITS


def first_index(history: int) -> int:
    """Return the first log index of a history, the period that a forced recovery starts."""
    return history << HISTORY_BITS


def has_successor(replica: ReplicaId) -> bool:
    """Return whether a replica can be forced again. Its ids are exhausted after 255 times."""
    return (replica & _INCARNATION_MAX) + FORCED_INCARNATION <= _INCARNATION_MAX


def successor_id(replica: ReplicaId) -> ReplicaId:
    """Return the new id that a replica receives when it is forced."""
    assert has_successor(replica), f"replica {replica:#x} has had too many forced recoveries"
    return replica + FORCED_INCARNATION


def build_forced_configuration(stored: StoredLog) -> Configuration:
    """Return the configuration that takes effect when this replica is forced."""
    version = (count_forced_recoveries(_latest_configuration(stored).version) + 1) * FORCED_VERSION
    return Configuration(version, (successor_id(stored.replica),))


def build_writes(group: GroupId, stored: StoredLog, moved: Sequence[Entry] = ()) -> list[Write]:
    """Return the writes that force a replica, to be executed in one batch.

    `moved` are the last entries of the log, which follow the new configuration. The caller must
    have applied all other entries first.
    """
    configuration = build_forced_configuration(stored)
    [replica] = configuration.voters
    index, term = (
        first_index(count_forced_recoveries(configuration.version)),
        stored.hard_state.term + 1,
    )
    payload = encode_configuration(configuration).SerializeToString()
    entries = [Entry(index, term, EntryKind.CONFIGURATION, payload)]
    for entry in moved:
        entries.append(replace(entry, index=entries[-1].index + 1, term=term))
    truncation = [TruncateLog(group, moved[0].index)] if moved else []
    return [
        *truncation,
        ReplaceReplicaId(
            group, replica, LogBase(index - 1, stored.last_term, _latest_configuration(stored))
        ),
        SaveHardState(group, HardState(term, replica)),
        AppendEntries(group, tuple(entries)),
    ]


def _latest_configuration(stored: StoredLog) -> Configuration:
    """Return the latest configuration in a stored log."""
    return stored.configurations[-1][1] if stored.configurations else stored.base.configuration
