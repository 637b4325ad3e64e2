"""Raft membership changes (thesis section 4.1).

pysyncobj's own mechanism is not used. It takes effect immediately through a pickled command, and it
can produce two disjoint majorities.

A configuration is a log entry. It takes effect when it is appended, is reverted when it is
truncated, and is stored atomically with its index because it is the entry. Only one change may be
pending, and it adds or removes at most one voter, so that any two majorities intersect. Each change
names the configuration version that it expects, which fences a controller with stale information. A
replica that is created outside the group has an empty configuration and never campaigns.
"""

from __future__ import annotations

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import Configuration, EntryKind
from mailraft.node.consensus.journal import Draft
from mailraft.node.consensus.messages import ChangeConfiguration
from mailraft.node.consensus.raft import LEADER, Node, Raft
from mailraft.node.consensus.replication import Followers

CONFIGURATION_FORMAT = 1
# A learner can be promoted if it lags by at most this many entries, which take a moment to send.
PROMOTION_LAG_ENTRIES = 64


class Membership:
    def __init__(self, raft: Raft, followers: Followers) -> None:
        self._raft, self._followers = raft, followers
        self.changed = True  # Stays set until the group has connected the new members.

    # ---- proposing a change ----------------------------------------------------------------------

    def change(self, wanted: ChangeConfiguration) -> int | str:
        """Append a configuration change, and return its log index or the reason for rejecting
        it.
        """
        refused = self._why_not(wanted)
        if refused:
            return refused
        record = raft_pb2.Configuration(
            format=CONFIGURATION_FORMAT,
            version=wanted.expected_version + 1,
            voters=sorted(wanted.voters),
            learners=sorted(wanted.learners),
        )
        index = self._raft.append(Draft(EntryKind.CONFIGURATION, record.SerializeToString()))
        self.adopt()
        return index

    def _why_not(self, wanted: ChangeConfiguration) -> str:
        """Return the reason why a change cannot be appended now, or "" if it can."""
        raft, journal = self._raft, self._raft.journal
        now = raft.configuration
        if raft.role != LEADER:
            return "this replica is not the leader"
        if wanted.expected_version != now.version:
            return f"the configuration has version {now.version}, not {wanted.expected_version}"
        if journal.configuration_index > raft.commit_index:
            return "the previous configuration change is not committed yet"
        if journal.term(raft.commit_index) != raft.term:
            # Otherwise a change by an earlier leader could still be committed (2015 erratum to the
            # thesis).
            return "the leader has not committed an entry in its term yet"
        return invalid_change(now, wanted) or self._not_ready(wanted)

    def _not_ready(self, wanted: ChangeConfiguration) -> str:
        """Return the reason why a learner in the change cannot be promoted yet, or "" if all can.

        Promoting a learner that has not caught up would only reduce availability. Promoting a
        rejoining learner would reduce it permanently (see rejoin.py).
        """
        raft = self._raft
        for replica in set(wanted.voters) - set(raft.configuration.voters):
            match = raft.match_index.get(Node(replica), 0)
            behind = raft.journal.last_index - match
            if replica not in raft.configuration.learners:
                return f"replica {replica} must be added as a learner first"
            if not match:  # However short the log is, the learner may not even exist yet.
                return f"learner {replica} has not responded yet"
            if Node(replica) not in self._followers.heard():
                return f"learner {replica} has stopped responding"
            if Node(replica) in raft.uncounted:
                return f"learner {replica} may have lost its disk and cannot be promoted"
            if behind > PROMOTION_LAG_ENTRIES:
                return f"learner {replica} is {behind} entries behind"
        return ""

    # ---- applying a change -----------------------------------------------------------------------

    def adopt(self) -> None:
        """Switch to the latest configuration in the log, even if uncommitted (thesis section
        4.1).
        """
        raft = self._raft
        found = raft.journal.configuration
        if found is raft.configuration:
            return
        before = raft.peers
        raft.set_members(found)
        for gone in set(before) - set(raft.peers):
            self._followers.remove(gone)
        if raft.role == LEADER:
            for node in raft.peers:
                if node not in before:
                    self._followers.add(node)
        else:
            raft.abandon_candidacy()  # Votes from the previous configuration do not count.
        self.changed = raft.want_append = True

    def leave_if_removed(self) -> None:
        """Step down once this leader's removal from the voters is committed (thesis section
        4.2.2).
        """
        raft = self._raft
        if (
            raft.role != LEADER
            or raft.is_voter
            or raft.journal.configuration_index > raft.commit_index
        ):
            return
        heirs = self._followers.heirs()
        if heirs:
            raft.send(self._followers.ahead(heirs).id, timeout_now=raft_pb2.TimeoutNow())
        raft.follow_nobody()


def invalid_change(now: Configuration, wanted: ChangeConfiguration) -> str:
    """Return the reason why a change is invalid under any leader, or "" if it is valid."""
    voters, learners = set(wanted.voters), set(wanted.learners)
    if not voters:
        return "a group needs at least one voter"
    if voters & learners:
        return "a replica cannot be both a voter and a learner"
    if len(voters ^ set(now.voters)) > 1:
        return "only one voter can be added or removed at a time"
    if voters == set(now.voters) and learners == set(now.learners):
        return "the new configuration is the same as the current one"
    return ""
