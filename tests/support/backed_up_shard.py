"""A shard made of an engine and a state machine, without a node, for backup tests."""

from __future__ import annotations

import asyncio
import hashlib
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Mapping
from pathlib import Path

from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.archive import ArchivePosition, LogArchive
from mailraft.cluster.backup.format.chunks import ShardWriter
from mailraft.cluster.backup.format.history import compute_history
from mailraft.cluster.backup.format.manifest import BackupManifest, find_reusable_shard
from mailraft.cluster.backup.format.store import BackupStore
from mailraft.cluster.backup.node_client import LogRead
from mailraft.internal.v1 import backup_service_pb2, command_pb2
from mailraft.node.admin.backup_source import BackupSource
from mailraft.node.cold.access import ColdAccess, ColdOptions
from mailraft.node.common.interfaces import (
    AppendEntries,
    ApplyWrite,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    LogCorruptError,
    Proposal,
    SaveHardState,
)
from mailraft.node.consensus import forcing
from mailraft.node.consensus.messages import entry_to_wire
from mailraft.node.engine import keys
from mailraft.node.engine.records import decode_configuration_entry
from mailraft.node.engine.snapshot import decode_pack
from mailraft.node.engine.store import NodeStore
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.repair.body_repair import LocalBodyRepair
from mailraft.v1 import cluster_pb2
from mailraft.wire import bodies, errors
from mailraft.wire.slots import SLOTS

GROUP, CLUSTER = 1, "cluster-a"
START_MS = 1_800_000_000_000
STEP_BYTES = 256 * 1024


class BackedUpShard:
    """A single replica that can be backed up. Times are milliseconds since START_MS."""

    def __init__(self, directory: Path) -> None:
        self.engine = NodeStore.open(directory, cluster_id=CLUSTER, node=1)
        self.engine.create_group(GROUP, 1 << 32, Configuration(1, (1 << 32,)))
        self.engine.write([SaveHardState(GROUP, HardState(1, 1 << 32))])
        self._machine = MailStateMachine()
        self._term = 1
        self.configuration_version = 1
        self.entries: list[Entry] = []
        self.digests: dict[int, bytes] = {}

    def close(self) -> None:
        self.engine.close()

    @property
    def index(self) -> int:
        return self.engine.applied(GROUP)[0]

    def execute(self, *commands: command_pb2.Command, raw: bytes | None = None) -> None:
        """Apply the commands as one log entry. `raw` is the body if there is only one command."""
        compressed = () if raw is None else (bodies.encode(raw),)
        payload, entry_bodies = self._machine.encode(
            [Proposal(each, compressed) for each in commands]
        )
        _, last = self.engine.log_range(GROUP)  # the log starts after the group's creation entry
        self.append_and_apply(
            [Entry(last + 1, self._term, EntryKind.COMMAND, payload, entry_bodies)]
        )

    def append_and_apply(self, entries: Iterable[Entry]) -> None:
        """Append and apply entries, which may come from another replica."""
        for entry in entries:
            self.engine.write([AppendEntries(GROUP, (entry,))])
            self._apply(entry)

    def _apply(self, entry: Entry) -> None:
        applied = self._machine.apply(self.engine.view(GROUP), entry)
        for reply in applied.replies:
            assert isinstance(reply, command_pb2.Reply)
            assert reply.WhichOneof("outcome") != "refusal", reply
        self.engine.write([ApplyWrite(GROUP, entry.index, entry.term, applied.effects)])
        self._term = entry.term
        self.entries.append(entry)
        self.digests[entry.index] = self.engine.applied(GROUP)[2]
        if entry.kind is EntryKind.CONFIGURATION:
            self.configuration_version = decode_configuration_entry(entry).version

    def force(self) -> None:
        """Force this replica to be the only member and elect it, as after losing the others."""
        self.engine.write(forcing.build_writes(GROUP, self.engine.load(GROUP)))
        last = self.engine.load(GROUP).last_index
        [forced] = self.engine.log(GROUP).entries(last, last, 0)
        self._apply(forced)
        self.append_and_apply([Entry(last + 1, forced.term + 1, EntryKind.NOOP)])

    def create(self, account: str, at_ms: int = 0) -> None:
        """Create an account."""
        action = command_pb2.CreateAccount(account_id=account)
        self.execute(command_pb2.Command(time_ms=START_MS + at_ms, create_account=action))

    def deliver(self, account: str, raw: bytes, at_ms: int = 0) -> None:
        """Deliver one message to an account."""
        self.execute(delivery(account, raw, at_ms), raw=raw)

    def lose_body(self, index: int, ordinal: int = 0) -> None:
        """Delete a body behind the state machine's back."""
        backend = self.engine._backend
        batch = backend.batch()
        batch.delete(keys.BODY, keys.body(GROUP, self.engine.generation(GROUP), index, ordinal))
        backend.write(batch)

    def run_maintenance(self, now_ms: int) -> None:
        """Run the maintenance tasks scheduled up to `now_ms`, then garbage-collect bodies."""
        for command in task_queue.list_due_commands(self.engine.view(GROUP), now_ms, 1_000):
            command.time_ms = now_ms
            self.execute(command)
        collect = command_pb2.CollectBodies()
        self.execute(command_pb2.Command(time_ms=now_ms, collect_bodies=collect))

    def backup(
        self,
        store: BackupStore,
        name: str,
        parent: BackupManifest | None = None,
        *,
        begun_ms: int = 0,
    ) -> BackupManifest:
        """Write a backup of the shard in the same way as `backup create`."""
        history = compute_history(self.index, self.configuration_version)
        before = find_reusable_shard(parent, GROUP, history)
        above = before.index if before is not None else 0
        source = self.engine.snapshot(GROUP, bodies_above=above)
        writer = ShardWriter(store, GROUP, source.applied, before)
        for pack in source.packs():
            for key, value in decode_pack(pack):
                writer.add(pack.family, key, value)
        shard = writer.finish()
        shard_json = {"id": GROUP, "configurationVersion": str(self.configuration_version)}
        manifest = BackupManifest(
            id=name,
            cluster_id=CLUSTER,
            release="0.4.0",
            began_ms=START_MS + begun_ms if begun_ms else len(self.entries),
            ended_ms=0,
            parent=parent.id if parent is not None else "",
            new_bytes=writer.new_bytes,
            cluster_map={
                "shards": [shard_json],
                "slots": [{"lastSlot": SLOTS - 1, "shard": GROUP}],
            },
            shards=(shard,),
        )
        store.put(manifest.name, manifest.encode())
        return manifest

    def archive(self, archive: LogArchive, after: int, until: int, proven_ms: int) -> None:
        """Archive the entries in (after, until] in the same way as a backup stream."""
        entries = [entry_to_wire(each) for each in self.entries if after < each.index <= until]
        reach = ArchivePosition(until, START_MS + proven_ms, self.configuration_version)
        archive.add({GROUP: entries}, {GROUP: reach})


class ShardNodes:
    """A fake of the nodes that a backup stream reads from, answering like BackupService."""

    map = cluster_pb2.ClusterMap(
        cluster_id=CLUSTER, slots=[{"last_slot": SLOTS - 1, "shard": GROUP}]
    )
    groups = (GROUP,)

    def __init__(self, shard: BackedUpShard, now_ms: int = 0) -> None:
        self.shard, self.now_ms = shard, now_ms
        self.read_locks = defaultdict(asyncio.Lock)

    def list_replica_nodes(self, group: int, *, leader_first: bool) -> list[int]:
        return [1]

    def resolve_version(self, group: int, node: int, version: int) -> int:
        return version

    def read_shard(self, node: int, request: backup_service_pb2.ReadShardRequest) -> _ShardRead:
        return _ShardRead(self.shard, request)

    async def refresh_map(self) -> None:
        """Do nothing, because the fake cluster map never changes."""

    async def renew_store_token(self, _request: object) -> dict:
        """Return no responses, as for nodes of an earlier release."""
        return {}

    async def fetch_lost_bodies(self) -> dict[int, dict[int, set[tuple[int, int]]]]:
        """Report each missing body as lost, as a node without peers does."""
        engine = self.shard.engine
        blobs = engine.view(GROUP).scan(keys.blob(0, 0), keys.request_bucket(0))
        positions = (keys.parse_blob(key) for key, _ in blobs)
        lost = {each for each in positions if engine.body(GROUP, *each) is None}
        return {GROUP: {1: lost}} if lost else {}

    async def replace_bodies(
        self, _node: int, group: int, copies: Mapping[tuple[int, int], bytes]
    ) -> set[tuple[int, int]]:
        request = backup_service_pb2.ReplaceBodiesRequest(group=group)
        for (index, ordinal), stored in copies.items():
            request.copies.add(index=index, ordinal=ordinal, stored=stored)
        repair = LocalBodyRepair(self.shard.engine, group, asyncio.to_thread, _NoThrottle())
        return {(each.index, each.ordinal) for each in (await repair.replace(request)).rejected}

    async def record_status(self, status: object) -> set[int]:
        self.status = status
        return {1}

    async def read_log(self, group: int, after_index: int, _bytes_per_s: int, **_: int) -> LogRead:
        engine, version = self.shard.engine, self.shard.configuration_version
        last, at = engine.applied(group)[0], after_index
        log_read = LogRead(last, START_MS + self.now_ms, configuration_version=version)
        while at < last:
            try:
                entries = engine.log(group).entries(at + 1, last, STEP_BYTES)
            except LogCorruptError as error:
                raise errors.DataLossError(str(error)) from error
            if not entries or entries[0].index != at + 1:
                return LogRead(last, log_read.time_ms, gap=True, configuration_version=version)
            log_read.entries += map(entry_to_wire, entries)
            at = entries[-1].index
        return log_read


class _NoThrottle:
    async def pace(self, _size_bytes: int) -> None:
        pass


class _ShardRead:
    def __init__(self, shard: BackedUpShard, request: backup_service_pb2.ReadShardRequest) -> None:
        cold = ColdAccess(ColdOptions())
        self._source = BackupSource(shard.engine, request, cold, asyncio.to_thread)
        self.applied = self._source.snapshot.applied
        self.configuration_version = shard.configuration_version
        self.time_ms, self.last_slot = START_MS, SLOTS - 1

    @property
    def omission(self) -> backup_service_pb2.BodyOmission:
        return self._source.omission or backup_service_pb2.BodyOmission()

    async def begin(self) -> None:
        pass

    async def iter_rows(self) -> AsyncIterator[tuple[int, list[tuple[bytes, bytes]]]]:
        async for pack in self._source.iter_packs():
            yield pack.family, decode_pack(pack)

    def cancel(self) -> None:
        pass


def take_backup(shard: BackedUpShard, store: BackupStore, *, full: bool = False) -> BackupManifest:
    """Run the code of `backup create` on the shard, outside an event loop."""
    return asyncio.run(create(ShardNodes(shard), store, full=full))


def delivery(account: str, raw: bytes, at_ms: int) -> command_pb2.Command:
    """Return a command that delivers `raw`, as its first body, to one account."""
    compressed = bodies.encode(raw)
    body = command_pb2.NewBody(
        size_bytes=len(raw), stored_bytes=len(compressed), sha256=hashlib.sha256(raw).digest()
    )
    recipients = [command_pb2.DeliverRecipient(account_id=account)]
    action = command_pb2.Deliver(body=body, recipients=recipients)
    return command_pb2.Command(time_ms=START_MS + at_ms, deliver=action)
