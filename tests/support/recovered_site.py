"""One node that plays both sites of a forced recovery, one after the other.

await site.cut()          # The distant replica stops here, and the old site continues.
old = await site.save()   # This is the data directory of a stopped old node.
await site.recover()      # The cluster continues from the distant replica.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path

from prometheus_client import CollectorRegistry

from cli_runner import run_line
from mailraft.client import paths
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring.account_writer import RestoreTarget
from mailraft.cluster.control.meta.machine import MetaStateMachine
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.node.common.interfaces import AppendEntries
from mailraft.node.common.metrics import NodeMetrics
from mailraft.node.consensus.host import RaftHost
from mailraft.node.consensus.settings import RaftSettings
from mailraft.node.engine.files import quarantine
from mailraft.node.engine.store import NodeStore
from mailraft.node.runtime.hosting import ReplicaManager
from mailraft.node.runtime.loop import Runtime
from mailraft.node.server import NodeServer
from mailraft.v1.mailbox_pb2 import Retention
from mailraft.wire.credentials import Insecure
from site_builder import InProcessSite
from waiting import wait_until


def build_message(subject: str) -> bytes:
    """Return a short message with a subject."""
    return f"Subject: {subject}\r\n\r\ntext\r\n".encode()


def hash_files(directory: Path) -> dict[Path, tuple[bytes, int]]:
    """Return the hash and the time of the last change of each file below a directory."""
    files = (each for each in directory.rglob("*") if each.is_file())
    return {e: (hashlib.sha256(e.read_bytes()).digest(), e.stat().st_mtime_ns) for e in files}


class RecoveredSite(InProcessSite):
    """A cluster of one node, whose data directory a test saves and replaces."""

    def __init__(self, directory: Path, **options) -> None:
        node_class = partial(NodeServer, meta=MetaStateMachine())
        super().__init__(
            directory, fixed_port=True, node_class=node_class, search_index=False, **options
        )
        self._saved = 0

    async def start(self, number=1, **options):
        node = await super().start(number, **options)
        await wait_until(lambda: all(each.leadership.leading for each in node.replicas()))
        self.client = self.connect()  # Its session must not remember a lost state.
        return node

    async def save(self) -> Path:
        """Return a copy of the data directory, as a stopped node leaves it."""
        self._saved += 1
        saved = self.directory / f"old{self._saved}"
        await self.stop()
        shutil.copytree(self.data_dir(1), saved)
        await self.start()
        return saved

    async def cut(self) -> Path:
        """Remember the state from which `recover` continues, and return its directory."""
        self._distant_map = type(self.map)()
        self._distant_map.CopyFrom(self.map)
        self.distant = await self.save()
        return self.distant

    async def recover(self, tail: Path | None = None) -> None:
        """Return to the state at the cut, and force all shards.

        The log of the first shard continues with the entries in `tail`, which are not committed.
        """
        if tail is not None:
            self.extend_log(self.distant, tail)
        await self._replace_data()
        # A running node would be its own majority, and would commit the tail.
        with self.open_store(self.data_dir(1)) as store:
            runtime = Runtime(
                store, RaftHost(1, seed=1), RaftSettings(), NodeMetrics(CollectorRegistry())
            )
            hosting = ReplicaManager(ClusterMaps(self.map, 1), runtime, meta=MetaStateMachine())
            hosting.start()
            for shard in self.map.shards:
                forced = hosting.force(shard.id)
                shard.configuration_version = forced.version
                [shard.replicas[0].replica_id] = forced.voters
            store.flush()
        self.map.epoch += 1
        await self.start()

    async def rewind(self) -> None:
        """Return to the state at the cut, without a recovery."""
        await self._replace_data()
        await self.start()

    async def _replace_data(self) -> None:
        await self.stop()
        shutil.rmtree(self.data_dir(1))
        shutil.copytree(self.distant, self.data_dir(1))
        self.map = type(self.map)()
        self.map.CopyFrom(self._distant_map)

    def open_store(self, directory: Path) -> closing[NodeStore]:
        return closing(NodeStore.open(directory, cluster_id=self.map.cluster_id, node=1))

    def extend_log(self, behind: Path, ahead: Path, group: int = 1) -> None:
        """Append the later entries of one directory to the log of another, and apply none."""
        with self.open_store(behind) as store, self.open_store(ahead) as source:
            first = store.log_range(group)[1] + 1
            entries = source.log(group).entries(first, source.log_range(group)[1], 1 << 30)
            store.write([AppendEntries(group, tuple(entries))])
            store.flush()

    def keep(self, old: Path) -> Path:
        """Give the running node a kept copy of a saved directory, and return its path."""
        with self.open_store(old) as store:
            name = quarantine.add_kept_copy(self.data_dir(1), "for a test", store.copy_to)
        return self.data_dir(1) / name

    @asynccontextmanager
    async def open_target(self) -> AsyncIterator[RestoreTarget]:
        """Yield the cluster as the target of a restore."""
        client = self.connect()
        async with BackupNodeClient(await client.cluster_map(), Insecure()) as nodes:
            yield RestoreTarget(client, nodes)

    async def purge(self, account: str, *subjects: str) -> None:
        """Expunge messages from the INBOX, so that the cluster has no record of them."""
        client = self.client
        await client.update_mailbox(account, "INBOX", retention=Retention(undelete_window_ms=0))
        wanted = set(map(build_message, subjects))
        listed = [each.id async for each in client.iter_messages(account)]
        ids = [each for each in listed if await client.fetch_body(account, each) in wanted]
        assert len(ids) == len(subjects)
        await client.expunge_messages(account, ids)
        async with self.open_target() as target:
            assert not any(each.expunged for each in await target.nodes.fetch_contents(account))

    async def deliver(self, account: str, *subjects: str) -> list[str]:
        """Deliver a message for each subject, and return their IDs."""
        receipts = [await self.client.deliver(build_message(e), to=[account]) for e in subjects]
        return [each.recipients[0].message_id for each in receipts]

    async def list_uids(self, account: str) -> dict[str, dict[int, str]]:
        """Return the subject of each message by the path of its mailbox and by its UID."""
        client = self.connect()
        mailboxes = await client.list_mailboxes(account)
        mail = {}
        for mailbox_id, path in paths.split_paths(mailboxes).items():
            subjects = mail["/".join(path)] = {}
            async for message in client.iter_messages(account, mailbox_id):
                [uid] = [each.uid for each in message.memberships if each.mailbox_id == mailbox_id]
                raw = await client.fetch_body(account, message.id)
                subjects[uid] = raw.partition(b"Subject: ")[2].partition(b"\r")[0].decode()
        return mail

    async def list_mail(self, account: str) -> dict[str, list[str]]:
        """Return the sorted subjects of the messages in each mailbox."""
        return {path: sorted(e.values()) for path, e in (await self.list_uids(account)).items()}

    async def run(self, line: str, status: int | None = 0, stdin: str = ""):
        """Run a command, assert its exit status unless that is None, and return its result."""
        line = f"{line} --server {self.addresses['node']} --insecure"
        result = await asyncio.to_thread(run_line, line, stdin)
        assert status in (None, result.exit_code), (line, result.output)
        return result

    async def restore(self, copy: Path, arguments: str = "--all", status: int = 0) -> str:
        """Restore from a copy, and return the output."""
        line = f"restore account {arguments} --before-recovery --from-copy {copy}"
        return (await self.run(line, status)).output

    async def check_copies(self) -> list[dict]:
        """Return what the dry run of `drop-copies` reports about each kept copy."""
        result = await self.run("unsafe drop-copies --dry-run -o json")
        return json.loads(result.stdout)["copies"]
