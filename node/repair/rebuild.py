"""Quarantines a whole store that has a damaged file, so that it is rebuilt from the peers.

RocksDB mixes the rows of all groups in one file, and rejects all writes once a compaction has read
a damaged file. The whole store is therefore abandoned by exiting the process. The next start
creates an empty store whose replicas are marked as having lost their data (see
consensus/rejoin.py).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from pathlib import Path

from mailraft.node.common.interfaces import ClusterView, Configuration
from mailraft.node.engine.errors import CorruptionError, FileDamagedError, LostWritesError
from mailraft.node.engine.files import quarantine
from mailraft.node.engine.options import StoreOptions
from mailraft.node.engine.store import DATABASE_DIRECTORY, WATERMARK_FILE, NodeStore

log = logging.getLogger(__name__)

SCRUB_FILE = "scrub.json"
_STORE_ENTRIES = (WATERMARK_FILE, SCRUB_FILE, DATABASE_DIRECTORY)


def open_store(directory: Path, view: ClusterView, options: StoreOptions) -> NodeStore:
    """Open a node's store.

    If it is damaged and peers have its data, quarantine it first.

    Raises the same errors as `NodeStore.open`. The error of a damaged store is raised if no peers
    have its data, or if another store is already in quarantine.
    """
    quarantine.clean_up(directory)
    reason, damage = quarantine.read_damage_marker(directory), None
    if reason is None:
        try:
            return NodeStore.open(
                directory, cluster_id=view.cluster_id, node=view.node, options=options
            )
        except (CorruptionError, LostWritesError) as error:
            reason, damage = str(error), error
    if not has_peers(view):
        raise damage or CorruptionError(
            f"{directory} is damaged, and no other node has its data: {reason}"
        )
    quarantine.mark_damaged(directory, reason)
    quarantine.move_to_quarantine(directory, _STORE_ENTRIES)
    log.critical(
        "the store of this node is damaged (%s): it is quarantined in %s, and all replicas "
        "will be rebuilt from their peers",
        reason,
        directory / quarantine.QUARANTINE_DIRECTORY,
    )
    return NodeStore.open(directory, cluster_id=view.cluster_id, node=view.node, options=options)


def has_peers(view: ClusterView) -> bool:
    """Return whether every local group has a majority of its voters on other nodes.

    If so, the other nodes have every committed entry.
    """
    return all(has_majority_without_one(configuration) for _, configuration in view.groups())


def has_majority_without_one(configuration: Configuration) -> bool:
    """Return whether a group's voters still form a majority when one of them is missing."""
    voters = len(configuration.voters)
    return voters - 1 > voters // 2


class FileDamageHandler:
    """Handles the discovery of a damaged store file while the node is running."""

    def __init__(
        self, directory: Path, view: ClusterView, abort: Callable[[FileDamagedError], None]
    ) -> None:
        """Create the handler.

        `abort` ends this process, whose next start finds the damage marker.
        """
        self._directory, self._view, self._abort = directory, view, abort
        self.reason = ""
        self._reported_s = 0.0

    def clear_before(self, time_s: float) -> None:
        """Forget the damage unless it was reported again since a monotonic time."""
        if self._reported_s < time_s:
            self.reason = ""

    def on_damage(self, error: FileDamagedError) -> None:
        """Record file damage, and abort the node if its peers can rebuild it.

        This method never raises, because the operation that found the damage raises its own error.
        """
        self._reported_s = time.monotonic()
        if self.reason:
            return
        self.reason = str(error)
        if not has_peers(self._view):
            log.critical(
                "a file of this node's store is damaged, and no other node has its data: "
                "%s. The node continues to serve the data that is readable",
                error,
            )
            return
        log.critical("a file of this node's store is damaged: %s. The process will exit", error)
        try:
            quarantine.mark_damaged(self._directory, str(error))
        except OSError:
            log.exception(
                "cannot mark the store as damaged; the next start must detect the damage itself"
            )
        self._abort(error)
