"""The controller of a real cluster splits shards under load without losing data."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from tests.system.faults.load import Load
from tests.system.faults.rows import verify_run

import commands
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.operator import AdminClient
from mailraft.v1 import admin_pb2, job_pb2
from mailraft.wire import errors

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

DEADLINE_S = 240.0


async def wait_for_shards(operator: AdminClient, count: int) -> None:
    """Wait until the cluster map has at least this many shards."""
    async with asyncio.timeout(DEADLINE_S):
        while len((await operator.map()).shards) < count:  # noqa: ASYNC110
            await asyncio.sleep(0.5)


async def test_shards_split_under_load_and_survive_a_restart(tmp_path: Path) -> None:
    """A requested and an automatic split fail no call, and finish after a restart of all nodes."""
    options = LocalOptions(nodes=3, shards=1)
    async with LocalCluster(tmp_path, options) as cluster:
        await cluster.wait_ready()
        split = ("shard", "split", "s1", *commands.build_connection_options(cluster))
        async with (
            AdminClient(cluster.router_address, cluster.credentials()) as operator,
            Load(cluster, seed=5, workers=2) as load,
        ):
            assert (await commands.run_json(*split, "--dry-run"))["child"] == 2
            assert await operator.jobs() == []
            job = await operator.split(1, 4_000)
            await wait_for_shards(operator, 2)
            with pytest.raises(errors.JobConflictError, match="committed"):
                await operator.cancel(job.id)
            await operator.change_settings(admin_pb2.Settings(auto_split=True), ["auto_split"])
            await wait_for_shards(operator, 3)
            await asyncio.sleep(2)
            assert any(each.writes_per_s for each in (await operator.status()).shards)
            assert not await operator.list_dominant_accounts()
            cluster.map = await operator.newest_map()
            await verify_run("split", cluster, load, require_minimum=False)
            failed = [each for each in load.history.operations if each.error and not each.replica]
            assert not failed, failed[:3]

    async with LocalCluster(tmp_path, options) as cluster:
        await cluster.wait_ready()
        assert [each.origin.parent_shard for each in cluster.map.shards] == [0, 1, 2]
        async with AdminClient(cluster.router_address, cluster.credentials()) as operator:
            for job in await operator.jobs():
                ended = await operator.wait_for_job(job.id, deadline_s=DEADLINE_S)
                assert ended.state == job_pb2.JOB_STATE_SUCCEEDED, ended
        await commands.run("check", "hash", *commands.build_connection_options(cluster))
