"""The load balancer, which chooses the replica for the next attempt of a request.

For a read that any replica may serve, two replicas are drawn at random and the one with the lower
cost is chosen. This method, "the power of two choices" (Mitzenmacher 2001), spreads load nearly as
well as choosing the best of all replicas, without sending all clients to the same one. If possible,
one of the two is in the caller's zone.

Sending all concurrent reads to one replica would form larger batches, but leave the others idle.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Hashable, Sequence
from random import Random

from mailraft.router.core.attempts import (
    AttemptHistory,
    Destination,
    ReplicaTarget,
    record_attempt_latency,
)
from mailraft.router.core.failures import AttemptTimeoutError
from mailraft.router.core.hedging import HedgingPolicy
from mailraft.router.core.loads import NodeLoads
from mailraft.router.core.retries import RetryState
from mailraft.router.core.table import CLUSTER, Endpoint, RoutingTable
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors

log = logging.getLogger(__name__)

# A replica in another zone is chosen only if the local replica costs more than this multiple.
REMOTE_ZONE_PENALTY = 3.0
# A shard counts as degraded for this long after an attempt whose outcome is unknown.
DEGRADED_S = 2.0
# After a replica has reported that the majority is down, reads start there for this long, because
# each of the others may cost a timeout.
SURVIVOR_PREFERRED_S = 30.0
# The map is fetched when all calls to a shard have failed for this long. A normal election is
# shorter, so it is not delayed by a query to the failed leader.
MAP_DOUBTED_AFTER_S = 2.0
# After a watch has failed, new ones avoid its node for this long, which exceeds a client's backoff.
WATCH_AVOIDS_NODE_S = 6.0


class Balancer:
    """The routing state that all calls of one client or router share.

    It holds the routing table, the load and health of each node, and the budgets for retries and
    hedged reads. Reads prefer the replicas in `zone`, unless it is empty. `now` is the clock of
    `loads` and of all deadlines.
    """

    def __init__(
        self,
        cluster_map: cluster_pb2.ClusterMap,
        loads: NodeLoads,
        *,
        zone: str = "",
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self.table = RoutingTable(cluster_map)
        self.loads, self.zone, self.now = loads, zone, now
        self.retries, self.hedging = RetryState(), HedgingPolicy()
        self.stale_routes = 0  # This counts calls that a node rejected because its map is newer.
        self._degraded_until_s: dict[int, float] = {}
        self._survivors: dict[int, tuple[Endpoint, float]] = {}  # Each has its expiry time.
        self._failing_since_s: dict[int, float] = {}
        self._failed_watches: dict[int, tuple[str, float]] = {}  # An address and its expiry time.
        self._is_zone_unknown = False
        self._check_zone()

    def install(
        self, cluster_map: cluster_pb2.ClusterMap, *, is_successor: bool = False
    ) -> set[str] | None:
        """Install a cluster map if it is newer, and its leader hints in any case.

        Return the node addresses of the map if it was newer, and None otherwise. Raises
        WrongClusterError for a map of another cluster, unless that is the successor of the known
        one, and ValueError for an invalid map.
        """
        if is_successor:
            clusters = {"previous": self.table.topology.cluster_id, "new": cluster_map.cluster_id}
            self.table.replace_cluster(cluster_map)
            log.warning(
                "the cluster was created again, and calls go to the new one", extra=clusters
            )
        elif not self.table.install(cluster_map):
            return None
        addresses = {endpoint.address for endpoint in self.table.topology.cluster_endpoints}
        self.loads.retain(addresses)
        self._check_zone()
        return addresses

    def _check_zone(self) -> None:
        """Warn once if no node is in the caller's zone, which is probably misspelled."""
        if not self.zone or not self.table.epoch:  # A placeholder map has no epoch and no zones.
            return
        zones = {endpoint.zone for endpoint in self.table.topology.cluster_endpoints}
        if self.zone not in zones and not self._is_zone_unknown:
            log.warning(
                "no node is in the zone %r, so reads prefer no replica; the zones of the nodes: %s",
                self.zone,
                ", ".join(sorted(zones - {""})) or "none",
            )
        self._is_zone_unknown = self.zone not in zones

    def record_success(
        self, destination: Destination, endpoint: Endpoint, latency_s: float, hedge_key: Hashable
    ) -> None:
        """Record the latency of a successful attempt, and confirm the leader if a leader was
        needed.

        `hedge_key` identifies the kind of read for the hedging statistics, or is None.
        """
        record_attempt_latency(destination, self.retries, latency_s)
        if self._failing_since_s:
            self._failing_since_s.pop(destination.shard, None)
        if self._survivors and destination.is_default_read:
            self._survivors.pop(destination.shard, None)
        if destination.target is ReplicaTarget.LEADER:
            self.table.confirm_leader(destination.shard, endpoint)
        elif hedge_key is not None:
            self.hedging.record_latency(hedge_key, latency_s)

    def record_failure(self, shard: int, address: str, error: errors.MailraftError) -> None:
        """Record that an attempt for a shard failed at the given address."""
        self.table.record_failure(shard, address, error)
        if isinstance(error, AttemptTimeoutError | errors.CommitUnknownError):
            self._degraded_until_s[shard] = self.now() + DEGRADED_S

    def record_failed_round(self, shard: int) -> bool:
        """Record that all known replicas have failed a call, and return whether to fetch the map.

        The leader may be a replica that the map lacks. Only a successful response would reveal the
        newer epoch, and a follower that still belongs to the shard reports no stale route.
        """
        now_s = self.now()
        if now_s - self._failing_since_s.setdefault(shard, now_s) < MAP_DOUBTED_AFTER_S:
            return False
        del self._failing_since_s[shard]
        return True

    def record_survivor(self, shard: int, endpoint: Endpoint) -> None:
        """Record that a replica is up, but considers the majority of its shard to be down."""
        self._survivors[shard] = endpoint, self.now() + SURVIVOR_PREFERRED_S

    def _get_survivor(self, destination: Destination) -> Endpoint | None:
        endpoint, until_s = self._survivors.get(destination.shard, (None, 0.0))
        is_preferred = destination.target is ReplicaTarget.ANY and until_s > self.now()
        return endpoint if is_preferred else None

    def record_failed_watch(self, shard: int, address: str) -> None:
        """Record that a node could not continue a watch of a shard.

        Marking it as suspect would not suffice, because an isolated node still answers other calls.
        """
        self._failed_watches[shard] = address, self.now() + WATCH_AVOIDS_NODE_S

    def find_avoided_node(self, shard: int) -> str | None:
        """Return the address at which a watch has just failed, if the shard has a better one."""
        address, until_s = self._failed_watches.get(shard, (None, 0.0))
        if address is None or until_s <= self.now():
            return None
        for each in self.table.topology.get_endpoints(shard):
            if each.voter and each.address != address and not self.loads.is_suspect(each.address):
                return address
        return None

    def is_degraded(self, shard: int) -> bool:
        """Return True if a shard recently timed out, so its calls should be batched separately."""
        if not self._degraded_until_s:
            return False
        until_s = self._degraded_until_s.get(shard)
        if until_s is not None and until_s <= self.now():
            self._degraded_until_s.pop(shard, None)
            return False
        return until_s is not None

    def choose_first(self, destination: Destination) -> Endpoint | None:
        """Return the endpoint for a first attempt while all is healthy, or None in any other case.

        This is a cheaper equivalent of `choose` for the common case.
        """
        shard, target = destination.shard, destination.target
        voters = self.table.topology.voters.get(shard)
        if not voters or (self._survivors and self._get_survivor(destination)):
            return None
        if target is ReplicaTarget.LEADER or shard == CLUSTER or destination.is_default_read:
            leader = self.table.get_leader(shard)
            if leader is not None and target is not ReplicaTarget.EXACT:
                for endpoint in voters:
                    if endpoint.address == leader.address:
                        return None if self.loads.is_suspect(endpoint.address) else endpoint
                return None
        if target is not ReplicaTarget.ANY or self.loads.has_suspects():
            return None
        return self._choose_best_of_two(voters, self.retries.rng)

    def choose(self, attempts: AttemptHistory) -> Endpoint | None:
        """Return the best endpoint that the current round has not tried, or None if none is
        left.
        """
        destination, leader = (
            attempts.destination,
            self.table.get_leader(attempts.destination.shard),
        )
        shard_endpoints = self.table.topology.get_endpoints(destination.shard)
        suspect = self.loads.is_suspect
        if (
            destination.target is ReplicaTarget.LEADER
            and not attempts.tried
            and (first_choice := self.choose_first(destination))
        ):
            return first_choice  # This is the common case.
        if destination.target is ReplicaTarget.EXACT:
            shard_endpoints = tuple(
                endpoint
                for endpoint in shard_endpoints
                if endpoint.replica_id == destination.replica_id
            )
        else:
            shard_endpoints = tuple(endpoint for endpoint in shard_endpoints if endpoint.voter)
            if leader is not None and all(
                leader.address != endpoint.address for endpoint in shard_endpoints
            ):
                # A leader hint can name a node before the map lists it.
                shard_endpoints = (
                    *shard_endpoints,
                    leader,
                )
        untried = [
            endpoint for endpoint in shard_endpoints if endpoint.address not in attempts.tried
        ]
        candidates = [endpoint for endpoint in untried if not suspect(endpoint.address)]
        if not candidates and not attempts.is_outage:
            candidates = untried
        if (survivor := self._get_survivor(destination)) in candidates:
            return survivor
        preferred = _make_preference(attempts, leader)
        for endpoint in candidates:
            if preferred(endpoint):
                return endpoint
        if destination.target is ReplicaTarget.LEADER:
            return attempts.rng.choice(candidates) if candidates else None
        return self._choose_best_of_two(candidates, attempts.rng)

    def _choose_best_of_two(self, endpoints: Sequence[Endpoint], rng: Random) -> Endpoint | None:
        count, cost = len(endpoints), self.loads.estimate_cost
        if count < 2:
            return endpoints[0] if endpoints else None
        near = (
            [endpoint for endpoint in endpoints if endpoint.zone == self.zone] if self.zone else ()
        )
        if 0 < len(near) < count:
            far = [endpoint for endpoint in endpoints if endpoint.zone != self.zone]
            one, other, weight = rng.choice(near), rng.choice(far), REMOTE_ZONE_PENALTY
        else:
            step, index = divmod(int(rng.random() * count * (count - 1)), count)
            one, other, weight = endpoints[index], endpoints[index - 1 - step], 1.0
        return one if cost(one.address) <= weight * cost(other.address) else other


def _make_preference(
    attempts: AttemptHistory, leader: Endpoint | None
) -> Callable[[Endpoint], bool]:
    """Return a predicate for the endpoint that is chosen regardless of its load.

    That endpoint is the leader if the request needs it, or otherwise a replica known to be more up
    to date.
    """
    to_leader = (
        attempts.destination.target is ReplicaTarget.LEADER or attempts.destination.shard == CLUSTER
    )
    if leader is not None and (
        to_leader or attempts.needs_leader or attempts.destination.is_default_read
    ):
        return lambda endpoint: endpoint.address == leader.address
    return lambda endpoint: (
        bool(endpoint.replica_id) and endpoint.replica_id == attempts.fresher_replica_id
    )
