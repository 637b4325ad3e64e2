"""Who is in the group (thesis section 4.1). pysyncobj's own membership is not used: it takes effect
at once, by a pickled command, and can leave two majorities that do not meet.

A configuration is an entry of the log, in force from the moment it is appended, undone when it is
truncated, and stored in the same batch as its index, since it is the entry. One change at a time,
of one voter at most, so that any two majorities meet. Each change names the version it expects,
which fences a controller that has not seen the latest. A replica that is born outside the group has
an empty configuration, and never campaigns.
"""

from __future__ import annotations

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import Configuration, EntryKind
from mailraft.node.consensus.journal import Draft
from mailraft.node.consensus.messages import ChangeConfiguration
from mailraft.node.consensus.raft import LEADER, Node, Raft
from mailraft.node.consensus.replication import Followers

CONFIGURATION_FORMAT = 1
# How far behind a learner may be that is to vote: less than travels in an instant.
PROMOTION_LAG_ENTRIES = 64


class Membership:
    def __init__(self, raft: Raft, followers: Followers) -> None:
        self._raft, self._followers = raft, followers
        self.changed = True  # until the host has looked

    # ---- changing it -----------------------------------------------------------------------------

    def change(self, wanted: ChangeConfiguration) -> int | str:
        """Append a change: its index, or why not."""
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
        """Why a change may not be appended now; empty when it may."""
        raft, journal = self._raft, self._raft.journal
        now = raft.configuration
        if raft.role != LEADER:
            return "this replica does not lead"
        if wanted.expected_version != now.version:
            return f"version {now.version} is in force, not {wanted.expected_version}"
        if journal.configuration_index > raft.commit_index:
            return "the change before is not committed"
        if journal.term(raft.commit_index) != raft.term:
            # Else an earlier leader's change may still come back (2015 erratum to the thesis).
            return "nothing of this term is committed yet"
        return invalid_change(now, wanted) or self._not_ready(wanted)

    def _not_ready(self, wanted: ChangeConfiguration) -> str:
        """A learner is promoted only when caught up: until then it would only cost availability.
        One that may have forgotten what it promised would do so for good (amnesia.py).
        """
        raft = self._raft
        for replica in set(wanted.voters) - set(raft.configuration.voters):
            match = raft.match_index.get(Node(replica), 0)
            behind = raft.journal.last_index - match
            if replica not in raft.configuration.learners:
                return f"{replica} is no learner yet"
            if not match:  # however short the log is: it may not even exist yet
                return f"{replica} has not answered yet"
            if Node(replica) not in self._followers.heard():
                return f"{replica} does not answer any more"
            if Node(replica) in raft.uncounted:
                return f"{replica} may have forgotten what it promised"
            if behind > PROMOTION_LAG_ENTRIES:
                return f"{replica} lacks {behind} entries"
        return ""

    # ---- living in it ----------------------------------------------------------------------------

    def adopt(self) -> None:
        """The latest in the log counts, committed or not (thesis section 4.1)."""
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
            raft.abandon_candidacy()  # votes of other members do not count
        self.changed = raft.want_append = True

    def leave_if_removed(self) -> None:
        """A leader that is no voter now leads until that is committed (thesis section 4.2.2)."""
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
    """What is wrong with a change, whoever leads; empty when nothing is."""
    voters, learners = set(wanted.voters), set(wanted.learners)
    if not voters:
        return "a group needs a voter"
    if voters & learners:
        return "a learner has no vote"
    if len(voters ^ set(now.voters)) > 1:
        return "only one voter may change at a time"
    if voters == set(now.voters) and learners == set(now.learners):
        return "nothing changes"
    return ""
