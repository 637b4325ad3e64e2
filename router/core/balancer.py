"""Which replica a request goes to next.

A read that may go anywhere goes to one of two replicas that are drawn, the cheaper one: "the power
of two choices" (Mitzenmacher 2001) spreads nearly as well as asking the cheapest of all, and never
sends everybody to the same. One of the two is in the own zone.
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

# A replica in another zone is asked when one in the own zone costs so many times as much.
FAR = 3.0
# For how long a shard is in trouble after a try whose answer did not come.
TROUBLE_S = 2.0


class Balancer:
    """What the calls of one client or router know together: where each shard is, how each node
    does, and how many extra calls there may be.

    zone: whose replicas are near; "": none is. now: the clock of `loads` and of all deadlines.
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
        self.stale_routes = 0  # calls that a node refused because its map is newer
        self._trouble_until_s: dict[int, float] = {}

    def install(self, cluster_map: cluster_pb2.ClusterMap) -> set[str] | None:
        """Take a map if it is newer, and its leader hints. The addresses of a newer map, else None.

        Raises WrongClusterError, ValueError.
        """
        if not self.table.install(cluster_map):
            return None
        addresses = {place.address for place in self.table.topology.cluster_places}
        self.loads.keep(addresses)
        return addresses

    def answered(self, goal: Goal, place: Place, took_s: float, hedged: Hashable) -> None:
        """A try was, there and in so long. hedged: as of Call."""
        try_took(goal, self.retries, took_s)
        if goal.target is Target.LEADER:
            self.table.confirm(goal.shard, place)
        elif hedged is not None:
            self.hedging.took(hedged, took_s)

    def failed(self, shard: int, address: str, error: errors.MailraftError) -> None:
        """A try failed there."""
        self.table.failed(shard, address, error)
        if isinstance(error, NoAnswerError | errors.CommitUnknownError):
            self._trouble_until_s[shard] = self.now() + TROUBLE_S

    def in_trouble(self, shard: int) -> bool:
        """Whether calls about a shard may take long, and better travel apart from others."""
        if not self._trouble_until_s:
            return False
        until_s = self._trouble_until_s.get(shard)
        if until_s is not None and until_s <= self.now():
            self._trouble_until_s.pop(shard, None)
            return False
        return until_s is not None

    def first(self, goal: Goal) -> Place | None:
        """What `choose` says for a first try while all is well, at less cost; else None."""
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
        """The best place of those that the round has not tried; None when it has tried them all."""
        goal, leader = attempts.goal, self.table.leader(attempts.goal.shard)
        known = self.table.topology.places(goal.shard)
        suspect = self.loads.suspect
        if goal.target is Target.LEADER and not attempts.tried and (found := self.first(goal)):
            return found  # as nearly always
        if goal.target is Target.EXACT:
            known = tuple(place for place in known if place.replica_id == goal.replica_id)
        else:
            known = tuple(place for place in known if place.voter)
            if leader is not None and all(leader.address != place.address for place in known):
                known = (*known, leader)  # known by its address before the map is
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
    """Who is asked whatever it costs: the leader, or a replica that is further ahead."""
    to_leader = attempts.goal.target is Target.LEADER or attempts.goal.shard == CLUSTER
    if leader is not None and (to_leader or attempts.sent_to_leader):
        return lambda place: place.address == leader.address
    return lambda place: bool(place.replica_id) and place.replica_id == attempts.fresher
