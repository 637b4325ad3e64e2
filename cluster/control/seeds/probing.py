"""Calls the seed service of other nodes, each time on a new channel that resolves their names."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, field

import grpc

from mailraft.cluster.control.seeds.volume import find_member
from mailraft.cluster.errors import NotReadyError, SecondClusterError
from mailraft.internal.v1 import meta_pb2, seed_service_pb2, seed_service_pb2_grpc
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors
from mailraft.wire.credentials import AnyCredentials, open_channel

PROBE_TIMEOUT_S = 2.0
JOIN_TIMEOUT_S = 10.0
NOT_A_SEED = "it is not a node with the setting `join`"


@dataclass(slots=True)
class SeedSurvey:
    """The responses of the probed nodes, and the error of each silent one, by address."""

    credentials: AnyCredentials
    responses: dict[str, seed_service_pb2.ProbeSeedResponse] = field(default_factory=dict)
    failures: dict[str, str] = field(default_factory=dict)

    async def probe(self, addresses: Iterable[str], *, before_init: bool = False) -> None:
        """Call those of the addresses that this survey has not called yet."""
        request = seed_service_pb2.ProbeSeedRequest(before_init=before_init)
        remaining = set(addresses) - self.responses.keys() - self.failures.keys()
        await asyncio.gather(*(self._probe_one(each, request) for each in remaining))

    async def _probe_one(self, address: str, request: seed_service_pb2.ProbeSeedRequest) -> None:
        try:
            async with open_channel(address, self.credentials) as channel:
                stub = seed_service_pb2_grpc.SeedServiceStub(channel)
                self.responses[address] = await stub.ProbeSeed(request, timeout=PROBE_TIMEOUT_S)
        except ValueError as error:  # Without TLS, only loopback addresses can be called.
            self.failures[address] = str(error)
        except grpc.aio.AioRpcError as error:
            self.failures[address] = error.details() or error.code().name
            if error.code() == grpc.StatusCode.UNIMPLEMENTED:
                self.failures[address] = NOT_A_SEED

    def require_responses(self, addresses: Iterable[str]) -> None:
        """Raise NotReadyError if one of the addresses was silent."""
        for address in addresses:
            if address in self.failures:
                raise NotReadyError(
                    f"the seed {address} does not respond: {self.failures[address]}",
                    "start all seeds, because a silent one may already belong to a cluster",
                )

    def find_cluster_id(self, addresses: Iterable[str]) -> str:
        """Return the cluster of some nodes, or "". Raises SecondClusterError if they have two."""
        clusters = {
            self.responses[address].map.cluster_id: address
            for address in addresses
            if address in self.responses and self.responses[address].HasField("map")
        }
        if len(clusters) > 1:
            owners = ", ".join(f"{address} to {each}" for each, address in clusters.items())
            raise SecondClusterError(
                f"the seeds belong to different clusters: {owners}",
                "correct the setting `join`, or mount the right volumes",
            )
        return next(iter(clusters), "")

    def find_newest_map(
        self, cluster_id: str, known: cluster_pb2.ClusterMap | None = None
    ) -> cluster_pb2.ClusterMap:
        """Return the newest map of a cluster, of which `known` or a response must have one."""
        maps = [] if known is None else [known]
        maps += [each.map for each in self.responses.values() if each.map.cluster_id == cluster_id]
        return max(maps, key=lambda each: each.epoch)


def list_meta_addresses(cluster_map: cluster_pb2.ClusterMap) -> list[str]:
    """Return the addresses of the nodes that have a replica of the meta group."""
    members = {each.node_id for each in cluster_map.meta.replicas}
    return [each.address for each in cluster_map.nodes if each.id in members]


async def register(
    cluster_map: cluster_pb2.ClusterMap,
    registration: meta_pb2.RegisterNode,
    credentials: AnyCredentials,
) -> cluster_pb2.ClusterMap:
    """Register a node with the meta group, and return the new map. Raises NotReadyError."""
    request = seed_service_pb2.JoinClusterRequest(
        cluster_id=cluster_map.cluster_id, registration=registration
    )
    reason = "no leader of the meta group responds"
    member = find_member(cluster_map, registration.node.name)
    if member is not None and member.address != registration.node.address:
        reason += (
            "; a new address needs a quorum of the other nodes, so start them, or set "
            f"advertise_address back to {member.address}"
        )
    for address in list_meta_addresses(cluster_map):
        try:
            async with open_channel(address, credentials) as channel:
                stub = seed_service_pb2_grpc.SeedServiceStub(channel)
                response = await stub.JoinCluster(request, timeout=JOIN_TIMEOUT_S)
        except grpc.aio.AioRpcError as rpc_error:
            error = errors.from_rpc_error(rpc_error)
            is_follower = isinstance(error, errors.NotLeaderError)
            if not is_follower and error.code != grpc.StatusCode.UNAVAILABLE:
                reason = error.message
        else:
            newest: cluster_pb2.ClusterMap = response.map
            return newest
    raise NotReadyError(f"cannot register: {reason}")
