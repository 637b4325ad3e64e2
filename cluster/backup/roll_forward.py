"""Advances the shards of an unfinished backup by their logs until no rename lies between them.

During a domain rename, reading a shard again only reveals further renames. Reading the end of a log
takes milliseconds, however slow the backup is, so a consistent set of positions is soon found.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial

from mailraft.cluster.backup.concurrency import call_in_thread
from mailraft.cluster.backup.format.chunks import ShardWriter, decode_rows
from mailraft.cluster.backup.format.history import compute_history
from mailraft.cluster.backup.format.manifest import BackupManifest, ShardBackup
from mailraft.cluster.backup.format.store import BackupStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring.replay import load_shard
from mailraft.common.concurrency import run_concurrently
from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import Entry, EntryKind
from mailraft.node.consensus.messages import entries_from_wire
from mailraft.wire import errors

ROUNDS_MAX = 1_000
CONCURRENT = 8
READ_BYTES_MAX = 32 * 1024 * 1024
READS_MAX = 1_000  # A round gives up on a log whose end it has not reached after this many reads.


@dataclass(frozen=True, slots=True)
class BackupRollForward:
    """Rolls forward a backup whose manifest has not been written yet."""

    nodes: BackupNodeClient
    store: BackupStore
    manifest: BackupManifest
    find_shard: Callable[[str], int]
    bytes_per_s: int

    async def run(self, outdated: set[int]) -> BackupManifest:
        """Return the manifest in which the outdated shards have all renamed accounts.

        Raises MailraftError if a log cannot be read, or does not continue the backup.
        """
        indexes = await self._find_indexes(outdated)
        shards = []
        new_bytes = self.manifest.new_bytes
        for shard in self.manifest.shards:
            advanced = shard
            # The entries are read again, so that those of all shards are never in memory at once.
            while count := indexes[shard.group] - advanced.index:
                entries, _ = await self._read(shard.group, advanced.index)
                if not entries:
                    raise errors.UnavailableError(f"the log of shard {shard.group} ended early")
                advanced, size_bytes = await call_in_thread(self._apply, advanced, entries[:count])
                new_bytes += size_bytes
            shards.append(advanced)
        return replace(self.manifest, shards=tuple(shards), new_bytes=new_bytes)

    async def _find_indexes(self, outdated: set[int]) -> dict[int, int]:
        """Return log positions at which every rename's deletion is accompanied by its copy.

        A read that begins after a deletion was seen includes the copy, so no clock is involved.
        """
        indexes = {each.group: each.index for each in self.manifest.shards}

        async def advance(group: int) -> set[int]:
            affected = set[int]()
            for _ in range(READS_MAX):
                entries, applied_index = await self._read(group, indexes[group])
                indexes[group] += len(entries)
                for deletion in _iter_deletions(entries):
                    if deletion.alias_target:
                        affected.add(self.find_shard(deletion.alias_target))
                    elif deletion.HasField("if_in_state"):  # A rename may drop the old address.
                        affected.update(indexes)
                if indexes[group] >= applied_index:
                    return affected - {group}
            raise errors.UnavailableError(f"the log of shard {group} grows faster than it is read")

        for _ in range(ROUNDS_MAX):
            reads = [partial(advance, each) for each in sorted(outdated)]
            outdated = set[int]().union(*await run_concurrently(reads, CONCURRENT))
            if not outdated:
                return indexes
        raise errors.UnavailableError("the renames are faster than the reads of the logs")

    async def _read(self, group: int, after_index: int) -> tuple[list[Entry], int]:
        """Return the next entries up to a size limit, and the applied index of the shard."""
        read = await self.nodes.read_log(
            group, after_index, self.bytes_per_s, bytes_max=READ_BYTES_MAX
        )
        if read.gap:
            raise errors.UnavailableError(f"the log of shard {group} was compacted")
        history = compute_history(read.applied_index, read.configuration_version)
        if history != self.manifest.history(group):
            raise errors.UnavailableError(f"shard {group} had a forced recovery")
        if read.last_slot < max(self.manifest.collect_slots(group), default=0):
            raise errors.UnavailableError(f"shard {group} was split")
        return entries_from_wire(read.entries), read.applied_index

    def _apply(self, shard: ShardBackup, entries: list[Entry]) -> tuple[ShardBackup, int]:
        """Store the state that follows the entries, and return it with the bytes written."""
        # The state machine reads no earlier bodies, so the temporary engine stays small.
        base = replace(self.manifest, shards=(replace(shard, body_chunks=()),))
        slots = base.collect_slots(shard.group)
        with load_shard(self.store, base, shard.group, scratch_option="TMPDIR") as state:
            state.apply(entries, None)
            source = state.snapshot(bodies_above=shard.index)
            writer = ShardWriter(self.store, shard.group, source.applied, shard, base.name, slots)
            for pack in source.packs():
                writer.add_rows(pack.family, decode_rows(f"shard {shard.group}", pack))
        advanced = writer.finish()
        if advanced.omitted:
            advanced = replace(
                advanced,
                omission_cause=shard.omission_cause,
                is_omission_temporary=shard.is_omission_temporary,
            )
        return advanced, writer.new_bytes


def _iter_deletions(entries: Iterable[Entry]) -> Iterator[command_pb2.DeleteAccount]:
    for entry in entries:
        if entry.kind is EntryKind.COMMAND:
            for command in command_pb2.CommandBatch.FromString(entry.payload).commands:
                if command.HasField("delete_account"):
                    yield command.delete_account
