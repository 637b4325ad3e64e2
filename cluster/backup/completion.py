"""Decides when the backup service takes a backup to complete one that omits bodies.

Each backup pushes an older one out of the store. The service therefore does not simply try again,
but asks the nodes for a sample of the omitted bodies, and waits until one of them is readable.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence

from mailraft.cluster.backup.body_probe import BodyProbeResult, probe_bodies
from mailraft.cluster.backup.format.manifest import BackupManifest
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.node.mailstore.cold.rows import Position

PROBE_S = 60.0
# The delay doubles up to this limit while the backups that the probes cause stay incomplete.
PROBE_S_MAX = 6 * 3600.0
SAMPLE_BODIES = 32


class BackupCompletion:
    """Tracks the newest backup of a store, and probes the bodies that it omits."""

    def __init__(self, nodes: BackupNodeClient) -> None:
        self._nodes = nodes
        self.newest: BackupManifest | None = None
        self._delay_s = PROBE_S
        self._due_s = -math.inf
        self._probes = 0

    def record(self, manifest: BackupManifest) -> None:
        """Take note of a backup, unless a newer one is known."""
        if self.newest is not None and manifest.sort_key() <= self.newest.sort_key():
            return
        self.newest = manifest
        if not manifest.omitted_bodies:
            self._delay_s = PROBE_S
        self._due_s = time.monotonic() + self._delay_s

    def count_omitted(self) -> dict[int, int]:
        """Return how many bodies the newest backup omits, for each shard that is incomplete."""
        shards = self.newest.shards if self.newest is not None else ()
        return {each.group: len(each.omitted) for each in shards if each.omitted}

    async def is_due(self) -> bool:
        """Return whether a new backup would have a body that the newest one omits."""
        if self.newest is None or time.monotonic() < self._due_s:
            return False
        self._probes += 1
        is_readable = await self._can_read_any(self.newest)
        if is_readable:
            self._delay_s = min(2 * self._delay_s, PROBE_S_MAX)
        self._due_s = time.monotonic() + self._delay_s
        return is_readable

    def _sample(self, omitted: Sequence[Position]) -> Sequence[Position]:
        """Return positions from all over the shard. Successive samples cover every position."""
        step = math.ceil(len(omitted) / SAMPLE_BODIES)
        return omitted[self._probes % step :: step]

    async def _can_read_any(self, manifest: BackupManifest) -> bool:
        for shard in manifest.shards:
            if not shard.omitted or shard.group not in self._nodes.groups:
                continue
            positions = self._sample(shard.omitted)
            for node in self._nodes.list_replica_nodes(shard.group, leader_first=False):
                result = await probe_bodies(self._nodes, node, shard.group, positions)
                if result is BodyProbeResult.SOME:
                    return True
        return False
