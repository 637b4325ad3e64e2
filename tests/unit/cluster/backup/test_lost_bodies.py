"""Tests that the backup service restores lost bodies, and that backups and prunes respect them."""

from __future__ import annotations

import json
import random
from collections.abc import AsyncIterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import groupby, pairwise
from pathlib import Path
from unittest.mock import Mock

import pytest

from backed_up_shard import CLUSTER, GROUP, START_MS, BackedUpShard, ShardNodes
from mailraft.cluster.backup import body_restorer, completion, stream
from mailraft.cluster.backup import create as creating
from mailraft.cluster.backup import verify as verifying
from mailraft.cluster.backup.body_restorer import LostBodyRestorer
from mailraft.cluster.backup.body_search import BodySearch
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format import chunks
from mailraft.cluster.backup.format.archive import list_segment_names
from mailraft.cluster.backup.format.envelope import BackupFileKind, unseal
from mailraft.cluster.backup.format.manifest import BackupChunk, BackupManifest, list_backups
from mailraft.cluster.backup.prune import prune
from mailraft.cluster.backup.restoring.account import read_account
from mailraft.cluster.backup.restoring.replay import reconstruct_shard
from mailraft.cluster.backup.restoring.snapshot_source import list_unreadable
from mailraft.cluster.backup.roll_forward import BackupRollForward
from mailraft.cluster.backup.schedule import BackupSchedule, ScheduledPrune
from mailraft.cluster.backup.stores.bucket import BucketStore
from mailraft.cluster.backup.verify import verify
from mailraft.cluster.errors import FileError
from mailraft.common.temporary_files import TemporarySpace
from mailraft.internal.v1 import command_pb2
from mailraft.node.engine import keys
from mailraft.node.engine.errors import DiskError, FileDamagedError, NoSpaceError
from mailraft.node.engine.snapshot import encode_row
from mailraft.node.engine.store import NodeStore
from mailraft.wire import bodies, errors
from memory_bucket import MemoryBucket


class LossySite:
    """A shard that can lose bodies, with a backup service that has taken its first backup."""

    def __init__(self, shard: BackedUpShard) -> None:
        self.shard = shard
        self.requests: list[str] = []
        self.store = BucketStore(MemoryBucket({}, self.requests.append))
        self.nodes = ShardNodes(shard)
        self.restorer = LostBodyRestorer(self.nodes, self.store)
        self.reasons: list[str] = []
        self.service = self.create_service()

    def create_service(self, **options: object) -> stream.LogArchiver:
        return stream.LogArchiver(
            self.nodes,
            self.store,
            self.back_up,
            on_backup=lambda _, reason: self.reasons.append(reason),
            segment_s=0,
            **options,
        )

    def deliver(self) -> int:
        """Deliver a message, and return the index of its body."""
        self.shard.deliver("alice", b"Subject: %d\r\n\r\n" % self.shard.index)
        return self.shard.index

    def has_body(self, index: int) -> bool:
        return self.shard.engine.body(GROUP, index, 0) is not None

    async def back_up(self, *, full: bool = False) -> BackupManifest:
        """Take a backup as the service does."""
        return await create(
            self.nodes,
            self.store,
            full=full,
            allow_incomplete=True,
            restore_lost=self.restorer.step,
        )

    async def back_up_without(self, *indexes: int) -> BackupManifest:
        """Take a full backup while some bodies are unreadable."""
        stored = {each: self.shard.engine.body(GROUP, each, 0) for each in indexes}
        for index in indexes:
            self.shard.lose_body(index)
        manifest = await create(self.nodes, self.store, full=True, allow_incomplete=True)
        for index in indexes:
            self.shard.engine.replace_body(GROUP, index, 0, stored[index])
        return manifest

    def read_subjects(self, **options: object) -> list[int]:
        """Return the index in the subject of each message that a restore can read."""
        find_unreadable = partial(list_unreadable, account_ids=["alice"])
        with reconstruct_shard(
            self.store, CLUSTER, GROUP, None, find_unreadable=find_unreadable, **options
        ) as shard:
            assert not shard.unreadable
            self.notes = shard.notes
            account = read_account(shard, "alice")
            return [int(account.read_raw(each).split()[1]) + 1 for each in account.messages]


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LossySite]:
    """Yield a site with the account alice."""
    monkeypatch.setattr("mailraft.cluster.backup.create.RETRY_DELAY_S", 0)
    with closing(BackedUpShard(tmp_path)) as shard:
        shard.create("alice")
        site = LossySite(shard)
        await site.service.begin()
        yield site


async def test_bodies_are_restored_from_backups_and_from_the_log(site: LossySite) -> None:
    """The service restores each lost body that its store has, and leaves the others lost."""
    backed_up = site.deliver()
    await site.back_up()
    prune(site.store, CLUSTER, 1)
    archived = site.deliver()
    await site.service.step()
    unprotected = site.deliver()
    indexes = (backed_up, archived, unprotected)
    for index in indexes:
        site.shard.lose_body(index)
    await site.restorer.step()
    assert list(map(site.has_body, indexes)) == [True, True, False]


async def test_a_search_reads_only_the_files_that_may_have_a_body(site: LossySite) -> None:
    """It finds the body at each end of the log, and reads no file twice or after its success."""
    old = site.deliver()
    site.shard.lose_body(old)
    await site.service.step()
    saved = [site.deliver()]
    for _ in range(2):
        await site.back_up()
    await site.service.step()
    archived = []
    for _ in range(3):
        archived.append(site.deliver())
        await site.service.step()
    prune(site.store, CLUSTER, 2)
    manifests = list_backups(site.store)
    assert len(list_segment_names(site.store, CLUSTER)) == 3

    def search(indexes: list[int], *, accepts: bool = True) -> tuple[list[int], int, int]:
        """Return the bodies that were found, and the numbers of chunks and segments read."""
        body_search = BodySearch(site.store, site.nodes.map, GROUP, [(e, 0) for e in indexes])
        site.requests.clear()
        found = []
        for copies in body_search.iter_store(CLUSTER, manifests):
            found += [index for index, _ in copies]
            if accepts:
                body_search.wanted -= copies.keys()
        reads = [each for each in site.requests if each.startswith("get ")]
        return found, sum("chunks/" in e for e in reads), sum("/log/" in e for e in reads)

    # The first segment is read once more, to learn where the log begins.
    assert search(saved) == (saved, 1, 0)
    assert search(saved, accepts=False) == (saved, 1, 1)
    assert search([old]) == ([], 0, 1)
    assert search([old, archived[2]]) == ([archived[2]], 0, 2)
    assert search(archived[:1]) == (archived[:1], 0, 4)
    assert search(archived[1:], accepts=False) == (archived[:0:-1], 0, 4)


async def test_a_body_that_the_store_lacks_is_given_up(
    site: LossySite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The searches for one body are bounded, and do not delay those for a later loss."""
    monkeypatch.setattr(body_restorer, "SEARCH_DELAYS_S", (0.0, 0.0))
    searches = []

    def record_search(*arguments: object) -> BodySearch:
        searches.append(arguments[-1])
        return BodySearch(*arguments)

    monkeypatch.setattr(body_restorer, "BodySearch", record_search)
    archived = site.deliver()
    await site.service.step()
    unprotected = site.deliver()
    site.shard.lose_body(unprotected)
    for _ in range(10):
        await site.restorer.step()
    site.shard.lose_body(archived)
    await site.restorer.step()
    assert searches == [*[{(unprotected, 0)}] * 3, {(archived, 0)}]
    assert site.has_body(archived)


async def test_a_node_rejects_other_mail(site: LossySite) -> None:
    """The backup role cannot change a message by supplying another body for its position."""
    index = site.deliver()
    forged = {(index, 0): bodies.encode(b"Subject: x\r\n\r\n"), (index, 1): bodies.encode(b"new")}
    original = site.shard.engine.body(GROUP, index, 0)
    await site.nodes.replace_bodies(1, GROUP, forged)
    assert site.shard.engine.body(GROUP, index, 0) == original
    site.shard.lose_body(index)
    assert await site.nodes.replace_bodies(1, GROUP, forged) == {(index, 0)}
    assert not list(site.shard.engine.bodies(GROUP))


async def test_a_backup_first_restores_what_the_store_has(site: LossySite) -> None:
    """The service omits no body that is in its archived log."""
    index = site.deliver()
    await site.service.step()
    site.shard.lose_body(index)
    assert not (await site.back_up()).omitted_bodies
    assert not verify(site.store, CLUSTER).problems


async def test_the_service_continues_after_a_body_that_was_never_archived(site: LossySite) -> None:
    """Neither the archive nor the backups stop, and every backup states what it omits."""
    index = site.deliver()
    site.shard.lose_body(index)
    await site.service.step()
    assert site.reasons == [stream.BEGIN, stream.UNREADABLE]
    later = site.deliver()
    await site.service.step()
    site.shard.lose_body(later)
    await site.restorer.step()
    assert site.has_body(later)
    await site.back_up()
    omitted = [each.shards[0].omitted for each in list_backups(site.store)]
    assert omitted == [(), ((index, 0),), ((index, 0),)]


async def test_a_corrupt_body_is_not_backed_up(site: LossySite) -> None:
    """A body that fails its checksum is omitted like a missing one."""
    index = site.deliver()
    stored = site.shard.engine.body(GROUP, index, 0)
    site.shard.engine.replace_body(GROUP, index, 0, stored[:-1] + bytes([stored[-1] ^ 1]))
    with pytest.raises(errors.DataLossError, match="lacks 1 bodies"):
        await create(site.nodes, site.store)
    assert (await site.back_up()).shards[0].omitted == ((index, 0),)


def damage_blob(directory: Path, content: bytes) -> None:
    """Overwrite some content in the only blob file of an engine."""
    [path] = directory.glob("db/*.blob")
    with path.open("r+b") as file:
        file.seek(path.read_bytes().index(content))
        file.write(b"damage")


async def test_a_scan_continues_after_a_damaged_blob(site: LossySite, tmp_path: Path) -> None:
    """The engine's iterator fails at that body, and the bodies on both sides are backed up."""
    raws = [b"Subject: %d\r\n\r\n" % n + random.Random(n).randbytes(5_000) for n in range(3)]
    for raw in raws:
        site.shard.deliver("alice", raw)
    site.shard.engine.flush_memtables()
    damage_blob(tmp_path, raws[1][1_000:1_100])
    with pytest.raises(FileDamagedError):
        await create(site.nodes, site.store)
    for _ in range(2):
        [shard] = (await create(site.nodes, site.store, allow_incomplete=True)).shards
        assert shard.omitted == ((site.shard.index - 1, 0),)
        assert shard.omission_cause.startswith("a body cannot be read: ")
        assert not shard.is_omission_temporary
        assert list_backups(site.store)[-1].shards == (shard,)
        assert sum(each.rows for each in shard.body_chunks) == 2


async def test_earlier_releases_can_read_a_manifest_with_omissions(site: LossySite) -> None:
    """The omitted bodies are stored where earlier releases ignore unknown fields.

    Those releases find a missing chunk instead, so they cannot take the backup for a complete one.
    """
    site.shard.lose_body(site.deliver())
    manifest = await site.back_up()
    assert list_backups(site.store)[-1] == manifest
    fields = json.loads(unseal(BackupFileKind.MANIFEST, manifest.name, manifest.encode()))
    [shard] = fields["shards"]
    assert not [name for name in shard if name.startswith(("omi", "is_"))]
    [chunk] = [BackupChunk(**each) for each in shard["body_chunks"]]
    assert not site.store.has(chunk.name)
    assert chunk.first_index == chunk.last_index < manifest.shards[0].omitted[0][0]


@pytest.mark.parametrize("source", ["backup", "log"])
async def test_a_prune_keeps_the_last_copy_of_a_body(site: LossySite, source: str) -> None:
    """The backup that leads to the body is kept and reported, until a newer one has the body."""
    site.deliver()
    await site.service.step()
    index = site.deliver()
    if source == "backup":
        await site.back_up()
    holder = list_backups(site.store)[-1]
    await site.service.step()
    for _ in range(2):
        site.deliver()
        await site.service.step()
    site.shard.lose_body(index)
    await create(site.nodes, site.store, full=True, allow_incomplete=True)
    site.deliver()
    newest = await create(site.nodes, site.store)
    segments = list_segment_names(site.store, CLUSTER)
    assert prune(site.store, CLUSTER, 1).last_copies == (holder.id,)
    if source == "log":  # The backup is of no use without the log that leads to the body.
        assert list_segment_names(site.store, CLUSTER)[:2] == segments[1:3]
    assert list_backups(site.store) == [holder, newest]
    pruning = ScheduledPrune(site.store, CLUSTER)
    await pruning.run(BackupSchedule(keep=1))
    assert holder.id in pruning.problem
    await site.restorer.step()
    assert site.has_body(index)
    complete = await site.back_up()
    await pruning.run(BackupSchedule(keep=1))
    assert (list_backups(site.store), pruning.problem) == ([complete], "")


async def test_a_prune_keeps_the_last_copy_for_every_kept_backup(site: LossySite) -> None:
    """The newest backup no longer needs the body, but the one before it does."""
    index = site.deliver()
    await site.back_up_without()
    holder = await site.back_up_without()
    incomplete = await site.back_up_without(index)
    delete = command_pb2.DeleteAccount(account_id="alice", force=True)
    site.shard.execute(command_pb2.Command(time_ms=START_MS, delete_account=delete))
    for days in (30, 60, 90):
        site.shard.run_maintenance(START_MS + days * 86_400_000)
    site.shard.lose_body(index)
    newest = await site.back_up_without()
    assert not newest.shards[0].bodies
    assert prune(site.store, CLUSTER, 2).last_copies == (holder.id,)
    assert list_backups(site.store) == [holder, incomplete, newest]
    assert site.read_subjects(backup=incomplete.id) == [index]


async def test_a_prune_prefers_a_copy_that_stays_anyway(site: LossySite) -> None:
    """A long-term backup or a later one makes the other holders of a body obsolete."""
    index = site.deliver()
    await site.back_up()
    kept = [await site.back_up_without(index), await site.back_up()]
    assert prune(site.store, CLUSTER, 2).last_copies == ()
    assert list_backups(site.store) == kept


async def test_a_prune_keeps_a_last_copy_from_before_the_oldest_backup(site: LossySite) -> None:
    """No backup precedes the segment, so only the body keeps it in the store."""
    first = list_backups(site.store)[0]
    indexes = []
    for _ in range(3):
        indexes.append(site.deliver())
        await site.service.step()
    await site.back_up_without(indexes[1])
    site.store.delete(first.name)
    assert prune(site.store, CLUSTER, 1).segments > 0
    assert site.read_subjects() == indexes


@pytest.mark.parametrize("seed", range(6))
async def test_each_backup_omits_exactly_what_it_could_never_read(
    site: LossySite, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Bodies vanish and return at random, within and between the chunks of earlier backups."""
    rng = random.Random(seed)
    monkeypatch.setattr(chunks, "CHUNK_BYTES_MAX", rng.choice((100, 200, 10_000)))
    monkeypatch.setattr(creating, "WANTED_BODIES_MAX", rng.choice((2, 100)))
    stored = {}
    saved = set()
    for _ in range(6):
        for index in [site.deliver() for _ in range(rng.randrange(6))]:
            stored[index] = site.shard.engine.body(GROUP, index, 0)
        for index, body in stored.items():
            if rng.random() < 0.6:
                site.shard.lose_body(index)
            else:
                site.shard.engine.replace_body(GROUP, index, 0, body)
                saved.add(index)
        [shard] = (await create(site.nodes, site.store, allow_incomplete=True)).shards
        assert shard.omitted == tuple((each, 0) for each in stored if each not in saved)
        assert all(a.last_index < b.first_index for a, b in pairwise(shard.body_chunks))
        rows = []
        for chunk in shard.body_chunks:
            found = chunks.read_body_rows(site.store, chunk)
            indexes = [keys.relative_body_position(key)[0] for key, _ in found]
            assert (indexes[0], indexes[-1]) == (chunk.first_index, chunk.last_index)
            assert chunk.size_bytes - len(encode_row(*found[-1])) < chunks.CHUNK_BYTES_MAX
            rows += zip(indexes, (body for _, body in found), strict=True)
        assert rows == [(each, stored[each]) for each in sorted(saved)]
    [shard] = (await create(site.nodes, site.store, full=True, allow_incomplete=True)).shards
    assert all(each.size_bytes >= chunks.CHUNK_BYTES_MAX for each in shard.body_chunks[:-1])


@pytest.mark.parametrize("wanted_max", [1, 100])
@pytest.mark.parametrize("is_old", [False, True], ids=["current nodes", "nodes of 1.0.0"])
async def test_replicas_complete_each_other(
    site: LossySite, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_old: bool, wanted_max: int
) -> None:
    """Both of two replicas lack one body, each lacks another one, and the third is down."""
    monkeypatch.setattr(creating, "WANTED_BODIES_MAX", wanted_max)
    indexes = [site.deliver() for _ in range(3)]
    asked = []
    with closing(BackedUpShard(tmp_path / "second")) as second:
        second.append_and_apply(site.shard.entries)
        site.shard.lose_body(indexes[1])
        second.lose_body(indexes[2])
        for replica in (site.shard, second):
            replica.lose_body(indexes[0])

        def read_shard(node: int, request):
            asked.append(node)
            assert request.bodies_only or request.bytes_per_s == 1_000
            if node == 2:
                raise errors.UnavailableError("the node is down")
            if is_old:
                for name in ("omit_unreadable_bodies", "wanted_bodies", "bodies_only"):
                    request.ClearField(name)
            return ShardNodes(site.shard if node == 1 else second).read_shard(node, request)

        site.nodes.read_shard = read_shard
        site.nodes.list_replica_nodes = lambda *_, **__: [1, 2, 3]
        manifest = await create(site.nodes, site.store, allow_incomplete=True, bytes_per_s=1_000)
    [shard] = manifest.shards
    assert shard.omitted == ((indexes[0], 0),)
    assert sum(each.rows for each in shard.body_chunks) == 2
    assert [node for node, _ in groupby(asked)] == [1, 2, 3, 1]


async def test_the_service_completes_a_backup(
    site: LossySite, clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It reports the omission, also after a restart, and takes no backup that would not help."""
    monkeypatch.setattr(completion, "time", clock)
    monkeypatch.setattr(completion, "SAMPLE_BODIES", 1)
    indexes = [site.deliver() for _ in range(3)]
    stored = [site.shard.engine.body(GROUP, each, 0) for each in indexes]
    for index in indexes:
        site.shard.lose_body(index)
    await site.service.step()
    reports = []
    service = site.create_service(on_progress=reports.append)
    await service.begin()

    async def wait_for_probes() -> None:
        for _ in indexes:
            clock.advance(completion.PROBE_S_MAX)
            await service.step()

    read_shard = site.nodes.read_shard = Mock(wraps=site.nodes.read_shard)
    for probes in (0, 1, 1, 2):
        clock.advance(completion.PROBE_S / 2)
        await service.step()
        assert read_shard.call_count == probes
    await wait_for_probes()
    assert site.reasons == [stream.BEGIN, stream.UNREADABLE]
    status = service.build_status()
    assert "omits 3 bodies of s1, because no replica had an intact copy" in status.omission
    assert status.backup_problem == status.omission
    assert (status.shards[0].omitted_bodies, status.shards[0].has_open_gap) == (3, False)
    assert (reports[-1].omitted_bodies, reports[-1].failed) == ({GROUP: 3}, {})
    site.shard.engine.replace_body(GROUP, indexes[2], 0, stored[2])
    await wait_for_probes()
    assert site.reasons[2:] == [stream.INCOMPLETE]
    for index, body in zip(indexes, stored, strict=True):
        site.shard.engine.replace_body(GROUP, index, 0, body)
    assert service.build_status().shards[0].omitted_bodies == 2
    await service.step()
    assert site.reasons[2:] == [stream.INCOMPLETE]
    await wait_for_probes()
    assert site.reasons[2:] == [stream.INCOMPLETE] * 2
    status = service.build_status()
    assert (status.omission, status.backup_problem, reports[-1].omitted_bodies) == ("", "", {})
    assert verify(site.store, CLUSTER).status == "OK"


async def test_verify_lists_a_bounded_number_of_messages(
    site: LossySite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It counts the others."""
    monkeypatch.setattr("mailraft.cluster.backup.verify.LISTED_MESSAGES_MAX", 2)
    manifest = await site.back_up_without(*(site.deliver() for _ in range(3)))
    result = verify(site.store, CLUSTER)
    assert [each.message for each in result.unreadable[manifest.id]] == ["M1", "M2"]
    assert (result.status, result.unlisted_messages) == ("DAMAGED", 1)


async def test_verify_finds_the_lost_body_of_an_expunged_message(site: LossySite) -> None:
    """The state refers to the body, although its account has just been deleted."""
    index = site.deliver()
    delete = command_pb2.DeleteAccount(account_id="alice", force=True)
    site.shard.execute(command_pb2.Command(time_ms=START_MS, delete_account=delete))
    await site.back_up_without(index)
    [problem] = verify(site.store, CLUSTER).problems
    assert "(no current message needs them; deleted mail" in problem


async def test_a_full_scratch_directory_is_not_reported_as_damage(
    site: LossySite, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error names the directory and the option."""
    await site.back_up_without(site.deliver())
    monkeypatch.setattr(NodeStore, "flush", Mock(side_effect=NoSpaceError("no space left")))
    with pytest.raises(FileError, match=f"in {tmp_path}: no space left") as raised:
        verify(site.store, CLUSTER, scratch_directory=tmp_path)
    assert "--scratch" in raised.value.hint
    monkeypatch.undo()


async def test_the_closing_of_a_full_engine_does_not_hide_the_cause(
    site: LossySite, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """RocksDB fails again when it is closed, with an error that does not mention space."""
    await site.back_up_without(site.deliver())
    close = NodeStore.close

    def fail_to_close(store: NodeStore) -> None:
        close(store)
        raise DiskError("Writer has previous error")

    with monkeypatch.context() as patch:
        patch.setattr(NodeStore, "flush", Mock(side_effect=NoSpaceError("full")))
        patch.setattr(NodeStore, "close", fail_to_close)
        with pytest.raises(FileError, match="no space left on its file system of"):
            verify(site.store, CLUSTER, scratch_directory=tmp_path)


async def test_a_lack_of_space_is_reported_before_anything_is_loaded(
    site: LossySite, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error names the directory, the space and the option. An exact fit is accepted."""
    site.deliver()
    [shard] = (await site.back_up()).shards
    assert shard.size_bytes == sum(each.size_bytes for each in (*shard.state, *shard.body_chunks))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(TemporarySpace, "measure_free_bytes", lambda _: shard.size_bytes)
    assert verify(site.store, CLUSTER).problems == []
    monkeypatch.setattr(TemporarySpace, "measure_free_bytes", lambda _: 10)
    monkeypatch.setattr(NodeStore, "open", Mock(side_effect=AssertionError))
    monkeypatch.setattr(verifying, "read_ahead", Mock(side_effect=AssertionError))
    expected = f"shard {GROUP} in {tmp_path}: about .* are needed, but only 10 B are free"
    for operation in (partial(verify, site.store, CLUSTER), site.read_subjects):
        with pytest.raises(FileError, match=expected) as raised:
            operation()
        assert "--scratch" in raised.value.hint


async def test_the_service_reports_the_backup_of_another_process(site: LossySite) -> None:
    """Its survey of the store finds that backup."""
    await site.back_up_without(site.deliver())
    await site.service.verify_step()
    assert site.service.build_status().shards[0].omitted_bodies == 1


@pytest.mark.parametrize("on_demand", [False, True])
@pytest.mark.parametrize("source", ["older backup", "newer backup", "log"])
async def test_a_restore_takes_a_body_from_any_file(
    site: LossySite, source: str, on_demand: bool
) -> None:
    """Verification does so too, and fails only while the incomplete backup is the newest."""
    indexes = [site.deliver() for _ in range(3)]
    if source == "older backup":
        await site.back_up()
    if source == "log":
        await site.service.step()
    incomplete = await site.back_up_without(indexes[1])
    if source == "newer backup":
        await site.back_up()
    assert site.read_subjects(backup=incomplete.id, on_demand=on_demand) == indexes
    assert site.notes == [
        f"1 bodies that the backup {incomplete.id} lacks were taken from other files of the store"
    ]
    result = verify(site.store, CLUSTER)
    omission = incomplete.describe_omission()
    if source == "newer backup":
        assert (result.status, result.warnings[0]) == ("OK", omission)
        result = verify(site.store, CLUSTER, (incomplete.id,))
    assert (result.status, result.incomplete) == ("INCOMPLETE", [omission])
    assert omission not in result.warnings
    assert not result.unreadable


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({}, ""),
        ({"gap": True}, "compacted"),
        ({"configuration_version": 1 << 32}, "forced recovery"),
        ({"last_slot": 0}, "was split"),
    ],
)
async def test_a_backup_is_rolled_forward_only_by_its_own_log(
    site: LossySite, fields: dict, problem: str
) -> None:
    """The log arrives in parts, and the result still says which bodies it omits and why."""
    base = await site.back_up_without(site.deliver())
    shard = replace(base.shards[0], omission_cause="an outage", is_omission_temporary=True)
    base = replace(base, shards=(shard,))
    for _ in range(2):
        site.deliver()

    async def read_log(*arguments: int, **_: int):
        read = await ShardNodes(site.shard).read_log(*arguments)
        return replace(read, entries=read.entries[:1], **fields)

    site.nodes.read_log = read_log
    roll_forward = BackupRollForward(site.nodes, site.store, base, lambda _: GROUP, 0)
    if problem:
        with pytest.raises(errors.UnavailableError, match=problem):
            await roll_forward.run({GROUP})
        return
    manifest = await roll_forward.run({GROUP})
    [advanced] = manifest.shards
    assert advanced.digest == site.shard.digests[site.shard.index].hex()
    assert sum(each.rows for each in advanced.body_chunks) == 2
    assert manifest.describe_omission() == base.describe_omission()
    assert advanced.is_omission_temporary
    assert manifest.new_bytes > base.new_bytes
