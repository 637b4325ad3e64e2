"""Tests of a backup store that a cluster and its copy use, and of the requests to a bucket."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from backed_up_shard import CLUSTER, GROUP, BackedUpShard, ShardNodes
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.archive import (
    ArchivePosition,
    LogArchive,
    list_segment_names,
    read_head,
)
from mailraft.cluster.backup.format.store import BackupStore, DirectoryStore
from mailraft.cluster.backup.ownership import StoreOwnership, StoreSharedError
from mailraft.cluster.backup.prune import prune
from mailraft.cluster.backup.stores.bucket import BucketStore
from mailraft.cluster.backup.stream import LogArchiver
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.node.admin.store_tokens import TOKENS_MAX, StoreTokens
from mailraft.node.engine.store import NodeStore
from mailraft.v1 import cluster_pb2
from memory_bucket import MemoryBucket


class TokenNodes(ShardNodes):
    """Three nodes with real token files, of which those in `running` respond."""

    def __init__(self, shard: BackedUpShard, directory: Path) -> None:
        super().__init__(shard)
        self.directory, self.running = directory, {1, 2, 3}
        nodes = [cluster_pb2.Node(id=number) for number in self.running]
        self.map = cluster_pb2.ClusterMap(cluster_id=CLUSTER, nodes=nodes)
        for number in self.running:
            (directory / str(number)).mkdir(parents=True, exist_ok=True)

    def copy(self) -> TokenNodes:
        return TokenNodes(self.shard, shutil.copytree(self.directory, self.directory.parent / "b"))

    async def renew_store_token(self, request: pb.RenewStoreTokenRequest) -> dict:
        return {n: StoreTokens(self.directory / str(n)).renew(request) for n in self.running}


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[TokenNodes]:
    """Yield a cluster with one account."""
    with closing(BackedUpShard(tmp_path / "engine")) as shard:
        shard.create("alice")
        yield TokenNodes(shard, tmp_path / "a")


@pytest.fixture
def store() -> BackupStore:
    """Return an empty store in a bucket."""
    return BucketStore(MemoryBucket({}))


@pytest.mark.parametrize("earlier_backups", [0, 1])
async def test_a_copy_is_refused(
    nodes: TokenNodes, store: BackupStore, earlier_backups: int
) -> None:
    """The copy writes no backup, and the original continues but prunes only when told to."""
    for _ in range(earlier_backups):
        await create(nodes, store)
    copied = nodes.copy()
    await create(nodes, store)
    before = set(store.list(""))
    with pytest.raises(StoreSharedError):
        await create(copied, store)
    with pytest.raises(StoreSharedError):
        await LogArchiver(copied, store, partial(create, copied, store)).run()
    assert [name for name, _ in before ^ set(store.list(""))] == [f"clusters/{CLUSTER}/conflict"]
    await create(nodes, store)
    with pytest.raises(StoreSharedError):
        prune(store, CLUSTER, 1)
    assert prune(store, CLUSTER, 1, force=True, dry_run=True).backups
    assert store.has(f"clusters/{CLUSTER}/conflict")
    assert prune(store, CLUSTER, 1, force=True).backups
    assert not prune(store, CLUSTER, 1).backups


async def test_a_running_stream_stops(nodes: TokenNodes, store: BackupStore) -> None:
    """A stream adds nothing to a store that a copy has written to since its last write."""
    archiver = LogArchiver(nodes, store, partial(create, nodes, store), segment_s=0)
    await archiver.begin()
    await archiver.step()
    await create(nodes.copy(), store)
    segments = list_segment_names(store, CLUSTER)
    nodes.shard.create("bob")
    with pytest.raises(StoreSharedError):
        await archiver.step()
    assert list_segment_names(store, CLUSTER) == segments


async def test_failures_are_no_conflict(
    nodes: TokenNodes, store: BackupStore, tmp_path: Path
) -> None:
    """Stopped nodes, lost disks, a lone survivor and a second store do not look like a copy."""
    other = DirectoryStore(tmp_path / "other", create=True)
    for running, wiped in (({1, 2, 3}, 1), ({1}, 0), ({1, 2}, 0), ({3}, 0), ({1, 2, 3}, 2)):
        nodes.running = running
        for each in (store, other):
            await StoreOwnership(nodes, each).confirm()
        for path in (nodes.directory / str(wiped)).glob("*"):
            path.unlink()
    nodes.running = {3}
    for _ in range(TOKENS_MAX + 2):
        await StoreOwnership(nodes, store).confirm()


async def test_an_empty_disk_is_no_conflict_however_often_it_is_asked(
    nodes: TokenNodes, store: BackupStore
) -> None:
    """The tokens that only this node has stored do not make it deny that of the store."""
    await StoreOwnership(nodes, store).confirm()
    for path in (nodes.directory / "1").iterdir():
        path.unlink()
    for running in ({1}, {1}, {1, 2}, {1}):
        nodes.running = running
        await StoreOwnership(nodes, store).confirm()
    copied = nodes.copy()
    copied.running = {1}
    nodes.running = {1, 2}
    await StoreOwnership(nodes, store).confirm()
    with pytest.raises(StoreSharedError):
        await StoreOwnership(copied, store).confirm()


async def test_replaced_disks_are_told_from_an_early_copy(
    nodes: TokenNodes, store: BackupStore
) -> None:
    """In both cases no node has a token, but only the copy has the disks that once stored it."""

    def replace_disks() -> None:
        for number in nodes.running:
            directory = nodes.directory / str(number)
            shutil.rmtree(directory)
            NodeStore.open(directory, cluster_id=CLUSTER, node=number).close()

    replace_disks()
    copied = nodes.copy()
    await StoreOwnership(nodes, store).confirm()
    with pytest.raises(StoreSharedError):
        await StoreOwnership(copied, store).confirm()
    replace_disks()
    for _ in range(2):
        await StoreOwnership(nodes, store).confirm()


async def test_a_copy_is_refused_after_most_nodes_were_removed(
    nodes: TokenNodes, store: BackupStore
) -> None:
    """Removed nodes do not count towards the majority that a new token needs."""
    await StoreOwnership(nodes, store).confirm()
    copied = nodes.copy()
    nodes.running = {1}
    for node in nodes.map.nodes[1:]:
        node.state = cluster_pb2.NODE_STATE_REMOVED
    await StoreOwnership(nodes, store).confirm()
    with pytest.raises(StoreSharedError):
        await StoreOwnership(copied, store).confirm()


def test_an_idle_archive_is_not_rewritten() -> None:
    """The head file in a bucket is written for new entries and on request, not for a new time."""
    requests: list[str] = []
    archive = LogArchive(BucketStore(MemoryBucket({}, requests.append)), CLUSTER)
    archive.add({}, {GROUP: ArchivePosition(5, 1)})
    requests.clear()
    archive.add({}, {GROUP: ArchivePosition(5, 2)})
    assert not requests
    archive.add({}, {GROUP: ArchivePosition(5, 3)}, force_head=True)
    assert read_head(archive.store, CLUSTER)[GROUP].time_ms == 3


async def test_a_prune_reads_few_segments(nodes: TokenNodes) -> None:
    """A prune removes exactly the segments before the backup, and downloads few of them."""
    requests: list[str] = []
    store, shard = BucketStore(MemoryBucket({}, requests.append)), nodes.shard
    archive = LogArchive(store, CLUSTER)
    for number in range(103):
        if number == 100:
            shard.backup(store, "b-1", begun_ms=10**12)
        shard.create(f"user{number}")
        shard.archive(archive, shard.index - 1, shard.index, 0)
    needed = list_segment_names(store, CLUSTER)[100:]
    prune(store, CLUSTER, 1)
    assert list_segment_names(store, CLUSTER) == needed
    assert sum(each.startswith(f"get clusters/{CLUSTER}/log/") for each in requests) < 12
