"""A shard whose mail comes and goes, with a backup store, a simulated date and killable writers.

The model notes which messages the shard had at each backup, and finds those in the store by
searching its files for their subjects, so it shares no logic with the compaction.
"""

from __future__ import annotations

import random
import re
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import zstandard

from backed_up_shard import CLUSTER, GROUP, START_MS, BackedUpShard, take_backup
from mailraft.cluster.backup.format.archive import LogArchive
from mailraft.cluster.backup.format.chunks import read_body_rows
from mailraft.cluster.backup.format.manifest import BackupManifest, list_backups
from mailraft.cluster.backup.format.store import BackupStore, DirectoryStore
from mailraft.cluster.backup.prune import PruneResult, prune
from mailraft.cluster.backup.stores.bucket import BucketStore
from mailraft.cluster.backup.stores.encrypted import EncryptedStore
from mailraft.cluster.backup.stores.key_file import create_key_file
from mailraft.internal.v1 import command_pb2
from mailraft.node.engine import keys
from mailraft.node.engine.snapshot import encode_row
from memory_bucket import MemoryBucket

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
KINDS = ("directory", "bucket", "encrypted directory", "encrypted bucket")
_SUBJECT = re.compile(rb"mail-(\d{7})")

RequestHook = Callable[[str], None]


class Killed(BaseException):
    """The process that was using the store has been killed."""


class _ObservedDirectory(DirectoryStore):
    def __init__(self, path: Path, hook: RequestHook) -> None:
        super().__init__(path, create=True)
        self._hook = hook

    def put(self, name: str, data: bytes) -> None:
        self._hook(f"put {name}")
        super().put(name, data)

    def delete(self, *names: str) -> None:
        for name in names:
            self._hook(f"delete {name}")
            super().delete(name)


class _CountedObjects(dict[str, bytes]):
    written_bytes = 0

    def __setitem__(self, name: str, data: bytes) -> None:
        self.written_bytes += len(data)
        super().__setitem__(name, data)


def kill_before_write(number: int) -> RequestHook:
    """Return a hook that fails the write with that number, from 0, and every request after it."""
    remaining = number + 1

    def hook(request: str) -> None:
        nonlocal remaining
        if request.startswith(("put", "delete")):
            remaining -= 1
        if remaining <= 0:
            raise Killed

    return hook


class ChurnedStore:
    """A shard with one account, and its backup store. Messages are identified by their numbers."""

    def __init__(
        self, directory: Path, monkeypatch: pytest.MonkeyPatch, kind: str, seed: int = 0
    ) -> None:
        self.rng = random.Random(seed)
        self.now_ms = 0  # This counts from START_MS.
        monkeypatch.setattr(time, "time", lambda: (START_MS + self.now_ms) / 1000)
        monkeypatch.setattr(time, "time_ns", lambda: (START_MS + self.now_ms) * 1_000_000)
        self._kind = kind
        self.path = directory / "store"
        self.objects = _CountedObjects()
        self.key_file = directory / "backup.key"
        create_key_file(self.key_file)
        self.store = self.connect()
        self.shard = BackedUpShard(directory / "engine")
        self.shard.create("alice")
        window = command_pb2.UpdateAccount(account_id="alice", undelete_window_ms=1)
        self.shard.execute(command_pb2.Command(time_ms=START_MS, update_account=window))
        self.live: list[int] = []
        self.indexes: dict[int, int] = {}  # The log index of each message that was ever delivered.
        self.sizes: dict[int, int] = {}  # The bytes that each takes in a chunk.
        self._mail_at: dict[int, set[int]] = {}  # By the log index of each backup.
        self._archived_index = 0

    def close(self) -> None:
        self.shard.close()

    def connect(self, hook: RequestHook = lambda _: None) -> BackupStore:
        """Open the store as another process would."""
        store: BackupStore
        if "bucket" in self._kind:
            store = BucketStore(MemoryBucket(self.objects, hook))
        else:
            store = _ObservedDirectory(self.path, hook)
        return EncryptedStore(store, self.key_file) if "encrypted" in self._kind else store

    def deliver(self, count: int, size_bytes: int = 1_000) -> None:
        """Deliver messages of about that size, which do not compress, so their subjects show."""
        for _ in range(count):
            number = len(self.indexes) + 1
            text = self.rng.randbytes(self.rng.randint(size_bytes // 2, size_bytes * 3 // 2))
            self.shard.deliver("alice", b"Subject: mail-%07d\r\n\r\n" % number + text, self.now_ms)
            index = self.shard.index
            key = keys.blob(index, 0).removeprefix(keys.BLOBS[0])
            self.sizes[number] = len(encode_row(key, self.shard.engine.body(GROUP, index, 0)))
            self.indexes[number] = index
            self.live.append(number)

    def delete(self, numbers: list[int]) -> None:
        """Expunge messages, and let the hours pass in which the shard forgets their bodies."""
        if not numbers:
            return
        selection = command_pb2.Selection(messages=sorted(numbers))
        expunge = command_pb2.ExpungeMessages(account_id="alice", messages=selection)
        time_ms = START_MS + self.now_ms
        self.shard.execute(command_pb2.Command(time_ms=time_ms, expunge_messages=expunge))
        self.live = sorted(set(self.live) - set(numbers))
        view = self.shard.engine.view
        while any(view(GROUP).get(keys.blob(self.indexes[each], 0)) for each in numbers):
            self.now_ms += HOUR_MS - 1
            self.shard.run_maintenance(START_MS + self.now_ms)

    def advance(self, days: int) -> None:
        """Go to the start of a later day."""
        self.now_ms = (self.now_ms // DAY_MS + days) * DAY_MS

    def archive_log(self) -> None:
        archive = LogArchive(self.store, CLUSTER)
        archive.open()
        self.shard.archive(archive, self._archived_index, self.shard.index, self.now_ms)
        self._archived_index = self.shard.index

    def back_up(self, store: BackupStore | None = None) -> BackupManifest:
        self._mail_at[self.shard.index] = set(self.live)
        self._archived_index = self._archived_index or self.shard.index
        return take_backup(self.shard, store or self.store)

    def prune(self, keep: int, store: BackupStore | None = None, **options: int) -> PruneResult:
        return prune(store or self.store, CLUSTER, keep, **options)

    def run_until_killed(self, operation: Callable[[BackupStore], object], writes: int) -> bool:
        """Kill an operation after that many writes, and return whether it had finished by then."""
        with suppress(Killed):
            operation(self.connect(kill_before_write(writes)))
            return True
        self.now_ms += HOUR_MS  # The lease expires.
        return False

    def collect_backed_up_mail(self) -> set[int]:
        """Return the messages that the shard had when any of the stored backups was taken."""
        backups = list_backups(self.store)
        return set[int]().union(*(self._mail_at[each.shards[0].index] for each in backups))

    def search_files(self) -> set[int]:
        """Return the messages whose subject is in any file, even a compressed or encrypted one."""
        found = set[int]()
        for _, data in self._iter_contents():
            found.update(map(int, _SUBJECT.findall(data)))
        return found

    def measure_bodies(self) -> int:
        """Return the bytes in all chunks of bodies, whether or not a backup refers to them."""
        return sum(len(data) for kind, data in self._iter_contents() if kind == b"bodies")

    def measure_mail(self, numbers: set[int]) -> int:
        return sum(self.sizes[each] for each in numbers)

    def check_backups(self) -> None:
        """Assert that the chunks of each manifest have its mail, as an earlier release needs."""
        for manifest in list_backups(self.store):
            [shard] = manifest.shards
            found = set[int]()
            for chunk in shard.body_chunks:
                for _, body in read_body_rows(self.store, chunk, follows_replacements=False):
                    found.update(map(int, _SUBJECT.findall(body)))
            assert self._mail_at[shard.index] <= found, manifest.id

    def _iter_contents(self) -> Iterator[tuple[bytes, bytes]]:
        for name, _ in self.store.list(""):
            header, _, data = self.store.get(name).partition(b"\n")
            kind = header.split()[2]
            is_compressed = kind in (b"state", b"segment")
            yield kind, zstandard.decompress(data) if is_compressed else data
