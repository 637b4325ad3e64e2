"""Tests of a running local cluster. All tests in this file share one cluster."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from mailraft.client import AsyncClient, Consistency, MailraftError
from mailraft.cluster.errors import FolderInUseError
from mailraft.cluster.local import runfile
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions

pytestmark = [
    pytest.mark.slow,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.xdist_group("processes"),
    pytest.mark.timeout(120),
]

SHARDS = 4


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def running(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[LocalCluster]:
    """Yield a ready cluster of three nodes and a router that uses TLS."""
    directory = tmp_path_factory.mktemp("running") / "cluster"
    async with LocalCluster(directory, LocalOptions(shards=SHARDS)) as cluster:
        await cluster.wait_ready()
        yield cluster


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def mail(running: LocalCluster) -> AsyncIterator[AsyncClient]:
    """Yield a client of the shared cluster."""
    async with running.client(deadline_s=30.0) as client:
        yield client


async def test_delivered_message_is_readable_on_every_replica(mail: AsyncClient) -> None:
    """A delivered message can be listed and fetched unchanged from each of its replicas."""
    raw = b"Subject: first\r\n\r\nNUL \x00, 8bit \xe9, lone CR \r, LF \n"
    await mail.create_account("alice")
    receipt = await mail.deliver(raw, to=["alice"])
    message_id = receipt.recipients[0].message_id
    assert await mail.fetch_body("alice", message_id) == raw
    located = await mail.locate("alice")
    assert len(located.shard.replicas) == 3
    for replica in located.shard.replicas:
        await _wait_for_message(mail, "alice", message_id, replica.replica_id)
        page = await mail.list_messages(
            "alice", consistency=Consistency.LOCAL, replica=replica.replica_id
        )
        assert page.served.replica_id == replica.replica_id
        body = await mail.fetch_body(
            "alice", message_id, consistency=Consistency.LOCAL, replica=replica.replica_id
        )
        assert body == raw


async def _wait_for_message(mail: AsyncClient, account: str, message_id: str, replica: int) -> None:
    async with asyncio.timeout(10):
        while True:
            try:
                await mail.get_message(
                    account, message_id, consistency=Consistency.LOCAL, replica=replica
                )
            except MailraftError:
                await asyncio.sleep(0.02)
            else:
                return


async def test_every_shard_has_a_leader(running: LocalCluster) -> None:
    """Every shard has a leader, and it is one of the nodes."""
    leaders = await running.leaders()
    assert sorted(leaders) == [shard.id for shard in running.map.shards]
    assert set(leaders.values()) <= set(running.nodes)
    assert await running.leader_of(1) == leaders[1]


async def test_run_file_lists_the_processes(running: LocalCluster) -> None:
    """run.json lists live processes, and each of them has a log file."""
    run = runfile.read(running.folder)
    assert run is not None
    assert run.router.address == running.router_address
    for process in (run.router, *run.nodes):
        os.kill(process.pid, 0)
        assert (running.logs_folder / f"{process.name}.log").exists()
    assert [node.node for node in run.nodes] == running.nodes


async def test_logs_are_json(running: LocalCluster) -> None:
    """Each line of a log file is a JSON object with a timestamp, level, event and node."""
    for line in (running.logs_folder / "n1.log").read_text().splitlines():
        entry = json.loads(line)
        assert entry["node"] == 1
        assert {"timestamp", "level", "event"} <= set(entry)


async def test_files_are_private_to_their_owner(running: LocalCluster) -> None:
    """Only the owner can access the logs, audit logs, run.json and the cluster's directories."""
    directory = running.folder
    files = [
        *directory.glob("logs/*.log"),
        *directory.glob("*/audit.jsonl"),
        directory / "run.json",
    ]
    directories = [each for each in directory.iterdir() if each.is_dir()]
    assert len(files) >= 5
    assert len(directories) >= 6
    assert [each for each in (*files, *directories) if each.stat().st_mode & 0o077] == []


async def test_second_start_is_rejected(running: LocalCluster) -> None:
    """A second cluster cannot start in the same directory, and the first keeps running."""
    with pytest.raises(FolderInUseError, match=rf"process {os.getpid()}"):
        async with LocalCluster(running.folder):
            pass
    assert running.ended() == []
    await running.wait_ready(5)


@pytest.mark.parametrize("direct", [True, False], ids=["to the leaders", "through the router"])
async def test_large_message_round_trips(running: LocalCluster, direct: bool) -> None:
    """A 5 MiB message delivered to two accounts is read back unchanged, in full and by range."""
    raw = b"Subject: large\r\n\r\n" + os.urandom(5 * 1024 * 1024)
    names = [f"large-{direct}-1", f"large-{direct}-2"]
    certs = running.certs_folder
    async with AsyncClient(
        running.router_address, certs=certs, deadline_s=30.0, direct=direct
    ) as mail:
        for name in names:
            await mail.create_account(name)
        receipt = await mail.deliver(raw, to=names)
        assert not receipt.failed
        for each in receipt.recipients:
            assert await mail.fetch_body(each.account_id, each.message_id) == raw
            part = await mail.fetch_body(each.account_id, each.message_id, offset=9, length=2**21)
            assert part == raw[9 : 9 + 2**21]
