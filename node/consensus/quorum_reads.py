"""The rule for QUORUM reads, which are served without a leader.

Of the n replicas that are queried, the one with the highest applied index serves the read. The
functions in this module are pure. If `covers` returns true, the read includes every write that was
acknowledged at QUORUM before the read began:

1. An acknowledged entry was durable on a majority of the voters of its leader's configuration (Raft
   section 5.3), and a committed entry is never removed from a log (section 5.4).
2. The n replicas are a majority of the voters of one configuration, which is the newest in each of
   their logs. Configurations change by one voter at a time. A change starts only when the previous
   one is committed and the leader has committed an entry in its own term (thesis section 4.1 and
   its erratum). The majorities of two consecutive configurations therefore intersect, and any
   configuration beyond the next would be in the log of one of the n replicas. Hence one of the n
   replicas stores the entry.
3. Each replica reported its position after the read began. The last log index of the replica that
   stores the entry is therefore at least the entry's index, and so is the highest of the n last
   indexes.
4. The applied entries are a prefix of the committed entries. If the applied index reaches the
   highest last index, the entry has been applied.

A rejoining replica (see docs/design/consensus.md) may have forgotten what it acknowledged, so it
does not count towards a majority. A witness counts, because its log ends where a full replica's
would, but it reports the applied index 0 and so never serves the read.

Nothing is guaranteed for a read that does not meet these conditions. An
election can leave entries with an unknown outcome at the end of a log, and a read does not wait for
them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from mailraft.node.common.interfaces import ReplicaId


@dataclass(frozen=True, slots=True)
class ReplicaPosition:
    """A replica's applied index, last log index and configuration at one point in time."""

    replica: ReplicaId
    applied_index: int  # This includes committed entries that wait only for the next batch.
    last_index: int  # The index of the last log entry, even if it is uncommitted.
    configuration_version: int  # The version of the newest configuration in the log.
    voters: tuple[ReplicaId, ...]
    rejoining: bool = False


def find_freshest(positions: Sequence[ReplicaPosition]) -> ReplicaPosition:
    """Return the position with the highest applied index."""
    return max(positions, key=lambda each: each.applied_index)


def covers(positions: Sequence[ReplicaPosition], index: int) -> bool:
    """Return whether a state applied up to `index` is proven fresh enough for a QUORUM read.

    If so, the state includes every write that was acknowledged at QUORUM before the first of
    `positions` was requested.
    """
    if len({(each.configuration_version, each.voters) for each in positions}) != 1:
        return False
    voters = positions[0].voters
    counted = {each.replica for each in positions if each.replica in voters and not each.rejoining}
    majority = 2 * len(counted) > len(voters)
    return majority and index >= max(each.last_index for each in positions)
