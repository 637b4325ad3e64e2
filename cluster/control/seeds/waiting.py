"""A node that may not serve yet. It looks for its cluster, and can be told to create one."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import grpc

from mailraft.cluster.control import startup
from mailraft.cluster.control.seeds import founding, joining, probing
from mailraft.cluster.control.seeds.probing import SeedSurvey
from mailraft.cluster.control.seeds.volume import NodeVolume, find_member
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.errors import ClusterError, NotReadyError, SecondClusterError
from mailraft.internal.v1 import raft_pb2, seed_service_pb2, seed_service_pb2_grpc
from mailraft.node.peers.framing import HELLO_S_MAX
from mailraft.node.peers.unknown_callers import CALLERS_MAX
from mailraft.node.server import NodeOptions
from mailraft.v1 import cluster_pb2
from mailraft.wire import callees
from mailraft.wire.credentials import AnyCredentials, build_server_options
from mailraft.wire.server import access
from mailraft.wire.server.audit import AuditLog
from mailraft.wire.server.interceptor import Interceptor
from mailraft.wire.server.rate_limits import CallerLimiter

log = logging.getLogger(__name__)

POLL_S = 1.0
CALLER_EXPIRY_S = 15.0
_EXCHANGE = "/mailraft.internal.v1.PeerService/Exchange"

Context = grpc.aio.ServicerContext[Any, Any]


class WaitingNode(seed_service_pb2_grpc.SeedServiceServicer):
    """The seed service of a node that does not serve. `reason` says what the node waits for."""

    def __init__(
        self,
        volume: NodeVolume,
        description: cluster_pb2.Node,
        seeds: Sequence[str],
        credentials: AnyCredentials,
    ) -> None:
        self.reason = "the node is looking for its cluster"
        self._volume = volume
        self._description = description
        self._seeds = seeds
        self._credentials = credentials
        self._started_s = time.monotonic()
        self._last_call_s: dict[str, float] = {}
        self._found_cluster_id = ""
        self._init_probes = 0

    def describe(self) -> cluster_pb2.Node:
        """Return the node as its settings and its volume describe it."""
        own = cluster_pb2.Node()
        own.CopyFrom(self._description)
        own.registration_id = self._volume.compute_registration_id(own.address)
        return own

    async def wait_for_admission(self) -> cluster_pb2.ClusterMap:
        """Return the map with which the node may serve, after its volume has got a number."""
        while True:
            try:
                return await self._join()
            except (NotReadyError, SecondClusterError) as error:
                if error.message != self.reason:
                    log.warning("the node is waiting: %s", error.message)
                self.reason = error.message
            await asyncio.sleep(POLL_S)

    async def _join(self) -> cluster_pb2.ClusterMap:
        volume = self._volume
        cluster_map = await self._find_map()
        mapfile.check(cluster_map)
        joining.retire_if_removed(volume, self.describe(), cluster_map)
        own = self.describe()
        registration = joining.prepare_registration(volume, own, cluster_map)
        if registration is not None:
            cluster_map = await probing.register(cluster_map, registration, self._credentials)
        member = find_member(cluster_map, own.name)
        if member is None or member.registration_id not in ("", own.registration_id):
            raise NotReadyError(f"another process has just registered as {own.name}")
        if registration is not None or not volume.number:
            volume.record(member.id, cluster_map)
        log.info("%s is node %d of cluster %s", own.name, member.id, cluster_map.cluster_id)
        return cluster_map

    async def _find_map(self) -> cluster_pb2.ClusterMap:
        """Return the newest map of the node's cluster, unless another process has its name."""
        own = self._description
        init_probes = self._init_probes
        survey = SeedSurvey(self._credentials)
        await survey.probe([*self._seeds, own.address, *self._list_callers()])
        cluster_id = self._choose_cluster(survey)
        self._found_cluster_id = cluster_id
        if not cluster_id:
            survey.require_responses(self._seeds)
            raise NotReadyError("no seed belongs to a cluster; `mailraft cluster init` creates one")
        cluster_map = survey.find_newest_map(cluster_id, self._volume.map)
        member = find_member(cluster_map, own.name) or own
        await survey.probe([member.address, *probing.list_meta_addresses(cluster_map)])
        if init_probes != self._init_probes:
            raise NotReadyError("`mailraft cluster init` is running")
        for address, response in survey.responses.items():
            is_namesake = response.node.name == own.name and response.map.cluster_id == cluster_id
            if is_namesake and response.serving:
                raise NotReadyError(f"another process is serving as {own.name} at {address}")
        return survey.find_newest_map(cluster_id, cluster_map)

    def _choose_cluster(self, survey: SeedSurvey) -> str:
        if self._volume.map is not None:
            return self._volume.map.cluster_id
        trusted = list(self._seeds)
        for address, response in survey.responses.items():
            # A node of another cluster may call because this node has inherited an IP address.
            member = find_member(response.map, self._description.name)
            if member is not None and member.address == self._description.address:
                trusted.append(address)
        return survey.find_cluster_id(trusted)

    def record_caller(self, address: str) -> None:
        """Remember a node that has opened a peer stream, which shows that a cluster exists."""
        self._last_call_s.pop(address, None)
        self._last_call_s[address] = time.monotonic()
        if len(self._last_call_s) > CALLERS_MAX:
            del self._last_call_s[next(iter(self._last_call_s))]

    def _list_callers(self) -> list[str]:
        oldest_s = time.monotonic() - CALLER_EXPIRY_S
        return [address for address, call_s in self._last_call_s.items() if call_s > oldest_s]

    def _find_init_obstacle(self) -> str:
        if self._found_cluster_id:
            return f"has found cluster {self._found_cluster_id}"
        if callers := self._list_callers():
            return f"receives calls from the node {callers[0]}"
        if time.monotonic() - self._started_s < startup.LISTEN_S:
            return "has just started, and is still listening for other nodes"
        return ""

    async def ProbeSeed(
        self, request: seed_service_pb2.ProbeSeedRequest, context: Context
    ) -> seed_service_pb2.ProbeSeedResponse:
        if request.before_init:
            self._init_probes += 1
        return seed_service_pb2.ProbeSeedResponse(
            node=self.describe(),
            seeds=self._seeds,
            map=self._volume.map,
            init_obstacle=self._find_init_obstacle(),
        )

    async def InitCluster(
        self, request: seed_service_pb2.InitClusterRequest, context: Context
    ) -> seed_service_pb2.InitClusterResponse:
        try:
            return await self._create_cluster(request)
        except NotReadyError as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, error.message)
        except (ClusterError, OSError) as error:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, str(error))

    async def _create_cluster(
        self, request: seed_service_pb2.InitClusterRequest
    ) -> seed_service_pb2.InitClusterResponse:
        survey = SeedSurvey(self._credentials)
        await survey.probe(self._seeds, before_init=True)
        await survey.probe(each.node.address for each in survey.responses.values())
        # Nothing below awaits, so only one of several concurrent calls finds the volume empty.
        if self._volume.map is not None:
            return seed_service_pb2.InitClusterResponse(map=self._volume.map)
        own = self.describe()
        first = founding.build_first_map(own, self._seeds, survey, request.shards or None)
        founding.check_advertised_addresses(self._seeds, survey)
        if obstacle := self._find_init_obstacle():
            raise NotReadyError(f"a cluster may exist: the seed {self._seeds[0]} {obstacle}")
        if not request.validate_only:
            member = find_member(first, own.name)
            assert member is not None
            self._volume.record(member.id, first)
            log.info("created cluster %s", first.cluster_id)
        return seed_service_pb2.InitClusterResponse(map=first, created=True)

    async def JoinCluster(
        self, request: seed_service_pb2.JoinClusterRequest, context: Context
    ) -> seed_service_pb2.JoinClusterResponse:
        await context.abort(grpc.StatusCode.UNAVAILABLE, self.reason)


def create_waiting_server(node: WaitingNode, options: NodeOptions) -> grpc.aio.Server:
    """Create a server that has only the seed service, with the access rules of a serving node."""
    audit = AuditLog(options.audit_file, account_key=options.account_key)
    server = grpc.aio.server(
        options=build_server_options(options.connections_max),
        interceptors=[Interceptor(audit.record, CallerLimiter(options.caller_limits))],
    )
    seed_service_pb2_grpc.add_SeedServiceServicer_to_server(node, server)
    server.add_generic_rpc_handlers((_UnavailableHandler(node),))
    return server


class _UnavailableHandler(grpc.GenericRpcHandler):  # type: ignore[type-arg]
    """Responds with UNAVAILABLE, because a client would not retry after UNIMPLEMENTED."""

    def __init__(self, node: WaitingNode) -> None:
        self._node = node

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        if handler_call_details.method == _EXCHANGE:
            parse = raft_pb2.ExchangeRequest.FromString
            return grpc.stream_unary_rpc_method_handler(self._read_hello, parse)
        if handler_call_details.method in access.TABLE:
            return grpc.stream_unary_rpc_method_handler(self._refuse)
        return None

    async def _read_hello(self, frames: Any, context: Any) -> None:
        with suppress(TimeoutError, StopAsyncIteration):
            async with asyncio.timeout(HELLO_S_MAX):
                first = await anext(frames)
            self._node.record_caller(first.hello.from_address)
        await self._refuse(frames, context)

    async def _refuse(self, _requests: Any, context: Any) -> None:
        message = f"the node is waiting: {self._node.reason}"
        # The caller's host name may belong to a node that has moved away from this IP address.
        await context.abort(grpc.StatusCode.UNAVAILABLE, message, callees.REDIAL_TRAILERS)
