"""All calls from the simulation into the recovery, backup and restore code.

They are kept together so that a signature change affects only this file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest import mock

from tests.sim.disasters.calls import BackupNodes, Before, Client, context
from tests.sim.disasters.cluster import Cluster
from tests.sim.disasters.nodes import GROUP, Node

from mailraft.cluster.backup import create, nodes
from mailraft.cluster.backup.format.manifest import Manifest, backups
from mailraft.cluster.backup.format.store import Folder
from mailraft.cluster.backup.restoring.bases import NotArchivedError
from mailraft.cluster.backup.restoring.replay import ShardAt, shard_at
from mailraft.cluster.backup.restoring.restore import (
    ClusterRestored,
    NoAccountThenError,
    Target,
    restore_account,
    restore_cluster,
)
from mailraft.cluster.backup.stream import Put, Stream
from mailraft.cluster.backup.verify import verify
from mailraft.cluster.ops import recovery
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.node.consensus.forcing import times_forced
from mailraft.node.engine.files import quarantine

__all__ = ["GROUP", "Manifest", "NoAccountThenError", "NotArchivedError"]


@contextmanager
def without_pauses() -> Iterator[None]:
    """Remove the pauses between retries while the block runs."""
    with ExitStack() as patches:
        for module in (create, nodes):
            patches.enter_context(mock.patch.object(module, "PAUSE_S", 0.0))
        yield


# ---- a lost majority


async def plan(cluster: Cluster) -> recovery.Lost | None:
    """Return the plan of `mailraft unsafe recover --dry-run` for the shard.

    Return None if the shard can still elect a leader.
    """
    told = {}
    for number, node in cluster.nodes.items():
        if node.up:
            request = pb.SurveyRequest(cluster_id=cluster.id)
            told[number] = await node.recovery.Survey(request, context())
    found = recovery.plan(cluster.map(), told)
    return next((each for each in found.lost if each.group == GROUP), None)


async def force(cluster: Cluster, lost: recovery.Lost) -> Node:
    """Force the planned survivor as `mailraft unsafe recover` does, and return its node."""
    survivor = lost.survivor
    assert survivor is not None
    node = cluster.nodes[survivor.replica_id >> 32]
    request = pb.ForceRequest(
        cluster_id=cluster.id,
        group=GROUP,
        replica_id=survivor.replica_id,
        last_index=survivor.last_index,
        last_term=survivor.last_term,
        copy=survivor.copy,
    )
    await node.recovery.Force(request, context())
    return node


def damage_store(node: Node) -> None:
    """Mark a node's store as damaged, so that the next start quarantines it."""
    quarantine.mark(node.folder, "a file is damaged")


def keeps_aside(node: Node) -> bool:
    """Return whether a node's quarantine holds a copy of damaged data."""
    return quarantine.kept(node.folder) is not None


# ---- backups


class Backups:
    """A backup store with the operations of `mailraft backup` and `mailraft restore`."""

    def __init__(self, folder: Path, scratch: Path) -> None:
        self.store, self._scratch = Folder(folder, create=True), scratch
        scratch.mkdir()

    async def create(self, cluster: Cluster, *, full: bool = False) -> Manifest:
        return await create.create(BackupNodes(cluster), self.store, full=full)

    def stream(
        self,
        cluster: Cluster,
        told: Callable[[Put], None],
        took: Callable[[Manifest, str], None],
    ) -> Stream:
        """Create a `backup stream` that writes a segment after every poll."""
        return Stream(
            BackupNodes(cluster),
            self.store,
            lambda: self.create(cluster),
            told=told,
            took=took,
            segment_s=0.0,
        )

    def all(self, cluster: Cluster) -> list[Manifest]:
        return backups(self.store, cluster.id)

    def problems(self, cluster: Cluster) -> list[str]:
        """Return the problems that `backup verify` reports."""
        return verify(self.store, cluster.id, folder=self._scratch).problems

    @contextmanager
    def shard_at(
        self,
        cluster: Cluster,
        at_ms: int | None,
        backup: str = "",
        *,
        before_recovery: bool = False,
    ) -> Iterator[ShardAt]:
        """Yield the shard state that a restore would read, or raise NotArchivedError."""
        history = times_forced(cluster.configuration.version) if before_recovery else 0
        with shard_at(
            self.store,
            cluster.id,
            GROUP,
            at_ms,
            backup=backup,
            before_history=history,
            folder=self._scratch,
        ) as shard:
            yield shard

    async def restore_account(
        self,
        cluster: Cluster,
        account: str,
        before: Before,
        *,
        at_ms: int | None,
        into: str,
        keep_new: bool,
        before_recovery: bool = False,
    ) -> None:
        """Run `mailraft restore account`, propagating its exceptions."""
        await restore_account(
            self.store,
            cluster.id,
            _target(cluster, before),
            account,
            at_ms=at_ms,
            into=into,
            keep_new=keep_new,
            before_recovery=before_recovery,
            folder=self._scratch,
        )

    async def restore_cluster(
        self, cluster: Cluster, into: Cluster, before: Before
    ) -> ClusterRestored:
        """Run `mailraft restore cluster`."""
        return await restore_cluster(
            self.store, cluster.id, _target(into, before), folder=self._scratch
        )


def _target(cluster: Cluster, before: Before) -> Target:
    return Target(Client(cluster, before), BackupNodes(cluster))
