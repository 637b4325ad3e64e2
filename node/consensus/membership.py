"""Raft membership changes (thesis section 4.1).

pysyncobj's own mechanism is not used. It takes effect immediately through a pickled command, and it
can produce two disjoint majorities.

A configuration is a log entry. It takes effect when it is appended, is reverted when it is
truncated, and is stored atomically with its index because it is the entry. Only one change may be
pending, and it adds or removes at most one voter, so that any two majorities intersect. Each change
names the configuration version that it expects, which fences a controller with stale information. A
replica that is created outside the group has an empty configuration and never campaigns.

A leader that is removed commits its removal without counting itself.
"""

from __future__ import annotations

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import Configuration, EntryKind, is_witness
from mailraft.node.consensus.journal import EntryDraft
from mailraft.node.consensus.lease import LeaderLease
from mailraft.node.consensus.messages import ChangeConfiguration
from mailraft.node.consensus.raft import LEADER, Raft, RaftNode
from mailraft.node.consensus.replication import ProgressTracker

CONFIGURATION_FORMAT = 1
# A learner can be promoted if it lags by at most this many entries, which take a moment to send.
PROMOTION_LAG_ENTRIES = 64
# A witness forgets what the full voters have, so that many copies of an old entry remain.
FULL_VOTERS_MIN = 2


class Membership:
    def __init__(self, raft: Raft, followers: ProgressTracker, lease: LeaderLease) -> None:
        self._raft, self._followers, self._lease = raft, followers, lease
        self.changed = True  # Stays set until the group has connected the new members.

    # ---- proposing a change ----------------------------------------------------------------------

    def propose_change(self, change: ChangeConfiguration) -> int | str:
        """Append a configuration change, and return its log index or the reason for rejecting
        it.
        """
        reason = self._rejection_reason(change)
        if reason:
            return reason
        record = raft_pb2.Configuration(
            format=CONFIGURATION_FORMAT,
            version=change.expected_version + 1,
            voters=sorted(change.voters),
            learners=sorted(change.learners),
        )
        index = self._raft.append(EntryDraft(EntryKind.CONFIGURATION, record.SerializeToString()))
        self.adopt()
        return index

    def _rejection_reason(self, change: ChangeConfiguration) -> str:
        """Return the reason why a change cannot be appended now, or "" if it can."""
        raft, journal = self._raft, self._raft.journal
        current = raft.configuration
        if raft.role != LEADER:
            return "this replica is not the leader"
        if raft.is_witness:
            return "this replica is a witness, which leads only until a full replica can"
        if change.expected_version != current.version:
            return f"the configuration has version {current.version}, not {change.expected_version}"
        if journal.configuration_index > raft.commit_index:
            return "the previous configuration change is not committed yet"
        if journal.term(raft.commit_index) != raft.term:
            # Otherwise a change by an earlier leader could still be committed (2015 erratum to the
            # thesis).
            return "the leader has not committed an entry in its term yet"
        return (
            validate_change(current, change)
            or self._promotion_obstacle(change)
            or self._removal_obstacle(change)
        )

    def _removal_obstacle(self, change: ChangeConfiguration) -> str:
        """Return the reason why a voter cannot leave a group with a witness yet, or "" if it can.

        A witness may lack entries from before the current configuration, and a voter that was
        promoted may still lack them too. The voter that leaves could hold their second copy.
        """
        raft, voters = self._raft, self._raft.configuration.voters
        if set(voters) <= set(change.voters) or not any(map(is_witness, voters)):
            return ""
        current = sum(
            raft.get_durable_index(voter) >= raft.journal.configuration_index
            for voter in change.voters
            if not is_witness(voter)
        )
        if current < FULL_VOTERS_MIN:
            return f"fewer than {FULL_VOTERS_MIN} of the remaining full voters have caught up"
        return ""

    def _promotion_obstacle(self, change: ChangeConfiguration) -> str:
        """Return the reason why a learner in the change cannot be promoted yet, or "" if all can.

        Promoting a learner that has not caught up would only reduce availability. Promoting a
        rejoining learner would reduce it permanently (see rejoin.py).
        """
        raft = self._raft
        for replica in set(change.voters) - set(raft.configuration.voters):
            match = raft.match_index.get(RaftNode(replica), 0)
            behind = raft.journal.last_index - match
            if replica not in raft.configuration.learners:
                return f"replica {replica} must be added as a learner first"
            if not match:  # However short the log is, the learner may not even exist yet.
                return f"learner {replica} has not responded yet"
            if RaftNode(replica) not in self._followers.list_recently_active():
                return f"learner {replica} has stopped responding"
            if RaftNode(replica) in raft.rejoining_followers:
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
        latest = raft.journal.configuration
        if latest is raft.configuration:
            return
        before = raft.peers
        raft.set_members(latest)
        for removed in set(before) - set(raft.peers):
            self._followers.remove(removed)
        if raft.role == LEADER:
            for node in raft.peers:
                if node not in before:
                    self._followers.add(node)
        else:
            raft.abandon_candidacy()  # Votes from the previous configuration do not count.
        self.changed = raft.append_pending = True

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
        targets = self._followers.transfer_targets()
        if targets:
            target = self._followers.find_most_up_to_date(targets)
            raft.send(target.id, timeout_now=self._lease.give_up())
        raft.step_down()


def validate_change(current: Configuration, change: ChangeConfiguration) -> str:
    """Return the reason why a change is invalid under any leader, or "" if it is valid."""
    voters, learners = set(change.voters), set(change.learners)
    if not voters:
        return "a group needs at least one voter"
    if voters & learners:
        return "a replica cannot be both a voter and a learner"
    if len(voters ^ set(current.voters)) > 1:
        return "only one voter can be added or removed at a time"
    witnesses = sum(map(is_witness, voters))
    if witnesses and len(voters) - witnesses < FULL_VOTERS_MIN:
        return f"a group with a witness needs at least {FULL_VOTERS_MIN} full voters"
    if 2 * witnesses > len(voters):
        return "the witnesses must not be a majority of the voters"
    if voters == set(current.voters) and learners == set(current.learners):
        return "the new configuration is the same as the current one"
    return ""
