"""Keeps a snapshot, which omits the bodies that its sender lacks, from replacing their last copy.

The sender first searches the receiver for those bodies. The receiver may fetch one of them later,
so the snapshot ends with their positions, and the receiver refuses it if it then has a copy.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial

from mailraft.node.common.interfaces import GroupId
from mailraft.node.engine.store import NodeStore
from mailraft.node.mailstore.cold.rows import Position
from mailraft.node.repair.bodies import BodyRepairer
from mailraft.node.repair.body_finder import read_now
from mailraft.node.replica import disk_reads

POSITIONS_PER_READ = 512


class SnapshotGuard:
    """Checks the snapshots that one node sends and receives."""

    def __init__(self, store: NodeStore, bodies: BodyRepairer) -> None:
        self._store = store
        self._bodies = bodies
        # The earlier searches of these nodes have been expired, which must happen only once.
        self._receivers: set[tuple[GroupId, int]] = set()

    def approve(self, group: GroupId, node: int) -> list[Position] | None:
        """Return the omitted bodies that a receiver must check, or None until it was searched."""
        if (group, node) not in self._receivers:
            self._receivers.add((group, node))
            self._bodies.expire_searches(group, node)
        if not self._bodies.has_searched(group, node):
            return None
        self._receivers.remove((group, node))
        # A receiver with a different body at a position would otherwise refuse every snapshot.
        entries = self._bodies.missing.get(group).items()
        return [position for position, entry in entries if node not in entry.mismatched_nodes]

    @asynccontextmanager
    async def check_omitted(
        self, group: GroupId, omitted: Sequence[Position]
    ) -> AsyncIterator[bool]:
        """Yield whether the local replica has one of the bodies that a received snapshot omits.

        No body is repaired within the block, so the result holds until the snapshot is installed.
        """
        if not omitted:
            yield False
            return
        async with self._bodies.storing:
            try:
                yield await self._has_any(group, omitted)
            finally:
                # The search includes this node's quarantine, which must not be released before.
                for position in omitted:
                    self._bodies.report(group, position)

    async def _has_any(self, group: GroupId, positions: Sequence[Position]) -> bool:
        read = self._store.body_reader(group)
        for start in range(0, len(positions), POSITIONS_PER_READ):
            batch = positions[start : start + POSITIONS_PER_READ]
            if await disk_reads.read(self._store.readers, partial(_is_any_intact, read, batch)):
                return True
        return False


def _is_any_intact(read: Callable[[int, int], bytes | None], positions: Sequence[Position]) -> bool:
    return any(isinstance(read_now(read, position), bytes) for position in positions)
