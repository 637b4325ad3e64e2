"""Tests that backups, prunes and the backup service never rely on a lost file, and repair it."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from unittest.mock import Mock

import pytest
from google.protobuf.json_format import MessageToDict

from backed_up_shard import CLUSTER, GROUP, BackedUpShard, ShardNodes
from mailraft.cluster.backup import repair, scrub, stream
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.archive import list_segment_names, read_head
from mailraft.cluster.backup.format.catalog import read_catalog
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.manifest import BackupManifest, list_backups
from mailraft.cluster.backup.format.store import ENCRYPTION_MARKER, BackupStore, DirectoryStore
from mailraft.cluster.backup.node_client import LogRead
from mailraft.cluster.backup.ownership import StoreSharedError
from mailraft.cluster.backup.prune import prune
from mailraft.cluster.backup.restoring.archived_log import LogAfterBackup
from mailraft.cluster.backup.schedule import BackupSchedule
from mailraft.cluster.backup.stores.bucket import BucketStore
from mailraft.cluster.backup.stores.key_file import create_key_file
from mailraft.cluster.backup.stores.opening import open_backup_store
from mailraft.cluster.backup.verify import verify
from mailraft.node.common.interfaces import CompactLog, Configuration, LogBase
from mailraft.v1 import admin_pb2
from mailraft.wire import errors
from memory_bucket import MemoryBucket
from three_nodes import wait_until
from virtual_time import in_virtual_time

each_damage = pytest.mark.parametrize("how", ["remove", "corrupt"])


class Site:
    """A shard with a backup store and a backup service."""

    def __init__(self, shard: BackedUpShard, store: BackupStore) -> None:
        self.shard = shard
        self.store = store
        self.nodes = ShardNodes(shard)
        self.reasons: list[str] = []

    def deliver(self) -> None:
        self.shard.deliver("alice", b"Subject: %d\r\n\r\n" % self.shard.index)

    def compact(self) -> None:
        base = LogBase(self.shard.index, 1, Configuration(1, (1 << 32,)))
        self.shard.engine.write([CompactLog(GROUP, base)])

    def damage(self, name: str, how: str = "corrupt") -> None:
        data = self.store.get(name)
        if how == "remove":
            self.store.delete(name)
        else:
            self.store.put(name, data[:-1] + bytes([data[-1] ^ 1]))

    async def back_up(self) -> BackupManifest:
        return await create(self.nodes, self.store)

    async def add_backups(self, count: int) -> list[BackupManifest]:
        for _ in range(count):
            self.deliver()
            await self.back_up()
        return list_backups(self.store)

    async def start(self, deliveries: int = 0, **options: object) -> stream.LogArchiver:
        """Start the service, and archive each delivery in a segment of its own."""
        self.service = stream.LogArchiver(
            self.nodes,
            self.store,
            self.back_up,
            on_backup=lambda _, reason: self.reasons.append(reason),
            segment_s=0,
            poll_s=0.01,
            **options,
        )
        await self.service.begin()
        for _ in range(deliveries):
            self.deliver()
            await self.service.step()
        self.reasons.clear()
        return self.service

    async def scrub(self) -> None:
        for _ in range(5):
            await self.service.verify_step()

    def list_archived(self, base: BackupManifest) -> list[int]:
        return [each.index for each in LogAfterBackup(self.store, base, GROUP)]


@pytest.fixture(params=[pytest.param("directory", marks=pytest.mark.slow), "bucket"])
async def site(request, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    """Yield a site with one message, whose scrub does not pause between passes."""
    monkeypatch.setattr(repair, "PAUSE_S_MAX", 0)
    store = BucketStore(MemoryBucket({}))
    if request.param == "directory":
        store = DirectoryStore(tmp_path / "store", create=True)
    with closing(BackedUpShard(tmp_path / "shard")) as shard:
        shard.create("alice")
        site = Site(shard, store)
        site.deliver()
        yield site


@each_damage
@pytest.mark.parametrize("position", range(4))
async def test_a_backup_rewrites_a_lost_chunk(site: Site, how: str, position: int) -> None:
    """Only that chunk is written, under its old name, which repairs the older backups too."""
    newest = (await site.add_backups(3))[-1]
    name = list(newest.chunks())[position].name
    original = site.store.get(name)
    site.damage(name, how)
    read_shard = site.nodes.read_shard = Mock(wraps=site.nodes.read_shard)
    manifest = await site.back_up()
    # The node sends the bodies from the lost chunk on, or none if that held the state.
    [shard] = newest.shards
    first_index = list(newest.chunks())[position].first_index or shard.index + 1
    assert read_shard.call_args.args[1].bodies_above == first_index - 1
    assert manifest.shards == newest.shards
    assert site.store.get(name) == original
    assert manifest.new_bytes == len(original)


async def test_a_backup_needs_every_new_body(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """A body that the node has lost is omitted only on request."""
    monkeypatch.setattr("mailraft.cluster.backup.create.RETRY_DELAY_S", 0)
    lost_index = site.shard.index
    site.deliver()
    site.shard.lose_body(lost_index)
    with pytest.raises(errors.DataLossError, match="lacks 1 bodies"):
        await site.back_up()
    assert not list_backups(site.store)
    manifest = await create(site.nodes, site.store, allow_incomplete=True)
    assert manifest.shards[0].omitted == ((lost_index, 0),)


async def test_a_backup_records_its_origin(site: Site) -> None:
    """A restore needs the settings, and the catalog shows a loss."""
    first = await site.back_up()
    site.deliver()
    progress = []
    settings = admin_pb2.Settings(undelete_window_ms=5)
    second = await create(site.nodes, site.store, settings=settings, on_progress=progress.append)
    full = await create(site.nodes, site.store, full=True)
    assert [each.parent for each in (first, second, full)] == ["", first.id, ""]
    assert (first.settings, second.settings) == ({}, MessageToDict(settings))
    assert second.began_ms <= second.ended_ms
    assert 0 < sum(progress) < second.size_bytes
    assert list(read_catalog(site.store, CLUSTER).backups) == [first.id, second.id, full.id]
    assert not site.store.has(f"clusters/{CLUSTER}/head")


async def test_a_backup_of_an_earlier_state_is_refused(site: Site) -> None:
    """A prune would remove such a backup first, although it has the cluster's current mail."""
    manifest = await site.back_up()
    ahead = replace(manifest, shards=(replace(manifest.shards[0], index=1000),))
    site.store.put(ahead.name, ahead.encode())
    with pytest.raises(StoreSharedError, match="older than the backup"):
        await site.back_up()


async def test_a_backup_replaces_the_marker_and_the_head(site: Site, tmp_path: Path) -> None:
    """Neither file contains mail, so their damage does not stop backups."""
    directory = tmp_path / "encrypted"
    create_key_file(tmp_path / "key")
    site.store = open_backup_store(str(directory), tmp_path / "key", create=True)
    await site.start(1)
    for name in (ENCRYPTION_MARKER, f"clusters/{CLUSTER}/head"):
        (directory / name).write_bytes(b"")
    site.store = open_backup_store(str(directory), tmp_path / "key", create=True)
    await site.back_up()
    assert site.store.has_current_key(ENCRYPTION_MARKER)
    assert read_head(site.store, CLUSTER)[GROUP].index == site.shard.index
    site.store.delete(f"clusters/{CLUSTER}/head")
    await site.back_up()
    assert read_head(site.store, CLUSTER)[GROUP].index == site.shard.index
    assert (tmp_path / "key").stat().st_mode & 0o777 == 0o600


@each_damage
async def test_a_prune_reads_the_newest_backup(site: Site, how: str) -> None:
    """The older backup is the last one that can be restored, so no option removes it."""
    _, newest = await site.add_backups(2)
    site.damage(newest.shards[0].body_chunks[-1].name, how)
    before = list(site.store.list(""))
    for options in ({}, {"drop_damaged": True, "force": True}, {"verified_id": newest.id}):
        with pytest.raises(DamagedBackupError, match="newest backup"):
            prune(site.store, CLUSTER, 1, **options)
    assert list(site.store.list("")) == before


async def test_damaged_backups_are_given_up_on_request(site: Site) -> None:
    """A damaged manifest blocks the prune, also after a restart, until the operator drops it."""
    first, second, third, fourth = await site.add_backups(4)
    site.damage(second.name)
    site.damage(third.shards[0].state[0].name)
    service = await site.start(1, schedule=BackupSchedule(keep=2))
    await site.scrub()
    status = service.build_status()
    assert second.id in status.prune_problem
    assert status.damaged_files == 2
    assert status.shards[0].is_damaged
    assert not status.shards[0].has_open_gap
    prune(site.store, CLUSTER, 2, drop_damaged=True)
    assert list_backups(site.store) == [first, fourth]
    await site.scrub()
    assert not service.build_status().shards[0].is_damaged


@each_damage
@pytest.mark.parametrize("position", range(4))
@pytest.mark.parametrize("restarts", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_a_lost_segment_is_rewritten(
    site: Site, monkeypatch: pytest.MonkeyPatch, how: str, position: int, restarts: bool
) -> None:
    """While the nodes have the entries, every time stays restorable without a new backup."""
    # The names of the segments are then as close together as they can be.
    stopped = Mock(time_ns=Mock(return_value=time.time_ns()), monotonic=time.monotonic)
    monkeypatch.setattr("mailraft.cluster.backup.format.archive.time", stopped)
    await site.start(3)
    site.damage(list_segment_names(site.store, CLUSTER)[position], how)
    if restarts:
        await site.start(1)
    await site.scrub()
    await site.service.step()
    [base] = list_backups(site.store)
    assert site.list_archived(base)[-1] == site.shard.index
    assert verify(site.store, CLUSTER).problems == []
    assert not site.service.build_status().damaged_files


@each_damage
@pytest.mark.parametrize("is_compacted", [True, False], ids=["compacted", "too large"])
async def test_a_backup_follows_a_segment_that_cannot_be_rewritten(
    site: Site, how: str, is_compacted: bool
) -> None:
    """The gap is reported until that backup, and the lost file until it is pruned."""
    service = await site.start(3)
    read_log = site.nodes.read_log

    async def read_too_little(*arguments: int, **options: int) -> LogRead:
        return replace(await read_log(*arguments, **options), entries=[])

    if is_compacted:
        site.compact()
    else:
        site.nodes.read_log = read_too_little
    site.damage(list_segment_names(site.store, CLUSTER)[2], how)
    await site.scrub()
    assert service.build_status().shards[0].has_open_gap
    for _ in range(2):
        await service.step()
        await site.scrub()
    assert site.reasons == [stream.DAMAGED]
    [shard] = service.build_status().shards
    assert (shard.has_open_gap, shard.gaps, shard.is_damaged) == (False, 1, True)
    prune(site.store, CLUSTER, 1)
    await site.scrub()
    [shard] = service.build_status().shards
    assert (shard.gaps, shard.is_damaged) == (0, False)


@pytest.mark.parametrize("kept", [0, 2])
@pytest.mark.parametrize("is_compacted", [False, True])
async def test_a_backup_does_not_hide_the_loss_of_the_last_segments(
    site: Site, kept: int, is_compacted: bool
) -> None:
    """No later segment names those that were lost while the service was stopped."""
    await site.start(2)
    site.store.delete(*list_segment_names(site.store, CLUSTER)[kept:])
    if is_compacted:
        site.compact()
    service = await site.start(1)
    await site.back_up()
    await site.scrub()
    assert bool(verify(site.store, CLUSTER).problems) == is_compacted
    status = service.build_status()
    assert status.shards[0].is_damaged == is_compacted
    assert status.damaged_files == int(is_compacted)
    prune(site.store, CLUSTER, 1)
    await site.scrub()
    assert not service.build_status().shards[0].is_damaged


@each_damage
async def test_the_service_repairs_chunks_and_manifests(site: Site, how: str) -> None:
    """Afterwards, the whole store is intact."""
    service = await site.start(1)
    await site.scrub()
    [base] = list_backups(site.store)
    for name in (base.name, f"clusters/{CLUSTER}/catalog", base.shards[0].body_chunks[0].name):
        original = site.store.get(name)
        site.damage(name, how)
        await site.scrub()
        await service.step()
        assert site.store.get(name) == original
    await site.scrub()
    assert site.reasons == [stream.DAMAGED]
    assert not service.build_status().damaged_files


async def test_the_scrub_is_bounded_and_resumes(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each step reads one second's worth of files, and a restart continues with the next file."""
    await site.add_backups(2)
    names = [name for name, _ in site.store.list("chunks/")]
    read = []
    monkeypatch.setattr(scrub, "find_damage", lambda _store, _kind, chunk: read.append(chunk.name))
    for count in range(1, len(names) + 1):
        service = await site.start(verify_bytes_per_s=scrub.FILE_BYTES_MIN)
        start_s = time.monotonic()
        await service.verify_step()
        assert read == names[:count]
        assert service._repair.due_s >= start_s + 1


async def test_the_log_is_archived_during_a_base_backup(site: Site) -> None:
    """This includes the shard whose gap the backup ends, so that no second gap follows."""
    service = await site.start()
    is_read = asyncio.Event()
    may_finish = asyncio.Event()

    async def back_up_slowly() -> BackupManifest:
        manifest = await site.back_up()
        is_read.set()
        await may_finish.wait()
        return manifest

    service.take_backup = back_up_slowly
    site.deliver()
    site.compact()
    task = asyncio.create_task(service.run())
    try:
        await wait_until(is_read.is_set)
        site.deliver()
        await wait_until(lambda: read_head(site.store, CLUSTER)[GROUP].index == site.shard.index)
        assert service.build_status().shards[0].has_open_gap
        site.compact()
        may_finish.set()
        await wait_until(lambda: site.reasons == [stream.GAP])
    finally:
        task.cancel()
        await asyncio.wait([task])
    assert site.list_archived(list_backups(site.store)[-1]) == [site.shard.index]
    assert not site.nodes.status.shards[0].has_open_gap


@in_virtual_time
async def test_failing_backups_are_repeated_with_a_growing_delay(monkeypatch, tmp_path) -> None:
    """Each attempt may read every shard."""
    attempts_s = []

    async def fail_backup() -> BackupManifest:
        attempts_s.append(asyncio.get_running_loop().time())
        raise errors.UnavailableError("the shard has no quorum")

    monkeypatch.setattr(stream, "time", Mock(monotonic=asyncio.get_running_loop().time))
    nodes = Mock(map=ShardNodes.map)
    service = stream.LogArchiver(nodes, DirectoryStore(tmp_path), fail_backup, poll_s=1)
    service._stalled = {GROUP}
    service._repair.due_s = math.inf
    with suppress(TimeoutError):
        async with asyncio.timeout(2_000):
            await service._maintain_forever()
    delays_s = [round(b - a) for a, b in pairwise(attempts_s)]
    assert delays_s == [2, 4, 8, 16, 32, 64, 128, 256, 512, 600]


async def test_an_open_gap_outlasts_a_restart(site: Site) -> None:
    """The archive has skipped the gap, so only the store shows that a backup is still needed."""
    service = await site.start()
    site.deliver()
    site.compact()
    with site.store.lock():
        await service.step()
    assert "another backup" in service.build_status().backup_problem
    service = await site.start()
    await service.verify_step()
    await service.step()
    assert list_backups(site.store)[-1].shards[0].index == site.shard.index
