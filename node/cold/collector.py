"""Deletes the packs of a shard that are no longer needed, and selects packs for repacking.

An object is deleted only if the applied state records the death of its pack. Death is committed and
final, so the deletion is safe however stale the state is, even on a deposed leader. An object that
the state does not know is never deleted here (docs/design/buckets.md).

A pack is registered before it is uploaded. If its leader disappears, the next one seals it, and it
dies. The upload may still complete after the deletion, so such a pack leaves a permanent row of 20
bytes, and a daily sweep deletes the objects that have one. A pack that was read back leaves no row.
If a duplicate of its upload were delayed beyond the grace period, it would remain as an unknown
pack.

A sealed pack records since when it contains a body that is not located in it. A skipped or repacked
body counts as such garbage too, because nothing would point to that copy when its mail is deleted.
A leader that knows its clock to be skewed deletes nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

from mailraft.internal.v1 import cold_pb2, split_pb2
from mailraft.node.cold import fence, inherited, objects
from mailraft.node.cold.session import LeaderSession
from mailraft.node.cold.settings import ColdSettings
from mailraft.node.mailstore.clock.jumps import ClockJumps
from mailraft.node.mailstore.cold import names, rows
from mailraft.node.mailstore.splits import ownership
from mailraft.objects.encryption import DecryptionError, NewerEncryptionError, read_key_id
from mailraft.objects.s3 import BucketError

PACKS_PER_STEP = 256
CANDIDATES_MAX = 1_024
# These three periods are shortened if the periods in the cluster's settings are shorter.
PASS_INTERVAL_MS = 10 * 60 * 1000
SWEEP_INTERVAL_MS = 24 * 3600 * 1000
OPEN_MS_MAX = 3600 * 1000  # A pack that stays open for this long has lost its leader.
# A pack that is at least half garbage is repacked this many times sooner. Some delay remains,
# because the rest of a large deletion often follows.
MOSTLY_DEAD_SPEEDUP = 30

_Page = Sequence[tuple[bytes, cold_pb2.PackRecord]]


class PackCollector:
    """Examines the packs of one shard in periodic passes, while this node leads the shard."""

    def __init__(self) -> None:
        self._cursor = b""  # The last pack that the current pass examined. Empty between passes.
        self._pass_ms: int | None = None
        self._sweep_ms: int | None = None
        self._candidates: dict[bytes, None] = {}
        self._marked_history = b""
        # Why dead packs could not be deleted. It outlasts the step, because passes are infrequent.
        self.problem = ""
        self._has_pass_failed = False

    def take_repack_candidates(self) -> list[bytes]:
        """Return and forget the packs that were found to need repacking.

        A pack may have died since. The next pass finds a pack again if it was not repacked.
        """
        candidates, self._candidates = list(self._candidates), {}
        return candidates

    async def step(self, session: LeaderSession) -> bool:
        """Examine a bounded number of packs, and return whether the pass is incomplete.

        Raises BucketError or MailraftError. The next pass then repeats what has failed.
        """
        shard = rows.read_shard(session.view)
        if shard is None or not shard.directory:
            return False
        if shard.earlier_histories and not (
            shard.history and shard.history == self._marked_history
        ):
            await self._fence_other_histories(session, shard)
        if inherited.retains_child(session):
            return False
        if not shard.dead_packs:
            self.problem = ""
        elif not await session.context.guard.expects_exclusive_use(session):
            return False  # The pass begins as soon as it can delete the dead packs.
        settings, now_ms = session.settings, session.context.stamp_ms()
        interval_ms = min(PASS_INTERVAL_MS, settings.grace_ms // 4, settings.repack_after_ms // 4)
        if self._cursor or (shard.packs and _is_due(self._pass_ms, interval_ms, now_ms)):
            await self._examine_page(session, now_ms)
        interval_ms = min(SWEEP_INTERVAL_MS, settings.grace_ms)
        if shard.abandoned_packs and _is_due(self._sweep_ms, interval_ms, now_ms):
            self._sweep_ms = now_ms
            late = await objects.find_abandoned_packs(session)
            await objects.delete(session, late, "swept")
        return bool(self._cursor)

    async def _fence_other_histories(
        self, session: LeaderSession, shard: cold_pb2.ColdShardRecord
    ) -> None:
        """Begin a history after a forced recovery, and write its marker."""
        if not shard.history:
            begin = cold_pb2.BeginHistory(history=session.context.random_bytes(names.ID_BYTES))
            await session.propose(cold_pb2.ColdCommand(begin_history=begin))
            shard = rows.read_shard(session.view) or shard
        if shard.history:
            slots = ownership.read_slots(session.view)
            bucket = (await session.open_bucket()).bucket
            await session.context.run_in_thread(fence.write_marker, bucket, shard, slots)
            self._marked_history = shard.history

    async def _examine_page(self, session: LeaderSession, now_ms: int) -> None:
        key_id = (await session.open_bucket()).keys.current.id
        if not self._cursor:
            self._pass_ms, self._has_pass_failed = now_ms, False
        page = list(islice(rows.scan_packs(session.view, self._cursor), PACKS_PER_STEP))
        # The cursor advances first, so that a pack whose deletion fails does not block the others.
        self._cursor = page[-1][0] if len(page) == PACKS_PER_STEP else b""
        split = ownership.read_split(session.view)
        for pack_id, pack in page:
            is_full = len(self._candidates) >= CANDIDATES_MAX
            if not is_full and needs_repack(pack, session.settings, key_id, now_ms, split):
                self._candidates[pack_id] = None
        await _seal_interrupted(session, page, now_ms)
        await self._delete_dead(session, page, now_ms)
        if not self._cursor and not self._has_pass_failed:
            self.problem = ""

    async def _delete_dead(self, session: LeaderSession, page: _Page, now_ms: int) -> None:
        """Delete the dead packs whose grace period has ended, and then remove their records."""
        jumps = ClockJumps.read(session.view, now_ms)
        cutoff_ms = jumps.compute_cutoff_ms(session.settings.grace_ms)
        dead = [(pack_id, pack) for pack_id, pack in page if pack.state == cold_pb2.PACK_STATE_DEAD]
        expired = [(pack_id, pack) for pack_id, pack in dead if pack.dead_ms <= cutoff_ms]
        if not expired:
            return
        object_names = [pack.name for _, pack in expired if not pack.keep_object]
        try:
            waiting = await objects.delete(session, object_names, "deleted")
        except BucketError as error:
            self.problem, self._has_pass_failed = str(error), True
            raise
        forget = cold_pb2.ForgetPacks(
            packs=[key for key, pack in expired if pack.name not in waiting]
        )
        if forget.packs:
            await session.propose(cold_pb2.ColdCommand(forget_packs=forget))
            await session.context.guard.withdraw(session)


async def _seal_interrupted(session: LeaderSession, page: _Page, now_ms: int) -> None:
    """Seal the packs of interrupted moves. If such a move does continue, it is rejected."""
    before_ms = now_ms - min(OPEN_MS_MAX, session.settings.grace_ms)
    interrupted = [
        pack_id
        for pack_id, pack in page
        if pack.state == cold_pb2.PACK_STATE_OPEN and pack.registered_ms <= before_ms
    ]
    if interrupted:
        seal = cold_pb2.SealPacks(packs=interrupted)
        await session.propose(cold_pb2.ColdCommand(seal_packs=seal))


def needs_repack(
    pack: cold_pb2.PackRecord,
    settings: ColdSettings,
    key_id: str,
    now_ms: int,
    split: split_pb2.SplitRecord | None = None,
) -> bool:
    """Return whether a pack has an old key, or has long enough been inherited or held garbage."""
    if pack.state != cold_pb2.PACK_STATE_SEALED:
        return False
    delay_ms = settings.repack_after_ms
    # Even a pack without garbage is repacked, because the other side waits for its release.
    if (
        split is not None
        and names.is_inherited(pack.name, range(split.first_slot, split.last_slot + 1))
        and split.split_time_ms + delay_ms // MOSTLY_DEAD_SPEEDUP <= now_ms
    ):
        return True
    if 2 * pack.live_bytes <= pack.content_bytes:
        delay_ms //= MOSTLY_DEAD_SPEEDUP
    if pack.garbage_ms and pack.garbage_ms + delay_ms <= now_ms:
        return True
    try:
        return read_key_id(pack.encryption_header) != key_id
    except DecryptionError, NewerEncryptionError:
        return False  # This node cannot read the pack, so it cannot repack it either.


def _is_due(last_ms: int | None, interval_ms: int, now_ms: int) -> bool:
    # A clock that was set back must not postpone the work.
    return last_ms is None or not last_ms <= now_ms < last_ms + interval_ms
