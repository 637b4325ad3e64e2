"""Imports a quarantined or kept copy of a shard into the live store.

The import works like receiving a snapshot (see peers/snapshot_receiver.py). The rows are written
under a new generation, whose number is durable before the first row. A single write makes that
generation live; without that write it is removed.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from dataclasses import dataclass, replace

from mailraft.internal.v1 import raft_pb2, snapshot_pb2
from mailraft.node.common.interfaces import (
    AppendEntries,
    Configuration,
    Entry,
    EntryKind,
    GroupId,
    HardState,
    InstallSnapshot,
    LogBase,
    SaveHardState,
    Write,
)
from mailraft.node.consensus.messages import entries_from_wire
from mailraft.node.engine.records import AppliedPosition, decode_configuration
from mailraft.node.engine.snapshot import SnapshotSink, SnapshotTotals
from mailraft.node.peers.snapshot_receiver import wait_for_disk
from mailraft.node.recovery.witness_log import WitnessTail
from mailraft.node.repair import copy_reader
from mailraft.node.repair.copies import UnreadableCopyError
from mailraft.node.runtime.copy_space import CopySpace
from mailraft.node.runtime.loop import Runtime
from mailraft.node.runtime.snapshot_frames import pack_from_wire


@dataclass(frozen=True, slots=True)
class ImportedCopy:
    """A completely imported copy of a shard, which is not yet the replica's current state."""

    generation: int
    offer: snapshot_pb2.SnapshotOffer
    entries: tuple[Entry, ...]  # The copy's log entries after its applied index.
    lost_bodies: int

    @property
    def end(self) -> tuple[int, int]:
        """The term and index of the copy's last log entry."""
        if self.entries:
            return self.entries[-1].term, self.entries[-1].index
        return self.offer.index_term, self.offer.index

    def extend(self, group: GroupId, tail: WitnessTail) -> ImportedCopy:
        """Return the copy with its log continued by that of a witness. Raises DataLossError."""
        kept = tuple(each for each in self.entries if each.index <= tail.after_index)
        term, index = replace(self, entries=kept).end
        tail.check_continues(group, term if index == tail.after_index else None)
        return replace(self, entries=kept + tail.entries)

    def build_writes(
        self, group: GroupId, base_configuration: Configuration, term: int
    ) -> list[Write]:
        """Return the writes that replace the local replica's data with this copy.

        `base_configuration` and `term` are the local replica's configuration and term. The replica
        may have been forced since the copy was made, so neither its configuration version nor its
        term may be reused.
        """
        offer = self.offer
        newest = max(
            base_configuration, decode_configuration(offer.configuration), key=lambda c: c.version
        )
        base = LogBase(offer.index, offer.index_term, newest)
        build_writes: list[Write] = [
            InstallSnapshot(group, self.generation, base, offer.digest, overwrite=True),
            SaveHardState(group, HardState(max(term, offer.term, self.end[0]) + 1)),
        ]
        if self.entries:
            build_writes.append(
                AppendEntries(group, tuple(map(neutralize_configuration, self.entries)))
            )
        return build_writes


async def import_copy(
    runtime: Runtime,
    group: GroupId,
    frames: AsyncIterator[tuple[int, bytes]],
    end: tuple[int, int],
    tail: WitnessTail | None = None,
) -> ImportedCopy:
    """Import a copy of a shard from the frames of copy_reader, without making it live.

    `end` is the expected term and index of the copy's last entry, and `tail` continues its log. Any
    error leaves nothing behind. Raises UnreadableCopyError, SnapshotDamagedError,
    DamagedEntryError, DataLossError, CopySpaceError or DiskError.
    """
    store = runtime.store
    generation = store.reserve_generation(group)
    try:
        await runtime.wait_durable()
        async with aclosing(_admit_frames(runtime.copy_space, group, frames)) as admitted:
            sink = store.receive(group, generation)
            imported = await _read_frames(runtime, sink, generation, admitted)
        if imported.end != end:
            raise UnreadableCopyError(f"the copy ends at index {imported.end[1]}, not at {end[1]}")
        if tail is not None:
            imported = imported.extend(group, tail)
    except BaseException:
        store.drop_generation(group, generation)
        raise
    finally:
        runtime.copy_space.release(group)
    return imported


async def _admit_frames(
    space: CopySpace, group: GroupId, frames: AsyncIterator[tuple[int, bytes]]
) -> AsyncGenerator[tuple[int, bytes]]:
    """Yield the frames of a copy for as long as they fit on the disk. Raises CopySpaceError."""
    received_bytes = 0
    entry_bytes = 0  # The entries stay in memory until the copy becomes live.
    async for kind, data in frames:
        await space.flush_if_needed(group, len(data) + entry_bytes)
        space.admit(group, len(data), received_bytes=received_bytes, unwritten_bytes=entry_bytes)
        received_bytes += len(data)
        if kind == copy_reader.ENTRY:
            entry_bytes += len(data)
        yield kind, data


async def _read_frames(
    runtime: Runtime, sink: SnapshotSink, generation: int, frames: AsyncIterator[tuple[int, bytes]]
) -> ImportedCopy:
    offer, lost_bodies = snapshot_pb2.SnapshotOffer(), 0
    entries: list[Entry] = []
    async for kind, data in frames:
        match kind:
            case copy_reader.APPLIED:
                offer.ParseFromString(data)
            case copy_reader.PACK:
                await wait_for_disk(sink, runtime)
                sink.add(pack_from_wire(snapshot_pb2.SnapshotPack.FromString(data)))
            case copy_reader.END:
                end = snapshot_pb2.SnapshotEnd.FromString(data)
                sink.finish(
                    SnapshotTotals(end.pack_count, end.row_count, end.crc32c),
                    AppliedPosition(offer.index, offer.index_term, offer.digest),
                )
            case copy_reader.ENTRY:
                entries += entries_from_wire([raft_pb2.LogEntry.FromString(data)])
            case copy_reader.DONE:
                lost_bodies = int(data)
            case _:
                raise AssertionError(f"unexpected frame of kind {kind}")
        await asyncio.sleep(0)  # Let calls to other shards run in between.
    return ImportedCopy(generation, offer, tuple(entries), lost_bodies)


def neutralize_configuration(entry: Entry) -> Entry:
    """Replace a configuration entry with a no-op, so that former members do not return."""
    if entry.kind is not EntryKind.CONFIGURATION:
        return entry
    return Entry(entry.index, entry.term, EntryKind.NOOP)
