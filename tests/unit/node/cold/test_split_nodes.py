"""Tests of a split on real nodes: its packs, its disk space, and the checks of its data."""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest
from tests.unit.node.test_dropped_replicas import measure_bytes

from cold_cluster import MINUTE_MS, ColdCluster, run_cold_cluster
from mailraft.internal.v1.cold_storage_service_pb2 import GetColdStatusRequest
from mailraft.internal.v1.cold_storage_service_pb2_grpc import ColdStorageServiceStub
from mailraft.node.cold import objects
from mailraft.node.cold.session import LeaderSession
from mailraft.node.mailstore.cold import names
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.repair.body_audit import BodyAudit
from mailraft.node.runtime import dropped_replicas
from mailraft.node.runtime.pruned_shards import PruningMonitor
from mailraft.wire.slots import SLOTS
from splitting import MIDDLE, ManualSplit, choose_names
from three_nodes import wait_until

pytestmark = pytest.mark.slow

ACCOUNTS = choose_names(1, range(MIDDLE)) + choose_names(1, range(MIDDLE, SLOTS))


async def check_data(cluster: ColdCluster) -> None:
    """Assert that neither the scrub nor the body audit finds a fault in any replica."""
    node = cluster.node
    for replica in node.replicas():
        audit = BodyAudit(cluster.store(), replica.group)
        list(audit.steps())
        assert (audit.report.missing_count, audit.report.orphan_count) == (0, 0)
        assert await node.pack_scrub.scrub(replica.group) == 0
        await node._scrub.check_replica(replica.group)
    assert not node._scrub.state.errors


async def split_and_prune(cluster: ColdCluster) -> None:
    """Split the shard, and check its data after every step."""
    split, node = ManualSplit(cluster), cluster.node
    await split.begin()
    await split.wait_for_forks()
    await check_data(cluster)
    await split.commit()
    split.publish()
    await split.find_leader(split.child)
    await split.propose(finish=True)
    for replica in node.replicas():
        while due := task_queue.list_due_commands(replica.view, node.wall_ms(), 1):
            due[0].time_ms = node.wall_ms()
            await replica.propose(due[0], deadline_s=node.now_s() + 20)
            await check_data(cluster)


@pytest.mark.parametrize("is_recalled", [False, True])
async def test_inherited_packs_are_replaced(tmp_path: Path, is_recalled: bool) -> None:
    """All mail stays readable, and the status counts each pack once, until the old one is gone."""
    async with run_cold_cluster(tmp_path) as cluster:
        for account in ACCOUNTS:
            await cluster.add_mail(3, account=account)
        sent = [await cluster.list_mail(each) for each in ACCOUNTS]
        await cluster.move_all()
        await split_and_prune(cluster)
        cold, policy = cluster.node.cold, cluster.node.policy()
        policy.cold_after_ms, policy.cold_recall = 0, is_recalled
        policy.cold_repack_after_ms = MINUTE_MS
        async with grpc.aio.insecure_channel(cluster.address) as channel:
            for replica in list(cluster.node.replicas())[::-1] * 4:
                cluster.advance_clock(2 * MINUTE_MS)
                await cold.scheduler.get_shard(replica).step()
                assert not cold.scheduler.get_problem(replica)
                assert not await objects.find_unknown_packs(LeaderSession(cold.context, replica))
                assert [await cluster.list_mail(each) for each in ACCOUNTS] == sent
                status = await ColdStorageServiceStub(channel).GetColdStatus(GetColdStatusRequest())
                size_bytes = sum(len(cluster.objects[each]) for each in cluster.list_pack_objects())
                assert sum(each.bucket_bytes for each in status.shards) == size_bytes
                await check_data(cluster)
        remaining = {names.parse_slots(each) for each in cluster.objects}
        assert remaining == (set() if is_recalled else {range(MIDDLE), range(MIDDLE, SLOTS)})


async def test_the_disk_space_of_pruned_mail_returns(tmp_path: Path) -> None:
    """Each body remains on the disk once, as soon as `backup stream` has read the parent's log."""
    async with run_cold_cluster(tmp_path) as cluster:
        store, node = cluster.store(), cluster.node
        reclaimer, size_bytes = node.cold.reclaimer, 200_000
        for account in ACCOUNTS:
            await cluster.add_mail(5, account=account, size_bytes=size_bytes)
        store.flush_memtables()
        node.archive_holds.record_read(1, 1)
        await split_and_prune(cluster)

        def count_bodies() -> int:
            reclaimer.release_logs()
            return sum(len(list(store.bodies(group))) for group in (1, 2))

        for _ in range(3):
            assert count_bodies() == 15
            assert await dropped_replicas.reclaim_once(store)
        node.archive_holds.record_read(1, cluster.replica.applied_index)
        await wait_until(lambda: count_bodies() == 10)
        assert await dropped_replicas.reclaim_once(store)
        assert 10 * size_bytes < measure_bytes(tmp_path / "n1") < 11 * size_bytes
        reclaimer.release_logs()
        PruningMonitor(store).check(node.replicas())  # A restarted node has a new monitor.
        assert not store.list_dropped()
