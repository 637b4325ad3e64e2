"""Repairs damaged replicas: each begins again empty and is filled by its peers, one at a time.

It begins as one that may have forgotten what it promised: it neither votes nor counts until it
holds what its leader held when asked (consensus/amnesia.py, proven for lost disks), and gets there
by log or snapshot as any follower. What it had is kept until then.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass
from pathlib import Path

from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.node.common.interfaces import ClusterView, Configuration, GroupId
from mailraft.node.consensus.forcing import times_forced
from mailraft.node.engine.errors import UnknownGroupError
from mailraft.node.engine.files import quarantine
from mailraft.node.peers.digests import DigestExchange
from mailraft.node.repair.copies import Copies
from mailraft.node.repair.rebuild import FileDamage, has_others
from mailraft.node.runtime.hosting import Hosting
from mailraft.node.runtime.loop import Runtime

log = logging.getLogger(__name__)

LOOK_S = 1.0
# Looks in a row that find all replicas whole: one that catches up may seem so for a moment.
WHOLE_LOOKS = 3


@dataclass(slots=True)
class RepairFigures:
    """Of this process."""

    damaged: int = 0  # replicas that were set aside
    begun: int = 0
    completed: int = 0  # what was kept aside is whole again


class Repairs:
    """One a node. `run` until cancelled."""

    def __init__(
        self,
        folder: Path,
        view: ClusterView,
        runtime: Runtime,
        hosting: Hosting,
        digests: DigestExchange,
        copies: Copies,
        files: FileDamage,
    ) -> None:
        self._folder, self._view, self._runtime, self._hosting = folder, view, runtime, hosting
        self._store, self._host, self._replicas = runtime.store, runtime.host, runtime.replicas
        self._digests, self._files, self.copies = digests, files, copies
        self._whole = 0
        self._soon: dict[GroupId, str] = {}
        self.figures = RepairFigures()
        self._alone = ""  # the shard that was found damaged last and that nobody else has
        # Why something is kept aside; empty: nothing is.
        self.kept = quarantine.kept(folder) or ""

    async def run(self) -> None:
        while True:
            await asyncio.sleep(LOOK_S)
            await self.turn()

    async def damaged(self, group: GroupId, why: str) -> None:
        """A replica here is damaged: it serves nothing any more, and is fetched again."""
        own, configuration = self._replicas.get(group), dict(self._view.groups()).get(group)
        if own is None or configuration is None or self._store.is_set_aside(group):
            return
        if not has_others(configuration):
            self._alone = f"shard {group}: {why}"
            log.critical("shard %d is damaged, and nobody else has what is in it: %s", group, why)
            return
        self.figures.damaged += 1
        await self._hosting.set_aside(own, why)

    def soon(self, group: GroupId, why: str) -> None:
        """As `damaged`, for callers that cannot wait: it is done in the next turn."""
        self._soon.setdefault(group, why)

    @property
    def damage(self) -> str:
        """What is damaged here and nobody else has; empty: none was found."""
        return self._files.reason or self._alone

    def waiting(self) -> list[GroupId]:
        """Groups whose replica here is set aside."""
        held = {group for group, _ in self._store.groups()}
        return [each for each in self._replicas if each in held and self._store.is_set_aside(each)]

    def fetching(self) -> list[GroupId]:
        """Groups whose replica here is fetched again, and does not vote yet."""
        return [group for group, _ in self._store.groups() if self._store.is_lost(group)]

    def is_fetching(self, group: GroupId) -> bool:
        """Whether the replica of this group is one of them."""
        try:
            return self._store.is_lost(group)
        except UnknownGroupError:
            return False

    async def turn(self) -> None:
        """Begin the next repair, or end the one that is under way."""
        while self._soon:
            await self.damaged(*self._soon.popitem())
        waiting = self.waiting()
        if self.kept:
            self._whole = 0 if self._is_missing_any() else self._whole + 1
            if self._whole >= WHOLE_LOOKS:
                await self._end()
            # One that was damaged while it was filled again: what it had before is aside already.
            waiting = [each for each in waiting if self._store.is_lost(each)]
        if waiting:
            await self._begin(waiting[0])

    # ---- inside ----------------------------------------------------------------------------------

    def _is_missing_any(self) -> bool:
        """Whether a replica here does not know, or has not applied, what its leader had."""
        for group, _ in self._store.groups():
            replica, status = self._replicas.get(group), self._host.status(group)
            if self._store.is_set_aside(group) and not self._store.is_lost(group):
                continue  # the next to be fetched, with a copy of its own
            if replica is None or status is None or self._store.is_lost(group):
                return True
            if not status.leader or replica.applied_index < status.commit_index:
                return True
        return False

    async def _end(self) -> None:
        """All replicas here are whole. What was set aside goes, unless it may be the only copy of
        something: of a shard that was forced, or that others have and do not serve.
        """
        found = await self._copies_aside()
        if found is None:
            return  # look again
        held = {group for group, _ in self._store.groups()}
        served = [self._digests.is_served(e.group) for e in found if e.group not in held]
        if not all(served):
            return
        forced = [each.group for each in found if self._was_forced(each)]
        if forced:
            named = " ".join(map(str, forced))
            self.copies.keep_quarantine(f"shards {named} were forced since")
        else:
            await asyncio.to_thread(quarantine.drop, self._folder)
            log.warning("all is fetched again that was damaged here (%s)", self.kept)
        self.kept, self._whole = "", 0
        self.figures.completed += 1

    async def _copies_aside(self) -> list[pb.SurveyedReplica] | None:
        """What is in the quarantine; None: it is not known yet."""
        name, found = quarantine.QUARANTINE_FOLDER, await self.copies.look()
        unread = [each for each in found.unread if each.copy == name]
        if any(each.pending for each in unread):
            return None
        if unread:  # it may have been of any
            return [pb.SurveyedReplica(group=group) for group, _ in self._store.groups()]
        return [each for each in found.copies if each.copy == name]

    def _was_forced(self, copy: pb.SurveyedReplica) -> bool:
        """Since the copy was set aside: then more may be in it than anywhere else."""
        known = self._host.configuration(copy.group)
        version = known.version if known is not None else 0
        version = max(version, self._view.configuration_version(copy.group))
        return times_forced(version) > times_forced(copy.configuration.version)

    def _others_serve(self, group: GroupId, configuration: Configuration) -> bool:
        """Whether they said so, when they were asked last: a majority of the voters."""
        serving = self._digests.others_serving(group) & set(configuration.voters)
        return len(serving) > len(configuration.voters) // 2

    async def _begin(self, group: GroupId) -> None:
        configuration = dict(self._view.groups()).get(group)
        if configuration is None:
            return  # moved away: the map will have it removed
        if self._others_serve(group, configuration):
            await self._digests.turn()  # what they said last may be true no more
        if not self._others_serve(group, configuration):
            log.info("the replica of shard %d waits until a majority of the others is well", group)
            return
        if not self.kept:
            why = f"shard {group}: its replica here was damaged"
            quarantine.keep_copy(self._folder, why, self._store.copy_to)
            self.kept = why
        self.figures.begun += 1
        await self._runtime.between_turns(lambda: self._hosting.begin_again(group))
        await self._runtime.flushed()
