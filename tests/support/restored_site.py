"""Clusters with a control plane in the test's process, between which a backup is restored."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from cli_runner import run_line
from mailraft.client import AsyncClient, Consistency
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.stream import LogArchiver
from mailraft.cluster.control.member import ClusterMember
from mailraft.cluster.control.meta import state
from mailraft.node.engine.disk_space import DiskReserve
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors
from mailraft.wire.credentials import Insecure
from site_builder import InProcessSite
from waiting import wait_until


class ControlledSite(InProcessSite):
    """A cluster with a meta group, whose backups go into a sibling directory."""

    def __init__(self, directory: Path, count: int = 1, **options: Any) -> None:
        options.setdefault("reserve", DiskReserve(bytes_max=1 << 20))
        super().__init__(directory, count, node_class=ClusterMember, fixed_port=True, **options)
        for node in self.map.nodes:
            node.state = cluster_pb2.NODE_STATE_ACTIVE
        self.store_path = directory.parent / "store"
        self.store_path.mkdir(parents=True, exist_ok=True)
        self.store = DirectoryStore(self.store_path)

    async def __aenter__(self) -> ControlledSite:
        await super().__aenter__()
        self.client = self.connect(reads={"consistency": Consistency.LINEARIZABLE})
        return self

    async def run(self, line: str, status: int = 0) -> str:
        """Run a command, assert its exit status, and return its output."""
        line += f" --server {self.addresses['node']} --insecure"
        result = await asyncio.to_thread(run_line, line)
        assert result.exit_code == status, (line, result.output)
        return result.stdout if "--json" in line and not status else result.output

    async def restore(self, options: str = "") -> dict[str, Any]:
        """Restore the cluster, and return the JSON output."""
        line = f"restore cluster --store {self.store_path} {options} --json"
        return json.loads(await self.run(line))

    async def fail_to_restore(self, options: str = "", status: int = 1) -> str:
        """Run a restore that must fail, and return its output."""
        return await self.run(f"restore cluster --store {self.store_path} {options}", status)

    async def back_up(self) -> None:
        """Take a base backup."""
        await self.run(f"backup create --store {self.store_path}")

    @asynccontextmanager
    async def archive(self, *, sees_outage: bool = True) -> AsyncIterator[None]:
        """Take a base backup, and archive the log of what the block does.

        With `sees_outage`, the service finally gets no response, as if the cluster were lost.
        """
        client = self.client
        async with BackupNodeClient(
            await client.cluster_map(), Insecure(), client.cluster_map
        ) as nodes:
            stream = LogArchiver(nodes, self.store, lambda: create(nodes, self.store))
            await stream.begin()
            yield
            await nodes.refresh_map()
            await stream.step()
            stream.flush()
            if sees_outage:
                outage = errors.UnavailableError("no node responds")
                with patch.object(BackupNodeClient, "read_log", side_effect=outage):
                    await stream.archive_remaining()

    def get_map(self, number: int = 1) -> cluster_pb2.ClusterMap:
        """Return a node's current cluster map."""
        return self.running[number]._maps.current()

    async def wait_for_map(self) -> None:
        """Wait until all nodes have the map of the meta group."""

        def is_current() -> bool:
            epochs = {self.get_map(number).epoch for number in self.running}
            states = (each._node.meta for each in self.running.values())
            return epochs == {max(_read_epoch(each) for each in states if each is not None)}

        await wait_until(is_current)


def _read_epoch(replica: Any) -> int:
    head = state.read_head(replica.view)
    return 0 if head is None else head.epoch


async def read_mail(client: AsyncClient) -> dict[str, Any]:
    """Return every ID, UID and body in a cluster, by account."""
    accounts = {}
    async for account in client.list_accounts(exclude_internal=True):
        name = account.account_id
        folders = {}
        for mailbox in await client.list_mailboxes(name):
            page = await client.list_messages(name, mailbox.id)
            folders[mailbox.id, mailbox.name] = [
                (
                    each.id,
                    each.thread_id,
                    each.blob_id,
                    [membership.uid for membership in each.memberships],
                    list(each.keywords),
                    await client.fetch_body(name, each.id),
                )
                for each in page.messages
            ]
        accounts[name] = account.incarnation, folders
    return accounts
