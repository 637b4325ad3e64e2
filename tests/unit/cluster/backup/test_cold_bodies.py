"""Tests of backups and restores of a cluster that has cold bodies."""

from __future__ import annotations

import asyncio
import json
import re
import time
from collections.abc import AsyncIterator
from contextlib import nullcontext
from copy import deepcopy
from functools import partial
from itertools import cycle
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from typer.testing import Result

from cli_runner import run_line
from cold_cluster import SHARD, ColdCluster, run_cold_cluster
from cold_mail import fetch_messages, make_messages, store_cold_messages, store_messages
from mailraft.accounts.copy.messages import APPEND_MESSAGES_MAX
from mailraft.cluster.backup import create as creating
from mailraft.cluster.backup import node_client
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.manifest import list_backups
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring import cold_messages
from mailraft.cluster.backup.restoring.account import read_account
from mailraft.cluster.backup.restoring.cold_messages import ColdMessageMover, ColdMoveError
from mailraft.cluster.backup.restoring.replay import reconstruct_shard
from mailraft.cluster.backup.restoring.restore import (
    RestoreTarget,
    restore_account,
    restore_cluster,
)
from mailraft.cluster.backup.stream import BackupSchedule, LogArchiver
from mailraft.cluster.backup.verify import verify
from mailraft.cluster.cli.session import CommandSession
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.internal.v1.backup_status_pb2 import BackupStatus
from mailraft.node.admin import backup_source
from mailraft.node.admin.backup_status import BackupStatusFile
from mailraft.objects.s3 import BucketDeniedError, BucketUnavailableError, ObjectMissingError
from mailraft.v1 import admin_pb2
from mailraft.wire import errors
from mailraft.wire.credentials import Insecure

pytestmark = pytest.mark.slow

OLD, RECENT = make_messages(100, 1_000), make_messages(3, 100, seed=1)
PACK_BYTES = 32 * 1024


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ColdCluster]:
    """Yield one node with a bucket. Failed calls are retried without a delay."""
    monkeypatch.setattr(creating, "RETRY_DELAY_S", 0.0)
    # The search index would make requests of its own.
    async with run_cold_cluster(tmp_path / "source", search_index=False) as running:
        running.policy.cold_pack_bytes = PACK_BYTES
        yield running


@pytest.fixture
async def nodes(cluster: ColdCluster) -> AsyncIterator[BackupNodeClient]:
    """Yield the backup client for the node."""
    async with BackupNodeClient(cluster.map, Insecure()) as client:
        yield client


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    """Return an empty backup store."""
    return DirectoryStore(tmp_path / "store", create=True)


def read_backup(store: DirectoryStore, cluster: ColdCluster) -> list[bytes]:
    """Verify the store, and return the sorted messages of alice at the end of its archive."""
    assert verify(store, cluster.map.cluster_id).problems == []
    with reconstruct_shard(store, cluster.map.cluster_id, SHARD, None) as shard:
        account = read_account(shard, "alice")
        assert account is not None
        return sorted(map(account.read_raw, account.messages))


def fail_request(_request: str) -> None:
    """Fail a request to the bucket."""
    raise BucketUnavailableError("the bucket is down")


async def test_a_backup_reads_each_pack_once_and_needs_no_bucket(
    cluster: ColdCluster, nodes: BackupNodeClient, store: DirectoryStore
) -> None:
    """The first backup makes one request per pack, and the next one makes none."""
    await store_cold_messages(cluster, OLD)
    await store_messages(cluster.mail, RECENT)
    cluster.requests.clear()
    await create(nodes, store, allow_incomplete=True)
    assert len(cluster.requests) == len(cluster.list_packs()) == 4
    cluster.objects.clear()
    cluster.before_request = fail_request
    await create(nodes, store)
    assert read_backup(store, cluster) == sorted(OLD + RECENT)
    target = RestoreTarget(cluster.mail, nodes)
    await restore_account(store, cluster.map.cluster_id, target, "alice", into="copy")
    assert (await cluster.mail.get_account("copy")).usage.messages == len(OLD + RECENT)


async def test_a_node_keeps_the_status_of_the_service(
    nodes: BackupNodeClient, tmp_path: Path
) -> None:
    """The alarms and the metrics are derived from that copy."""
    status = BackupStatus(shards=[{"group": SHARD, "omitted_bodies": 2}], omission="no pack")
    assert await nodes.record_status(status) == {1}
    [path] = await asyncio.to_thread(lambda: list(tmp_path.rglob("backup-status")))
    stored = BackupStatusFile(path.parent).read()
    stored.ClearField("age_ms")
    assert stored == status


async def test_cold_and_local_bodies_are_merged_in_order(
    cluster: ColdCluster,
    nodes: BackupNodeClient,
    store: DirectoryStore,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Bodies may alternate, be both cold and local, and be parts of one large message."""
    monkeypatch.setattr(backup_source, "BATCH_BODIES", 3)
    messages = OLD[:10] + make_messages(1, 600_000)
    await cluster.mail.create_account("alice")
    await store_messages(cluster.mail, messages)
    positions = list(cluster.list_local_bodies())
    assert len(positions) > len(messages)
    await cluster.shard.move_now(positions[::2])
    await create(nodes, store)
    assert read_backup(store, cluster) == sorted(messages)
    await cluster.drop_local_copies()
    await create(nodes, store, full=True)
    assert read_backup(store, cluster) == sorted(messages)


async def test_replay_keeps_the_bodies_that_are_moved_and_recalled(
    cluster: ColdCluster, nodes: BackupNodeClient, store: DirectoryStore
) -> None:
    """The archived log moves bodies of the base backup and of later entries, and recalls them."""
    await cluster.mail.create_account("alice")
    await store_messages(cluster.mail, OLD[:5])
    archiver = LogArchiver(nodes, store, partial(create, nodes, store), segment_s=0.0)
    await archiver.begin()
    await store_messages(cluster.mail, RECENT)
    await cluster.shard.move_now(list(cluster.list_local_bodies()))
    await archiver.step()
    assert read_backup(store, cluster) == sorted(OLD[:5] + RECENT)
    await cluster.recall_all()
    await archiver.step()
    assert read_backup(store, cluster) == sorted(OLD[:5] + RECENT)
    await create(nodes, store)
    assert read_backup(store, cluster) == sorted(OLD[:5] + RECENT)


async def test_a_backup_never_omits_a_cold_body_silently(
    cluster: ColdCluster, nodes: BackupNodeClient, store: DirectoryStore
) -> None:
    """An outage and a lost pack fail with their cause, unless the caller accepts omissions."""
    await store_cold_messages(cluster, OLD)
    cluster.before_request = fail_request
    with pytest.raises(errors.UnavailableError, match="the bucket is down"):
        await create(nodes, store)
    cluster.before_request = lambda _: None
    lost = cluster.list_packs()[0]
    del cluster.objects[lost.name]
    with pytest.raises(errors.DataLossError, match=f"{lost.name} is missing"):
        await create(nodes, store)
    assert not list_backups(store)
    manifest = await create(nodes, store, allow_incomplete=True)
    result = verify(store, cluster.map.cluster_id)
    [problem] = result.problems
    assert f"{lost.live_bodies} bodies cannot be restored" in problem
    messages = result.unreadable[manifest.id]
    assert len(messages) == lost.live_bodies
    assert {(each.account, *each.mailboxes) for each in messages} == {("alice", "INBOX")}


@pytest.mark.parametrize("fault", ["missing", "damaged", "denied", "failing"])
async def test_one_unreadable_pack_costs_no_other(
    cluster: ColdCluster, nodes: BackupNodeClient, store: DirectoryStore, fault: str
) -> None:
    """The backup records the cause, and the next one downloads only that pack."""
    await store_cold_messages(cluster, OLD)
    await store_messages(cluster.mail, RECENT)
    pack = max(cluster.list_packs(), key=lambda each: each.live_bodies)
    original = cluster.objects[pack.name]

    def fail_pack(request: str) -> None:
        if pack.name in request:
            raise (BucketDeniedError if fault == "denied" else BucketUnavailableError)("no")

    if fault == "missing":
        del cluster.objects[pack.name]
    elif fault == "damaged":
        cluster.objects[pack.name] = bytes(len(original))
    else:
        cluster.before_request = fail_pack
    manifest = await create(nodes, store, allow_incomplete=True)
    assert list_backups(store) == [manifest]
    assert manifest.omitted_bodies == pack.live_bodies
    assert pack.name in manifest.describe_omission()
    assert manifest.shards[0].is_omission_temporary == (fault in ("denied", "failing"))
    cluster.objects[pack.name] = original
    cluster.before_request = lambda _: None
    cluster.requests.clear()
    assert not (await create(nodes, store, allow_incomplete=True)).omitted_bodies
    assert cluster.requests == [f"get_range {pack.name}"]
    assert read_backup(store, cluster) == sorted(OLD + RECENT)


async def test_a_temporary_cause_is_reported_before_a_loss(
    cluster: ColdCluster,
    nodes: BackupNodeClient,
    store: DirectoryStore,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The caller must learn that another attempt may help. The first such cause is kept."""
    monkeypatch.setattr(backup_source, "BATCH_BODIES", 1)
    await store_cold_messages(cluster, OLD[:3])
    failures = cycle([ObjectMissingError("no"), *map(BucketDeniedError, ("second", "third"))])
    cluster.before_request = Mock(side_effect=failures)
    [shard] = (await create(nodes, store, allow_incomplete=True)).shards
    assert shard.is_omission_temporary
    assert shard.omission_cause.endswith("second")


async def test_an_outage_is_not_waited_for_once_for_each_pack(
    cluster: ColdCluster,
    nodes: BackupNodeClient,
    store: DirectoryStore,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """One read fails with all its retries. The local mail is backed up and can be restored."""
    monkeypatch.setattr(backup_source, "BATCH_BODIES", 40)
    await store_cold_messages(cluster, OLD)
    await cluster.drop_local_copies()
    await store_messages(cluster.mail, RECENT)
    cluster.before_request = fail_request
    cluster.requests.clear()
    for _ in range(2):
        manifest = await create(nodes, store, allow_incomplete=True)
        assert (manifest.omitted_bodies, manifest.shards[0].is_omission_temporary) == (100, True)
    assert len([each for each in cluster.requests if each.startswith("get_range")]) == 1
    target = RestoreTarget(cluster.mail, nodes)
    result = await restore_account(store, cluster.map.cluster_id, target, "alice", into="copy")
    assert (result.appended, len(result.damaged)) == (len(RECENT), len(OLD))
    cluster.before_request = lambda _: None
    await create(nodes, store, allow_incomplete=True)
    assert read_backup(store, cluster) == sorted(OLD + RECENT)


async def test_no_command_takes_an_incomplete_backup_for_a_complete_one(
    cluster: ColdCluster, store: DirectoryStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only --skip-lost-bodies accepts a lost body, and it does not accept an outage."""
    operator = AsyncMock()
    operator.map.return_value = cluster.map
    operator.settings.return_value = admin_pb2.Settings()
    monkeypatch.setattr(CommandSession, "operator", operator)

    async def run(command: str, status: int) -> Result:
        line = f"{command} --store {tmp_path / 'store'}"
        if not command.startswith(("backup list", "backup verify")):
            line += f" --server {cluster.address} --insecure"
        result = await asyncio.to_thread(run_line, line)
        assert result.exit_code == status, result.output
        return result

    def has_recorded_backup() -> bool:
        return any(tmp_path.rglob("last-backup"))

    await store_cold_messages(cluster, OLD[:2])
    last_id = max([each.id async for each in cluster.mail.iter_messages("alice")])
    await store_messages(cluster.mail, RECENT)
    objects = dict(cluster.objects)
    cluster.before_request = fail_request
    assert "the bucket is down" in (await run("backup create --skip-lost-bodies", 3)).stderr
    cluster.before_request = lambda _: None
    cluster.objects.clear()
    assert " omitted=2 " in (await run("backup create --skip-lost-bodies", 0)).stdout
    created = await run("backup create -o json", 1)
    assert "BACKUP_INCOMPLETE" in created.stderr
    assert json.loads(created.stdout)["complete"] is False
    assert not has_recorded_backup()
    assert len(json.loads((await run("backup list -o json", 1)).stdout)["incomplete"]) == 1
    for command in ("backup verify", "restore account alice --into bob", "restore packs"):
        stderr = (await run(command, 1)).stderr
        assert re.search(rf"message {last_id},? in '?INBOX", stderr), command
    assert len((await cluster.mail.list_messages("bob")).messages) == len(RECENT)
    assert (await run("restore packs --dry-run", 0)).stdout.startswith("dry run: ")
    assert (await run("restore packs -o json", 1)).stdout.count('"INBOX"') == 2

    cluster.objects.update(objects)
    assert json.loads((await run("backup create -o json", 0)).stdout)["complete"] is True
    assert has_recorded_backup()
    for command in ("backup list", "backup verify"):
        assert (await run(command, 0)).stderr.count("warning: the backup b-") == 3
    first = list_backups(store)[0].id
    assert (await run(f"backup verify {first}", 1)).stdout.startswith("INCOMPLETE ")


async def test_a_restore_in_place_repairs_cold_bodies(
    cluster: ColdCluster,
    nodes: BackupNodeClient,
    store: DirectoryStore,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The messages of a lost pack are readable again, and none is appended."""
    await store_cold_messages(cluster, OLD[:3])
    [chunk] = (await create(nodes, store)).shards[0].body_chunks
    mail = cluster.mail
    target = RestoreTarget(mail, nodes)
    restore = partial(restore_account, store, cluster.map.cluster_id, target, "alice")
    with monkeypatch.context() as patch:
        patch.setattr(mail, "fetch_body", AsyncMock())  # A real download would fill the cache.
        assert (await restore()).repaired == 0
        outage = AsyncMock(side_effect=errors.ColdStorageUnavailableError("down"))
        patch.setattr(mail, "fetch_body", outage)
        result = await restore()
    [note] = result.notes
    assert ("were not checked" in note, result.repaired, outage.await_count) == (True, 0, 1)
    del cluster.objects[cluster.list_packs()[0].name]
    saved = store.get(chunk.name)
    store.delete(chunk.name)
    result = await restore()
    assert (result.repaired, len(result.damaged)) == (0, 3)
    store.put(chunk.name, saved)
    result = await restore()
    assert (result.repaired, result.appended, result.damaged) == (3, 0, [])
    raws = [await mail.fetch_body("alice", each.id) async for each in mail.iter_messages("alice")]
    assert sorted(raws) == sorted(OLD[:3])


async def test_a_pack_that_dies_during_a_backup_is_not_lost(cluster: ColdCluster) -> None:
    """The backup must read it again, even if it may skip lost bodies."""
    await store_cold_messages(cluster, OLD[:5])
    skipping, omitting = (
        backup_source.BackupSource(
            cluster.store(), request, cluster.node.cold_access, asyncio.to_thread
        )
        for request in (
            pb.ReadShardRequest(group=SHARD, skip_lost_bodies=True),
            pb.ReadShardRequest(group=SHARD, omit_unreadable_bodies=True),
        )
    )
    await cluster.recall_all()
    cluster.objects.clear()
    with pytest.raises(errors.UnavailableError, match="deleted during the backup"):
        _ = [each async for each in skipping.iter_packs()]
    _ = [each async for each in omitting.iter_packs()]
    assert omitting.omission.is_temporary


async def test_the_log_is_archived_while_base_backups_fail(
    cluster: ColdCluster, nodes: BackupNodeClient, store: DirectoryStore
) -> None:
    """A scheduled backup that needs the unavailable bucket is not retried at every poll."""
    await store_cold_messages(cluster, OLD[:5])
    take_full = partial(create, nodes, store, full=True)
    archiver = LogArchiver(nodes, store, take_full, segment_s=0.0)
    await archiver.begin()
    archiver.schedule, cluster.before_request = BackupSchedule(every_s=1e-9), fail_request
    await archiver.step()
    cluster.requests.clear()
    await store_messages(cluster.mail, RECENT)
    await archiver.step()
    assert not cluster.requests
    assert read_backup(store, cluster) == sorted(OLD[:5] + RECENT)


async def test_a_cluster_restore_moves_cold_bodies_pack_by_pack(
    cluster: ColdCluster,
    nodes: BackupNodeClient,
    store: DirectoryStore,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The restore stops when it cannot move, resumes, and leaves only recent mail local."""
    monkeypatch.setattr("mailraft.node.cold.readiness.FAILURE_S", 0.0)
    old = OLD + make_messages(1, 600_000)
    await store_cold_messages(cluster, old)
    await store_messages(cluster.mail, RECENT)
    await create(nodes, store)
    async with (
        run_cold_cluster(tmp_path / "target") as new,
        BackupNodeClient(new.map, Insecure()) as new_nodes,
    ):
        new.policy.cold_pack_bytes, new.before_request = PACK_BYTES, fail_request
        target = RestoreTarget(new.mail, new_nodes)
        restore = partial(
            restore_cluster, store, cluster.map.cluster_id, target, cold_pack_bytes=PACK_BYTES
        )
        with monkeypatch.context() as patch:
            patch.setattr(node_client, "RETRY_S_MAX", 0.0)
            with pytest.raises(ColdMoveError, match="the bucket is down"):
                await restore()
        assert len(new.list_local_bodies()) == APPEND_MESSAGES_MAX < len(old)
        new.before_request = lambda _: None
        result = await restore()
        assert (result.messages, result.damaged) == (len(old + RECENT), [])
        assert result.cold == new.state.bodies == cluster.state.bodies
        assert new.state.packs <= cluster.state.packs + 1
        assert not new.objects.keys() & cluster.objects.keys()
        await new.drop_local_copies()
        assert len(new.list_local_bodies()) == len(RECENT)
        assert await fetch_messages(new.mail) == sorted(old + RECENT)


@pytest.mark.parametrize(
    ("split_age_s", "failures", "moved"),
    [
        (0, [errors.UnavailableError("splitting")] * 19, 3),
        (0, [errors.UnavailableError("splitting")] * 20, 0),
        (0, [errors.DataLossError("final")], 0),
        (86_400, [errors.UnavailableError("down")], 0),
    ],
)
async def test_a_move_is_repeated_only_during_a_split(
    cluster: ColdCluster,
    nodes: BackupNodeClient,
    store: DirectoryStore,
    monkeypatch: pytest.MonkeyPatch,
    split_age_s: int,
    failures: list[Exception],
    moved: int,
) -> None:
    """No request exceeds the number of messages that a leader accepts."""
    monkeypatch.setattr(cold_messages, "MOVED_MESSAGES_MAX", 2)
    await store_cold_messages(cluster, OLD[:3])
    await create(nodes, store)
    origin = {"parent_shard": SHARD, "split_time_ms": int(time.time() - split_age_s) * 1000}
    client = AsyncMock(move_messages=AsyncMock(side_effect=[*failures, 2, 1]))
    client.nodes.map = deepcopy(cluster.map)
    client.nodes.map.shards.add(id=2, origin=origin)
    mover = ColdMessageMover(client, PACK_BYTES)
    with (
        reconstruct_shard(store, cluster.map.cluster_id, SHARD, None) as shard,
        nullcontext() if moved else pytest.raises(ColdMoveError),
    ):
        account = read_account(shard, "alice")
        pairs = [(each, f"M{number}") for number, each in enumerate(account.messages, 1)]
        await mover.add(SHARD, account, pairs)
        await mover.flush()
        requests = [each.args[1] for each in client.move_messages.await_args_list[-2:]]
        assert requests == [{"alice": [1, 2]}, {"alice": [3]}]
    assert mover.moved == moved
