"""Copies the remaining bodies of packs into a new pack, so that the old ones can be deleted."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable

from mailraft.node.cold import pack_writer
from mailraft.node.cold.collector import needs_repack
from mailraft.node.cold.pack_reader import SCAN_ROWS, PackReader
from mailraft.node.cold.session import LeaderSession
from mailraft.node.mailstore.cold import rows
from mailraft.node.mailstore.splits import ownership
from mailraft.objects.s3 import BucketError

SOURCE_PACKS_MAX = 16  # One step reads at most this many packs.


class Repacker:
    """Repacks the packs of one shard that `take_candidates` returns.

    A pack that is not repacked because of a failure becomes a candidate again later.
    """

    def __init__(self, reader: PackReader, take_candidates: Callable[[], Iterable[bytes]]) -> None:
        self._reader, self._take_candidates = reader, take_candidates
        self._queue: deque[bytes] = deque()

    async def step(self, session: LeaderSession) -> bool:
        """Write at most one pack, and return whether another step has work to do at once."""
        await self._forget_obsolete_failures(session)
        if not self._queue:
            self._queue.extend(self._take_candidates())
        sources = self._select_sources(session)
        if not sources:
            return False
        await pack_writer.check_access(session)
        outgoing: list[pack_writer.OutgoingBody] = []
        for pack_id in sources:
            try:
                found = await self._reader.read(session, pack_id)
            except BucketError:
                # Each pass selects the same packs together, so this one would block the others.
                self._queue.extendleft(each for each in sources[::-1] if each != pack_id)
                raise
            outgoing += [pack_writer.OutgoingBody(body, source_pack=pack_id) for body in found]
        if outgoing:
            # Neighbours in the log tend to be read together.
            outgoing.sort(key=lambda each: (each.body.log_index, each.body.ordinal))
            await pack_writer.write_pack(session, outgoing, "repack")
        return True

    async def _forget_obsolete_failures(self, session: LeaderSession) -> None:
        """Stop reporting the failed reads of packs that need no repacking.

        Such a failure remains after a recall was stopped or a missing key was installed. No later
        read would clear it, and it delays no work. The scrub reports lasting damage.
        """
        failed = self._reader.list_failed_packs()
        if not failed:
            return
        key_id = (await session.open_bucket()).keys.current.id
        now_ms, split = session.context.stamp_ms(), ownership.read_split(session.view)
        for number, pack_id in enumerate(failed, 1):
            record = rows.read_pack(session.view, pack_id)
            if record is None or not needs_repack(record, session.settings, key_id, now_ms, split):
                self._reader.forget_failure(pack_id)
            if not number % SCAN_ROWS:
                await asyncio.sleep(0)

    def _select_sources(self, session: LeaderSession) -> list[bytes]:
        """Remove packs from the queue for as long as their live bodies fit into one pack."""
        sources: list[bytes] = []
        size_bytes = count = 0
        now_ms = session.context.stamp_ms()
        while self._queue and len(sources) < SOURCE_PACKS_MAX:
            pack_id = self._queue[0]
            record = rows.read_pack(session.view, pack_id)
            if record and record.live_bodies and not self._reader.is_postponed(pack_id, now_ms):
                size_bytes, count = size_bytes + record.live_bytes, count + record.live_bodies
                if sources and (
                    size_bytes > session.settings.pack_bytes or count > pack_writer.PACK_BODIES_MAX
                ):
                    break
                sources.append(pack_id)
            self._queue.popleft()
        return sources
