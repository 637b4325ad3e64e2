"""Tests that a backup store neither uses nor reports a file that a power failure could undo."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from backed_up_shard import CLUSTER, BackedUpShard, ShardNodes
from flushes import record_flushes
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.archive import load_head
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.prune import prune
from mailraft.cluster.backup.stream import BackupSchedule, LogArchiver
from mailraft.cluster.backup.verify import verify
from mailraft.common import private_files


class KilledError(BaseException):
    """The process ends after it has renamed a file, and before it flushes the directory."""


class CheckedStore(DirectoryStore):
    """A store that checks before each change that all earlier ones are durable and consistent."""

    def __init__(self, path: Path, flushes, *, create: bool = False) -> None:
        self.flushes = flushes
        super().__init__(path, create=create)

    def check_durable(self) -> None:
        assert [e for e in self.flushes.list_unflushed(self._root) if e.name != ".lock"] == []

    def put(self, name: str, data: bytes) -> None:
        self.check_durable()
        super().put(name, data)

    def delete(self, *names: str) -> None:
        self.check_durable()
        super().delete(*names)


@pytest.fixture
def shard(tmp_path: Path) -> Iterator[BackedUpShard]:
    """Yield a shard with one message."""
    with closing(BackedUpShard(tmp_path / "shard")) as created:
        created.create("alice")
        created.deliver("alice", b"Subject: first\r\n\r\n")
        yield created


async def test_the_service_reports_only_what_is_durable(
    shard: BackedUpShard, tmp_path: Path
) -> None:
    """That includes its backups, its progress, and the position to which the nodes may compact."""
    nodes = ShardNodes(shard)
    read_log = nodes.read_log
    released = []

    async def read_and_release(group: int, *arguments: int, archived_index: int, **_: int):
        store.check_durable()
        assert archived_index == load_head(store, CLUSTER)[group].index
        released.append(archived_index)
        return await read_log(group, *arguments)

    nodes.read_log = read_and_release
    with record_flushes() as flushes:
        store = CheckedStore(tmp_path / "store", flushes, create=True)
        service = LogArchiver(
            nodes,
            store,
            partial(create, nodes, store),
            on_progress=lambda _: store.check_durable(),
            on_backup=lambda *_: store.check_durable(),
        )
        await service.begin()
        # The first two deliveries stay in the buffer, and the last two lead to prunes.
        for number, segment_s in enumerate((3600, 3600, 0, 0, 0)):
            service.segment_s = segment_s
            service.schedule = BackupSchedule(every_s=1e-9 * (number > 2), keep=1)
            shard.deliver("alice", b"Subject: %d\r\n\r\n" % number)
            await service.step()
        store.check_durable()
    assert [each - released[0] for each in released] == [0, 0, 0, 3, 4]


@pytest.mark.parametrize("killed_at", ["chunks", "backups", "log"])
async def test_the_files_of_a_killed_process_are_flushed_before_their_use(
    shard: BackedUpShard, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, killed_at: str
) -> None:
    """A backup reuses its chunk, a prune trusts its manifest, and the service its segment."""
    nodes = ShardNodes(shard)
    path = tmp_path / "store"
    sync_directory = private_files.sync_directory

    def sync_unless_killed(directory: Path) -> None:
        if killed_at in directory.relative_to(path).parts:
            raise KilledError
        sync_directory(directory)

    with record_flushes() as flushes:
        store = DirectoryStore(path, create=True)
        service = LogArchiver(nodes, store, partial(create, nodes, store), segment_s=0)
        await service.begin()
        shard.deliver("alice", b"Subject: second\r\n\r\n")
        with monkeypatch.context() as patch:
            patch.setattr(store, "_sync_directories", lambda: None)
            patch.setattr(private_files, "sync_directory", sync_unless_killed)
            with pytest.raises((KilledError, BaseExceptionGroup)):
                await (service.step() if killed_at == "log" else create(nodes, store))
        assert flushes.list_unflushed(path) != []
        store = CheckedStore(path, flushes, create=killed_at == "log")
        if killed_at == "chunks":
            await create(nodes, store)
        elif killed_at == "backups":
            assert prune(store, CLUSTER, 1).backups
        store.check_durable()
    assert verify(store, CLUSTER).problems == []
