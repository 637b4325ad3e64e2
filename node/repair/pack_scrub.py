"""The part of the scrub that checks the packs of the shards that a node leads."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Mapping

from mailraft.node.cold.session import ColdContext, LeaderSession
from mailraft.node.common.interfaces import META_GROUP, GroupId
from mailraft.node.mailstore.cold import rows
from mailraft.node.repair import pack_repair
from mailraft.node.repair.pack_check import LostPack, PackCheck
from mailraft.node.replica.shard import Replica
from mailraft.objects.s3 import BucketError
from mailraft.wire import errors

log = logging.getLogger(__name__)

# Downloads cost money, so a daily pass reads only the share of the packs that is due on that day.
READ_EVERY_DAYS = 30
_DAY_MS = 24 * 3600 * 1000


class PackScrub:
    """Checks and salvages packs, and remembers those that remain lost."""

    def __init__(self, context: ColdContext, replicas: Mapping[GroupId, Replica]) -> None:
        self._context, self._replicas = context, replicas
        self._lost: dict[GroupId, dict[bytes, str]] = {}  # The problem of each pack, by its ID.
        self._failures: dict[GroupId, str] = {}

    async def scrub(self, group: GroupId) -> int:
        """Check a shard if this node leads it, and return the number of newly lost packs.

        Failures are only recorded, because they must not stop the scrub of the local data.
        """
        self._failures.pop(group, None)
        replica = self._replicas.get(group)
        if replica is None or group == META_GROUP or not replica.leadership.leading:
            self._lost.pop(group, None)
            return 0
        if replica.is_witness or rows.read_shard(replica.view) is None:
            return 0
        known, session = set(self._lost.get(group, ())), LeaderSession(self._context, replica)
        try:
            due = self._context.stamp_ms() // _DAY_MS % READ_EVERY_DAYS
            async for _ in self.iter_lost(self.create_check(session, {due}), group):
                pass
            await self.salvage(session)
        except (BucketError, errors.MailraftError) as error:
            self._failures[group] = str(error)
            self._context.metrics.errors.labels("scrub").inc()
            log.warning("shard %d: the scrub of its packs is incomplete: %s", group, error)
        except Exception as error:  # New mail does not depend on packs, so the node keeps running.
            self._failures[group] = repr(error)
            self._context.metrics.errors.labels("scrub").inc()
            log.exception("shard %d: the scrub of its packs failed", group)
        return len(self._lost.get(group, {}).keys() - known)

    def create_check(self, session: LeaderSession, days: set[int]) -> PackCheck:
        """Return a check that reads the lost packs and those that are due on the given days."""
        lost = set(self._lost.get(session.group, ()))
        return PackCheck(
            session,
            lambda pack_id: pack_id in lost or int.from_bytes(pack_id) % READ_EVERY_DAYS in days,
        )

    async def iter_lost(self, check: PackCheck, group: GroupId) -> AsyncIterator[LostPack]:
        """Run a check from `create_check`, and record its result."""
        found: dict[bytes, str] = {}
        async for lost in check.iter_lost():
            log.error(
                "shard %d: %s, which affects %d bodies", group, lost.problem, len(lost.bodies)
            )
            found[lost.pack_id] = self._lost.setdefault(group, {})[lost.pack_id] = lost.problem
            yield lost
        self._lost[group] = found

    async def salvage(self, session: LeaderSession) -> int:
        """Salvage the packs that the last check has found to be lost; see pack_repair.salvage."""
        return await pack_repair.salvage(session, list(self._lost.get(session.group, ())))

    def find_problem(self, group: GroupId) -> str:
        """Describe a lost pack of a shard that still holds bodies, or return ""."""
        replica = self._replicas.get(group)
        if replica is None or replica.stopped:
            return ""
        for pack_id, problem in self._lost.get(group, {}).items():
            if pack_repair.holds_bodies(replica.view, pack_id):
                return f"{problem}; run `mailraft restore packs`"
        return ""

    def list_problems(self) -> list[str]:
        """Describe one lost pack of each shard that has any."""
        return list(filter(None, map(self.find_problem, self._lost)))

    def list_unchecked(self) -> list[str]:
        """Describe each shard whose packs the last pass could not check."""
        groups = sorted(self._failures.keys() & self._replicas.keys())
        return [f"the packs of s{each} were not checked: {self._failures[each]}" for each in groups]
