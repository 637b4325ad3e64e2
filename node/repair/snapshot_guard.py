"""Keeps a snapshot, which omits the bodies that its sender lacks, from replacing their last copy.

The sender first searches the receiver for those bodies. The receiver may fetch one of them later,
so the snapshot ends with their positions, and the receiver refuses it if it then has a copy.
The exception is a copy that the sender has seen and rejected, such as the body of an entry that was
never committed, because that copy would block every snapshot.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial

from mailraft.node.common.interfaces import GroupId
from mailraft.node.engine.store import NodeStore
from mailraft.node.mailstore.cold.rows import Position
from mailraft.node.repair.bodies import BodyRepairer
from mailraft.node.repair.body_finder import read_now
from mailraft.node.replica import disk_reads
from mailraft.node.runtime.snapshot_frames import OmittedBodies

POSITIONS_PER_READ = 512


class SnapshotGuard:
    """Checks the snapshots that one node sends and receives."""

    def __init__(self, store: NodeStore, bodies: BodyRepairer) -> None:
        self._store = store
        self._bodies = bodies
        # The earlier searches of these nodes have been expired, which must happen only once.
        self._receivers: set[tuple[GroupId, int]] = set()

    def approve(self, group: GroupId, node: int) -> OmittedBodies | None:
        """Return the omitted bodies that a receiver must check, or None until it was searched."""
        if (group, node) not in self._receivers:
            self._receivers.add((group, node))
            self._bodies.expire_searches(group, node)
        if not self._bodies.has_searched(group, node):
            return None
        self._receivers.remove((group, node))
        entries = self._bodies.missing.get(group).items()
        return {position: entry.rejected_sha256.get(node, b"") for position, entry in entries}

    @asynccontextmanager
    async def check_omitted(self, group: GroupId, omitted: OmittedBodies) -> AsyncIterator[bool]:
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

    async def _has_any(self, group: GroupId, omitted: OmittedBodies) -> bool:
        read = self._store.body_reader(group)
        entries = list(omitted.items())
        for start in range(0, len(entries), POSITIONS_PER_READ):
            batch = entries[start : start + POSITIONS_PER_READ]
            if await disk_reads.read(self._store.readers, partial(_has_unseen_copy, read, batch)):
                return True
        return False


def _has_unseen_copy(
    read: Callable[[int, int], bytes | None], entries: Sequence[tuple[Position, bytes]]
) -> bool:
    """Return whether a replica has an intact copy that the sender has not rejected."""
    for position, rejected_sha256 in entries:
        found = read_now(read, position)
        if isinstance(found, bytes) and hashlib.sha256(found).digest() != rejected_sha256:
            return True
    return False
