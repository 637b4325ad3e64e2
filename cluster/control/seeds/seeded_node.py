"""The life cycle of a node with the setting `join`: it waits for admission, and then serves."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Never

import grpc

from mailraft.cluster.control.member import ClusterMember
from mailraft.cluster.control.seeds.registration import NodeRegistrar
from mailraft.cluster.control.seeds.volume import NodeVolume
from mailraft.cluster.control.seeds.waiting import WaitingNode, create_waiting_server
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.cluster.directory_lock import lock_directory
from mailraft.cluster.errors import ClusterError
from mailraft.node.common.interfaces import MAP_FILE, LogCorruptError
from mailraft.node.engine.errors import EngineError
from mailraft.node.server import NodeOptions
from mailraft.v1 import cluster_pb2
from mailraft.wire.credentials import add_port

HANDOVER_GRACE_S = 0.5  # The response to `mailraft cluster init` may still be on its way.


class SeededNode:
    """A node that finds its cluster through seeds, as a compose.ManagedServer.

    `description` has the name, address, zone and host from its settings. If the node is removed or
    replaced while it serves, `failed` completes without an exception, and the next process waits.
    """

    def __init__(
        self, options: NodeOptions, description: cluster_pb2.Node, seeds: Iterable[str]
    ) -> None:
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._options = options
        self._description = description
        self._seeds = sorted(set(seeds))
        self._resources = AsyncExitStack()
        self._waiting: WaitingNode | None = None
        self._member: ClusterMember | None = None
        self._joining: asyncio.Task[None] | None = None

    def checks(self) -> Mapping[str, str]:
        if self._member is not None and self._joining is not None and self._joining.done():
            return {"cluster": "", **self._member.checks()}
        return {"cluster": self._waiting.reason if self._waiting else "the node is starting"}

    async def fetch_revocations(self) -> Sequence[cluster_pb2.Revocation]:
        return () if self._member is None else await self._member.fetch_revocations()

    def list_servers(self) -> Sequence[str]:
        return () if self._member is None else self._member.list_servers()

    def list_mail_certificates(self) -> Sequence[Never]:
        return ()

    async def start(self) -> str:
        """Listen and return at once, so that a waiting process responds to probes and signals."""
        options = self._options
        async with AsyncExitStack() as resources:
            # No store protects the directory while the node waits for admission.
            conflict_message = f"another node is running in {options.data_dir}"
            resources.enter_context(lock_directory(options.data_dir, conflict_message))
            volume = NodeVolume(options.data_dir, self._description.name)
            if not volume.is_recorded:
                # A registration that is repeated after a crash must have the same ID.
                volume.record(volume.number, volume.map)
            waiting = WaitingNode(volume, self._description, self._seeds, options.credentials)
            server = create_waiting_server(waiting, options)
            add_port(server, options.listen_address, options.credentials)
            await server.start()
            resources.push_async_callback(server.stop, 0)
            self._resources = resources.pop_all()
        self._waiting = waiting
        self._joining = asyncio.create_task(self._join(volume, waiting, server), name="joining")
        self._joining.add_done_callback(self._on_joined)
        return options.listen_address

    async def stop(self, grace_s: float) -> None:
        async with self._resources:
            if self._joining is not None:
                if self._member is None:  # A member that is opening its store must finish that.
                    self._joining.cancel()
                await asyncio.wait([self._joining])
            if self._member is not None:
                await self._member.stop(grace_s)

    async def _join(
        self, volume: NodeVolume, waiting: WaitingNode, server: grpc.aio.Server
    ) -> None:
        cluster_map = await waiting.wait_for_admission()
        self._waiting = None
        await asyncio.shield(server.stop(HANDOVER_GRACE_S))
        own = waiting.describe()
        maps = ClusterMaps(
            cluster_map,
            volume.number,
            file=volume.directory / MAP_FILE,
            stored_map=volume.saved_map,
            registration_id=own.registration_id,
        )
        maps.accepts_shared_certificate = True  # The settings require it with `join`.
        create_registrar = partial(NodeRegistrar, own, self._seeds, self._options.credentials)
        self._member = ClusterMember(self._options, maps, create_registrar=create_registrar)
        self._member.failed = self.failed
        await self._member.start()

    def _on_joined(self, joining: asyncio.Task[None]) -> None:
        error = None if joining.cancelled() else joining.exception()
        if error is None or self.failed.done():
            return
        if isinstance(error, OSError | EngineError | LogCorruptError):
            error = ClusterError(f"cannot start: {error} ({type(error).__name__})")
        self.failed.set_exception(error)
