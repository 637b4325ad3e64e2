"""Combines a storage node with its map follower, controller and forwarder into a cluster member."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Never

import grpc

from mailraft.cluster.control import startup
from mailraft.cluster.control.admin import AdminHandlers
from mailraft.cluster.control.controller import Controller
from mailraft.cluster.control.disk_alarms import SpaceAlarmCollector
from mailraft.cluster.control.jobs import JobHandlers
from mailraft.cluster.control.map_follower import MapFollower
from mailraft.cluster.control.meta.machine import MetaStateMachine
from mailraft.cluster.control.metagroup import MetaGroup
from mailraft.cluster.control.restore_service import RestoreService
from mailraft.cluster.control.second_cluster import SecondClusterGuard
from mailraft.cluster.control.seeds.registration import NodeRegistrar, add_disabled_service
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.cluster.control.zone_lag_metric import ZoneLagCollector
from mailraft.cluster.errors import TooOldError
from mailraft.node.runtime.loop import now_s
from mailraft.node.server import NodeOptions, NodeServer
from mailraft.router.server.forwarding import Forwarder, LocalLeadership
from mailraft.v1 import cluster_pb2

_WILDCARD_HOSTS = ("0.0.0.0", "[::]")  # noqa: S104 - these are only compared


class _NodeRoutes:
    """Adapts a node and its cluster map to the ForwardingNode interface."""

    def __init__(self, node: NodeServer, maps: ClusterMaps) -> None:
        self._node, self._maps = node, maps
        self.listen_address = ""

    def get_map(self) -> cluster_pb2.ClusterMap:
        return self._maps.current()

    def get_leadership(self, shard: int) -> LocalLeadership | None:
        replica = self._node.get_replica(shard)
        if replica is None or replica.stopped:
            return None
        known = replica.leadership
        return LocalLeadership(known.leader, known.term, known.leading)

    def resolve_address(self, address: str) -> str:
        names = {each.name for each in self.get_map().nodes if each.address == address}
        if self._node.node_name in names and self.listen_address:
            # Behind NAT, a node may be unable to reach its own public address.
            host, _, port = self.listen_address.rpartition(":")
            return f"{'localhost' if host in _WILDCARD_HOSTS else host}:{port}"
        return next((each.address for each in self._maps.peers() if each.name in names), address)


class ClusterMember:
    """A node as a compose.ManagedServer.

    If the node is removed from the cluster, `failed` completes without an exception.
    """

    def __init__(
        self,
        options: NodeOptions,
        maps: ClusterMaps,
        initial_cluster_state: str = "new",
        *,
        create_registrar: Callable[[MetaGroup, Controller], NodeRegistrar] | None = None,
    ) -> None:
        self._create_registrar = create_registrar
        self._initial_cluster_state = initial_cluster_state
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._options, self._maps = options, maps
        self._node: NodeServer | None = None  # None until the map has caught up.
        self._forwarder: Forwarder | None = None
        self._controller: Controller | None = None

    def checks(self) -> Mapping[str, str]:
        return (
            self._node.checks() if self._node is not None else {"serving": "the node is starting"}
        )

    async def fetch_revocations(self) -> Sequence[cluster_pb2.Revocation]:
        return self._maps.revoked.entries

    def list_servers(self) -> Sequence[str]:
        return [each.address for each in self._maps.peers()]

    def list_mail_certificates(self) -> Sequence[Never]:
        return ()

    async def start(self) -> str:
        maps, credentials = self._maps, self._options.credentials
        follower = MapFollower(maps, credentials, on_exit=self._exit)
        await startup.find_cluster(self._options, maps, follower, self._initial_cluster_state)
        if self.failed.done():  # The node was removed or is too old, so it must not serve.
            return self._options.listen_address
        with startup.rejoin_if_signaled(self._options, maps):
            node = self._node = NodeServer(
                options=self._options, maps=maps, meta=MetaStateMachine(), failed=self.failed
            )
        meta = MetaGroup(maps, lambda: node.meta, stamp_ms=node.stamp_ms)
        controller = self._controller = Controller(maps, meta, credentials, now_s=now_s)
        self._options.registry.register(SpaceAlarmCollector(lambda: controller.observation))
        self._options.registry.register(ZoneLagCollector(lambda: controller.observation))
        jobs = JobHandlers(meta, controller, now_s=now_s)
        routes = _NodeRoutes(node, maps)
        self._forwarder = Forwarder(routes, credentials)
        registrar = self._create_registrar(meta, controller) if self._create_registrar else None

        def add_internal(server: grpc.aio.Server) -> None:
            add_seed_service = registrar.add_to_server if registrar else add_disabled_service
            add_seed_service(server)
            RestoreService(meta, now_s=now_s).add_to_server(server)

        address = routes.listen_address = await node.start(
            [AdminHandlers(meta, controller, jobs).service(), jobs.service()],
            self._forwarder.wrap_handlers,
            add_internal,
        )
        node.admission.find_bottleneck = self._forwarder.find_bottleneck
        if registrar is not None:
            node.start_task(registrar.declare_task())
        for task in follower.declare_tasks(meta, node.timer, node.may_have_newer_map):
            node.start_task(task)
        node.start_task(controller.declare_task())
        node.start_task(node.shard_clocks.declare_task())
        node.start_task(node.name_pointers.declare_task())
        node.start_task(node.share_pointers.declare_task())
        guard = SecondClusterGuard(
            self._options.data_dir, maps, follower, node.unknown_callers, node.list_sole_groups
        )
        node.start_task(guard.declare_task())
        return address

    async def stop(self, grace_s: float) -> None:
        if self._node is not None:
            await self._node.stop(grace_s)
        if self._controller is not None:
            await self._controller.close()
        if self._forwarder is not None:
            await self._forwarder.close()

    def _exit(self, error: TooOldError | None) -> None:
        if self.failed.done():
            return
        if error is None:
            self.failed.set_result(None)
        else:
            self.failed.set_exception(error)
