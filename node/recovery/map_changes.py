"""Updates the replicas and the peer streams of a node whenever the cluster map changes."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.node.common.interfaces import ClusterView
from mailraft.node.peers.streams import PeerStreams
from mailraft.node.recovery.removal import RemovalPolicy
from mailraft.node.runtime.hosting import ReplicaManager
from mailraft.node.runtime.loop import Runtime

MAP_WAIT_S = 15.0
# The interval between checks of whether a replica that was moved elsewhere can be removed.
REMOVAL_POLL_S = 1.0


class MapAdopter:
    """Applies each new cluster map to a node, and then calls the `listeners`."""

    def __init__(
        self,
        view: ClusterView,
        runtime: Runtime,
        hosting: ReplicaManager,
        removal: RemovalPolicy,
        streams: PeerStreams,
        *,
        listeners: Sequence[Callable[[], None]],
    ) -> None:
        self._view = view
        self._runtime = runtime
        self._hosting = hosting
        self._removal = removal
        self._streams = streams
        self._listeners = listeners
        # Starting at 0 forces one pass, because the map may have changed since startup.
        self._adopted_epoch = 0
        self._adopted_level = 0

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask("map", self._adopt_next, interval_s=0, on_failure=OnFailure.STOP)

    async def _adopt_next(self) -> None:
        hosting = self._hosting
        is_pending = hosting.pending_removal or hosting.awaited_forks
        timeout_s = REMOVAL_POLL_S if is_pending else MAP_WAIT_S
        await self._view.wait_newer(self._adopted_epoch, timeout_s)
        # A node that has lost its store can learn the feature level without a new epoch.
        has_new_level = self._view.feature_level != self._adopted_level
        if self._view.epoch > self._adopted_epoch or has_new_level or is_pending:
            self._adopted_epoch = self._view.epoch
            self._adopted_level = self._view.feature_level
            self._streams.refresh()
            await self._runtime.run_between_steps(
                lambda: hosting.apply_map(self._removal.may_remove)
            )
            self._notify_listeners()  # New settings need not wait for the disk.
            await hosting.finish_adoption()
            self._notify_listeners()

    def _notify_listeners(self) -> None:
        for listener in self._listeners:
            listener()
