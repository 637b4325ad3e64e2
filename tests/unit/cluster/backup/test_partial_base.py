"""Restoring one account reads little of its shard, and gives the same result as reading all."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from backed_up_shard import CLUSTER, GROUP, START_MS, BackedUpShard
from mailraft.cluster.backup.format import chunks
from mailraft.cluster.backup.format.archive import LogArchive
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.store import DirectoryStore, NotStoredError
from mailraft.cluster.backup.restoring import partial_base
from mailraft.cluster.backup.restoring.account import read_account
from mailraft.cluster.backup.restoring.replay import load_shard, reconstruct_shard
from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import ApplyResult, Delete, DeleteRange, Entry, EntryKind, Put
from mailraft.node.engine import keys

NAMES = [f"user{number}" for number in range(20)]
EVERYTHING = b"", b"\xff" * 4


class MemoryStore(DirectoryStore):
    """A store that keeps its many small chunks in memory, and records which of them are read."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, create=True)
        self.chunks: dict[str, bytes] = {}
        self.reads: list[str] = []

    def put(self, name: str, data: bytes) -> None:
        if name.startswith("chunks/"):
            self.chunks[name] = data
        else:
            super().put(name, data)

    def get(self, name: str, size_bytes: int | None = None) -> bytes:
        if name not in self.chunks:
            return super().get(name, size_bytes)
        self.reads.append(name)
        return self.chunks[name]


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> MemoryStore:
    """Return an empty store whose chunks will have only a few rows."""
    monkeypatch.setattr(chunks, "CHUNK_BYTES_MAX", 200)
    return MemoryStore(tmp_path / "store")


@pytest.fixture
def shard(tmp_path: Path) -> Iterator[BackedUpShard]:
    """Yield a shard in which alice has one message, and the other accounts have many."""
    with closing(BackedUpShard(tmp_path / "engine")) as shard:
        for name in ["alice", *NAMES]:
            shard.create(name)
        for number, name in enumerate([*NAMES * 5, "alice", *NAMES * 5]):
            shard.deliver(name, Random(number).randbytes(100))
        yield shard


def test_a_small_account_needs_few_chunks(shard: BackedUpShard, store: MemoryStore) -> None:
    """One chunk of bodies and a small part of the state are read, before the account is used."""
    [base] = shard.backup(store, "b-1").shards
    with reconstruct_shard(store, CLUSTER, GROUP, None, on_demand=True) as restored:
        account = read_account(restored, "alice")
        assert account is not None
        account.load()
        store.chunks.clear()
        assert [account.read_raw(each) for each in account.messages] == [Random(100).randbytes(100)]
        assert len(list(restored._store.bodies(GROUP))) == 1
    assert sum(each.name in store.reads for each in base.body_chunks) == 1
    assert len(store.reads) < len(base.state) / 10


@pytest.mark.parametrize("is_remote", [False, True])
def test_replay_gives_the_state_of_the_shard(
    shard: BackedUpShard, store: MemoryStore, monkeypatch: pytest.MonkeyPatch, is_remote: bool
) -> None:
    """Deliveries, deletions and maintenance lead to the same digest and rows as on a replica."""
    monkeypatch.setattr(partial_base, "SINGLE_READS_MIN", 0)
    [base] = shard.backup(store, "b-1").shards
    shard.execute(
        command_pb2.Command(time_ms=START_MS, delete_account={"account_id": "user3", "force": True})
    )
    shard.deliver("alice", b"later")
    for days in (1, 40, 80):
        shard.run_maintenance(START_MS + days * 86_400_000)
    shard.archive(LogArchive(store, CLUSTER), base.index, shard.index, 1)
    store.is_remote = is_remote
    with reconstruct_shard(store, CLUSTER, GROUP, None) as whole:
        expected = list(whole.view.scan(*EVERYTHING))
    with reconstruct_shard(store, CLUSTER, GROUP, None, on_demand=True) as restored:
        assert restored.position == shard.engine.applied(GROUP)
        assert list(restored.view.scan(*EVERYTHING, reverse=True)) == expected[::-1]
        assert list(restored.view.scan(*EVERYTHING)) == expected


def test_a_chunk_never_undoes_a_write(shard: BackedUpShard, store: MemoryStore) -> None:
    """Rows that an entry changes without reading them stay changed."""
    rows = list(shard.engine.view(GROUP).scan(b"", keys.SHARD_ROWS))
    effects = (
        Put(rows[50][0], b"new"),
        Delete(rows[300][0]),
        DeleteRange(rows[500][0], rows[700][0]),
    )
    rows[50] = rows[50][0], b"new"
    del rows[500:700], rows[300]
    with load_shard(store, shard.backup(store, "b-1"), GROUP, on_demand=True) as restored:
        restored._machine = SimpleNamespace(apply=lambda *_: ApplyResult(effects))
        restored.apply([Entry(shard.index + 1, 1, EntryKind.NOOP)], None)
        assert list(restored.view.scan(b"", keys.SHARD_ROWS)) == rows


def test_damage_is_reported_as_what_it_is(shard: BackedUpShard, store: MemoryStore) -> None:
    """A wrong position is detected, and a missing chunk is not mistaken for an invalid entry."""
    manifest = shard.backup(store, "b-1")
    wrong = replace(manifest, shards=(replace(manifest.shards[0], term=9),))
    with pytest.raises(DamagedBackupError), load_shard(store, wrong, GROUP, on_demand=True):
        pass
    shard.deliver("alice", b"later")
    with load_shard(store, manifest, GROUP, on_demand=True) as restored:
        assert restored.clock_ms
        store.chunks.clear()
        with pytest.raises(NotStoredError):
            restored.apply(shard.entries[-1:], None)
