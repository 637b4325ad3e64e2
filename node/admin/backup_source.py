"""Reads a shard for a backup, in which a cold body appears exactly like a local one.

A backup therefore needs neither the bucket nor the key of cold storage, and no deletion in that
bucket can damage it.

A caller may ask for the bodies that cannot be read to be omitted. It finds out which ones are
absent by comparing the bodies with the state, so the node reports only a cause.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator
from functools import partial
from itertools import chain, groupby
from operator import itemgetter

from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.internal.v1 import cold_pb2
from mailraft.node.cold import bulk
from mailraft.node.cold.access import ColdAccess, OpenBucket
from mailraft.node.cold.ranges import PackObject
from mailraft.node.cold.readiness import RunInThread
from mailraft.node.common.throttle import StepSizer
from mailraft.node.engine import keys
from mailraft.node.engine.errors import CorruptionError
from mailraft.node.engine.snapshot import BODY_FAMILY, SnapshotPack
from mailraft.node.engine.store import NodeStore
from mailraft.node.mailstore.cold import rows
from mailraft.node.replica import disk_reads
from mailraft.objects.encryption import UnknownKeyError
from mailraft.objects.s3 import BucketError, BucketUnavailableError
from mailraft.wire import errors

log = logging.getLogger(__name__)

# The limits on the cold bodies that are read together and held in memory.
BATCH_BYTES, BATCH_BODIES = 16 * 1024 * 1024, 20_000
# No object has this name, so any response to a read shows that the bucket itself works.
_PROBE_NAME = "backup-probe"

_Row = tuple[bytes, bytes]


class BackupSource:
    """The state and the bodies that a request selects, at the time when the object is created."""

    def __init__(
        self,
        store: NodeStore,
        request: pb.ReadShardRequest,
        cold: ColdAccess,
        run_in_thread: RunInThread,
        *,
        sizer: StepSizer | None = None,
        suspects_outage: bool = False,
    ) -> None:
        """Pin the shard.

        With `suspects_outage`, a quick request precedes the reads, whose retries take a minute.
        """
        group = request.group
        self._store = store
        self._request = request
        self._group = group
        self._generation = store.generation(group)
        self._cold = cold
        self._run_in_thread = run_in_thread
        self._sizer = sizer or StepSizer()
        self._skip_lost = request.skip_lost_bodies or request.omit_unreadable_bodies
        self._needs_probe = suspects_outage and request.omit_unreadable_bodies
        wanted = {(each.index, each.ordinal) for each in request.wanted_bodies}
        self._wanted = sorted(each for each in wanted if each[0] <= request.bodies_above)
        self._first = (request.bodies_above + 1, 0)
        self.snapshot = store.snapshot(group, bodies_above=request.bodies_above)
        self._view = store.view(group).pin(bulk=True)
        self._read_local = store.body_reader(group)
        self.omission: pb.BodyOmission | None = None
        self.is_bucket_down: bool | None = None  # This is None until a probe has shown it.

    async def iter_packs(self) -> AsyncIterator[SnapshotPack]:
        """Yield the rows in batches, in the order and the format of a snapshot.

        Raises CorruptionError. Unless the request allows omissions, it also raises UnavailableError
        if cold storage cannot be reached, or DataLossError if a cold body is lost.
        """
        snapshot = self.snapshot
        (family, state), (_, scanned) = snapshot.scans
        if not self._request.bodies_only:
            async for pack in self._encode(family, state):
                yield pack
        stored = chain(self._read_singly(self._wanted), self._scan_past_damage(scanned))
        local = await disk_reads.read(self._store.readers, partial(_SplitScan, stored))
        async for batch in disk_reads.iterate(self._store.readers, self._iter_batches()):
            cold = await self._read(batch)
            merged = heapq.merge(local.read_through(self._key(batch[-1].position)), cold)
            # A moved body also stays on disk until its log entry is compacted.
            distinct = (next(copies) for _, copies in groupby(merged, key=itemgetter(0)))
            async for pack in self._encode(BODY_FAMILY, distinct):
                yield pack
        async for pack in self._encode(BODY_FAMILY, local.read_through(None)):
            yield pack
        snapshot.finish()

    def _encode(self, family: int, scan: Iterator[_Row]) -> AsyncIterator[SnapshotPack]:
        packs = self.snapshot.encode(family, scan, lambda: self._sizer.scale)
        return disk_reads.iterate(self._store.readers, packs, self._sizer)

    def _scan_past_damage(self, scanned: Iterator[_Row]) -> Iterator[_Row]:
        """Yield the local bodies. A scan cannot pass damage, so those after it are read singly."""
        start = self._first
        try:
            for key, stored in scanned:
                yield key, stored
                index, ordinal = keys.body_position(key)
                start = (index, ordinal + 1)
        except CorruptionError:
            if not self._request.omit_unreadable_bodies:
                raise
        else:
            return
        records = self._view.scan(keys.blob(*start), keys.blob(keys.INDEX_END, 0))
        yield from self._read_singly(keys.parse_blob(key) for key, _ in records)

    def _read_singly(self, positions: Iterable[rows.Position]) -> Iterator[_Row]:
        for position in positions:
            try:
                stored = self._read_local(*position)
            except CorruptionError as error:
                if not self._request.omit_unreadable_bodies:
                    raise
                self._record_omission(f"a body cannot be read: {error}", is_temporary=False)
                continue
            if stored is not None:
                yield self._key(position), stored

    def _iter_cold_bodies(self) -> Iterator[tuple[rows.Position, cold_pb2.ColdBodyRecord]]:
        for position in self._wanted:
            if (body := rows.read_body(self._view, *position)) is not None:
                yield position, body
        yield from rows.scan_bodies(self._view, self._first)

    def _iter_batches(self) -> Iterator[list[bulk.BodyLocation]]:
        batch: list[bulk.BodyLocation] = []
        packs: dict[bytes, PackObject] = {}
        size_bytes = 0
        for position, body in self._iter_cold_bodies():
            if body.pack not in packs:
                record = rows.read_pack(self._view, body.pack)
                assert record is not None, "the pack of a cold body has a record"
                packs[body.pack] = bulk.to_pack_object(record)
            batch.append(
                bulk.BodyLocation(packs[body.pack], body.offset_bytes, body.length_bytes, position)
            )
            size_bytes += body.length_bytes
            if size_bytes >= BATCH_BYTES or len(batch) >= BATCH_BODIES:
                yield batch
                batch, packs, size_bytes = [], {}, 0
        if batch:
            yield batch

    async def _read(self, batch: list[bulk.BodyLocation]) -> list[_Row]:
        read: bulk.BulkRead = await self._run_in_thread(partial(self._read_cold, batch))
        if read.lost:
            await self._check_still_located(batch, read)
            cause = next(iter(read.lost.values()))
            if not self._skip_lost:
                # A backup that silently lacked the bodies would displace the ones that have them.
                raise errors.DataLossError(
                    f"cannot back up shard {self._group}, because {cause}; repair it with "
                    "`mailraft restore packs`"
                )
            self._record_omission(cause, is_temporary=False)
        return [(self._key(position), read.found[position]) for position in sorted(read.found)]

    def _read_cold(self, batch: list[bulk.BodyLocation]) -> bulk.BulkRead:
        """Read each pack by itself, so that its failure costs no other pack. This blocks."""
        result = bulk.BulkRead()
        try:
            opened = self._cold.open()
        except BucketError as error:
            self._omit_for_now(f"the cold bodies cannot be read: {error}")
            return result
        by_pack = defaultdict[PackObject, list[bulk.BodyLocation]](list)
        for each in batch:
            by_pack[each.pack].append(each)
        if self._needs_probe:
            self._probe(opened)
        for pack, locations in by_pack.items():  # tidy: a plain dict
            if self.is_bucket_down:
                break
            try:
                read = bulk.read_bodies(opened.bucket, opened.keys, locations)
            except (BucketError, UnknownKeyError) as error:
                self._omit_for_now(f"the pack {pack.name} cannot be read: {error}")
                if isinstance(error, BucketUnavailableError):
                    self._probe(opened)
                continue
            result.found |= read.found
            result.lost |= read.lost
        return result

    def _probe(self, opened: OpenBucket) -> None:
        """Give up the remaining packs if the bucket is down, because each would take a minute."""
        self._needs_probe = False
        self.is_bucket_down = False
        try:
            opened.quick_bucket.get(_PROBE_NAME)
        except BucketError as error:
            if isinstance(error, BucketUnavailableError):
                self.is_bucket_down = True
                self._omit_for_now(f"the cold bodies cannot be read: {error}")

    async def _check_still_located(
        self, batch: list[bulk.BodyLocation], read: bulk.BulkRead
    ) -> None:
        """Find out whether a pack seems lost only because it died during the backup."""
        for each in batch:
            if each.position in read.lost:
                view = self._store.view(self._group)
                body = rows.read_body(view, *each.position)
                pack = None if body is None else rows.read_pack(view, body.pack)
                if pack is None or pack.name != each.pack.name:
                    self._omit_for_now(
                        f"the pack {each.pack.name} was deleted during the backup; the setting "
                        "cold_grace must exceed the time of a backup"
                    )
                    return
                await asyncio.sleep(0)

    def _omit_for_now(self, cause: str) -> None:
        """Record a failure that may pass. Raises UnavailableError if the request forbids that."""
        if not self._request.omit_unreadable_bodies:
            raise errors.UnavailableError(f"cannot back up shard {self._group}, because {cause}")
        self._record_omission(cause, is_temporary=True)

    def _record_omission(self, cause: str, *, is_temporary: bool) -> None:
        # A temporary cause takes precedence, because it tells the caller to try again.
        if self.omission is None or (is_temporary and not self.omission.is_temporary):
            log.error("shard %d: a backup omits bodies, because %s", self._group, cause)
            self.omission = pb.BodyOmission(cause=cause, is_temporary=is_temporary)

    def _key(self, position: rows.Position) -> bytes:
        return keys.body(self._group, self._generation, *position)


class _SplitScan:
    """A scan that is consumed in consecutive ranges of keys."""

    def __init__(self, scan: Iterator[_Row]) -> None:
        self._scan, self._next = scan, next(scan, None)

    def read_through(self, last_key: bytes | None) -> Iterator[_Row]:
        """Yield the rows up to and including a key, or all remaining rows."""
        while self._next is not None and (last_key is None or self._next[0] <= last_key):
            yield self._next
            self._next = next(self._scan, None)
