"""Makes a detaching shard forget its packs, whose objects remain for the cluster that owns them."""

from __future__ import annotations

from itertools import islice

from mailraft.internal.v1 import cold_pb2
from mailraft.node.cold.collector import PACKS_PER_STEP
from mailraft.node.cold.session import LeaderSession
from mailraft.node.mailstore.cold import rows


async def forget_packs(session: LeaderSession) -> bool:
    """Forget some packs if all bodies have been recalled, and return whether more may remain."""
    shard = rows.read_shard(session.view)
    if shard is None or shard.bodies or not shard.packs:
        return False
    packs = [pack_id for pack_id, _ in islice(rows.scan_packs(session.view), PACKS_PER_STEP)]
    await session.propose(cold_pb2.ColdCommand(seal_packs=cold_pb2.SealPacks(packs=packs)))
    await session.propose(cold_pb2.ColdCommand(forget_packs=cold_pb2.ForgetPacks(packs=packs)))
    return True
