"""Finds intact copies of bodies in this node's replicas and in its quarantined and kept stores."""

from __future__ import annotations

import enum
import time
from collections.abc import Callable, Sequence
from functools import partial

from mailraft.internal.v1 import repair_pb2
from mailraft.node.common.interfaces import GroupId
from mailraft.node.engine.errors import DiskError, FileDamagedError, ReadFailedError
from mailraft.node.engine.store import NodeStore
from mailraft.node.mailstore.cold.rows import Position
from mailraft.node.repair.copies import KeptCopies, UnreadableCopyError
from mailraft.node.repair.files import UNREADABLE_S_MAX
from mailraft.node.repair.peers import encode_position
from mailraft.node.replica import disk_reads
from mailraft.node.runtime.loop import Runtime
from mailraft.wire import bodies

# A search ends at either limit, which keeps its response within the size of a message.
POSITIONS_MAX = 64
FOUND_BYTES_MAX = 2 * 1024 * 1024
FAILING_MAX = 100_000


class BodyFault(enum.Enum):
    """The reason why a replica cannot supply a body."""

    ABSENT = enum.auto()
    CORRUPT = enum.auto()
    TABLE_DAMAGED = enum.auto()  # The body may be intact, but the reference to it is not.
    UNREADABLE = enum.auto()  # A later read may succeed.


async def read_local(store: NodeStore, group: GroupId, position: Position) -> bytes | BodyFault:
    """Return a verified body of a local replica. Raises UnknownGroupError."""
    return await disk_reads.read(
        store.readers, partial(read_now, store.body_reader(group), position)
    )


def read_now(read: Callable[[int, int], bytes | None], position: Position) -> bytes | BodyFault:
    """Return a verified body that `read` supplies on the calling thread."""
    try:
        stored = read(*position)
        if stored is None:
            return BodyFault.ABSENT
        bodies.verify(stored)
    except ReadFailedError, DiskError:
        return BodyFault.UNREADABLE
    except FileDamagedError as error:
        return BodyFault.CORRUPT if error.body_key else BodyFault.TABLE_DAMAGED
    except bodies.BodyCorruptError:
        return BodyFault.CORRUPT
    return stored


class BodyFinder:
    """Searches the stores of one node."""

    def __init__(
        self, runtime: Runtime, copies: KeptCopies, is_being_repaired: Callable[[GroupId], bool]
    ) -> None:
        """`is_being_repaired` tells whether a file with rows of a group may still be restored."""
        self._store = runtime.store
        self._host = runtime.host
        self._replicas = runtime.replicas
        self._copies = copies
        self._is_being_repaired = is_being_repaired
        self._failing_since_s: dict[tuple[GroupId, Position], float] = {}

    def get_configuration_version(self, group: GroupId) -> int:
        """Return the version of a local replica's configuration, even if it has stopped."""
        configuration = self._host.configuration(group)
        return (configuration or self._store.get_base(group).configuration).version

    async def find(
        self, group: GroupId, positions: Sequence[Position]
    ) -> repair_pb2.ReadBodiesResponse:
        """Return the copies of the first positions that fit in one response."""
        response = repair_pb2.ReadBodiesResponse()
        absent = []
        found_bytes = 0
        is_complete = True
        for position in positions[:POSITIONS_MAX]:
            found = await self._find_hosted(group, position)
            if isinstance(found, BodyFault):
                absent.append(position)
                is_complete &= self._is_final(group, position, found)
            else:
                response.copies.append(found)
                self._failing_since_s.pop((group, position), None)
                found_bytes += len(found.stored)
            response.searched += is_complete
            if found_bytes >= FOUND_BYTES_MAX:
                break
        if absent and response.copies and self._copies.has_stores():
            # Reading those stores is slow, so the caller first receives what has been found.
            response.searched = min(response.searched, positions.index(absent[0]))
        elif absent:
            kept = await self.find_kept(group, absent)
            response.copies.extend(kept.copies)
            if kept.searched < len(absent):
                response.searched = min(response.searched, positions.index(absent[kept.searched]))
        return response

    async def find_kept(
        self, group: GroupId, positions: Sequence[Position]
    ) -> repair_pb2.ReadBodiesResponse:
        """Search only the quarantined and kept stores."""
        try:
            return await self._copies.find_bodies(group, positions)
        except UnreadableCopyError:
            return repair_pb2.ReadBodiesResponse()

    def _is_final(self, group: GroupId, position: Position, fault: BodyFault) -> bool:
        """Return whether a later search of the replica would not find the body either."""
        if fault is BodyFault.ABSENT:
            return True
        if fault is not BodyFault.UNREADABLE and not self._is_being_repaired(group):
            return True
        # The caller sends no snapshot to this node meanwhile, so the wait must end.
        if len(self._failing_since_s) >= FAILING_MAX:
            self._failing_since_s.clear()
        since_s = self._failing_since_s.setdefault((group, position), time.monotonic())
        return time.monotonic() - since_s > UNREADABLE_S_MAX

    async def _find_hosted(
        self, group: GroupId, position: Position
    ) -> repair_pb2.FoundBody | BodyFault:
        replica = self._replicas.get(group)
        if replica is None:
            return BodyFault.ABSENT
        # An entry that is not applied yet can be replaced while its body is being read.
        is_applied = not replica.is_witness and position[0] <= self._store.applied(group)[0]
        version = self.get_configuration_version(group)
        stored = await read_local(self._store, group, position)
        if isinstance(stored, BodyFault):
            return stored
        return repair_pb2.FoundBody(
            position=encode_position(position),
            stored=stored,
            applied=is_applied,
            configuration_version=version,
        )
