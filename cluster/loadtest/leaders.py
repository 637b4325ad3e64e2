"""Guesses the leader of an account's shard, in the same way as examples/leader_channels.py."""

from __future__ import annotations

import bisect
import time
from contextlib import suppress
from operator import itemgetter
from typing import Final

import grpc

from mailraft.v1 import cluster_pb2, cluster_pb2_grpc
from mailraft.wire.slots import compute_slot

REFRESH_S: Final = 1.0


class LeaderAddresses:
    """A copy of the cluster map that is at most a second old, unless no server has answered."""

    def __init__(self) -> None:
        self._routes: list[tuple[int, str]] = []  # Each range is known by its last slot.
        self._refresh_at_s = 0.0

    async def find(self, account_id: str, cluster: cluster_pb2_grpc.ClusterServiceAsyncStub) -> str:
        """Return the address of the probable leader, or "" if none is known."""
        if time.monotonic() >= self._refresh_at_s:
            self._refresh_at_s = time.monotonic() + REFRESH_S
            with suppress(grpc.RpcError):  # The previous map is still the best guess.
                request = cluster_pb2.GetClusterMapRequest()
                response = await cluster.GetClusterMap(request, timeout=REFRESH_S)
                self._install(response.map)
        if not self._routes:
            return ""
        index = bisect.bisect_left(self._routes, compute_slot(account_id), key=itemgetter(0))
        return self._routes[index][1]

    def _install(self, cluster_map: cluster_pb2.ClusterMap) -> None:
        by_node = {each.id: each.address for each in cluster_map.nodes}
        by_shard = {each.id: by_node.get(each.leader.node_id, "") for each in cluster_map.shards}
        self._routes = [(each.last_slot, by_shard[each.shard]) for each in cluster_map.slots]
