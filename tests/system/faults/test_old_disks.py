"""A node that starts from an old copy of its disk, or with its first map, loses no mail."""

import asyncio
import shutil
import sys

import pytest

from mailraft.client import Consistency, errors
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.operator import AdminClient

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


async def run_command(*arguments):
    """Run the mailraft command and return its exit status."""
    command = (sys.executable, "-m", "mailraft.cluster.cli", *map(str, arguments))
    process = await asyncio.create_subprocess_exec(*command)
    return await process.wait()


async def count_messages(cluster, deadline_s=30):
    """Return the number of messages in anna's INBOX."""
    async with cluster.client(deadline_s=deadline_s) as mail:
        page = await mail.list_messages("anna", "INBOX", consistency=Consistency.LINEARIZABLE)
    return len(page.messages)


async def deliver(cluster):
    """Deliver one message to anna."""
    async with cluster.client(deadline_s=30) as mail:
        receipt = await mail.deliver(b"Subject: kept\r\n\r\n", to=["anna"])
    receipt.raise_for_failures()


async def take_copy(cluster, copy):
    """Create an account, and copy the disk of node 1."""
    await cluster.wait_ready()
    async with cluster.client() as mail:
        await mail.create_account("anna")
    cluster.kill(1)
    shutil.copytree(cluster.data_folder(1), copy)
    cluster.start(1)
    await cluster.wait_ready()


async def restore_copy(cluster, copy):
    """Replace the disk of node 1 with the copy, as the runbook says."""
    shutil.rmtree(cluster.data_folder(1))
    assert await run_command("node", "rejoin", cluster.data_folder(1)) == 2
    copy.rename(cluster.data_folder(1))
    assert await run_command("node", "rejoin", cluster.data_folder(1)) == 0


async def stop_when_safe(cluster, node):
    """Kill a node once all shards can do without it."""
    connection = ("--server", cluster.router_address, "--certs", cluster.certs_folder)
    async with asyncio.timeout(90):
        while await run_command("check", "safe-to-stop", f"n{node}", *connection):
            pass
    cluster.kill(node)


async def test_an_old_copy_does_not_outvote_the_node_with_the_mail(tmp_path):
    """Together with a node that has missed a mail, the copy would form a majority without it."""
    async with LocalCluster(tmp_path / "up", LocalOptions(nodes=3, shards=1)) as cluster:
        await take_copy(cluster, tmp_path / "copy")
        cluster.kill(3)
        await deliver(cluster)
        cluster.kill(1)
        cluster.kill(2)
        await restore_copy(cluster, tmp_path / "copy")
        cluster.start(1)
        cluster.start(3)
        with pytest.raises((errors.UnavailableError, errors.DeadlineExceededError)):
            await count_messages(cluster, deadline_s=10)
        cluster.start(2)
        await stop_when_safe(cluster, 2)
        assert await count_messages(cluster) == 1


@pytest.mark.parametrize("is_empty", [False, True])
async def test_the_first_node_returns_with_its_first_map(tmp_path, is_empty):
    """It finds the nodes that were added since, and can then replace one of them."""
    async with LocalCluster(tmp_path / "up", LocalOptions(nodes=1, shards=1)) as cluster:
        await take_copy(cluster, tmp_path / "copy")
        first_map = (cluster.folder / "map.json").read_bytes()
        for _ in range(2):
            await cluster.grow()
        await cluster.wait_ready()
        async with AdminClient(cluster.router_address, cluster.credentials()) as operator:
            planned = await operator.rebalance()
            await operator.wait_for_job(planned.job.id, deadline_s=90)
        await stop_when_safe(cluster, 1)
        await deliver(cluster)
        (cluster.folder / "map.json").write_bytes(first_map)
        if is_empty:
            shutil.rmtree(cluster.data_folder(1))
        else:
            await restore_copy(cluster, tmp_path / "copy")
        cluster.start(1)
        await stop_when_safe(cluster, 2)
        await deliver(cluster)
        assert await count_messages(cluster) == 2
