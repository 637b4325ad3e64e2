"""Asks the first seed to create a cluster, and waits until the seeds have registered with it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

import grpc

from mailraft.cluster.control.seeds.probing import NOT_A_SEED, SeedSurvey
from mailraft.cluster.control.seeds.volume import find_member
from mailraft.cluster.errors import NotReadyError, SettingsError
from mailraft.internal.v1 import seed_service_pb2_grpc
from mailraft.internal.v1.seed_service_pb2 import InitClusterRequest, InitClusterResponse
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors, feature_levels
from mailraft.wire.credentials import AnyCredentials, open_channel

RETRY_S = 0.5
CALL_TIMEOUT_S = 10.0
_TRANSIENT_CODES = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.CANCELLED,
)


async def initialize_cluster(
    servers: Sequence[str],
    credentials: AnyCredentials,
    request: InitClusterRequest,
    timeout_s: float,
) -> InitClusterResponse:
    """Create the cluster of the seeds that `servers` name, unless it exists.

    Raises NotReadyError if an obstacle lasts for `timeout_s`, and other ClusterErrors at once.
    """
    deadline_s = time.monotonic() + timeout_s
    created_id = ""
    while True:
        try:
            survey = SeedSurvey(credentials)
            seeds = await _probe_seeds(survey, servers)
            if cluster_id := survey.find_cluster_id(survey.responses):
                cluster_map = survey.find_newest_map(cluster_id)
            else:
                response = await _create(seeds[0], credentials, request)
                cluster_map = response.map
                if response.created:
                    created_id = cluster_map.cluster_id
            if not request.validate_only:
                _require_registrations(survey, cluster_map)
        except NotReadyError:
            if time.monotonic() >= deadline_s:
                raise
            await asyncio.sleep(RETRY_S)
        else:
            created = cluster_map.cluster_id == created_id
            return InitClusterResponse(map=cluster_map, created=created)


async def _probe_seeds(survey: SeedSurvey, servers: Sequence[str]) -> list[str]:
    """Probe the servers and their seeds, all of which must respond, and return the seeds."""
    await survey.probe(servers)
    for address, failure in survey.failures.items():
        if failure == NOT_A_SEED:
            raise SettingsError(f"bad --server {address!r}: {failure}", "specify one of the seeds")
    survey.require_responses(servers)
    seeds = sorted({seed for each in survey.responses.values() for seed in each.seeds})
    await survey.probe(seeds)
    survey.require_responses(seeds)
    return seeds


async def _create(
    address: str, credentials: AnyCredentials, request: InitClusterRequest
) -> InitClusterResponse:
    async with open_channel(address, credentials) as channel:
        stub = seed_service_pb2_grpc.SeedServiceStub(channel)
        try:
            response: InitClusterResponse = await stub.InitCluster(request, timeout=CALL_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            message = f"cannot create the cluster: {error.details()}"
            if error.code() in _TRANSIENT_CODES:
                raise NotReadyError(message) from None
            if error.code() == grpc.StatusCode.FAILED_PRECONDITION:
                raise SettingsError(message) from None
            raise errors.from_rpc_error(error) from None
    return response


def _require_registrations(survey: SeedSurvey, cluster_map: cluster_pb2.ClusterMap) -> None:
    """Raise NotReadyError until the seeds have registered, which shows that the cluster works."""
    if cluster_map.feature_level < feature_levels.NODE_REGISTRATION:
        return
    for response in survey.responses.values():
        member = find_member(cluster_map, response.node.name)
        if member is not None and not member.registration_id:
            raise NotReadyError(
                f"cluster {cluster_map.cluster_id} exists, but {member.name} has not joined it yet",
                "read the log of that node, and run this command again",
            )
