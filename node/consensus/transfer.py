"""Leadership transfer that loses no request (Raft thesis section 3.10).

pysyncobj hands over only if the target holds the whole log at that instant, which under load is
never. Here the leader takes in no proposals meanwhile: they wait, at most one election timeout, and
are then appended after all, or go back to their callers with the new leader's name.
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
        """If anyone can take over; 0: the voter that is furthest ahead."""
        if self._raft.role != LEADER:
            return
        able = [node for node in self._followers.heirs() if target in (0, node.id)]
        if able:
            self._wait_until_s = surroundings.now + self._raft.settings.election_timeout_min_s
            self._under_way = _UnderWay(self._followers.ahead(able), self._wait_until_s)
            self._raft.want_append = True

    def begin_once(self) -> None:
        """To whoever can take over, unless a transfer is under way."""
        if self._under_way is None:
            self.begin(0)

    def advance(self) -> None:
        """In each turn: ask the target to take over once it has everything, or give up."""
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

    # ---- proposals that wait ---------------------------------------------------------------------

    def _must_wait(self) -> bool:
        """For the end of the transfer, or for word of the new leader."""
        if self._under_way is not None:
            return True
        return (
            bool(self._waiting) and not self._raft.leader and surroundings.now < self._wait_until_s
        )

    def keep(self, proposal: Propose) -> bool:
        """Whether a proposal has to wait here."""
        waits = self._must_wait()
        if waits:
            self._waiting.append(proposal)
        return waits

    def take_kept(self) -> list[Propose]:
        """Those whose wait is over, in order."""
        if not self._waiting or self._must_wait():
            return []
        taken, self._waiting = self._waiting, []
        return taken
