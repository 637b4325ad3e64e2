"""The servers of the sharing model test: real processes, or a node in the test's own process."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.sim.imap_model.model import FaultError

import imap_gateway
from cli_runner import run_line
from mailraft.client import AsyncClient
from mailraft.cluster.local import ports
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.operator import AdminClient
from mailraft.cluster.process import settings
from mailraft.gateway.imap import ImapSettings
from mailraft.v1 import job_pb2
from mailraft.wire.slots import compute_slot

DEADLINE_S = 300.0


@dataclass
class Site:
    """A store with two gateways, whose IMAP ports are in `ports`."""

    server: str
    mail: AsyncClient
    ports: Sequence[int]

    async def run_command(self, line: str) -> None:
        """Run a `mailraft` command, and raise FaultError if it fails."""
        result = await asyncio.to_thread(run_line, f"{line} --server {self.server} --insecure")
        if result.exit_code:
            raise FaultError(f"mailraft {line}: {result.output}")


@dataclass
class ProcessSite(Site):
    """A site whose three nodes and two gateways are processes that can be killed."""

    cluster: LocalCluster
    gateways: dict[int, ChildProcess]  # The key is the IMAP port.
    operator: AdminClient

    async def find_leader(self, account: str) -> int:
        """Return the node that leads the shard of an account, or any node during an election."""
        shard = (await self.mail.locate(account)).shard.id
        return await self.cluster.leader_of(shard) or self.cluster.nodes[0]

    async def start_processes(self, nodes: Sequence[int], gateway_ports: Sequence[int]) -> None:
        """Start these processes, and wait until all processes of the site serve."""
        for node in nodes:
            self.cluster.start(node)
        await self.cluster.wait_ready(DEADLINE_S)
        for port in gateway_ports:
            self.gateways[port].start()
        async with asyncio.timeout(DEADLINE_S):
            for port, gateway in self.gateways.items():
                while not ports.accepts(port):
                    gateway.check_running()
                    await asyncio.sleep(0.1)

    async def start_split(self, accounts: Sequence[str]) -> job_pb2.Job:
        """Start a split that separates the accounts in the shard that has most of them."""
        slots: dict[int, list[int]] = {}
        for each in accounts:
            slots.setdefault((await self.mail.locate(each)).shard.id, []).append(compute_slot(each))
        shard = max(slots, key=lambda each: len(slots[each]))
        return await self.operator.split(shard, sorted(slots[shard])[len(slots[shard]) // 2])

    def find_logged_exceptions(self) -> list[str]:
        """Return the log lines of all processes that contain a traceback."""
        logs = (each.read_text(errors="replace") for each in self.cluster.logs_folder.iterdir())
        return [line for log in logs for line in log.splitlines() if "Traceback" in line]


@asynccontextmanager
async def run_in_process(directory: Path) -> AsyncIterator[Site]:
    """Run a node and two gateways in this process."""
    options = ImapSettings(plain_login=True, default_mailboxes=False)
    async with (
        imap_gateway.run_single_node(directory) as node,
        imap_gateway.run_gateway(node, options) as first,
        imap_gateway.run_gateway(node, options) as second,
        AsyncClient(node, insecure=True) as mail,
    ):
        yield Site(node, mail, (first, second))


def _configure_gateway(cluster: LocalCluster, port: int) -> ChildProcess:
    name = f"gateway-{port}"
    values = {
        "server": ",".join(map(cluster.address_of, cluster.nodes)),
        "insecure": True,
        "imap_address": f"{ports.LOOPBACK}:{port}",
        "default_mailboxes": False,
        "log_format": "json",
        "stop_grace_s": 0.0,
    }
    settings.dump(path := cluster.folder / f"{name}.toml", values)
    arguments = ("gateway", "--config", str(path))
    return ChildProcess(name, arguments, cluster.logs_folder / f"{name}.log")


@asynccontextmanager
async def run_processes(directory: Path, *, jmap: bool = False) -> AsyncIterator[ProcessSite]:
    """Run a cluster with two shards, and two gateways that serve IMAP and optionally JMAP."""
    async with (
        LocalCluster(directory, LocalOptions(shards=2, insecure=True)) as cluster,
        AsyncExitStack() as stack,
    ):
        await cluster.wait_ready(DEADLINE_S)
        server = cluster.router_address
        mail = await stack.enter_async_context(cluster.client(deadline_s=60))
        operator = await stack.enter_async_context(AdminClient(server, cluster.credentials()))
        free_ports = ports.choose(4)
        gateways = {port: _configure_gateway(cluster, port) for port in free_ports[:2]}
        for gateway, jmap_port in zip(gateways.values(), free_ports[2:], strict=True):
            if jmap:
                gateway.settings["jmap_address"] = f"{ports.LOOPBACK}:{jmap_port}"
            stack.callback(gateway.kill)
        site = ProcessSite(server, mail, list(gateways), cluster, gateways, operator)
        await site.start_processes([], site.ports)
        yield site
