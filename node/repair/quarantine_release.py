"""Decides when the data in quarantine is no longer needed, and then deletes it.

That is normally when all replicas have been rebuilt. A disk that cannot hold the old and the new
data releases the old data earlier, once other replicas are known to have all of it.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path

from mailraft.common.background import run_in_thread
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.node.common.interfaces import ClusterView, GroupId
from mailraft.node.consensus.forcing import count_forced_recoveries
from mailraft.node.engine.errors import NoSpaceError
from mailraft.node.engine.files import quarantine
from mailraft.node.peers.digests import DigestExchange
from mailraft.node.repair.bodies import BodyRepairer
from mailraft.node.repair.copies import KeptCopies
from mailraft.node.runtime.loop import Runtime

log = logging.getLogger(__name__)

# This many consecutive checks must find all replicas complete, because one that is still catching
# up can briefly appear so.
COMPLETE_CHECKS = 3


class QuarantineRelease:
    """Follows the quarantine of one node. `reason` is empty while there is none."""

    def __init__(
        self,
        directory: Path,
        view: ClusterView,
        runtime: Runtime,
        digests: DigestExchange,
        copies: KeptCopies,
        bodies: BodyRepairer,
        have_peers_verified: Callable[[Sequence[GroupId]], Awaitable[bool]],
    ) -> None:
        self._directory = directory
        self._view = view
        self._runtime = runtime
        self._store = runtime.store
        self._host = runtime.host
        self._digests = digests
        self._copies = copies
        self._bodies = bodies
        self._have_peers_verified = have_peers_verified
        self._complete_checks = 0
        self._size_bytes: int | None = None
        self.reason = quarantine.read_reason(directory) or ""

    async def begin(self, reason: str) -> None:
        """Copy the store into quarantine, unless a copy is there. Raises DiskError or OSError."""
        if self.reason:
            return
        # A checkpoint holds the GIL while it flushes the memtables, so little should be left.
        with suppress(NoSpaceError):
            await run_in_thread(self._store.flush_memtables)
        copy = self._store.copy_to
        await run_in_thread(quarantine.copy_to_quarantine, self._directory, reason, copy)
        self.reason = reason

    async def run_round(self, waiting: Collection[GroupId], *, is_in_the_way: bool) -> bool:
        """Release the quarantine if that is safe, and return whether it was released.

        The `waiting` groups are rebuilt later. With `is_in_the_way`, that cannot wait any longer.
        """
        is_complete = not self._is_missing_any(waiting)
        self._complete_checks = self._complete_checks + 1 if is_complete else 0
        if self._complete_checks < COMPLETE_CHECKS:
            rebuilding = [group for group, _ in self._store.groups() if self._store.is_lost(group)]
            is_urgent = is_in_the_way or await self._lacks_space()
            if not (rebuilding and is_urgent and await self._have_peers_verified(rebuilding)):
                return False
        return await self._release()

    def _is_missing_any(self, waiting: Collection[GroupId]) -> bool:
        """Return whether a replica is rejoining, has no leader, lags or is looking for a body."""
        for group, _ in self._store.groups():
            if group in waiting and not self._store.is_lost(group):
                continue  # This replica is rebuilt later, with a quarantine of its own.
            replica = self._runtime.replicas.get(group)
            status = self._host.status(group)
            if replica is None or status is None or self._store.is_lost(group):
                return True
            due_index = 0 if replica.is_witness else status.commit_index - status.deferred_entries
            if not status.leader or replica.applied_index < due_index:
                return True
            if not self._bodies.has_searched(group, self._view.node):
                return True
        return False

    async def _lacks_space(self) -> bool:
        if self._size_bytes is None:
            self._size_bytes = await run_in_thread(quarantine.measure_bytes, self._directory)
        return self._size_bytes > self._runtime.copy_space.measure_available_bytes()

    async def _release(self) -> bool:
        """Delete the quarantined store, or keep it if it may be the only copy of some data.

        That is the case for a shard that was forced since, that lacks a body, or that has moved to
        other nodes which do not serve it.
        """
        name = quarantine.QUARANTINE_DIRECTORY
        survey = await self._copies.survey()
        unread = [each for each in survey.unread if each.copy == name]
        if any(each.pending for each in unread):
            return False  # The next round checks again.
        copies = [each for each in survey.copies if each.copy == name]
        if unread:  # An unreadable store may have contained any group.
            copies = [pb.SurveyedReplica(group=group) for group, _ in self._store.groups()]
        # The search of a large store that is damaged may not have reached these groups' bodies.
        lacking = [each.group for each in copies if self._lacks_bodies(each.group)]
        if lacking and self._complete_checks < COMPLETE_CHECKS:
            return False
        stored = {group for group, _ in self._store.groups()}
        served = [self._is_served_elsewhere(e.group) for e in copies if e.group not in stored]
        if not all(served):
            return False
        forced = [each.group for each in copies if self._was_forced(each)]
        if forced:
            named = " ".join(map(str, forced))
            await self._copies.keep_quarantine(f"shards {named} were forced after the damage")
        elif lacking:
            named = " ".join(map(str, lacking))
            await self._copies.keep_quarantine(f"shards {named} lack bodies that it may have")
        else:
            # A power loss must not take the rebuilt data together with the old.
            await self._runtime.wait_durable()
            await run_in_thread(quarantine.drop, self._directory)
            if self._complete_checks >= COMPLETE_CHECKS:
                outcome = "all damaged data on this node has been restored from its peers"
            else:
                outcome = "the quarantined data has been deleted early, because its peers have it"
            log.warning("%s (%s)", outcome, self.reason)
        self.reason = ""
        self._complete_checks = 0
        self._size_bytes = None
        return True

    def _is_served_elsewhere(self, group: GroupId) -> bool:
        return self._digests.is_served(group) and not self._digests.are_bodies_missing(group)

    def _lacks_bodies(self, group: GroupId) -> bool:
        return bool(self._bodies.missing.get(group)) or self._digests.are_bodies_missing(group)

    def _was_forced(self, copy: pb.SurveyedReplica) -> bool:
        """Return whether a copy's group was forced after the copy was quarantined.

        If it was, the copy may contain data that exists nowhere else.
        """
        configuration = self._host.configuration(copy.group)
        version = configuration.version if configuration is not None else 0
        version = max(version, self._view.configuration_version(copy.group))
        return count_forced_recoveries(version) > count_forced_recoveries(
            copy.configuration.version
        )
