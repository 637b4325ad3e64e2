"""Tests of the backup store: damage detection, verification, pruning and log replay."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from backed_up_shard import CLUSTER, GROUP, START_MS, BackedUpShard, delivery
from mailraft.cluster.backup import node_client
from mailraft.cluster.backup.format import chunks
from mailraft.cluster.backup.format.archive import ArchivePosition, LogArchive
from mailraft.cluster.backup.format.envelope import (
    BackupFileKind,
    DamagedBackupError,
    NewerBackupError,
    seal,
    unseal,
)
from mailraft.cluster.backup.format.manifest import (
    BackupNotFoundError,
    find_only_cluster,
    list_backups,
)
from mailraft.cluster.backup.format.store import (
    DirectoryStore,
    NoStoreError,
    NotStoredError,
    StoreBusyError,
)
from mailraft.cluster.backup.prune import prune
from mailraft.cluster.backup.restoring.account import iter_account_ids, read_account
from mailraft.cluster.backup.restoring.archived_log import LogAfterBackup
from mailraft.cluster.backup.restoring.base_backups import NotArchivedError
from mailraft.cluster.backup.restoring.replay import reconstruct_shard
from mailraft.cluster.backup.shard_checks import check_bodies
from mailraft.cluster.backup.verify import verify
from mailraft.cluster.errors import ClusterError
from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import Entry, EntryKind
from mailraft.node.consensus.messages import entry_to_wire
from mailraft.wire import bodies, errors
from permissions import list_accessible_to_others
from virtual_time import in_virtual_time

DAY_MS = 24 * 3_600_000
KINDS = ("backups", "log", "head", "state", "bodies")


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    """Return an empty backup store."""
    return DirectoryStore(tmp_path / "store", create=True)


@pytest.fixture
def shard(tmp_path: Path) -> Iterator[BackedUpShard]:
    """Yield a shard that contains the account alice."""
    shard = BackedUpShard(tmp_path / "engine")
    shard.create("alice")
    yield shard
    shard.close()


def build_message(number: int) -> bytes:
    """Return a unique message whose subject is `number`."""
    return b"Subject: %d\r\n\r\n" % number + random.Random(number).randbytes(2_000)


def fill_store(shard: BackedUpShard, store: DirectoryStore) -> None:
    """Store a full backup, an incremental backup, and the log between them."""
    for number in range(10):
        shard.deliver("alice", build_message(number), number)
    first = shard.backup(store, "b-1")
    archive = LogArchive(store, CLUSTER)
    for number in range(10, 20):
        shard.deliver("alice", build_message(number), number)
        shard.archive(archive, shard.index - 1, shard.index, number)
    shard.backup(store, "b-2", first)


def restore_subjects(store: DirectoryStore, at_ms: int | None, scratch: Path) -> list[int]:
    """Restore the shard to a time and return the subjects of alice's messages."""
    restore_ms = None if at_ms is None else START_MS + at_ms
    with reconstruct_shard(
        store, CLUSTER, GROUP, restore_ms, scratch_directory=scratch
    ) as restored:
        account = read_account(restored, "alice")
        assert account is not None
        raws = [account.read_raw(each) for each in account.messages]
        return [int(raw.split(b"\r\n")[0].split()[1]) for raw in raws]


# ---- files ---------------------------------------------------------------------------------------


def test_any_flipped_bit_in_a_backup_file_is_detected() -> None:
    """A backup file is rejected if any bit of its header or data changes, or if it is truncated."""
    sealed = seal(BackupFileKind.STATE, b"rows")
    assert unseal(BackupFileKind.STATE, "it", sealed) == b"rows"
    for position in range(len(sealed) * 8):
        flipped = bytearray(sealed)
        flipped[position // 8] ^= 1 << position % 8
        with pytest.raises((DamagedBackupError, NewerBackupError)):
            unseal(BackupFileKind.STATE, "it", bytes(flipped))
    with pytest.raises(DamagedBackupError):
        unseal(BackupFileKind.STATE, "it", sealed[:-1])
    with pytest.raises(DamagedBackupError):
        unseal(BackupFileKind.BODIES, "it", sealed)


def test_a_newer_format_is_distinguished_from_damage() -> None:
    """A file in a newer format raises NewerBackupError, because its remedy differs from damage."""
    sealed = seal(BackupFileKind.HEAD, b"{}").replace(b"mailraft-backup 1 ", b"mailraft-backup 3 ")
    with pytest.raises(NewerBackupError):
        unseal(BackupFileKind.HEAD, "it", sealed)


def test_a_directory_store_lists_only_complete_files(store: DirectoryStore, tmp_path: Path) -> None:
    """The store lists, replaces and deletes files, and never lists a partially written one."""
    store.put("a/b/one", b"1")
    store.put("a/two", b"22")
    (tmp_path / "store" / "a" / ".partial").write_bytes(b"half")
    assert list(store.list("a/")) == [("a/b/one", 1), ("a/two", 2)]
    assert list(store.list("a/b/")) == [("a/b/one", 1)]
    assert list(store.list("a/t")) == [("a/two", 2)]
    assert list(store.list("none/")) == []
    store.put("a/two", b"3")
    assert (store.get("a/two"), store.has("a/two")) == (b"3", True)
    store.delete("a/two")
    store.delete("a/two")
    assert not store.has("a/two")
    with pytest.raises(NotStoredError):
        store.get("a/two")
    with pytest.raises(NoStoreError):
        DirectoryStore(tmp_path / "nowhere")


def test_a_backup_is_readable_only_by_its_owner(store: DirectoryStore, tmp_path: Path) -> None:
    """Other users cannot read a backup store, because it contains mail."""
    store.put("a/b/one", b"1")
    assert not list_accessible_to_others(tmp_path / "store")


def test_the_store_lock_is_exclusive(store: DirectoryStore) -> None:
    """Only one process may modify a store, or a prune could delete chunks that a backup needs."""
    with store.lock():
        with pytest.raises(StoreBusyError), store.lock():
            raise AssertionError("the lock was acquired twice")
        with pytest.raises(StoreBusyError):
            prune(store, CLUSTER, 1)
    with store.lock():
        pass


# ---- verify --------------------------------------------------------------------------------------


def test_verify_counts_what_was_backed_up(shard: BackedUpShard, store: DirectoryStore) -> None:
    """Verification reads and counts every row, body and log entry."""
    fill_store(shard, store)
    result = verify(store, CLUSTER)
    assert result.problems == []
    assert (result.backups, result.shards, result.segments, result.entries) == (2, 2, 10, 10)
    assert result.bodies == 10 + 20
    saved = [chunk for each in list_backups(store) for chunk in each.chunks()]
    assert result.rows == sum(each.rows for each in saved)
    log_bytes = sum(each.size_bytes for each in shard.entries[-10:])
    assert result.size_bytes == sum(each.size_bytes for each in saved) + log_bytes
    assert (result.status, result.warnings, len(result.coverage.ranges)) == ("OK", [], 1)
    progress = []
    assert verify(store, CLUSTER, ("b-2",), progress.append).backups == 1
    assert sum(progress) == list_backups(store)[-1].size_bytes
    newest = list_backups(store, CLUSTER)[-1].shards[0]
    assert (newest.accounts, newest.messages, newest.bodies) == (1, 20, 20)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_verify_finds_a_flipped_bit(
    shard: BackedUpShard, store: DirectoryStore, tmp_path: Path, kind: str
) -> None:
    """Verification detects a flipped bit, a truncation or a missing chunk in each kind of file."""
    fill_store(shard, store)
    newest = list_backups(store, CLUSTER)[-1].shards[0]
    name = {
        "backups": f"clusters/{CLUSTER}/backups/b-1",
        "log": next(name for name, _ in store.list(f"clusters/{CLUSTER}/log/")),
        "head": f"clusters/{CLUSTER}/head",
        "state": newest.state[0].name,
        "bodies": newest.body_chunks[0].name,
    }[kind]
    path = tmp_path / "store" / name
    original = path.read_bytes()
    rng = random.Random(kind)
    for _ in range(6):
        position = rng.randrange(len(original) * 8)
        flipped = bytearray(original)
        flipped[position // 8] ^= 1 << position % 8
        path.write_bytes(flipped)
        assert verify(store, CLUSTER).problems, f"bit {position} of {name}"
    path.write_bytes(original[:-1])
    assert verify(store, CLUSTER).problems
    if kind in ("state", "bodies"):
        path.unlink()
        assert verify(store, CLUSTER).problems
    path.write_bytes(original)
    assert verify(store, CLUSTER).problems == []


def test_verify_finds_a_body_that_no_chunk_holds(
    shard: BackedUpShard, store: DirectoryStore
) -> None:
    """Verification detects a valid manifest that omits a body chunk which its state needs."""
    fill_store(shard, store)
    newest = list_backups(store, CLUSTER)[-1]
    manifest_text = newest.encode().partition(b"\n")[2].decode()
    removed = newest.shards[0].body_chunks[0]
    assert removed.sha256 in manifest_text
    edited = json.loads(manifest_text)
    del edited["shards"][0]["body_chunks"][0]
    store.put(newest.name, seal(BackupFileKind.MANIFEST, json.dumps(edited).encode()))
    (problem,) = verify(store, CLUSTER).problems
    assert "10 bodies cannot be restored, the first: body 3-0 is missing" in problem
    assert problem.endswith("(accounts: alice)")


@pytest.mark.parametrize(
    ("fault", "texts"),
    [
        ("count", ["but the manifest records (1, 3, 2)"]),
        ("order", ["is out of order"]),
        ("digest", ["does not lead to the next backup", "b-2 shard 1: "]),
        ("chunks", ["is missing", "is missing"]),
        ("shard", ["shards [2] are missing"]),
        ("map", ["shards"]),
        ("format", ["has format 3"]),
        ("no backup", ["there is no backup, and", "there is no backup of the shard"]),
    ],
)
def test_verify_names_each_fault_of_a_backup_once(
    shard: BackedUpShard, store: DirectoryStore, fault: str, texts: list[str]
) -> None:
    """All files that exist have correct checksums, so only the trial restore finds the fault."""
    shard.deliver("alice", build_message(1), 1)
    first = shard.backup(store, "b-1")
    shard.deliver("alice", build_message(2), 2)
    shard.archive(LogArchive(store, CLUSTER), shard.index - 1, shard.index, 2)
    newest = shard.backup(store, "b-2")
    [part] = newest.shards
    changes = {
        "count": {"shards": (replace(part, messages=3),)},
        "order": {"shards": (replace(part, state=part.state * 2),)},
        "digest": {"shards": (replace(part, digest=first.shards[0].digest),)},
        "shard": {"cluster_map": {"shards": [{"id": 1}, {"id": 2}]}},
        "map": {"cluster_map": {"shards": [{"id": 1, "replicas": 1}]}},
    }
    sealed = replace(newest, **changes.get(fault, {})).encode()
    store.put(newest.name, sealed.replace(b" 1 ", b" 3 ", 1) if fault == "format" else sealed)
    if fault == "chunks":
        store.delete(*(each.name for each in newest.chunks()))
    if fault == "no backup":
        store.delete(first.name, newest.name)
    result = verify(store, CLUSTER)
    assert result.status == "DAMAGED"
    for problem, text in zip(result.problems, texts, strict=True):
        assert text in problem


@pytest.mark.parametrize("action", ["deliver", "append", "upload_part"])
@pytest.mark.parametrize(
    ("stored", "text"),
    [((bodies.encode(b"two"),), " has the wrong sha256"), ((b"\xff",), ": "), ((), " is missing")],
)
def test_the_new_bodies_of_each_command_are_checked(action: str, stored: tuple, text: str) -> None:
    """The bodies of a command follow those of the earlier commands in its entry."""
    body = delivery("alice", b"one", 0).deliver.body
    fields = {"items": [{}, {"body": body}]} if action == "append" else {"body": body}
    batch = command_pb2.CommandBatch(commands=[{"deliver": {}}, {"body_base": 1, action: fields}])
    entry = Entry(7, 1, EntryKind.COMMAND, batch.SerializeToString(), (b"", bodies.encode(b"one")))
    check_bodies(entry)
    with pytest.raises(DamagedBackupError, match=f"body 7-1 of the log{text}"):
        check_bodies(replace(entry, bodies=(b"", *stored)))


def test_verify_compares_archived_bodies_with_what_was_delivered(
    shard: BackedUpShard, store: DirectoryStore
) -> None:
    """Verification detects an archived body that decodes correctly but has the wrong hash."""
    first = shard.backup(store, "b-1")
    shard.deliver("alice", build_message(1), 1)
    [original] = shard.entries[-1:]
    other = random.Random(2).randbytes(len(build_message(1)))
    entry = entry_to_wire(replace(original, bodies=(bodies.encode(other),)))
    LogArchive(store, CLUSTER).add({GROUP: [entry]}, {GROUP: ArchivePosition(original.index)})
    problems = verify(store, CLUSTER).problems
    assert f"body {original.index}-0 of the log has the wrong sha256" in problems[0]
    assert first.id not in problems[0]
    assert problems[0].startswith(f"clusters/{CLUSTER}/log/")
    assert problems[1].startswith(f"{first.id} shard 1: 1 bodies cannot be restored")


# ---- incremental and prune -----------------------------------------------------------------------


@pytest.mark.slow
def test_an_incremental_backup_stores_only_what_is_new(
    shard: BackedUpShard, store: DirectoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An incremental backup reuses the parent's bodies and its unchanged state chunks."""
    monkeypatch.setattr(chunks, "CHUNK_BYTES_MIN", 2_000)
    monkeypatch.setattr(chunks, "CUT_ONE_IN", 8)
    for number in range(200):
        shard.deliver("alice", build_message(number), number)
    first = shard.backup(store, "b-1")
    shard.deliver("alice", build_message(200), 200)
    second = shard.backup(store, "b-2", first)
    assert second.new_bytes < first.new_bytes / 10
    assert second.size_bytes > first.size_bytes
    shared = {each.sha256 for each in first.shards[0].state} & {
        each.sha256 for each in second.shards[0].state
    }
    assert len(shared) > len(first.shards[0].state) / 2
    assert verify(store, CLUSTER).problems == []


def test_prune_keeps_what_a_kept_backup_needs(
    shard: BackedUpShard, store: DirectoryStore, tmp_path: Path
) -> None:
    """Pruning keeps shared chunks, and the log that follows the oldest remaining backup."""
    fill_store(shard, store)
    archive = LogArchive(store, CLUSTER)
    archive.open()
    for number in range(20, 23):
        shard.deliver("alice", build_message(number), number)
        shard.archive(archive, shard.index - 1, shard.index, number)
    size_bytes = sum(size for _, size in store.list(""))
    preview = prune(store, CLUSTER, 1, dry_run=True)
    assert (preview.backups, preview.kept, preview.chunks) == (("b-1",), 1, 1)
    assert sum(size for _, size in store.list("")) == size_bytes
    result = prune(store, CLUSTER, 1)
    assert result == preview
    assert sum(size for _, size in store.list("")) == size_bytes - result.freed_bytes
    assert [each.id for each in list_backups(store, CLUSTER)] == ["b-2"]
    assert verify(store, CLUSTER).problems == []
    assert result.segments == 10
    assert restore_subjects(store, None, tmp_path) == list(range(23))
    assert prune(store, CLUSTER, 1).freed_bytes == 0


def test_prune_keeps_the_chunks_of_another_cluster(
    shard: BackedUpShard, store: DirectoryStore
) -> None:
    """Clusters that use one store share its chunks."""
    fill_store(shard, store)
    foreign = replace(list_backups(store, CLUSTER)[0], cluster_id="cluster-b")
    store.put(foreign.name, foreign.encode())
    assert prune(store, CLUSTER, 1).backups == ("b-1",)
    remaining = dict(store.list("chunks/"))
    assert {each.name for each in foreign.chunks()} <= remaining.keys()
    foreign = replace(foreign, cluster_id="cluster-0")
    store.put(foreign.name, b"damaged")
    for cluster_id in (CLUSTER, foreign.cluster_id):
        with pytest.raises(DamagedBackupError, match=foreign.name):
            prune(store, cluster_id, 1, drop_damaged=True)


def test_prune_removes_nothing_if_a_manifest_is_damaged(
    shard: BackedUpShard, store: DirectoryStore, tmp_path: Path
) -> None:
    """Pruning removes nothing if a manifest is unreadable, because it may need any chunk."""
    fill_store(shard, store)
    path = tmp_path / "store" / list_backups(store, CLUSTER)[1].name
    path.write_bytes(path.read_bytes()[:-1])
    before = list(store.list(""))
    for drop_damaged in (False, True):
        with pytest.raises(DamagedBackupError):
            prune(store, CLUSTER, 1, drop_damaged=drop_damaged)
    assert list(store.list("")) == before


def test_chunks_of_deleted_bodies_are_not_reused(
    shard: BackedUpShard, store: DirectoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new backup drops chunks whose bodies were all deleted, so expunged mail is not kept
    forever.
    """
    monkeypatch.setattr(chunks, "CHUNK_BYTES_MAX", 4_000)
    for number in range(10):
        shard.deliver("alice", build_message(number), number)
    first = shard.backup(store, "b-1")
    window = command_pb2.UpdateAccount(account_id="alice", undelete_window_ms=1)
    shard.execute(command_pb2.Command(time_ms=START_MS, update_account=window))
    wanted = command_pb2.Selection(messages=range(1, 6))
    expunge = command_pb2.ExpungeMessages(account_id="alice", messages=wanted)
    shard.execute(command_pb2.Command(time_ms=START_MS + 20, expunge_messages=expunge))
    shard.run_maintenance(START_MS + 100 * DAY_MS)
    shard.run_maintenance(START_MS + 200 * DAY_MS)
    second = shard.backup(store, "b-2", first)
    assert second.shards[0].bodies == 5
    reused = len(second.shards[0].body_chunks)
    assert 0 < reused < len(first.shards[0].body_chunks)
    assert verify(store, CLUSTER).problems == []


def test_a_store_with_several_clusters_requires_a_cluster_id(store: DirectoryStore) -> None:
    """If a store holds several clusters, omitting the cluster ID is an error that lists them."""
    with pytest.raises(BackupNotFoundError):
        find_only_cluster(store)
    store.put("clusters/a/head", b"")
    store.put("clusters/c/owner", b"")
    assert find_only_cluster(store) == "a"
    store.put("clusters/b/head", b"")
    with pytest.raises(BackupNotFoundError) as raised:
        find_only_cluster(store)
    assert "a, b" in raised.value.hint


# ---- the log -------------------------------------------------------------------------------------


@pytest.mark.slow
def test_replay_gives_the_state_of_every_replica(
    shard: BackedUpShard, store: DirectoryStore, tmp_path: Path
) -> None:
    """Replaying from either backup yields the live replica's digest at every archived index."""
    fill_store(shard, store)
    for backup in ("b-1", "b-2"):
        with reconstruct_shard(
            store, CLUSTER, GROUP, None, backup=backup, scratch_directory=tmp_path
        ) as restored:
            index, _, digest = restored.position
            assert (index, digest) == (shard.index, shard.digests[shard.index])
            assert list(iter_account_ids(restored)) == ["alice"]
    for number in range(9, 19):
        with reconstruct_shard(
            store, CLUSTER, GROUP, START_MS + number, scratch_directory=tmp_path
        ) as restored:
            index, _, digest = restored.position
            assert digest == shard.digests[index]
        assert restore_subjects(store, number, tmp_path) == list(range(number + 1))


def test_a_time_that_is_not_covered_is_rejected(
    shard: BackedUpShard, store: DirectoryStore, tmp_path: Path
) -> None:
    """A restore is rejected for a time before the first backup or after the end of the archive."""
    fill_store(shard, store)
    with pytest.raises(NotArchivedError):
        restore_subjects(store, 8, tmp_path)  # Before the first backup's clock.
    assert restore_subjects(store, 19, tmp_path) == list(range(20))
    with pytest.raises(NotArchivedError):
        # The archive does not show that it is complete up to this time.
        restore_subjects(store, 20, tmp_path)
    archive = LogArchive(store, CLUSTER)
    archive.open()
    archive.add({}, {GROUP: ArchivePosition(shard.index, START_MS + 20)})
    assert restore_subjects(store, 20, tmp_path) == list(range(20))


def test_a_restore_can_stop_within_a_log_entry(
    shard: BackedUpShard, store: DirectoryStore, tmp_path: Path
) -> None:
    """A restore can stop between two commands of one entry, because each has its own timestamp."""
    first = shard.backup(store, "b-1")
    raw = build_message(0)
    shard.execute(*(delivery("alice", raw, number) for number in (5, 6, 7)), raw=raw)
    shard.archive(LogArchive(store, CLUSTER), first.shards[0].index, shard.index, 100)
    for at_ms, count in ((4, 0), (5, 1), (6, 2), (7, 3), (99, 3)):
        assert len(restore_subjects(store, at_ms, tmp_path)) == count


def test_a_gap_in_the_log_limits_the_restorable_times(
    shard: BackedUpShard, store: DirectoryStore, tmp_path: Path
) -> None:
    """Times after a gap in the log cannot be restored until a later backup covers them."""
    archive = LogArchive(store, CLUSTER)
    for number in range(3):
        shard.deliver("alice", build_message(number), number)
    first = shard.backup(store, "b-1")
    base = first.shards[0].index
    for number in range(3, 9):
        shard.deliver("alice", build_message(number), number)
    shard.archive(archive, base, base + 2, 4)
    shard.archive(archive, base + 4, base + 6, 8)  # Two entries are missing.
    assert [each.index for each in LogAfterBackup(store, first, GROUP)] == [base + 1, base + 2]
    assert restore_subjects(store, 3, tmp_path) == [0, 1, 2, 3]
    with pytest.raises(NotArchivedError):
        restore_subjects(store, 6, tmp_path)
    shard.backup(store, "b-2")
    assert restore_subjects(store, 8, tmp_path) == list(range(9))


def test_the_archive_resumes_after_a_crash(
    shard: BackedUpShard, store: DirectoryStore, tmp_path: Path
) -> None:
    """A segment counts even if the head file was not updated, and duplicate entries are applied
    once.
    """
    fill_store(shard, store)
    head = store.get(f"clusters/{CLUSTER}/head")
    archive = LogArchive(store, CLUSTER)
    archive.open()
    position = archive.positions[GROUP].index
    shard.deliver("alice", build_message(20), 20)
    shard.archive(archive, position, position + 1, 20)
    store.put(f"clusters/{CLUSTER}/head", head)
    again = LogArchive(store, CLUSTER)
    again.open()
    assert again.positions[GROUP].index == position + 1
    shard.archive(again, position, position + 1, 21)
    assert restore_subjects(store, 20, tmp_path) == list(range(21))


def test_a_damaged_log_is_not_replayed(
    shard: BackedUpShard, store: DirectoryStore, tmp_path: Path
) -> None:
    """A restore fails if it would have to replay a damaged segment, rather than stopping early."""
    fill_store(shard, store)
    name = [name for name, _ in store.list(f"clusters/{CLUSTER}/log/")][5]
    path = tmp_path / "store" / name
    data = bytearray(path.read_bytes())
    data[-3] ^= 4
    path.write_bytes(data)
    with pytest.raises(ClusterError, match="damaged"):
        restore_subjects(store, 18, tmp_path)


def test_an_election_between_two_backups_is_not_damage(
    shard: BackedUpShard, store: DirectoryStore
) -> None:
    """Replaying a new leader's no-op entry yields the same digest as on the live replicas."""
    shard.deliver("alice", build_message(1), 1)
    first = shard.backup(store, "b-1")
    after = shard.index
    shard.append_and_apply([Entry(after + 1, 2, EntryKind.NOOP)])
    shard.deliver("alice", build_message(2), 2)
    shard.archive(LogArchive(store, CLUSTER), after, shard.index, 2)
    shard.backup(store, "b-2", first)
    assert verify(store, CLUSTER).problems == []


@in_virtual_time
async def test_reading_a_shard_fails_if_its_node_is_silent() -> None:
    """A backup does not wait until the distant deadline of the call for a node that hangs."""
    read = node_client.ShardRead(SimpleNamespace(read=asyncio.Event().wait), "shard 1")
    with pytest.raises(errors.UnavailableError, match="stopped sending"):
        await asyncio.wait_for(read.begin(), 60)
