"""Decides when a shard can spare a damaged replica, which may then be given up and rebuilt.

Until then the replica keeps voting and storing entries, as long as it can read its log. That is
safe, because a vote depends only on the term, the previous vote and the end of the log, which are
read with checksums. Whatever it cannot read, it neither serves, applies nor sends.

Each condition prevents one way of losing mail or stopping the shard:

- **All other voters have replied.** A silent one may be rebuilding. A rebuilt replica also needs
  all of them before it votes again (consensus/rejoin.py).
- **None of them is rebuilding.** A node announces that before it asks for the last time, so of two
  nodes that ask at once, at least one sees the other.
- **Those that vote are a majority.** They have every committed entry, and keep the shard writable.
- **One full replica is verified.** It has caught up, its node has read all of it, and it has
  fetched the bodies that only the damaged replica had. All of that is on its disk, so the damaged
  replica holds no last copy.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from mailraft.internal.v1.repair_pb2 import RebuildReply
from mailraft.node.common.interfaces import ReplicaId, is_witness


def find_objection(
    replica: ReplicaId, voters: Sequence[ReplicaId], replies: Mapping[ReplicaId, RebuildReply]
) -> str:
    """Return why a damaged replica must be kept, or "" if it can be given up."""
    others = [each for each in voters if each != replica]
    if any(each not in replies for each in others):
        return "another voter does not respond"
    if any(replies[each].rebuilding for each in others):
        return "another replica is being rebuilt"
    return find_missing_copy(replica, voters, replies)


def find_missing_copy(
    replica: ReplicaId, voters: Sequence[ReplicaId], replies: Mapping[ReplicaId, RebuildReply]
) -> str:
    """Return why a replica's data may be needed, or "" if the other voters have all of it."""
    others = [replies[each] for each in voters if each != replica and each in replies]
    voting = [each for each in others if each.voting]
    if len(voting) <= len(voters) // 2:
        return "the other voters are not a majority"
    if not any(each.verified and not is_witness(each.replica) for each in voting):
        return "no other replica has been verified as intact"
    return ""
