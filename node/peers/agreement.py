"""Finds the replicas of a shard whose state has diverged, by comparing their digests.

The functions in this module are pure. A digest is chained, so it covers every effect since the
shard was created. Comparing at one common index is therefore enough to cover all earlier indexes
too.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from mailraft.node.common.interfaces import ReplicaId

Digests = Sequence[tuple[int, bytes]]  # (applied index, digest) pairs.


@dataclass(frozen=True, slots=True)
class DigestComparison:
    """The result of comparing digests at one index: which replicas agree and which differ."""

    index: int
    agreeing: frozenset[ReplicaId]
    differing: frozenset[ReplicaId]
    # True if a majority of the voters agree. Otherwise the correct state is unknown, and the
    # replicas that do not match the leader count as differing, or all of them if the leader was not
    # compared.
    is_certain: bool


def compare(
    digests: Mapping[ReplicaId, Digests], *, voters: Collection[ReplicaId], leader: ReplicaId = 0
) -> DigestComparison | None:
    """Compare the replicas' digests at the highest of the indexes that most of them share.

    Returns None if no two replicas have a digest for the same index.
    """
    by_index: dict[int, dict[ReplicaId, bytes]] = {}
    for replica in sorted(digests):
        for index, digest in digests[replica]:
            by_index.setdefault(index, {})[replica] = digest
    index = max(by_index, key=lambda each: (len(by_index[each]), each), default=0)
    at_index = by_index.get(index, {})
    if len(at_index) < 2:
        return None
    votes = Counter(digest for replica, digest in at_index.items() if replica in voters)
    reference, count = votes.most_common(1)[0] if votes else (b"", 0)
    certain = count > len(voters) // 2
    distinct = set(at_index.values())
    if len(distinct) == 1:
        # An outdated replica may know none of the compared replicas as a voter.
        [reference] = distinct
    elif not certain:
        reference = at_index.get(leader, b"")
    agreeing = frozenset(replica for replica, digest in at_index.items() if digest == reference)
    return DigestComparison(index, agreeing, frozenset(at_index) - agreeing, certain)
