"""Tests of the audit, scrub and repair of a shard that has cold bodies."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from unittest import mock

import pytest

from cold_cluster import MINUTE_MS, SHARD, ColdCluster, run_cold_cluster
from cold_mail import fetch_messages, make_messages, store_cold_messages, store_messages
from mailraft.cluster.backup.body_search import BodySearch
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.pack_client import PackClient
from mailraft.cluster.backup.restoring.packs import repair_packs
from mailraft.cluster.backup.stores.key_file import add_key, create_key_file
from mailraft.cluster.backup.stream import LogArchiver
from mailraft.cluster.ops.checks import IntegrityChecker
from mailraft.internal.v1 import audit_service_pb2
from mailraft.node.engine import keys
from mailraft.node.engine.files.kept_store import KeptStore
from mailraft.node.engine.store import DATABASE_DIRECTORY
from mailraft.node.repair.body_audit import BodyAudit
from mailraft.node.repair.pack_scrub import READ_EVERY_DAYS
from mailraft.objects.s3 import BucketUnavailableError
from mailraft.wire import bodies, errors
from mailraft.wire.credentials import Insecure
from three_nodes import wait_until

pytestmark = pytest.mark.slow

MESSAGES = make_messages(40, 8_000)


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[ColdCluster]:
    """Yield one node whose packs have three encryption segments."""
    async with run_cold_cluster(tmp_path / "nodes") as running:
        running.policy.cold_pack_bytes = 170_000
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


def audit(cluster: ColdCluster, number: int = 0) -> audit_service_pb2.AuditBodiesResponse:
    """Audit the bodies of a node, by default those of the leader."""
    body_audit = BodyAudit(cluster.store(number), SHARD)
    list(body_audit.steps())
    return body_audit.report


def damage_segment(cluster: ColdCluster) -> str:
    """Flip a bit in the second segment of the largest pack, and return its name."""
    name = max(cluster.objects, key=lambda each: len(cluster.objects[each]))
    data = bytearray(cluster.objects[name])
    data[100_000] ^= 1
    cluster.objects[name] = bytes(data)
    return name


async def test_cold_bodies_are_not_missing(cluster: ColdCluster) -> None:
    """Neither the audit nor the import of a kept copy counts a cold body as lost."""
    await cluster.mail.create_account("alice")
    await store_messages(cluster.mail, MESSAGES[:5])
    await cluster.shard.move_now(list(cluster.list_local_bodies())[:3])
    report = audit(cluster)
    assert (report.cold, report.stored, report.waiting, report.orphan_count) == (3, 5, 3, 0)
    await cluster.drop_local_copies()
    report = audit(cluster)
    assert (report.cold, report.stored, report.missing_count, report.waiting) == (3, 2, 0, 0)
    await cluster.stop(1)
    kept = KeptStore(cluster.directory / "n1" / DATABASE_DIRECTORY)
    source = kept.source(SHARD)
    list(source.packs())
    assert source.lost == 0
    del source
    kept.close()


async def test_a_snapshot_carries_locations_instead_of_bodies(tmp_path: Path) -> None:
    """A replica that lost its disk is rebuilt, and neither receives nor misses a cold body."""
    async with run_cold_cluster(tmp_path, 3) as cluster:
        await store_cold_messages(cluster, MESSAGES[:5])
        follower = cluster.leader % 3 + 1
        await cluster.stop(follower)
        shutil.rmtree(cluster.directory / f"n{follower}")
        await cluster.start(follower)
        await cluster.wait_converged()
        report = audit(cluster, follower)
        assert (report.cold, report.stored, report.missing_count) == (5, 0, 0)


async def test_the_scrub_reports_a_missing_pack_but_not_an_outage(cluster: ColdCluster) -> None:
    """`check repair` names a lost pack until it is back. An outage leaves it incomplete."""

    def fail(_request: str) -> None:
        raise BucketUnavailableError("the bucket is down")

    await store_cold_messages(cluster, MESSAGES)
    name, data = cluster.objects.popitem()
    async with IntegrityChecker(cluster.map, Insecure()) as checker:
        cluster.before_request = fail
        [result] = await checker.scrub(timeout_s=60)
        assert (result.done, result.damaged) == (False, False)
        assert "the bucket is down" in result.scrub.unchecked_packs[0]
        cluster.before_request = lambda _: None
        [result] = await checker.scrub(timeout_s=60)
        assert (result.done, result.damaged, result.found) == (True, True, 1)
        assert f"{name} is missing" in result.state
        assert not result.has_local_damage
        cluster.objects[name] = data
        [result] = await checker.scrub(timeout_s=60)
        assert not result.damaged


async def test_the_scrub_reads_every_pack_within_a_month(cluster: ColdCluster) -> None:
    """Silent damage is found, and the intact bodies of the damaged pack are recalled."""
    await store_cold_messages(cluster, MESSAGES)
    name, scrub, found = damage_segment(cluster), cluster.node.pack_scrub, 0
    for _ in range(READ_EVERY_DAYS):
        cluster.advance_clock(24 * 60 * MINUTE_MS)
        found += await scrub.scrub(SHARD)
    assert found == 1
    assert f"{name} is damaged" in scrub.find_problem(SHARD)
    [damaged] = [each for each in cluster.list_packs() if each.name == name]
    assert 0 < damaged.live_bytes < damaged.content_bytes / 2


async def test_lost_packs_are_restored_from_backups_and_the_log(
    cluster: ColdCluster, nodes: BackupNodeClient, store: DirectoryStore
) -> None:
    """Every body returns to its position, including the parts of a large message."""
    messages = MESSAGES + make_messages(1, 600_000)
    await cluster.mail.create_account("alice")
    await store_messages(cluster.mail, messages[:20])
    archiver = LogArchiver(nodes, store, partial(create, nodes, store), segment_s=0.0)
    await archiver.begin()
    await store_messages(cluster.mail, messages[20:])
    await archiver.step()
    cluster.node.archive_holds.record_read(SHARD, keys.INDEX_END)  # The stream has ended.
    before = cluster.list_local_bodies()
    await cluster.move_all()
    cluster.objects.clear()
    repair = partial(repair_packs, PackClient(nodes), SHARD, cluster_id=cluster.map.cluster_id)
    assert (await repair(store, dry_run=True)).remaining == len(before)
    result = await repair(None)
    assert result.remaining == sum(len(each.bodies) for each in result.references) == len(before)
    assert {(each.account_id, *each.mailboxes) for each in result.references} == {
        ("alice", "INBOX")
    }
    # A rejected copy must not end the search for its body.
    iter_copies = BodySearch.iter_copies

    async def forge_first(search: BodySearch, cluster_id: str) -> AsyncIterator[dict]:
        yield dict.fromkeys(search.wanted, b"forged")
        async for found in iter_copies(search, cluster_id):
            yield found

    with mock.patch.object(BodySearch, "iter_copies", forge_first):
        result = await repair(store)
    assert (result.from_backup, result.remaining, result.notes) == (len(before), 0, [])
    assert not result.references
    assert not cluster.node.pack_scrub.find_problem(SHARD)
    await cluster.drop_local_copies()
    assert cluster.list_local_bodies() == before
    await cluster.move_all()
    assert cluster.state.bodies == len(before)
    packs = await PackClient(nodes).check(SHARD, read=True)
    assert not packs.lost
    assert packs.read_packs == packs.packs > 0


async def test_packs_whose_key_is_lost_are_restored_from_a_backup(
    cluster: ColdCluster, nodes: BackupNodeClient, store: DirectoryStore
) -> None:
    """A backup does not depend on the key of cold storage, so it also repairs the loss of that."""
    await store_cold_messages(cluster, MESSAGES[:5])
    await create(nodes, store)
    cluster.key_file.unlink()
    create_key_file(cluster.key_file)
    repair = partial(repair_packs, PackClient(nodes), SHARD, cluster_id=cluster.map.cluster_id)
    assert "cold_key_file lacks the key" in (await repair(None)).problems[0]
    result = await repair(store)
    assert (result.from_backup, result.remaining) == (5, 0)
    assert await fetch_messages(cluster.mail) == sorted(MESSAGES[:5])


async def test_a_copy_with_other_content_is_rejected(
    cluster: ColdCluster, nodes: BackupNodeClient
) -> None:
    """A body of the right length with a valid checksum must still match the recorded hash."""
    raw = b"Subject: a\r\n\r\n"
    await cluster.mail.create_account("alice")
    await store_messages(cluster.mail, [raw])
    [(position, stored)] = cluster.list_local_bodies().items()
    await cluster.move_all()
    other = bodies.encode(raw.replace(b"a", b"b"))
    assert len(other) == len(stored)
    assert await PackClient(nodes).restore_bodies(SHARD, {position: other}) == {position}
    assert cluster.state.bodies == 1


async def test_repacked_bodies_are_found_in_unknown_packs(
    cluster: ColdCluster, nodes: BackupNodeClient, tmp_path: Path
) -> None:
    """A stale survivor finds its bodies again, and unknown packs are kept until it has."""
    await store_cold_messages(cluster, MESSAGES)
    old_packs, data = set(cluster.objects), cluster.directory / "n1"
    await cluster.stop(1)
    shutil.copytree(data, tmp_path / "stale")
    add_key(cluster.key_file)
    await cluster.start(1)
    for _ in range(3):
        await cluster.run_steps()
        cluster.advance_clock(20 * MINUTE_MS)
    assert cluster.objects
    assert not old_packs & cluster.objects.keys()
    await cluster.stop(1)
    shutil.rmtree(data)
    shutil.copytree(tmp_path / "stale", data)
    await cluster.start(1)
    await wait_until(lambda: cluster.leader != 0)

    client, unknown = PackClient(nodes), len(cluster.list_pack_objects())
    with pytest.raises(errors.DataLossError, match="no pack of shard 1 was deleted"):
        await client.drop_unknown(SHARD, dry_run=False)
    result = await repair_packs(client, SHARD, None, cluster.map.cluster_id)
    assert (result.from_bucket, result.remaining) == (len(MESSAGES), 0)
    assert await client.drop_unknown(SHARD, dry_run=True) == unknown
    assert len(cluster.list_pack_objects()) == unknown
    assert await client.claim(SHARD, dry_run=False)  # The rollback has lost a claim.
    assert await client.drop_unknown(SHARD, dry_run=False) == unknown
    assert not cluster.list_pack_objects()
    assert await fetch_messages(cluster.mail) == sorted(MESSAGES)
