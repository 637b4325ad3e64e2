"""Makes one replica the only voter of its group, when most voters are lost for good. Pure.

It goes on under an id that nobody knew, so what the others may still say is for a replica that is
no more, and what it promised them binds nobody. The configuration stands in its log as if it had
been elected and had appended it; its version is above all that the others can have made.

What follows is another history of the group: the lost voters may have had entries that nobody knows
of. So the log goes on far above its end, and no position in it ever means two things. Whatever
compares positions (backups, archives, blob ids) compares histories by it.
"""

from __future__ import annotations

from mailraft.node.common.interfaces import (
    AppendEntries,
    Configuration,
    Entry,
    EntryKind,
    GroupId,
    HardState,
    LogBase,
    ReplicaId,
    SaveHardState,
    StoredLog,
    Succeed,
    Write,
)
from mailraft.node.engine.records import encode_configuration

# The upper half of a configuration's version counts how often it was forced.
FORCED_VERSION = 1 << 32
# So does the upper byte of a replica's incarnation; the meta group gives the rest in order.
FORCED_INCARNATION = 1 << 24
_INCARNATION_MAX = (1 << 32) - 1
# And what is above these bits of a log index. Releases up to 0.3.0 went on where the log ended.
HISTORY_BITS = 40


def times_forced(version: int) -> int:
    """How often a group's members were forced, by the version of its configuration."""
    return version // FORCED_VERSION


def history_of(index: int) -> int:
    """Which history of its group a log index is of: 0 until the group is forced."""
    return index >> HISTORY_BITS


def first_index(history: int) -> int:
    """Of the first entry of a history."""
    return history << HISTORY_BITS


def has_successor(replica: ReplicaId) -> bool:
    """False once there is no id left: after 255 times."""
    return (replica & _INCARNATION_MAX) + FORCED_INCARNATION <= _INCARNATION_MAX


def successor(replica: ReplicaId) -> ReplicaId:
    """The id under which a replica goes on."""
    assert has_successor(replica), f"{replica:#x} was forced too often"
    return replica + FORCED_INCARNATION


def forced(stored: StoredLog) -> Configuration:
    """What is in force once this replica was forced."""
    version = (times_forced(_configuration(stored).version) + 1) * FORCED_VERSION
    return Configuration(version, (successor(stored.replica),))


def writes(group: GroupId, stored: StoredLog) -> list[Write]:
    """What makes it so, in one batch. Everything in the log has to be applied before."""
    configuration = forced(stored)
    [replica] = configuration.voters
    index, term = first_index(times_forced(configuration.version)), stored.hard_state.term + 1
    payload = encode_configuration(configuration).SerializeToString()
    return [
        Succeed(group, replica, LogBase(index - 1, stored.last_term, _configuration(stored))),
        SaveHardState(group, HardState(term, replica)),
        AppendEntries(group, (Entry(index, term, EntryKind.CONFIGURATION, payload),)),
    ]


def _configuration(stored: StoredLog) -> Configuration:
    """The latest in its log."""
    return stored.configurations[-1][1] if stored.configurations else stored.base.configuration
