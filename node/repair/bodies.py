"""Replaces the damaged and missing bodies of this node's replicas with copies from other nodes.

Bodies are not part of the state digest and never change, so a repair needs no log entry, and the
replica keeps serving and voting. The members of the shard are asked first, then this node's own
quarantined and kept stores, and then all other nodes, which may hold a former replica.

A corrupt body without a copy is deleted, so that scans, snapshots and garbage collection can pass
it. It stays on the list of missing bodies until a copy appears or its message is purged. A body
that the disk fails to read is never deleted.

A node that had no copy can fetch one later, whose source may then be deleted. The node is therefore
asked again before a body counts as lost, and before its replica is replaced or deleted. For the
same reason, a body counts as present only when it is durable.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from itertools import islice

from mailraft.common.background import BackgroundTask, OnFailure, run_in_thread
from mailraft.internal.v1 import repair_pb2
from mailraft.node.common.interfaces import ClusterView, GroupId, LogCorruptError, get_node_number
from mailraft.node.common.throttle import Throttle
from mailraft.node.consensus.messages import ReleaseLog
from mailraft.node.engine import keys
from mailraft.node.engine.errors import CorruptionError, ReadFailedError, UnknownGroupError
from mailraft.node.mailstore.cold.rows import Position
from mailraft.node.repair import body_match
from mailraft.node.repair.body_finder import (
    POSITIONS_MAX,
    BodyFault,
    BodyFinder,
    read_local,
    read_now,
)
from mailraft.node.repair.missing_bodies import BODIES_MAX, MissingBodies, MissingBody
from mailraft.node.repair.peers import RepairPeers, decode_position
from mailraft.node.repair.replica_check import check_rows
from mailraft.node.repair.scrub_progress import ScrubPosition
from mailraft.node.runtime.loop import Runtime
from mailraft.wire import bodies

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.5
RETRY_S = 2.0  # A missing body is looked for locally, and on silent nodes, at this interval.
SEARCH_AGAIN_S = 60.0  # A node that had no copy is asked again after this time.
SEARCH_TIMEOUT_S = 20.0  # A node may have to open its kept stores.
READER_TIMEOUT_S = 2.0  # A reader waits this long for each node.
READERS_MAX = 16
RETRIES_PER_ROUND_MAX = 4 * POSITIONS_MAX
ANNOUNCED_MAX = 16

_Batch = dict[Position, MissingBody]


class BodyRepairer:
    """Repairs the bodies that reads, the scrub and other replicas have reported."""

    def __init__(
        self,
        view: ClusterView,
        runtime: Runtime,
        peers: RepairPeers,
        finder: BodyFinder,
        throttle: Throttle,
        restore_frames: Callable[[], Awaitable[bool]],
    ) -> None:
        """`restore_frames` makes the intact bodies of truncated blob files readable, if it can."""
        self._view = view
        self._runtime = runtime
        self._store = runtime.store
        self._replicas = runtime.replicas
        self._peers = peers
        self._finder = finder
        self._throttle = throttle
        self._restore_frames = restore_frames
        self._are_frames_valid: bool | None = None  # This is found out once in a round.
        self._reported: dict[tuple[GroupId, Position], None] = {}
        self._reported_keys: dict[bytes, None] = {}
        self._silent_nodes: set[int] = set()
        # The earlier searches of these nodes have been expired, which must happen only once.
        self._former_members: set[tuple[GroupId, int]] = set()
        self._round_finished = asyncio.Event()
        self._lock = asyncio.Lock()
        self._reader_slots = asyncio.Semaphore(READERS_MAX)
        self.storing = asyncio.Lock()  # No copy is stored while somebody else holds this lock.
        self.missing = MissingBodies(self._store)
        self.repaired = 0
        self.fetched_bytes = 0

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "body repair", self.run_round, interval_s=POLL_INTERVAL_S, on_failure=OnFailure.RETRY
        )

    # ---- reports and queries ---------------------------------------------------------------------

    def report(self, group: GroupId, position: Position) -> bool:
        """Schedule a body that may be damaged for a check, and return whether that is news."""
        is_new = position not in self.missing.get(group)
        if is_new and len(self._reported) < BODIES_MAX:
            self._reported[group, position] = None
        return is_new

    def report_key(self, key: bytes) -> None:
        """Schedule a body of any generation for a check. Any thread may call this."""
        if len(self._reported_keys) < BODIES_MAX:
            self._reported_keys[key] = None

    async def record_missing(self, group: GroupId) -> None:
        """Read a replica that was imported without some bodies, and add those to the list."""
        steps = check_rows(self._store, group, ScrubPosition(), self.missing.add)
        async with aclosing(steps):
            async for _ in steps:
                pass
        self.missing.save()

    def list_lost(self, group: GroupId) -> list[Position]:
        """Return the bodies of messages of which no member of the shard has a copy."""
        return sorted(each for each, entry in self.missing.get(group).items() if entry.is_lost)

    def is_unchecked(self, group: GroupId) -> bool:
        """Return whether a body of a group has been reported, and not been examined yet."""
        prefix = keys.U32.pack(group)
        has_key = any(each.startswith(prefix) for each in list(self._reported_keys))
        return has_key or any(each == group for each, _ in self._reported)

    def has_searched(self, group: GroupId, node: int) -> bool:
        """Return whether a node is known to have none of the bodies that a replica lacks."""
        entries = self.missing.get(group).values()
        return not self.is_unchecked(group) and all(each.is_absent_from(node) for each in entries)

    def expire_searches(self, group: GroupId, node: int) -> None:
        """Have a node asked again for all bodies that a replica lacks."""
        for entry in self.missing.get(group).values():
            entry.expire_search(node)

    def announce(self, group: GroupId, node: int) -> list[Position]:
        """Return some of the missing bodies for a node that has asked for this replica's digests.

        A member checks its own copies, because a snapshot omits a missing body. A former member
        keeps its replica for as long as it is told of any.
        """
        missing = self.missing.get(group)
        if not missing:
            return []
        if node not in self._list_members(group):
            if (group, node) not in self._former_members:
                self._former_members.add((group, node))
                self.expire_searches(group, node)
            unsearched = (each for each, entry in missing.items() if not entry.is_absent_from(node))
            return list(islice(unsearched, ANNOUNCED_MAX))
        self._former_members.discard((group, node))
        pages = max(1, -(-len(missing) // ANNOUNCED_MAX))
        start = int(time.monotonic() / RETRY_S) % pages * ANNOUNCED_MAX
        return list(islice(missing, start, start + ANNOUNCED_MAX))

    # ---- repairs ---------------------------------------------------------------------------------

    async def fetch(self, group: GroupId, position: Position) -> bytes | None:
        """Return another member's copy of a body for a reader, and store it in place.

        Raises ReadFailedError if there is none, but the local copy may be readable later.
        """
        is_new = self.report(group, position)
        async with self._reader_slots:
            with suppress(UnknownGroupError):
                for node in self._list_members(group):
                    response = await self._ask(node, group, [position], READER_TIMEOUT_S)
                    if stored := await self._accept(group, response.copies, {position}):
                        return stored[position]
                if is_new:
                    await self._wait_until_examined(group, position)
                found = await read_local(self._store, group, position)
                if found in (BodyFault.UNREADABLE, BodyFault.TABLE_DAMAGED):
                    raise ReadFailedError(f"shard {group}: body {position} cannot be read")
                return found if isinstance(found, bytes) else None
        return None

    async def _wait_until_examined(self, group: GroupId, position: Position) -> None:
        """Wait briefly for the next round, which may restore the file or find a kept copy."""
        with suppress(TimeoutError):
            async with asyncio.timeout(READER_TIMEOUT_S):
                while (group, position) in self._reported:
                    self._round_finished.clear()
                    await self._round_finished.wait()

    def make_all_due(self) -> None:
        """Let the next round examine the missing bodies, which a restore may have stored."""
        for entries in self.missing.by_group.values():
            for entry in entries.values():
                entry.due_s = 0.0

    async def run_round(self) -> None:
        """Examine the reported bodies, and search again for the missing ones that are due."""
        if not (self._reported or self._reported_keys or self.missing.by_group):
            return
        async with self._lock:
            self._are_frames_valid = None
            self._translate_keys()
            by_group: dict[GroupId, list[Position]] = {}
            for group, position in sorted({*self._reported, *self._list_due()}):
                by_group.setdefault(group, []).append(position)
            unreachable: set[int] = set()
            for group, positions in by_group.items():
                for start in range(0, len(positions), POSITIONS_MAX):
                    await self._repair(group, positions[start : start + POSITIONS_MAX], unreachable)
            self.missing.save()
            self._round_finished.set()

    def _list_due(self) -> list[tuple[GroupId, Position]]:
        """Return the bodies that have waited longest, so that all of a long list get their turn."""
        now_s = time.monotonic()
        due = (
            (entry.due_s, group, position)
            for group, entries in self.missing.by_group.items()
            for position, entry in entries.items()
            if entry.due_s <= now_s
        )
        oldest = heapq.nsmallest(RETRIES_PER_ROUND_MAX, due)
        return [(group, position) for _, group, position in oldest]

    def _translate_keys(self) -> None:
        """Report the bodies of live replicas, and drop those of forks and obsolete generations."""
        for key in list(self._reported_keys):
            group, generation = keys.parse_state_prefix(key)
            position = keys.body_position(key)
            if group in self._replicas and self._store.generation(group) == generation:
                self.report(group, position)
            else:
                with suppress(CorruptionError):
                    self._store.repair_copied_body(key)
            self._reported_keys.pop(key, None)

    async def _repair(
        self, group: GroupId, positions: Sequence[Position], unreachable: set[int]
    ) -> None:
        try:
            batch, corrupt = await self._examine(group, positions)
            await self._search(group, batch, unreachable)
            await self._confirm_losses(group, batch, unreachable)
            self._give_up(group, batch, corrupt)
        except UnknownGroupError:  # The replica was moved away.
            for position in positions:
                self.missing.remove(group, position)
        except CorruptionError, LogCorruptError:  # A table must be repaired first.
            for entry in filter(None, map(self.missing.get(group).get, positions)):
                entry.due_s = time.monotonic() + RETRY_S
            return  # The reports stay, because they were not examined.
        for position in positions:
            self._reported.pop((group, position), None)

    async def _examine(
        self, group: GroupId, positions: Sequence[Position]
    ) -> tuple[_Batch, set[Position]]:
        """Read bodies again, and return those that are still needed, and the corrupt ones."""
        batch: _Batch = {}
        corrupt: set[Position] = set()
        intact: list[Position] = []
        for position in positions:
            found = await read_local(self._store, group, position)
            if found is BodyFault.CORRUPT and self._are_frames_valid is None:
                self._are_frames_valid = await self._restore_frames()
                found = await read_local(self._store, group, position)
            if found is BodyFault.CORRUPT and not self._are_frames_valid:
                found = BodyFault.UNREADABLE
            if isinstance(found, bytes):
                intact.append(position)
            elif body_match.is_needed(self._store, group, position):
                if (entry := self.missing.add(group, position)) is not None:
                    entry.is_unreadable = found not in (BodyFault.ABSENT, BodyFault.CORRUPT)
                    entry.due_s = time.monotonic() + RETRY_S
                    batch[position] = entry
                    if found is BodyFault.CORRUPT:
                        corrupt.add(position)
            else:
                self._forget(group, position)
                if found is BodyFault.CORRUPT:
                    self._discard_if_corrupt(group, position)
        # A reader, a restore or a snapshot may have stored these bodies a moment ago.
        await self._confirm_present(group, intact)
        return batch, corrupt

    async def _confirm_present(self, group: GroupId, positions: Collection[Position]) -> None:
        """Flush stored bodies, and only then take them off the list of missing ones."""
        if positions:
            await self._runtime.wait_durable()
        for position in positions:
            self.missing.remove(group, position)

    def _forget(self, group: GroupId, position: Position) -> None:
        if position in self.missing.get(group):
            self.missing.remove(group, position)
            # A split may have moved the message to a child, which then lacks the body too.
            for child in self._view.list_children(group).keys() & self._replicas.keys():
                self.report(child, position)

    async def _search(self, group: GroupId, batch: _Batch, unreachable: set[int]) -> None:
        """Ask one node after the other, and remove the bodies that were replaced from `batch`."""
        members = self._list_members(group)
        others = [each for each in self._peers.list_nodes() if each not in members]
        for node in (*members, self._view.node, *others):
            since_s = time.monotonic() - SEARCH_AGAIN_S
            wanted = [p for p in batch if batch[p].searched_s.get(node, since_s) <= since_s]
            while wanted and node not in unreachable:
                response = await self._ask(node, group, wanted, SEARCH_TIMEOUT_S)
                if node in self._silent_nodes:
                    unreachable.add(node)
                replaced = await self._accept(group, response.copies, batch.keys())
                for position in replaced:
                    del batch[position]
                supplied = {decode_position(each.position): each.stored for each in response.copies}
                for position in batch.keys() & set(wanted[: response.searched]):
                    entry = batch[position]
                    entry.record_search(node, time.monotonic(), supplied.get(position))
                    if position in supplied:
                        view = self._store.view(group)
                        entry.later_parts = body_match.read_later_parts(view, position)
                await self._throttle.pace(response.ByteSize())
                if not (replaced or response.searched):
                    break
                wanted = [each for each in wanted[response.searched :] if each in batch]

    async def _confirm_losses(self, group: GroupId, batch: _Batch, unreachable: set[int]) -> None:
        """Ask the other members once more for the bodies that are about to be given up."""
        others = self._list_members(group)
        doubtful = {
            position: entry
            for position, entry in batch.items()
            if entry.is_search_exhausted({self._view.node, *others}) and not entry.is_hopeless
        }
        for entry in doubtful.values():
            for node in others:
                del entry.searched_s[node]
        await self._search(group, doubtful, unreachable)

    async def _ask(
        self, node: int, group: GroupId, positions: Sequence[Position], timeout_s: float
    ) -> repair_pb2.ReadBodiesResponse:
        if node == self._view.node:
            return await self._finder.find_kept(group, positions)
        response = await self._peers.read_bodies(node, group, positions, timeout_s)
        if response is None:
            self._silent_nodes.add(node)
            return repair_pb2.ReadBodiesResponse()
        self._silent_nodes.discard(node)
        self.fetched_bytes += response.ByteSize()
        return response

    async def _accept(
        self, group: GroupId, copies: Iterable[repair_pb2.FoundBody], wanted: Iterable[Position]
    ) -> dict[Position, bytes]:
        """Store the copies that are the wanted bodies, and return them."""
        wanted = set(wanted)
        valid = [each for each in copies if bodies.is_intact(each.stored)]
        candidates = [each for each in valid if decode_position(each.position) in wanted]
        accepted: dict[Position, bytes] = {}
        # The check of a blob's first part may need its later ones.
        for copy in reversed(candidates):
            position = decode_position(copy.position)
            if position in accepted:
                continue
            async with self.storing:
                is_stored = await self._store_if_matching(group, copy, candidates)
            if is_stored:
                accepted[position] = copy.stored
        await self._confirm_present(group, accepted)
        if accepted:
            self.repaired += len(accepted)
            self.missing.expire_rejections(group, accepted.keys())
            log.error(
                "shard %d: %d damaged or missing bodies have been replaced, such as body %d-%d",
                group,
                len(accepted),
                *min(accepted),
            )
        return accepted

    async def _store_if_matching(
        self, group: GroupId, copy: repair_pb2.FoundBody, others: Sequence[repair_pb2.FoundBody]
    ) -> bool:
        position = decode_position(copy.position)
        generation = self._store.generation(group)
        replica = self._replicas.get(group)
        is_match = False
        if replica is not None and not replica.is_witness and position[0] <= replica.applied_index:
            record = body_match.read_record(self._store.view(group), position)
            version = self._finder.get_configuration_version(group)
            read = self._store.body_reader(group)
            is_match = await run_in_thread(body_match.matches_applied, copy, record, version, read)
            is_match &= self._store.generation(group) == generation
        if not is_match:
            entry_bodies = {decode_position(each.position): each.stored for each in (*others, copy)}
            is_match = body_match.matches_entry(self._store, group, position[0], entry_bodies)
        # The body may have been purged or moved to cold storage while its copy was checked.
        if is_match and body_match.is_needed(self._store, group, position):
            self._store.replace_body(group, *position, copy.stored)
        return is_match

    def _give_up(self, group: GroupId, batch: _Batch, corrupt: set[Position]) -> None:
        """Record the result for the bodies that no node has supplied."""
        members = {self._view.node, *self._list_members(group)}
        remaining = {p: entry for p, entry in batch.items() if p in self.missing.get(group)}
        if remaining.keys() & corrupt:
            self.missing.save()
        for position, entry in remaining.items():
            if position in corrupt:
                self._discard_if_corrupt(group, position)
            is_hopeless = entry.is_search_exhausted(members)
            is_mail = body_match.read_record(self._store.view(group), position) is not None
            if is_hopeless and is_mail and not entry.is_lost:
                log.critical("shard %d: no node has an intact copy of body %d-%d", group, *position)
            entry.is_lost = is_hopeless and is_mail
            entry.is_hopeless = is_hopeless
            is_applied = position[0] <= self._store.applied(group)[0]
            if is_hopeless and is_applied and body_match.is_in_log(self._store, group, position):
                # The entry can be neither replicated nor archived any more.
                self._runtime.submit(ReleaseLog(group, position[0]))

    def _discard_if_corrupt(self, group: GroupId, position: Position) -> None:
        """Read a body once more, because it may have been stored again since it was examined."""
        if read_now(partial(self._store.body, group), position) is BodyFault.CORRUPT:
            self._store.discard_body(keys.body(group, self._store.generation(group), *position))

    def _list_members(self, group: GroupId) -> list[int]:
        """Return the other nodes with a replica of a group, those that were silent last."""
        configurations = (self._runtime.host.configuration(group), self._view.members(group))
        members = {m for each in configurations if each for m in (*each.voters, *each.learners)}
        nodes = set(map(get_node_number, members)) - {self._view.node}
        return sorted(nodes, key=lambda node: (node in self._silent_nodes, node))
