"""Starts the cluster of the test kit with its relay, and resets it between tests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from mailraft.client import AsyncClient, Consistency
from mailraft.cluster.kit import reset
from mailraft.cluster.kit.faults import NodeFaults
from mailraft.cluster.kit.listener import run_listener
from mailraft.cluster.kit.outgoing import OutgoingFlow
from mailraft.cluster.kit.relay import CapturingRelay
from mailraft.cluster.kit.replicas import wait_for_replicas
from mailraft.cluster.kit.smtp_sink import SinkMessage, SmtpSink
from mailraft.cluster.kit.waiting import DEADLINE_S
from mailraft.cluster.local.cluster import FAST_RECONNECT, LocalCluster, LocalOptions
from mailraft.cluster.local.fork_server import ForkServer
from mailraft.cluster.local.ports import LOOPBACK
from mailraft.cluster.ops.nodes import NodePool
from mailraft.cluster.ops.operator import AdminClient
from mailraft.v1 import admin_pb2


@dataclass(frozen=True, slots=True)
class KitCluster:
    """A running cluster, and the means by which a test observes and disturbs it."""

    local: LocalCluster
    faults: NodeFaults
    outgoing: OutgoingFlow
    client: AsyncClient
    operator: AdminClient
    node_pool: NodePool
    initial_settings: admin_pb2.Settings

    async def list_messages(self, count_min: int, deadline_s: float) -> list[SinkMessage]:
        """Return the outgoing mail once every read shows what has become of it."""
        messages = await self.outgoing.list_messages(count_min, deadline_s)
        await wait_for_replicas(self.node_pool, self.faults.running_nodes)
        return messages

    async def retry_deferred(self) -> None:
        """Transmit the deferred mail, and return once every read shows that."""
        await self.outgoing.retry_deferred()
        await wait_for_replicas(self.node_pool, self.faults.running_nodes)

    async def reset(self) -> None:
        """Return the cluster to its initial state."""
        await self.faults.recover()
        await self.outgoing.discard()
        await reset.delete_names(self.client)
        await reset.delete_domains(self.client)
        await reset.restore_settings(self.operator, self.initial_settings)
        await reset.clear_login_throttle(self.local)
        await wait_for_replicas(self.node_pool, self.faults.running_nodes)


@asynccontextmanager
async def run_cluster(
    directory: Path, nodes: int, fork_server: ForkServer
) -> AsyncIterator[KitCluster]:
    """Run a new cluster in an empty directory, and yield it once it is ready."""
    relay = CapturingRelay()
    async with AsyncExitStack() as stack:
        sink = SmtpSink(relay.accept, relay.check_recipient)
        relay_port = await stack.enter_async_context(run_listener(sink.serve))
        options = LocalOptions(
            nodes=nodes,
            shards=1,  # The leader of this shard serves every account, so its loss hits each test.
            imap_port=0,
            lmtp_port=0,
            pop3_port=0,
            sieve_port=0,
            jmap_port=0,
            smtp_relay=f"{LOOPBACK}:{relay_port}",
        )
        local = LocalCluster(directory, options, fork_server=fork_server)
        await stack.enter_async_context(local)
        stack.callback(_kill_processes, local)
        faults = NodeFaults(local)
        await faults.wait_until_healthy()
        client = AsyncClient(
            local.router_address,
            certs=local.certs_folder,
            name="admin",
            deadline_s=DEADLINE_S,
            direct=False,
            reads={"consistency": Consistency.LINEARIZABLE},
        )
        await stack.enter_async_context(client)
        operator = AdminClient(local.router_address, local.credentials(), deadline_s=DEADLINE_S)
        await stack.enter_async_context(operator)
        node_pool = NodePool(local.map, local.credentials(), FAST_RECONNECT)
        await stack.enter_async_context(node_pool)
        settings = await operator.settings()
        delivery = asyncio.create_task(relay.run(client))
        stack.push_async_callback(_cancel, delivery)
        outgoing = OutgoingFlow(client, relay)
        yield KitCluster(local, faults, outgoing, client, operator, node_pool, settings)


def _kill_processes(local: LocalCluster) -> None:
    """Skip the orderly shutdown, which a frozen node would ignore and no data needs."""
    for child in local.children():
        child.kill_soon()


async def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait([task])
    if not task.cancelled():
        task.result()
