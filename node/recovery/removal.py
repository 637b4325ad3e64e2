"""Decides whether a replica that the map places elsewhere may be removed from this node.

It stays while it may be the best copy that is left of its shard.
"""

from __future__ import annotations

import logging

from mailraft.node.common.interfaces import ClusterView, GroupId, LogCorruptError
from mailraft.node.consensus.forcing import times_forced
from mailraft.node.engine.errors import EngineError
from mailraft.node.peers.digests import DigestExchange
from mailraft.node.repair.copies import Copies
from mailraft.node.runtime.loop import Runtime

log = logging.getLogger(__name__)


class Removal:
    """One a node."""

    def __init__(
        self,
        view: ClusterView,
        runtime: Runtime,
        digests: DigestExchange,
        copies: Copies,
    ) -> None:
        self._view, self._digests, self._copies = view, digests, copies
        self._store, self._host = runtime.store, runtime.host

    def may_remove(self, group: GroupId) -> bool:
        """Of a shard that an operator let go on with another copy, what is here stays aside. Else
        a majority of its members has to serve: then they have all that was acknowledged.
        """
        forced = times_forced(self._view.configuration_version(group))
        if not forced or forced <= self._times_forced(group):
            return self._digests.is_served(group)
        try:
            self._copies.keep(self._store, group, f"shard {group} was forced elsewhere")
        except (EngineError, OSError) as error:
            log.error("the replica of shard %d stays, no copy can be made: %s", group, error)  # noqa: TRY400  # no bug
            return False
        return True

    def _times_forced(self, group: GroupId) -> int:
        """When what is here was written."""
        known = self._host.configuration(group)
        if known is not None:
            return times_forced(known.version)
        try:
            return times_forced(self._store.reach(group).configuration.version)
        except (EngineError, LogCorruptError):
            return 0
