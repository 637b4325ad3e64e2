"""Brings cold bodies back to every replica, through the Raft log.

A recall has no progress of its own to lose: whatever is still located in a pack remains to be done.
A pack dies with its last body, and the collector then deletes its object.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

from mailraft.internal.v1 import cold_pb2
from mailraft.node.cold.batches import split_batches
from mailraft.node.cold.pack import PackBody
from mailraft.node.cold.pack_reader import PackReader
from mailraft.node.cold.session import ColdStepError, LeaderSession
from mailraft.node.mailstore.cold import rows

COMMAND_BODIES_MAX, COMMAND_BYTES_MAX = 128, 1024 * 1024
SCAN_PACKS_MAX = 500  # One step examines at most this many packs.


class Recall:
    """Recalls the bodies of one shard while this node leads it."""

    def __init__(self, reader: PackReader) -> None:
        self._reader = reader
        self._after = b""  # The packs up to this ID were examined in the current pass.

    async def step(self, session: LeaderSession) -> bool:
        """Recall at most one pack, and return whether another step has work to do at once."""
        shard, now_ms = rows.read_shard(session.view), session.context.stamp_ms()
        if shard is None or not shard.bodies:
            self._after = b""
            return False
        packs = list(islice(rows.scan_packs(session.view, self._after), SCAN_PACKS_MAX))
        due = [
            (pack_id, record)
            for pack_id, record in packs
            if record.live_bodies and not self._reader.is_postponed(pack_id, now_ms)
        ]
        next_page = packs[-1][0] if len(packs) == SCAN_PACKS_MAX else b""
        if not due:
            self._after = next_page
            return bool(next_page)
        pack_id, record = due[0]
        await _check_space(session, record.live_bytes)
        # The cursor advances first, so that an object that the bucket refuses blocks no other.
        self._after = pack_id if len(due) > 1 else next_page
        await recall_bodies(session, await self._reader.read(session, pack_id))
        return True


async def recall_bodies(session: LeaderSession, bodies: Sequence[PackBody]) -> int:
    """Store verified bodies on all replicas again, and return how many of them were cold."""
    count = 0
    for batch in split_batches(
        bodies, lambda each: len(each.stored), COMMAND_BODIES_MAX, COMMAND_BYTES_MAX
    ):
        recall = cold_pb2.RecallBodies()
        for body in batch:
            length_bytes = len(body.stored)
            recall.bodies.add(index=body.log_index, ordinal=body.ordinal, length_bytes=length_bytes)
        carried = [body.stored for body in batch]
        outcome = await session.propose(cold_pb2.ColdCommand(recall_bodies=recall), carried)
        size_bytes = sum(map(len, carried))
        session.count_transfer("recall", outcome.count, size_bytes)
        count += outcome.count
        await session.context.pace(size_bytes, 0)
    return count


async def _check_space(session: LeaderSession, size_bytes: int) -> None:
    # Until the log is compacted, a replica stores each recalled body twice.
    problem = await session.context.find_space_problem(session.group, 2 * size_bytes)
    if problem:
        raise ColdStepError(f"the recall is paused, because {problem}")
