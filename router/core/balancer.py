"""The load balancer, which chooses the replica for the next attempt of a request.

For a read that any replica may serve, two replicas are drawn at random and the one with the lower
cost is chosen. This method, "the power of two choices" (Mitzenmacher 2001), spreads load nearly as
well as choosing the best of all replicas, without sending all clients to the same one. If possible,
one of the two is in the caller's zone.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Sequence
from random import Random

from mailraft.router.core.attempts import Attempts, Goal, Target, try_took
from mailraft.router.core.failures import NoAnswerError
from mailraft.router.core.hedging import Hedging
from mailraft.router.core.loads import Loads
from mailraft.router.core.retries import Retries
from mailraft.router.core.table import CLUSTER, Place, RoutingTable
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors

# A replica in another zone is chosen only if the local replica costs more than this multiple.
FAR = 3.0
# A shard counts as degraded for this long after an attempt whose outcome is unknown.
TROUBLE_S = 2.0


class Balancer:
    """The routing state that all calls of one client or router share.

    It holds the routing table, the load and health of each node, and the budgets for retries and
    hedged reads. Reads prefer the replicas in `zone`, unless it is empty. `now` is the clock of
    `loads` and of all deadlines.
    """

    def __init__(
        self,
        cluster_map: cluster_pb2.ClusterMap,
        loads: Loads,
        *,
        zone: str = "",
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self.table = RoutingTable(cluster_map)
        self.loads, self.zone, self.now = loads, zone, now
        self.retries, self.hedging = Retries(), Hedging()
        self.stale_routes = 0  # This counts calls that a node rejected because its map is newer.
        self._trouble_until_s: dict[int, float] = {}

    def install(self, cluster_map: cluster_pb2.ClusterMap) -> set[str] | None:
        """Install a cluster map if it is newer, and its leader hints in any case.

        Return the node addresses of the map if it was newer, and None otherwise. Raises
        WrongClusterError for a map of another cluster, and ValueError for an invalid map.
        """
        if not self.table.install(cluster_map):
            return None
        addresses = {place.address for place in self.table.topology.cluster_places}
        self.loads.keep(addresses)
        return addresses

    def answered(self, goal: Goal, place: Place, took_s: float, hedged: Hashable) -> None:
        """Record the latency of a successful attempt, and confirm the leader if a leader was
        needed.

        `hedge_key` identifies the kind of read for the hedging statistics, or is None.
        """
        try_took(goal, self.retries, took_s)
        if goal.target is Target.LEADER:
            self.table.confirm(goal.shard, place)
        elif hedged is not None:
            self.hedging.took(hedged, took_s)

    def failed(self, shard: int, address: str, error: errors.MailraftError) -> None:
        """Record that an attempt for a shard failed at the given address."""
        self.table.failed(shard, address, error)
        if isinstance(error, NoAnswerError | errors.CommitUnknownError):
            self._trouble_until_s[shard] = self.now() + TROUBLE_S

    def in_trouble(self, shard: int) -> bool:
        """Return True if a shard recently timed out, so its calls should be batched separately."""
        if not self._trouble_until_s:
            return False
        until_s = self._trouble_until_s.get(shard)
        if until_s is not None and until_s <= self.now():
            self._trouble_until_s.pop(shard, None)
            return False
        return until_s is not None

    def first(self, goal: Goal) -> Place | None:
        """Return the endpoint for a first attempt while all is healthy, or None in any other case.

        This is a cheaper equivalent of `choose` for the common case.
        """
        shard, target = goal.shard, goal.target
        voters = self.table.topology.voters.get(shard)
        if not voters:
            return None
        if target is Target.LEADER or shard == CLUSTER:
            leader = self.table.leader(shard)
            if leader is not None and target is not Target.EXACT:
                for place in voters:
                    if place.address == leader.address:
                        return None if self.loads.suspect(place.address) else place
                return None
        if target is not Target.ANY or self.loads.any_suspect():
            return None
        return self._cheaper_of_two(voters, self.retries.chance)

    def choose(self, attempts: Attempts) -> Place | None:
        """Return the best endpoint that the current round has not tried, or None if none is
        left.
        """
        goal, leader = attempts.goal, self.table.leader(attempts.goal.shard)
        known = self.table.topology.places(goal.shard)
        suspect = self.loads.suspect
        if goal.target is Target.LEADER and not attempts.tried and (found := self.first(goal)):
            return found  # This is the common case.
        if goal.target is Target.EXACT:
            known = tuple(place for place in known if place.replica_id == goal.replica_id)
        else:
            known = tuple(place for place in known if place.voter)
            if leader is not None and all(leader.address != place.address for place in known):
                known = (*known, leader)  # A leader hint can name a node before the map lists it.
        untried = [place for place in known if place.address not in attempts.tried]
        free = [place for place in untried if not suspect(place.address)] or untried
        preferred = _preferred(attempts, leader)
        for place in free:
            if preferred(place):
                return place
        if goal.target is Target.LEADER:
            return attempts.chance.choice(free) if free else None
        return self._cheaper_of_two(free, attempts.chance)

    def _cheaper_of_two(self, places: Sequence[Place], chance: Random) -> Place | None:
        count, cost = len(places), self.loads.cost
        if count < 2:
            return places[0] if places else None
        near = [place for place in places if place.zone == self.zone] if self.zone else ()
        if 0 < len(near) < count:
            far = [place for place in places if place.zone != self.zone]
            one, other, weight = chance.choice(near), chance.choice(far), FAR
        else:
            step, at = divmod(int(chance.random() * count * (count - 1)), count)
            one, other, weight = places[at], places[at - 1 - step], 1.0
        return one if cost(one.address) <= weight * cost(other.address) else other


def _preferred(attempts: Attempts, leader: Place | None) -> Callable[[Place], bool]:
    """Return a predicate for the endpoint that is chosen regardless of its load.

    That endpoint is the leader if the request needs it, or otherwise a replica known to be more up
    to date.
    """
    to_leader = attempts.goal.target is Target.LEADER or attempts.goal.shard == CLUSTER
    if leader is not None and (to_leader or attempts.sent_to_leader):
        return lambda place: place.address == leader.address
    return lambda place: bool(place.replica_id) and place.replica_id == attempts.fresher
