"""An on-demand audit that checks that a replica stores exactly the bodies that it refers to.

All scans are pinned within one event loop iteration. The bodies, their reference counts and the
markers of deleted bodies that await log compaction have the same key order, so they are merged in
one pass. A stored body with neither a count nor a marker is an orphan, unless it is scheduled for
collection. The free_body rows that record this have another order, so they are checked last.

A scan ends at the first body that it cannot read. The remaining referenced bodies are then read one
by one, so that the audit still names each unreadable one.

A cold body needs no local copy. Its pack is checked separately (see pack_check.py).
"""

from __future__ import annotations

import heapq
import logging
import time
from collections.abc import AsyncIterator, Iterator
from itertools import groupby
from operator import itemgetter

import grpc

from mailraft.internal.v1 import audit_service_pb2, audit_service_pb2_grpc, record_pb2
from mailraft.node.common.interfaces import GroupId
from mailraft.node.common.throttle import BackgroundBudget, Throttle
from mailraft.node.engine import keys
from mailraft.node.engine.errors import EngineError, StoreClosedError, UnknownGroupError
from mailraft.node.engine.store import NodeStore
from mailraft.node.repair.lost_messages import LostMessageSearch
from mailraft.node.repair.pack_scrub import PackScrub
from mailraft.node.repair.repairs import RepairManager
from mailraft.node.repair.scrub import Scrub
from mailraft.node.replica import disk_reads
from mailraft.wire import bodies

log = logging.getLogger(__name__)

# The limits of one read step.
STEP_ROWS, STEP_BYTES = 500, 256 * 1024
ROWS_PER_S = 100_000
# The interval between progress responses.
SEND_S = 1.0
LISTED_MAX = 100  # The limit on the missing bodies and on the orphans that a response lists.
# The limit on possible orphans kept in memory. The audit fails if there are more.
SUSPECTS_MAX = 100_000
LOST_LISTED_MAX = 100_000  # The limit on the lost bodies that ListDamage lists.

_BodyPosition = tuple[int, int]
_COUNTED, _DEAD, _COLD, _STORED = range(4)


class TooManySuspectsError(Exception):
    """More than SUSPECTS_MAX stored bodies have neither a reference count nor a deletion marker."""


class BodyAudit:
    """One audit of the message bodies of one replica, as they are when the object is created."""

    def __init__(self, store: NodeStore, group: GroupId) -> None:
        self._view = view = store.view(group)  # Holding the view keeps its generation on disk.
        self.report = audit_service_pb2.AuditBodiesResponse(applied_index=store.applied(group)[0])
        self._counted = view.scan_bulk(keys.blob(0, 0), keys.request_bucket(0))
        self._dead = view.scan_bulk(*keys.DEAD_BODIES)
        self._cold = view.scan_bulk(*keys.COLD_BODIES)
        self._free = view.scan_bulk(keys.free_body(0), keys.DEAD_BODIES[0])
        self._stored = store.bodies(group)
        self._read_body = store.body_reader(group)
        self._unreferenced = 0  # The number of stored bodies that are cold or have no references.
        self._suspects: dict[_BodyPosition, None] = {}

    def steps(self) -> Iterator[tuple[int, int]]:
        """Run the audit in steps, and yield the rows and bytes read in each step.

        Raises EngineError if the state cannot be read, or TooManySuspectsError.
        """
        rows = size_bytes = 0
        for position, rows_at_position in groupby(self._merge_scans(), key=itemgetter(0)):
            for _, kind, value in rows_at_position:
                rows += 1
                size_bytes += len(value)
                self._add_row(kind, value)
            if self.report.scan_error and self._needs_copy and not self._is_stored:
                size_bytes += self._read_singly(position)
            self._finish_body(position)
            if rows >= STEP_ROWS or size_bytes >= STEP_BYTES:
                yield rows, size_bytes
                rows = size_bytes = 0
        for key, _ in self._free:
            rows += 1
            self._suspects.pop(keys.parse_free_body(key)[1:], None)
            if rows >= STEP_ROWS:
                yield rows, size_bytes
                rows = size_bytes = 0
        report = self.report
        report.orphan_count = len(self._suspects)
        report.waiting = self._unreferenced - report.orphan_count
        for position in list(self._suspects)[:LISTED_MAX]:
            report.orphans.append(_to_proto(position))
        report.complete = True

    def _merge_scans(self) -> Iterator[tuple[_BodyPosition, int, bytes]]:
        counted = ((keys.parse_blob(key), _COUNTED, value) for key, value in self._counted)
        dead = ((keys.parse_dead_body(key), _DEAD, b"") for key, _ in self._dead)
        cold = ((keys.parse_cold_position(key), _COLD, b"") for key, _ in self._cold)
        self._reset_body()
        return heapq.merge(counted, dead, cold, self._scan_stored(), key=itemgetter(0, 1))

    def _scan_stored(self) -> Iterator[tuple[_BodyPosition, int, bytes]]:
        try:
            for key, value in self._stored:
                yield keys.body_position(key), _STORED, value
        except StoreClosedError:
            raise
        except EngineError as error:
            self.report.scan_error = str(error) or type(error).__name__

    def _read_singly(self, position: _BodyPosition) -> int:
        """Read a body that the scan has not reached, and return its size."""
        try:
            value = self._read_body(*position)
        except StoreClosedError:
            raise
        except EngineError:
            value = b""  # This counts as stored and unreadable.
        if value is not None:
            self._add_row(_STORED, value)
            return len(value)
        # Unlike the scans, this read sees the purges and moves since the start of the audit.
        blob, cold = self._view.get_many([keys.blob(*position), keys.cold_body(*position)])
        self._is_cold = cold is not None
        if blob is None:
            self._references = -1
        return 0

    @property
    def _needs_copy(self) -> bool:
        return self._references >= 0 and not self._is_cold

    def _reset_body(self) -> None:
        self._references = -1  # -1 means that the body has no reference count.
        self._is_dead = self._is_cold = self._is_stored = False
        self._is_unreadable = False

    def _add_row(self, kind: int, value: bytes) -> None:
        if kind == _COUNTED:
            self._references = record_pb2.BlobRecord.FromString(value).references
        elif kind == _DEAD:
            self._is_dead = True
        elif kind == _COLD:
            self._is_cold = True
        else:
            self._is_stored = True
            self._is_unreadable = not bodies.is_intact(value)
            self.report.stored_bytes += len(value)

    def _finish_body(self, position: _BodyPosition) -> None:
        report = self.report
        report.stored += self._is_stored
        report.cold += self._is_cold
        report.referenced += self._references > 0
        report.references += max(0, self._references)
        self._unreferenced += self._is_stored and (self._references <= 0 or self._is_cold)
        needs_copy = self._needs_copy
        if needs_copy and self._is_unreadable:
            report.unreadable_count += 1
            if len(report.unreadable) < LISTED_MAX:
                report.unreadable.append(_to_proto(position))
        if needs_copy and not self._is_stored:
            report.missing_count += 1
            if len(report.missing) < LISTED_MAX:
                report.missing.append(_to_proto(position))
        if self._is_stored and not needs_copy and not self._is_dead:
            if len(self._suspects) == SUSPECTS_MAX:
                raise TooManySuspectsError(
                    f"more than {SUSPECTS_MAX} bodies have no reference count"
                )
            self._suspects[position] = None
        self._reset_body()


class AuditService(audit_service_pb2_grpc.AuditServiceServicer):
    """Implements the AuditService RPCs, which run throttled body audits and control the scrub."""

    def __init__(
        self,
        store: NodeStore,
        scrub: Scrub,
        repairs: RepairManager,
        budget: BackgroundBudget,
        packs: PackScrub,
    ) -> None:
        self._store, self._scrub, self._repairs, self._budget = store, scrub, repairs, budget
        self._packs, self._busy = packs, False

    async def AuditBodies(  # noqa: N802  # the name of the RPC
        self,
        request: audit_service_pb2.AuditBodiesRequest,
        context: grpc.aio.ServicerContext,  # type: ignore[type-arg]
    ) -> AsyncIterator[audit_service_pb2.AuditBodiesResponse]:
        if self._busy:
            await context.abort(
                grpc.StatusCode.RESOURCE_EXHAUSTED, "another audit is running on this node"
            )
        self._busy = True
        try:
            async for response in self._audit(request.group):
                yield response
        except UnknownGroupError as error:
            await context.abort(grpc.StatusCode.NOT_FOUND, str(error))
        except StoreClosedError as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))
        except EngineError as error:
            log.error("the audit of shard %d failed: %s", request.group, error)  # noqa: TRY400
            await context.abort(grpc.StatusCode.DATA_LOSS, str(error))
        except TooManySuspectsError as error:
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, str(error))
        finally:
            self._busy = False

    async def Scrub(  # noqa: N802  # the name of the RPC
        self,
        request: audit_service_pb2.ScrubRequest,
        context: grpc.aio.ServicerContext,  # type: ignore[type-arg]
    ) -> audit_service_pb2.ScrubResponse:
        state, repairs = self._scrub.state, self._repairs
        response = audit_service_pb2.ScrubResponse(
            passes=state.passes,
            running=self._scrub.running,
            begun_ms=state.begun_ms,
            completed_ms=state.completed_ms,
            completed_bytes=state.completed_bytes,
            read_bytes=state.read_bytes,
            errors=state.errors,
            waiting=repairs.list_waiting_groups(),
            fetching=repairs.list_rebuilding_groups(),
            repairing=repairs.quarantine_reason,
            damage=repairs.damage,
            repairs_completed=repairs.counters.completed,
            kept_copies=repairs.copies.kept_names,
            damaged_replicas=repairs.list_damage(),
            lost_packs=self._packs.list_problems(),
            unchecked_packs=self._packs.list_unchecked(),
            disk_repairs=sum(repairs.files.counts.read().values()),
        )
        if request.begin:
            self._scrub.begin()
        return response

    async def ListDamage(  # noqa: N802  # the name of the RPC
        self,
        request: audit_service_pb2.ListDamageRequest,
        context: grpc.aio.ServicerContext,  # type: ignore[type-arg]
    ) -> audit_service_pb2.ListDamageResponse:
        response = audit_service_pb2.ListDamageResponse(
            damaged_replicas=self._repairs.list_damage(),
            repairing=self._repairs.quarantine_reason,
            damage=self._repairs.damage,
        )
        remaining = LOST_LISTED_MAX if request.list_bodies else 0
        for each in response.damaged_replicas:
            if each.lost_bodies and remaining:
                positions = self._repairs.bodies.list_lost(each.group)[:remaining]
                response.lost.add(group=each.group, positions=map(_to_proto, positions))
                remaining -= len(positions)
        return response

    async def ListLostMessages(  # noqa: N802  # the name of the RPC
        self,
        request: audit_service_pb2.ListLostMessagesRequest,
        context: grpc.aio.ServicerContext,  # type: ignore[type-arg]
    ) -> AsyncIterator[audit_service_pb2.ListLostMessagesResponse]:
        throttle = Throttle(self._budget)
        try:
            view = self._store.view(request.group)  # Holding it keeps its generation on disk.
            lost = self._repairs.bodies.list_lost(request.group)
            search = LostMessageSearch(view.pin(bulk=True), lost)
            async for step in disk_reads.iterate(self._store.readers, search.steps()):
                if step.references:
                    yield audit_service_pb2.ListLostMessagesResponse(references=step.references)
                await throttle.pace(step.size_bytes, step.rows, ROWS_PER_S)
        except UnknownGroupError as error:
            await context.abort(grpc.StatusCode.NOT_FOUND, str(error))
        except StoreClosedError as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))
        except EngineError as error:
            await context.abort(grpc.StatusCode.DATA_LOSS, str(error))
        yield audit_service_pb2.ListLostMessagesResponse(complete=True)

    async def _audit(self, group: GroupId) -> AsyncIterator[audit_service_pb2.AuditBodiesResponse]:
        audit = BodyAudit(self._store, group)
        sent_s, throttle = time.monotonic(), Throttle(self._budget)
        async for rows, size_bytes in disk_reads.iterate(self._store.readers, audit.steps()):
            await throttle.pace(size_bytes, rows, ROWS_PER_S)
            if time.monotonic() - sent_s >= SEND_S:
                sent_s = time.monotonic()
                yield audit.report
        yield audit.report


def _to_proto(position: _BodyPosition) -> record_pb2.BodyPosition:
    return record_pb2.BodyPosition(index=position[0], ordinal=position[1])
