"""A node with a damaged file abandons its store, and is rebuilt from its peers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import pytest
from typer.testing import CliRunner

from mailraft.client import AsyncClient, Consistency
from mailraft.cluster.cli import app
from mailraft.cluster.errors import ExitCode
from mailraft.node.common import failpoints
from mailraft.node.common.interfaces import (
    AppendEntries,
    Configuration,
    HardState,
    SaveHardState,
    replica_id,
)
from mailraft.node.engine import keys
from mailraft.node.engine.errors import DiskError, FileDamagedError
from mailraft.node.engine.files import quarantine, scrub_files
from mailraft.node.engine.store import NodeStore
from mailraft.node.repair import repairs as repair
from three_nodes import SHARD, ThreeNodes, run_three_nodes, wait_until

MESSAGES = 20
DETECTION_TIMEOUT_S, REPAIRED_S = 10.0, 40.0


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat files as complete immediately, and run repair rounds more often."""
    monkeypatch.setattr(scrub_files.FileCheck.__init__, "__kwdefaults__", {"settled_s": 0.0})
    monkeypatch.setattr(repair, "POLL_INTERVAL_S", 0.2)


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[ThreeNodes]:
    """Yield a running cluster of three nodes whose mail is flushed to table and blob files."""
    async with run_three_nodes(tmp_path) as cluster:
        async with cluster.client() as mail:
            await mail.create_account("alice")
            for number in range(MESSAGES):
                await mail.deliver(Random(number).randbytes(2_000), to=["alice"])
        await wait_until(cluster.is_converged)
        for number in (1, 2, 3):
            for family in cluster.store(number)._backend._families.values():  # type: ignore[attr-defined]
                family.flush()
        yield cluster


def flip(directory: Path, pattern: str) -> None:
    """Flip a bit in the middle of the largest file that matches `pattern`."""
    path = max(directory.glob(pattern), key=lambda each: each.stat().st_size)
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    with path.open("r+b") as file:
        file.write(data)


async def assert_all_messages(mail: AsyncClient, number: int) -> None:
    """Assert that one node serves every message with its original bytes."""
    replica = replica_id(number, 1)
    consistency = Consistency.LINEARIZABLE
    page = await mail.list_messages("alice", "INBOX", replica=replica, consistency=consistency)
    assert len(page.messages) == MESSAGES
    for message in page.messages:
        body = await mail.fetch_body("alice", message.id, replica=replica, consistency=consistency)
        assert body in {Random(each).randbytes(2_000) for each in range(MESSAGES)}


@pytest.mark.slow
@pytest.mark.timeout(120)
@pytest.mark.parametrize("owner", ["leader", "follower"])
async def test_a_flipped_bit_in_a_table(nodes: ThreeNodes, owner: str) -> None:
    """When the scrub finds a flipped bit in a table, the node stops serving and others lead.

    Its next start quarantines the store, rebuilds a new one from its peers and deletes the old one.
    """
    leader = nodes.leader
    broken = leader if owner == "leader" else next(n for n in (1, 2, 3) if n != leader)
    node, directory = nodes.running[broken], nodes.directory(broken)
    scrub = node._scrub
    await scrub.run_pass()
    assert scrub.state.errors == 0
    flip(directory, "db/*.sst")
    await scrub.run_pass()
    with pytest.raises(FileDamagedError, match=r"\.sst"):
        await asyncio.wait_for(node.failed, DETECTION_TIMEOUT_S)
    assert all(replica.stopped for replica in node.replicas())
    await nodes.stop(broken)
    assert ".sst" in (quarantine.read_damage_marker(directory) or "")
    await wait_until(lambda: nodes.leader not in {0, broken})

    await nodes.start(broken)
    assert ".sst" in (quarantine.read_reason(directory) or "")
    assert nodes.store(broken).load(SHARD).lost
    assert nodes.running[broken]._repairs.list_rebuilding_groups() == [SHARD]
    await wait_until(lambda: quarantine.read_reason(directory) is None, REPAIRED_S)
    assert not nodes.store(broken).load(SHARD).lost
    assert not (directory / quarantine.QUARANTINE_DIRECTORY).exists()
    await wait_until(nodes.is_converged)
    async with nodes.client() as mail:
        await assert_all_messages(mail, broken)


@pytest.mark.slow
@pytest.mark.timeout(120)
async def test_a_damaged_body_is_never_served(nodes: ThreeNodes) -> None:
    """A body that only its own checksum shows to be damaged is not served, and triggers a
    rebuild.
    """
    broken = next(number for number in (1, 2, 3) if number != nodes.leader)
    store = nodes.store(broken)
    key, encoded = next(iter(store.bodies(SHARD)))
    batch = store._backend.batch()
    batch.put(keys.BODY, key, encoded[:-1] + bytes((encoded[-1] ^ 1,)))
    store._backend.write(batch)
    node = nodes.running[broken]
    assert node.body(SHARD, *keys.body_position(key)) is None
    await wait_until(lambda: node._repairs.counters.begun == 1, DETECTION_TIMEOUT_S)
    await wait_until(lambda: node._repairs.counters.completed == 1, REPAIRED_S)
    await wait_until(nodes.is_converged)
    async with nodes.client() as mail:
        await assert_all_messages(mail, broken)


@pytest.mark.slow
@pytest.mark.timeout(120)
async def test_an_entry_that_is_damaged_before_it_was_applied(nodes: ThreeNodes) -> None:
    """A damaged entry in the middle of a log rebuilds only that replica; the node keeps running."""
    broken = next(number for number in (1, 2, 3) if number != nodes.leader)
    held = nodes.store(broken).load(SHARD).last_index
    await nodes.stop(broken)
    async with nodes.client() as mail:
        for number in range(5):
            await mail.create_mailbox("alice", f"box {number}")
    entries = nodes.store(nodes.leader).log(SHARD).entries(held + 1, held + 5, 1 << 20)
    store = NodeStore.open(nodes.directory(broken), cluster_id=nodes.map.cluster_id, node=broken)
    store.write([AppendEntries(SHARD, tuple(entries))])
    batch = store._backend.batch()
    row = store._backend.get(keys.LOG, keys.log_entry(SHARD, held + 3))
    assert row is not None
    batch.put(keys.LOG, keys.log_entry(SHARD, held + 3), row[:-1] + bytes((row[-1] ^ 1,)))
    store._backend.write(batch)
    store.close()

    await nodes.start(broken)
    repairs = nodes.running[broken]._repairs
    await wait_until(lambda: repairs.counters.completed == 1, REPAIRED_S)
    assert not nodes.running[broken].failed.done()
    await wait_until(nodes.is_converged)
    async with nodes.client() as mail:
        await assert_all_messages(mail, broken)


@pytest.mark.slow
@pytest.mark.timeout(120)
async def test_check_repair(nodes: ThreeNodes) -> None:
    """`check repair` scrubs all nodes, repairs the damage and exits with 0 once all is intact."""
    broken = next(number for number in (1, 2, 3) if number != nodes.leader)
    store = nodes.store(broken)
    key, encoded = next(iter(store.bodies(SHARD)))
    batch = store._backend.batch()
    batch.put(keys.BODY, key, encoded[:-1] + bytes((encoded[-1] ^ 1,)))
    store._backend.write(batch)
    server = nodes.map.nodes[0].address
    arguments = ["check", "repair", "--server", server, "--insecure", "--timeout", "60"]
    dry_run = await asyncio.to_thread(CliRunner().invoke, app, [*arguments, "--dry-run"])
    assert dry_run.exit_code == ExitCode.OK
    assert "n1: intact" in dry_run.stdout
    ran = await asyncio.to_thread(CliRunner().invoke, app, arguments)
    assert ran.exit_code == ExitCode.OK, ran.output
    assert f"n{broken}: intact" in ran.stdout
    assert "1 errors so far, 1 found in this run" in ran.stdout
    assert nodes.running[broken]._repairs.counters.completed == 1


@pytest.mark.slow
@pytest.mark.timeout(120)
async def test_nothing_is_discarded_while_too_few_peers_are_healthy(nodes: ThreeNodes) -> None:
    """A quarantined replica is left untouched until a majority of its peers can rebuild it."""
    await wait_until(lambda: nodes.leader != 0)
    leader = nodes.leader
    broken, gone = [number for number in (1, 2, 3) if number != leader]
    await nodes.stop(gone)
    repairs = nodes.running[broken]._repairs
    await repairs.on_damaged(SHARD, "for a test")
    await asyncio.sleep(3.0)
    assert repairs.list_waiting_groups() == [SHARD]
    assert repairs.counters.begun == 0
    assert not (nodes.directory(broken) / quarantine.QUARANTINE_DIRECTORY).exists()
    await nodes.start(gone)
    await wait_until(lambda: repairs.counters.completed == 1, REPAIRED_S)
    await wait_until(nodes.is_converged)


def test_a_failed_sync_is_never_followed_by_another_one(tmp_path: Path) -> None:
    """After a failed fsync, no later flush, write or close touches the disk.

    The kernel may have dropped the unwritten pages, and reports the error only once.
    """
    store = NodeStore.open(tmp_path, cluster_id="c1", node=1)
    store.create_group(SHARD, replica_id(1, 1), Configuration(1, (replica_id(1, 1),)))
    write = SaveHardState(SHARD, HardState(2))
    store.write([write])
    try:
        failpoints.arm("disk.sync=error@1")
        with pytest.raises(DiskError, match="Input/output error"):
            store.flush()
        for again in (store.flush, lambda: store.write([write])):
            with pytest.raises(DiskError, match="an earlier write failed"):
                again()
        synced = failpoints._armed["disk.sync"].hits
        store.close()
        assert failpoints._armed["disk.sync"].hits == synced == 1
    finally:
        failpoints.arm("")
