"""Leadership transfer that loses no request (Raft thesis section 3.10).

pysyncobj transfers leadership only if the target has the whole log at that instant, which never
happens under load. Here the leader stops appending proposals during a transfer. The proposals wait
for at most one election timeout. They are then either appended after all, or rejected with the id
of the new leader.
"""

from __future__ import annotations

from dataclasses import dataclass

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import ReplicaId
from mailraft.node.consensus.messages import Propose
from mailraft.node.consensus.raft import LEADER, Node, Raft, surroundings
from mailraft.node.consensus.replication import Followers


@dataclass(slots=True)
class _UnderWay:
    target: Node
    until_s: float
    asked_s: float = float("-inf")


class Transfers:
    def __init__(self, raft: Raft, followers: Followers) -> None:
        self._raft, self._followers = raft, followers
        self._under_way: _UnderWay | None = None
        self._waiting: list[Propose] = []
        self._wait_until_s = 0.0

    @property
    def pending(self) -> bool:
        return self._under_way is not None or bool(self._waiting)

    def begin(self, target: ReplicaId) -> None:
        """Start transferring leadership to `target`, if this replica leads and the target is
        eligible.

        A target of 0 selects the eligible voter with the longest matching log.
        """
        if self._raft.role != LEADER:
            return
        able = [node for node in self._followers.heirs() if target in (0, node.id)]
        if able:
            self._wait_until_s = surroundings.now + self._raft.settings.election_timeout_min_s
            self._under_way = _UnderWay(self._followers.ahead(able), self._wait_until_s)
            self._raft.want_append = True

    def begin_once(self) -> None:
        """Start a leadership transfer to any eligible voter, unless one is already in progress."""
        if self._under_way is None:
            self.begin(0)

    def advance(self) -> None:
        """Send TimeoutNow once the target has the whole log, or abort a transfer that has
        failed.
        """
        under_way, raft = self._under_way, self._raft
        if under_way is None:
            return
        if (
            raft.role != LEADER
            or surroundings.now >= under_way.until_s
            or under_way.target not in raft.connected_nodes
        ):
            self._under_way = None
        elif (
            raft.match_index[under_way.target] == raft.journal.last_index
            and surroundings.now - under_way.asked_s >= raft.settings.heartbeat_s
        ):
            under_way.asked_s = surroundings.now
            raft.send(under_way.target.id, timeout_now=raft_pb2.TimeoutNow())

    # ---- deferred proposals ----------------------------------------------------------------------

    def _must_wait(self) -> bool:
        """Return whether proposals must wait for the transfer to end or the new leader to be
        known.
        """
        if self._under_way is not None:
            return True
        return (
            bool(self._waiting) and not self._raft.leader and surroundings.now < self._wait_until_s
        )

    def keep(self, proposal: Propose) -> bool:
        """Defer a proposal if a leadership transfer requires it, and return whether it was
        deferred.
        """
        waits = self._must_wait()
        if waits:
            self._waiting.append(proposal)
        return waits

    def take_kept(self) -> list[Propose]:
        """Remove and return the deferred proposals in order, once they no longer have to wait."""
        if not self._waiting or self._must_wait():
            return []
        taken, self._waiting = self._waiting, []
        return taken
