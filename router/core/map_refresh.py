"""The rules for fetching the cluster map, shared by the asyncio and blocking drivers.

This module performs no I/O. A driver runs a query like this:

    for address in query.addresses:
        outcome = ...  # the response to query.request, or the error of the call
        if query.record(outcome):
            break
    return query.result()
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from google.protobuf.message import Message

from mailraft.router.core.balancer import Balancer
from mailraft.router.core.methods import METHODS, ApiMethod
from mailraft.router.core.table import ClusterTopology
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors
from mailraft.wire.probe import WrongServerError

# The time limit of one refresh, over all servers that it queries.
REFRESH_TIMEOUT_S = 3.0
# One refresh serves every call that found the map stale, so refreshes are at least this far apart.
REFRESH_INTERVAL_S = 0.2
# The timeout of the query to one server.
FETCH_ATTEMPT_TIMEOUT_S = 1.0
# The maximum number of nodes, and of configured addresses, that one fetch queries.
FETCH_NODES_MAX = 16

GET_MAP = METHODS["/mailraft.v1.ClusterService/GetClusterMap"]
_GET_CAPABILITIES = METHODS["/mailraft.v1.ClusterService/GetCapabilities"]


class ServerQuery[Result]:
    """A request that is sent to one server after another until a response is good enough."""

    def __init__(self, method: ApiMethod, request: Message, addresses: Sequence[str]) -> None:
        self.method, self.request, self.addresses = method, request, addresses
        self._result: Result | None = None
        self._last_failure = "no server address is known"

    def record(self, outcome: Message | errors.MailraftError) -> bool:
        """Record one server's response or error, and return True if the query is finished."""
        raise NotImplementedError

    def result(self) -> Result:
        """Return the best response, or raise UnavailableError if no server responded."""
        if self._result is None:
            raise errors.UnavailableError(
                f"no server responded to {self.method.name}: {self._last_failure}"
            )
        return self._result


class MapQuery(ServerQuery[cluster_pb2.ClusterMap]):
    """A query for a cluster map that is newer than `known_epoch`.

    A server without a newer map may be partitioned from the others, so the query continues with the
    next server. If no server has a newer map, the result is the first map that was received.
    """

    def __init__(
        self, addresses: Sequence[str], known_epoch: int = 0, fallback: Sequence[str] = ()
    ) -> None:
        request = cluster_pb2.GetClusterMapRequest(known_epoch=known_epoch)
        candidates = (*addresses[:FETCH_NODES_MAX], *fallback[:FETCH_NODES_MAX])
        super().__init__(GET_MAP, request, list(dict.fromkeys(candidates)))
        self._known_epoch = known_epoch
        self._unanswered = len(self.addresses)
        self._revocations: list[errors.CertificateRevokedError] = []

    @property
    def is_finished(self) -> bool:
        """Whether a newer map was received, or every server has responded or failed."""
        is_newer = self._result is not None and self._result.epoch > self._known_epoch
        return is_newer or not self._unanswered

    def record(self, outcome: Message | errors.MailraftError) -> bool:
        self._unanswered -= 1
        if isinstance(outcome, errors.CertificateRevokedError):
            self._revocations.append(outcome)
        if isinstance(outcome, errors.MailraftError):
            self._last_failure = outcome.message
            return False
        assert isinstance(outcome, cluster_pb2.GetClusterMapResponse)
        is_newer = outcome.map.epoch > self._known_epoch
        if is_newer or self._result is None:
            self._result = outcome.map
        return is_newer

    def result(self) -> cluster_pb2.ClusterMap:
        """Also raises WrongServerError if every server has refused a revoked certificate."""
        if self._revocations and len(self._revocations) == len(self.addresses):
            # As after a failed handshake, a call gives up at once, but a server keeps waiting.
            refusal = self._revocations[0]
            raise WrongServerError(refusal.message) from refusal
        return super().result()


class RefreshQuery(MapQuery):
    """A query for a newer map of a known cluster, which also recognizes that cluster's successor.

    A successor has been created at an address of the known cluster. It is accepted only if no
    server still answers for the known cluster, and only from one of `seeds`, from which a restart
    would take it too. A reused host or an outdated DNS record therefore diverts no mail.
    """

    def __init__(
        self,
        known: ClusterTopology,
        addresses: Sequence[str],
        fallback: Sequence[str],
        seeds: Sequence[str],
    ) -> None:
        super().__init__(addresses, known.epoch, fallback)
        self.has_met_other_cluster = False
        self._cluster_id = known.cluster_id
        self._nodes = {each.address for each in known.cluster_endpoints}
        self._seeds = set(seeds) or self._nodes
        self._candidate: cluster_pb2.ClusterMap | None = None

    @property
    def successor(self) -> cluster_pb2.ClusterMap | None:
        """The map of the cluster that has replaced the known one, once all servers were asked."""
        return self._candidate if self._result is None and not self._unanswered else None

    def record(self, outcome: Message | errors.MailraftError) -> bool:
        if not isinstance(outcome, cluster_pb2.GetClusterMapResponse):
            return super().record(outcome)
        received = outcome.map
        if not self._cluster_id or received.cluster_id in ("", self._cluster_id):
            return super().record(outcome)
        self.has_met_other_cluster = True
        address = self.addresses[-self._unanswered]
        if address in self._seeds and any(each.address in self._nodes for each in received.nodes):
            self._candidate = received
        return super().record(errors.UnavailableError(f"{address} belongs to another cluster"))

    def result(self) -> cluster_pb2.ClusterMap:
        successor = self.successor
        return super().result() if successor is None else successor


class CapabilitiesQuery(ServerQuery[cluster_pb2.GetCapabilitiesResponse]):
    """A query for the capabilities of the first reachable server.

    The result is an empty response if that server rejects the request.
    """

    def __init__(self, addresses: Sequence[str]) -> None:
        request = cluster_pb2.GetCapabilitiesRequest()
        super().__init__(_GET_CAPABILITIES, request, addresses[:FETCH_NODES_MAX])

    def record(self, outcome: Message | errors.MailraftError) -> bool:
        if isinstance(outcome, errors.UnavailableError):
            self._last_failure = outcome.message
            return False
        if isinstance(outcome, cluster_pb2.GetCapabilitiesResponse):
            self._result = outcome
        else:
            self._result = cluster_pb2.GetCapabilitiesResponse()
        return True


class MapRefresh:
    """The policy that decides when the cluster map is fetched again, and from which servers.

    `seeds` are the addresses that the client was configured with. They are queried after the nodes
    of the current map, because all of those nodes may have been replaced. A few nodes that do not
    respond use up the time of a refresh, so a refresh that ran out of time is followed by one that
    starts with the other group of addresses.
    """

    def __init__(self, balancer: Balancer, seeds: Sequence[str] = ()) -> None:
        self._balancer, self._seeds = balancer, seeds
        self._started_s = -math.inf
        self._last_query: RefreshQuery | None = None
        self._seeds_first = False

    def try_start(self) -> bool:
        """Return True and record the start of a refresh, unless the last one was too recent."""
        now_s = self._balancer.now()
        if now_s - self._started_s < REFRESH_INTERVAL_S:
            return False
        self._started_s = now_s
        return True

    def make_query(self) -> MapQuery:
        """Return a query for a newer map in which nodes that failed recently come last."""
        table = self._balancer.table
        addresses = [endpoint.address for endpoint in table.topology.cluster_endpoints]
        addresses.sort(key=self._balancer.loads.is_suspect)
        timed_out = self._last_query is not None and not self._last_query.is_finished
        self._seeds_first = timed_out and not self._seeds_first
        first, second = (self._seeds, addresses) if self._seeds_first else (addresses, self._seeds)
        query = RefreshQuery(table.topology, first, second, self._seeds)
        if self._last_query is not None and self._last_query.has_met_other_cluster:
            # A cluster that happens to have the known epoch would send only its leaders.
            query.request = cluster_pb2.GetClusterMapRequest()
        self._last_query = query
        return query

    def is_successor(self, cluster_map: cluster_pb2.ClusterMap) -> bool:
        """Return whether the last query has found this map to replace that of the known cluster."""
        return self._last_query is not None and self._last_query.successor is cluster_map
