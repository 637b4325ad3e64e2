"""Decides whether a replica that the cluster map places elsewhere can be removed from this node.

A replica is kept as long as it may be the best remaining copy of its shard.
"""

from __future__ import annotations

import logging
from itertools import chain

from mailraft.node.common.interfaces import ClusterView, GroupId, LogCorruptError
from mailraft.node.consensus.forcing import count_forced_recoveries
from mailraft.node.engine import keys
from mailraft.node.engine.errors import EngineError
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.peers.digests import DigestExchange
from mailraft.node.repair.copies import KeptCopies
from mailraft.node.replica.shard import Leadership
from mailraft.node.runtime.loop import Runtime
from mailraft.wire.name_search import WEB_ACCOUNT

log = logging.getLogger(__name__)


class RemovalPolicy:
    """Decides when this node can safely delete a replica that is no longer a member."""

    def __init__(
        self,
        view: ClusterView,
        runtime: Runtime,
        digests: DigestExchange,
        copies: KeptCopies,
    ) -> None:
        self._view, self._digests, self._copies = view, digests, copies
        self._store, self._host = runtime.store, runtime.host
        self._replicas = runtime.replicas

    def may_remove(self, group: GroupId) -> bool:
        """Return whether the local replica of a group can be deleted.

        If an operator forced the shard to continue from another copy, the local data is first saved
        as a kept copy. Otherwise a majority of the members must be serving, which shows that they
        have every acknowledged write, and none may lack a body that it has not looked for here.
        """
        if self._view.get_pending_attempt(group) and self._is_unused(group):
            return True
        forced = count_forced_recoveries(self._view.configuration_version(group))
        if not forced or forced <= self._count_forced_recoveries(group):
            return self._digests.is_served(group) and not self._digests.are_bodies_missing(group)
        try:
            self._copies.keep(self._store, group, f"shard {group} was forced elsewhere")
        except (EngineError, OSError) as error:
            log.error(  # noqa: TRY400  # This is not a bug, so a traceback would not help.
                "the replica of shard %d is not removed, because it cannot be copied first: %s",
                group,
                error,
            )
            self._stop_replica(group)
            return False
        return True

    def _is_unused(self, group: GroupId) -> bool:
        """Return whether a replica has no name besides the account of the web process.

        A restore has checked that before it replaced the shard, but a caller may have been faster.
        A write is acknowledged only after its leader has applied it.
        """
        view = self._store.view(group)
        web_prefix = account_key_prefix(WEB_ACCOUNT)
        ranges = ((b"", web_prefix), (keys.prefix_end(web_prefix), keys.SHARD_ROWS))
        try:
            rows = chain.from_iterable(view.scan(*each) for each in ranges)
            has_account = any(keys.is_account_record(key) for key, _ in rows)
            return not has_account and next(view.scan(*keys.ALIASES), None) is None
        except EngineError:
            return False

    def _stop_replica(self, group: GroupId) -> None:
        """Stop an abandoned replica, which could otherwise continue with its former majority."""
        self._host.remove_group(group)
        replica = self._replicas.get(group)
        if replica is not None and not replica.stopped:
            replica.set_leadership(Leadership())
            replica.stop("this replica was abandoned in a forced recovery")

    def _count_forced_recoveries(self, group: GroupId) -> int:
        """Return how often a group had been forced when its local replica was last written."""
        configuration = self._host.configuration(group)
        if configuration is not None:
            return count_forced_recoveries(configuration.version)
        try:
            return count_forced_recoveries(self._store.measure_extent(group).configuration.version)
        except EngineError, LogCorruptError:
            return 0
