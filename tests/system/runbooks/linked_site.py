"""The mail server of `mailraft setup` in two sites, with an emulated link between them.

mail1 and mail2 form the main site, and the workstation is in the second site, with mail3.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from bench.links.network import OBSERVER, EmulatedNetwork, create_network
from bench.links.topology import LAN, NODES, TWO_SITES
from tests.system.runbooks.bundle_host import STORE, BundleHost
from tests.system.runbooks.bundle_site import BundleSite

from mailraft.client import AsyncClient
from mailraft.cluster.ops.operator import AdminClient
from mailraft.wire.credentials import Credentials

MAIN_SITE = TWO_SITES.list_nodes("a")
SECOND_SITE = [OBSERVER, *TWO_SITES.list_nodes("b")]
_LOCAL_LISTENERS = ("MAILRAFT_LMTP_ADDRESS", "MAILRAFT_IMAP_ADDRESS", "MAILRAFT_METRICS_ADDRESS")


class LinkedHost(BundleHost):
    """A host whose processes run in its own network namespace. Its router is a real process."""

    def __init__(self, root: Path, number: int, network: EmulatedNetwork) -> None:
        super().__init__(root, number)
        self.address = network.get_address(number)
        self.launcher = network.wrap_command(number, ())

    def start(self, unit: str, arguments: Sequence[str], variables: dict, *others: Any) -> None:
        local = {
            name: variables[name].replace(self.address, "127.0.0.1")
            for name in _LOCAL_LISTENERS
            if name in variables
        }
        super().start(unit, arguments, variables | local, *others)


class LinkedSite(BundleSite):
    """A workstation and three hosts, whose links are those of TWO_SITES."""

    def __init__(self, directory: Path, network: EmulatedNetwork) -> None:
        self.network = network
        super().__init__(directory)
        for pair, profile in zip(itertools.combinations(NODES, 2), TWO_SITES.links, strict=True):
            network.shape(*pair, profile)
        for node in MAIN_SITE:
            network.shape(OBSERVER, node, TWO_SITES.links[-1])
        network.shape(*SECOND_SITE, LAN)

    def _create_host(self, root: Path, number: int) -> BundleHost:
        if number not in NODES:
            return super()._create_host(root, number)
        return LinkedHost(root, number, self.network)

    def get_node_address(self, node: int) -> str:
        return self.hosts[f"mail{node}"].address + self.names[":7400"]

    def get_router_address(self) -> str:
        port = int(self.names[":7400"].removeprefix(":")) - 1
        return f"{self.hosts['mail2'].address}:{port}"

    def client(self) -> AsyncClient:
        """Return a client that begins at mail3, which the workstation can always reach."""
        certs = self.setup_directory / "certs"
        return AsyncClient(self.get_node_address(3), certs=certs, deadline_s=30)

    def get_credentials(self) -> Credentials:
        return Credentials(self.setup_directory / "certs", "admin")

    def open_operator(self) -> AdminClient:
        return AdminClient(self.get_node_address(3), self.get_credentials())

    def cut(self) -> None:
        """Silently drop all packets between the sites."""
        self.network.cut(MAIN_SITE, SECOND_SITE)


@asynccontextmanager
async def start_linked_site(directory: Path, backup_host: str) -> AsyncIterator[LinkedSite]:
    """Yield a healthy mail server with a router on mail2, and a backup if a host is named."""
    options = [f"--host mail{each}=192.0.2.{each}@{TWO_SITES.get_zone(each)}" for each in NODES]
    options.append("--set hosts.mail2.router={}")
    if backup_host:
        options.append(f"--backup {backup_host}:{STORE}")
    with create_network(directory, 1 + len(NODES)) as network:
        site = LinkedSite(directory, network)
        supervisor = asyncio.create_task(site.supervise())
        try:
            await site.create(" ".join(options))
            await site.execute("mailraft settings set leader_zones=a allow_accepted=true")
            for name in ("mail1", "mail3"):
                site.hosts[name].use_real_gateway()
            yield site
        finally:
            supervisor.cancel()
            for host in site.hosts.values():
                host.kill()
