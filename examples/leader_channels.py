"""Sends the calls of plain stubs straight to the leader of an account's shard.

The choice is only a guess. A node forwards a call that it cannot serve, so an outdated map costs
one hop and changes no guarantee. A node that has frozen or lost power does not answer at all, which
costs the timeout of one attempt. Any language needs only gRPC and XXH3 for this.
"""

import bisect
import time
from collections.abc import Callable
from contextlib import suppress

import grpc
import xxhash

from mailraft.v1 import cluster_pb2, cluster_pb2_grpc

REFRESH_S = 1.0
RETRIED_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)


class LeaderChannels:
    """`connect` opens a channel to an address, and `address` is that of any router or node."""

    def __init__(self, connect: Callable[[str], grpc.Channel], address: str) -> None:
        self._connect = connect
        self._default = connect(address)
        self._channels = {address: self._default}
        self._routes: list[tuple[int, grpc.Channel]] = []  # Each range is known by its last slot.
        self._refresh_at_s = 0.0

    def call[Response](
        self, account_id: str, attempt: Callable[[grpc.Channel], Response]
    ) -> Response:
        """Make a call for an account. Each `attempt` needs a timeout and the same request ID."""
        try:
            return attempt(self.choose(account_id))
        except grpc.RpcError as error:
            if error.code() not in RETRIED_CODES:
                raise
        return attempt(self._default)

    def choose(self, account_id: str) -> grpc.Channel:
        if time.monotonic() >= self._refresh_at_s:
            self._refresh_at_s = time.monotonic() + REFRESH_S
            with suppress(grpc.RpcError):  # The previous map is still the best guess.
                self._refresh()
        routes = self._routes
        slot = xxhash.xxh3_64_intdigest(account_id.encode()) % 16_384
        index = bisect.bisect_left(routes, slot, key=lambda route: route[0])
        return routes[index][1] if routes else self._default

    def _refresh(self) -> None:
        stub = cluster_pb2_grpc.ClusterServiceStub(self._default)
        cluster = stub.GetClusterMap(cluster_pb2.GetClusterMapRequest(), timeout=REFRESH_S).map
        for node in cluster.nodes:
            if node.address not in self._channels:
                self._channels[node.address] = self._connect(node.address)
        by_node = {node.id: self._channels[node.address] for node in cluster.nodes}
        by_shard = {
            shard.id: by_node.get(shard.leader.node_id, self._default) for shard in cluster.shards
        }
        self._routes = [(each.last_slot, by_shard[each.shard]) for each in cluster.slots]
