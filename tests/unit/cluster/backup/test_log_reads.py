"""Tests how much of a log the backup service reads at once, and what the nodes keep for it."""

import os
from functools import partial

import pytest

from cold_cluster import SHARD, run_cold_cluster
from mailraft.cluster.backup import stream
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.archive import read_head
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.node.admin import backup
from mailraft.node.engine import keys
from mailraft.node.engine.archive_holds import HOLD_S
from mailraft.wire.credentials import Insecure


@pytest.fixture
async def cluster(tmp_path):
    """Yield a cluster of one node in which alice has a message."""
    async with run_cold_cluster(tmp_path / "cluster") as running:
        await running.add_mail(1)
        yield running


@pytest.fixture
async def archiver(cluster, tmp_path):
    """Yield a backup service that is up to date, and that writes only full segments."""
    store = DirectoryStore(tmp_path / "store", create=True)
    async with BackupNodeClient(cluster.map, Insecure()) as nodes:
        service = stream.LogArchiver(nodes, store, partial(create, nodes, store), segment_s=3600)
        await service.begin()
        await service.step()
        service.flush()
        yield service


def read_stored_position(archiver):
    """Return how far the store has the log of the shard."""
    return read_head(archiver.store, archiver.nodes.map.cluster_id)[SHARD]


def get_held_index(cluster):
    """Return the index after which the node keeps its log."""
    return cluster.node.archive_holds.limit(SHARD, keys.INDEX_END, HOLD_S)


async def test_a_backlog_is_archived_in_bounded_segments(cluster, archiver, monkeypatch):
    """The archive claims the current time only when it has the whole backlog."""
    monkeypatch.setattr(backup, "STEP_BYTES", 1)
    monkeypatch.setattr(stream, "SEGMENT_BYTES", 15_000)
    start = read_stored_position(archiver)
    for _ in range(6):
        await cluster.mail.append("alice", [b"Subject: late\r\n\r\n" + os.urandom(10_000)])
    for _ in range(3):
        assert read_stored_position(archiver).time_ms == start.time_ms
        assert read_stored_position(archiver).index < cluster.replica.applied_index
        await archiver.step()
    assert read_stored_position(archiver).index == cluster.replica.applied_index
    assert read_stored_position(archiver).time_ms > start.time_ms


async def test_buffered_entries_stay_in_the_log(cluster, archiver):
    """A service that loses its buffer can read the entries again."""
    await cluster.add_mail(1)
    await archiver.step()
    await archiver.step()
    assert get_held_index(cluster) == read_stored_position(archiver).index
    archiver.flush()
    await archiver.step()
    assert get_held_index(cluster) == cluster.replica.applied_index


async def test_only_the_backup_service_moves_its_position(cluster, archiver):
    """Other readers release nothing, but the service of an earlier release does."""
    await cluster.add_mail(1)
    last = cluster.replica.applied_index
    await archiver.nodes.read_log(SHARD, last, 0)
    assert get_held_index(cluster) == read_stored_position(archiver).index < last
    await archiver.nodes._read_log(1, pb.ReadLogRequest(group=SHARD, after_index=last))
    assert get_held_index(cluster) == last
