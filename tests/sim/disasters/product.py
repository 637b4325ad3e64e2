"""All calls from the simulation into the recovery, backup and restore code.

They are kept together so that a signature change affects only this file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest import mock

from tests.sim.disasters.calls import BackupNodes, BeforeCallHook, SimulatedClient, make_context
from tests.sim.disasters.cluster import SimulatedCluster
from tests.sim.disasters.nodes import GROUP, SimulatedNode

from mailraft.cluster.backup import create, node_client
from mailraft.cluster.backup.format.manifest import BackupManifest, list_backups
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.pack_client import PackClient
from mailraft.cluster.backup.restoring.base_backups import NotArchivedError
from mailraft.cluster.backup.restoring.packs import PackRepairResult, repair_packs
from mailraft.cluster.backup.restoring.replay import RestoredShard, reconstruct_shard
from mailraft.cluster.backup.restoring.restore import (
    AccountAbsentAtTimeError,
    ClusterRestoreResult,
    RestoreTarget,
    restore_account,
    restore_cluster,
)
from mailraft.cluster.backup.stream import ArchiveProgress, LogArchiver
from mailraft.cluster.backup.verify import verify
from mailraft.cluster.ops import recovery
from mailraft.internal.v1 import recovery_service_pb2 as pb
from mailraft.node.common.interfaces import get_node_number
from mailraft.node.consensus.forcing import count_forced_recoveries
from mailraft.node.engine.files import quarantine

__all__ = ["GROUP", "AccountAbsentAtTimeError", "BackupManifest", "NotArchivedError"]


@contextmanager
def without_pauses() -> Iterator[None]:
    """Remove the pauses between retries, and the network of PackClient, while the block runs."""
    with ExitStack() as patches:
        # Retries until a real deadline would make a history depend on the speed of the machine.
        patches.enter_context(mock.patch.object(node_client, "RETRY_S_MAX", -1.0))
        patches.enter_context(
            mock.patch.object(PackClient, "_get_stub", lambda self, n: self.nodes._get_stub(n))
        )
        for module in (create, node_client):
            patches.enter_context(mock.patch.object(module, "RETRY_DELAY_S", 0.0))
        yield


# ---- a lost majority


async def plan(cluster: SimulatedCluster) -> recovery.LostGroup | None:
    """Return the plan of `mailraft unsafe recover --dry-run` for the shard.

    Return None if the shard can still elect a leader.
    """
    surveys = {}
    for number, node in cluster.nodes.items():
        if node.up:
            request = pb.SurveyRequest(cluster_id=cluster.id)
            surveys[number] = await node.recovery.Survey(request, make_context())
    recovery_plan = recovery.plan(cluster.map(), surveys)
    return next((each for each in recovery_plan.lost if each.group == GROUP), None)


async def force(cluster: SimulatedCluster, lost: recovery.LostGroup) -> SimulatedNode:
    """Force the planned survivor as `mailraft unsafe recover` does, and return its node."""
    survivor = lost.survivor
    assert survivor is not None
    node = cluster.nodes[get_node_number(survivor.replica_id)]
    request = pb.ForceRequest(
        cluster_id=cluster.id,
        group=GROUP,
        replica_id=survivor.replica_id,
        last_index=survivor.last_index,
        last_term=survivor.last_term,
        copy=survivor.copy,
        witness=lost.witness_span,
    )
    await node.recovery.Force(request, make_context())
    return node


def damage_store(node: SimulatedNode) -> None:
    """Mark a node's store as damaged, so that the next start quarantines it."""
    quarantine.mark_damaged(node.directory, "a file is damaged")


def has_quarantined_copy(node: SimulatedNode) -> bool:
    """Return whether a node's quarantine holds a copy of damaged data."""
    return quarantine.read_reason(node.directory) is not None


# ---- backups


class Backups:
    """A backup store with the operations of `mailraft backup` and `mailraft restore`."""

    def __init__(self, directory: Path, scratch: Path) -> None:
        self.store, self._scratch = DirectoryStore(directory, create=True), scratch
        scratch.mkdir()
        self.cold_pack_bytes = 0  # If this is set, a cluster restore moves formerly cold bodies.

    async def create(self, cluster: SimulatedCluster, *, full: bool = False) -> BackupManifest:
        return await create.create(BackupNodes(cluster), self.store, full=full)

    def stream(
        self,
        cluster: SimulatedCluster,
        on_segment: Callable[[ArchiveProgress], None],
        on_backup: Callable[[BackupManifest, str], None],
    ) -> LogArchiver:
        """Create a `backup stream` that writes a segment after every poll."""
        return LogArchiver(
            BackupNodes(cluster),
            self.store,
            lambda: self.create(cluster),
            on_progress=on_segment,
            on_backup=on_backup,
            segment_s=0.0,
        )

    def all(self, cluster: SimulatedCluster) -> list[BackupManifest]:
        return list_backups(self.store, cluster.id)

    def problems(self, cluster: SimulatedCluster) -> list[str]:
        """Return the problems that `backup verify` reports."""
        return verify(self.store, cluster.id, scratch_directory=self._scratch).problems

    @contextmanager
    def shard_at(
        self,
        cluster: SimulatedCluster,
        at_ms: int | None,
        backup: str = "",
        *,
        before_recovery: bool = False,
    ) -> Iterator[RestoredShard]:
        """Yield the shard state that a restore would read, or raise NotArchivedError."""
        history = count_forced_recoveries(cluster.configuration.version) if before_recovery else 0
        with reconstruct_shard(
            self.store,
            cluster.id,
            GROUP,
            at_ms,
            backup=backup,
            before_history=history,
            scratch_directory=self._scratch,
        ) as shard:
            yield shard

    async def restore_account(
        self,
        cluster: SimulatedCluster,
        account: str,
        before: BeforeCallHook,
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
            scratch_directory=self._scratch,
        )

    async def restore_cluster(
        self, cluster: SimulatedCluster, into: SimulatedCluster, before: BeforeCallHook
    ) -> ClusterRestoreResult:
        """Run `mailraft restore cluster`."""
        return await restore_cluster(
            self.store,
            cluster.id,
            _target(into, before),
            scratch_directory=self._scratch,
            cold_pack_bytes=self.cold_pack_bytes,
        )

    async def repair_packs(self, cluster: SimulatedCluster, *, use_store: bool) -> PackRepairResult:
        """Run `mailraft restore packs --read`."""
        client, store = PackClient(BackupNodes(cluster)), self.store if use_store else None
        return await repair_packs(client, GROUP, store, cluster.id, read=True)


async def drop_unknown_packs(cluster: SimulatedCluster) -> int:
    """Run `mailraft unsafe drop-packs`."""
    return await PackClient(BackupNodes(cluster)).drop_unknown(GROUP, dry_run=False)


def _target(cluster: SimulatedCluster, before: BeforeCallHook) -> RestoreTarget:
    return RestoreTarget(SimulatedClient(cluster, before), BackupNodes(cluster))
