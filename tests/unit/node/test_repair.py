"""Nodes repair damaged bodies and files in place, and rebuild a replica only as a last resort."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import pytest
from typer.testing import CliRunner

from background import REPAIR_TASKS
from bad_sectors import BadSectors
from mailraft.client import AsyncClient, Consistency
from mailraft.cluster.cli import app
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.cluster.errors import ExitCode
from mailraft.internal.v1 import repair_pb2
from mailraft.node.common import failpoints
from mailraft.node.common.interfaces import (
    MAP_FILE,
    AppendEntries,
    Configuration,
    HardState,
    SaveHardState,
    replica_id,
)
from mailraft.node.consensus.messages import ReleaseLog
from mailraft.node.engine import keys
from mailraft.node.engine.errors import DiskError, FileDamagedError, ReadFailedError
from mailraft.node.engine.files import blob_repair, parity, quarantine, restoration, scrub_files
from mailraft.node.engine.rocks import RocksBackend
from mailraft.node.engine.store import NodeStore
from mailraft.node.repair import bodies, repairs, resumption, scrub, verification
from mailraft.node.repair.files import LATE_REPORT_S
from mailraft.node.repair.quarantine_release import QuarantineRelease
from mailraft.node.runtime.hosting import ReplicaManager
from mailraft.wire import errors
from three_nodes import SHARD, ThreeNodes, run_three_nodes, wait_until

MESSAGES = 20
NUMBERS = (1, 2, 3)
REPAIRED_S = 60.0

pytestmark = [pytest.mark.timeout(180), pytest.mark.running_tasks(*REPAIR_TASKS)]


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat files as complete immediately, and run repair rounds more often."""
    monkeypatch.setattr(scrub_files.FileCheck.__init__, "__kwdefaults__", {"settled_s": 0.0})
    monkeypatch.setattr(scrub, "RECHECK_DELAY_S", 0.05)
    monkeypatch.setattr(repairs, "POLL_INTERVAL_S", 0.2)
    for module in (bodies, resumption, verification):
        monkeypatch.setattr(module, "RETRY_S", 0.1)


def build_message(number: int) -> bytes:
    """Return a message that is stored without compression."""
    return Random(number).randbytes(2_000)


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[ThreeNodes]:
    """Yield three nodes whose mail is in table and blob files, and has not been read from them."""
    async with run_three_nodes(tmp_path) as cluster:
        async with cluster.client() as mail:
            await mail.create_account("alice")
            for number in range(MESSAGES):
                await mail.deliver(build_message(number), to=["alice"])
        await cluster.settle()
        for number in NUMBERS:
            cluster.store(number).flush_memtables()
            cluster.running[number]._repairs.files._protect()
        yield cluster


def list_followers(nodes: ThreeNodes) -> list[int]:
    """Return the nodes that do not lead the shard."""
    return [number for number in NUMBERS if number != nodes.leader]


def find_largest(nodes: ThreeNodes, number: int, pattern: str) -> Path:
    """Return a node's largest file that matches a pattern."""
    return max(nodes.data_dir(number).glob(pattern), key=lambda each: each.stat().st_size)


def find_table(nodes: ThreeNodes, number: int, family: str) -> Path:
    """Return a node's largest table of a column family."""
    table = max(nodes.store(number).read_layout(family).tables, key=lambda each: each.size_bytes)
    return nodes.data_dir(number) / "db" / table.name


def flip(path: Path, offset: int) -> None:
    """Flip one bit of a file in place."""
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes((os.pread(file.fileno(), 1, offset)[0] ^ 1,)), offset)


def damage_message(nodes: ThreeNodes, number: int, message: int) -> None:
    """Flip a bit of a message in a node's blob file."""
    path = find_largest(nodes, number, "db/*.blob")
    flip(path, path.read_bytes().index(build_message(message)) + 100)


def destroy_table(nodes: ThreeNodes, number: int, family: str) -> None:
    """Damage the first block of a table, and delete its parity file."""
    path = find_table(nodes, number, family)
    parity.locate(path).unlink()
    flip(path, 0)


async def restart(nodes: ThreeNodes, *numbers: int) -> None:
    """Restart nodes, which empties their caches."""
    for number in numbers:
        await nodes.stop(number)
    for number in numbers:
        await nodes.start(number)
    await wait_until(lambda: nodes.leader != 0)


async def scrub_all(nodes: ThreeNodes) -> None:
    """Run a scrub pass on every running node."""
    await asyncio.gather(*(node._scrub.run_pass() for node in nodes.running.values()))


def get_states(nodes: ThreeNodes, number: int) -> list[int]:
    """Return the states of a node's damaged replicas."""
    return [each.state for each in nodes.running[number]._repairs.list_damage()]


async def wait_healed(nodes: ThreeNodes) -> None:
    """Wait until no running node reports damage."""
    await wait_until(lambda: not any(get_states(nodes, each) for each in nodes.running), REPAIRED_S)


async def assert_repaired_in_place(nodes: ThreeNodes) -> None:
    """Assert that every node has all messages and clean files, and has given up nothing."""
    await wait_healed(nodes)
    errors_before = [node._scrub.state.errors for node in nodes.running.values()]
    await scrub_all(nodes)
    assert [node._scrub.state.errors for node in nodes.running.values()] == errors_before
    async with nodes.client() as mail:
        for number, node in nodes.running.items():
            assert not node.failed.done()
            assert node._repairs.counters.begun == 0
            stored = [body for _, body in nodes.store(number).bodies(SHARD)]
            assert all(build_message(each) in stored[each] for each in range(MESSAGES))
            await assert_all_messages(mail, number)


async def assert_all_messages(mail: AsyncClient, number: int) -> None:
    """Assert that one node serves every message with its original bytes."""
    replica = replica_id(number, 1)
    consistency = Consistency.LINEARIZABLE
    page = await mail.list_messages("alice", "INBOX", replica=replica, consistency=consistency)
    assert len(page.messages) == MESSAGES
    for message in page.messages:
        body = await mail.fetch_body("alice", message.id, replica=replica, consistency=consistency)
        assert body in set(map(build_message, range(MESSAGES)))


async def test_a_reader_gets_another_copy_of_a_damaged_body(nodes: ThreeNodes) -> None:
    """The reader sees no error, and the node fetches only that body."""
    await restart(nodes, 1)
    damage_message(nodes, 1, 7)
    async with nodes.client() as mail:
        await assert_all_messages(mail, 1)
    repairer = nodes.running[1]._repairs.bodies
    assert repairer.repaired >= 1
    assert nodes.running[1]._repairs.files.counts.read()["body"] >= 1
    assert repairer.fetched_bytes < 3 * len(build_message(7))
    await scrub_all(nodes)
    await assert_repaired_in_place(nodes)


async def test_replicas_with_different_damage_repair_each_other(nodes: ThreeNodes) -> None:
    """Every node has a damaged table and damaged bodies, and each body has one intact copy."""
    for number, family in zip(NUMBERS, (keys.STATE, keys.LOG, keys.BODY), strict=True):
        for message in {1, 2, 3} - {number}:
            damage_message(nodes, number, message)
        flip(find_table(nodes, number, family), 0)
    await scrub_all(nodes)
    await assert_repaired_in_place(nodes)


@pytest.mark.slow
@pytest.mark.parametrize("size_ratio", [0.0, 0.5, 0.9999])
async def test_a_truncated_blob_file_costs_only_its_end(nodes: ThreeNodes, size_ratio) -> None:
    """RocksDB alone would read no body of a file without a footer."""
    path = find_largest(nodes, 1, "db/*.blob")
    await nodes.stop(1)
    os.truncate(path, int(size_ratio * path.stat().st_size))
    await nodes.start(1)
    await scrub_all(nodes)
    await assert_repaired_in_place(nodes)
    assert nodes.running[1]._repairs.bodies.repaired == round((1 - size_ratio) * MESSAGES)
    assert not blob_repair.find_damaged_regions(path)


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["db/*.log", "db/MANIFEST-*", "db/CURRENT", "watermark"])
async def test_running_nodes_restore_their_own_files(nodes: ThreeNodes, pattern: str) -> None:
    """The same file is truncated on all nodes, and they restart with their votes afterwards."""
    async with nodes.client() as mail:
        await mail.create_mailbox("alice", "Archive")
    await nodes.settle()
    for number in NUMBERS:
        path = find_largest(nodes, number, pattern)
        os.truncate(path, path.stat().st_size // 3)
    await scrub_all(nodes)
    await wait_until(lambda: not any(nodes.store(each).watermark_pending for each in NUMBERS))
    await assert_repaired_in_place(nodes)
    await restart(nodes, *NUMBERS)
    await assert_repaired_in_place(nodes)


async def test_a_running_node_keeps_a_copy_of_its_watermark(nodes: ThreeNodes) -> None:
    """Without it, killed nodes with destroyed watermarks could not vote at their next start."""
    watermark = nodes.data_dir(1) / "watermark"
    copy = nodes.data_dir(1) / "db" / restoration.WATERMARK_COPY
    await wait_until(lambda: copy.exists() and copy.read_bytes() == watermark.read_bytes())


async def test_a_body_without_any_copy_is_reported_until_it_returns(nodes: ThreeNodes) -> None:
    """The other mail stays readable, erasure continues, and the report survives a restart."""
    intact = dict(nodes.store(1).bodies(SHARD))
    key = list(intact)[4]
    position = keys.body_position(key)
    await restart(nodes, *NUMBERS)
    for number in NUMBERS:
        damage_message(nodes, number, 4)
    await restart(nodes, *NUMBERS)
    await scrub_all(nodes)
    lost = [repair_pb2.DAMAGE_STATE_LOST_BODIES]
    await wait_until(lambda: all(get_states(nodes, each) == lost for each in NUMBERS))
    await restart(nodes, 1)
    await wait_until(lambda: nodes.running[1]._repairs.bodies.list_lost(SHARD) == [position])
    assert "no node has an intact copy" in nodes.running[1]._repairs.damage
    await scrub_all(nodes)
    await wait_until(lambda: not nodes.running[1]._repairs.files.list_suspects())
    assert await asyncio.to_thread(nodes.store(1)._backend.rewrite_blob_files, 10)
    async with nodes.client() as mail:
        failures = 0
        async for message in mail.iter_messages("alice"):
            try:
                await mail.fetch_body("alice", message.id)
            except errors.BlobCorruptError:
                failures += 1
    assert failures == 1
    for number in NUMBERS:
        nodes.store(number).replace_body(SHARD, *position, intact[key])
    await wait_healed(nodes)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_search_outdated", "rejected"), [(False, None), (True, None), (True, b"another body")]
)
async def test_a_snapshot_does_not_replace_the_last_copy(
    nodes: ThreeNodes, is_search_outdated: bool, rejected: bytes | None
) -> None:
    """The only intact copy is on a node that was down, and that needs a snapshot.

    An outdated search stands for a node that has fetched its copy after the leader asked for it.
    At that time, the node had either no body at that position, or one that the leader rejected.
    """
    await nodes.stop(3)
    await wait_until(lambda: nodes.leader != 0)
    async with nodes.client() as mail:
        await mail.create_mailbox("alice", "Archive")
    await nodes.settle()
    for number in (1, 2):
        damage_message(nodes, number, 4)
    await restart(nodes, 1, 2)
    await scrub_all(nodes)
    assert get_states(nodes, 1) == [repair_pb2.DAMAGE_STATE_FETCHING_BODIES]
    applied_index = nodes.applied(1)[0]
    for number in (1, 2):
        nodes.running[number]._runtime.submit(ReleaseLog(SHARD, applied_index))
    await wait_until(lambda: nodes.base_index(nodes.leader) == applied_index)
    repairers = [nodes.running[number]._repairs.bodies for number in (1, 2)]
    sender = nodes.running[nodes.leader]._snapshots.metrics
    async with repairers[0]._lock, repairers[1]._lock:  # The snapshot would win the race.
        leader = nodes.running[nodes.leader]._repairs
        if is_search_outdated:
            leader.snapshot_guard._receivers.add((SHARD, 3))
            for entry in leader.bodies.missing.get(SHARD).values():
                entry.record_search(3, time.monotonic(), rejected)
        await nodes.start(3)
        await wait_until(lambda: sender.failed + sender.sent > 0)
        assert (sender.sent_bytes > 0) == is_search_outdated
        assert sender.sent == 0
    await nodes.settle()
    await assert_repaired_in_place(nodes)


@pytest.mark.slow
async def test_a_leader_resumes_after_repairing_an_entry_for_a_follower(nodes: ThreeNodes) -> None:
    """Both other nodes have damaged different bodies of the entries that the third one lacks."""
    await nodes.stop(3)
    await wait_until(lambda: nodes.leader != 0)
    async with nodes.client() as mail:
        await mail.create_account("bob")
        for number in range(100, 140):
            await mail.deliver(build_message(number), to=["bob"])
    await nodes.settle()
    for number in (1, 2):
        await nodes.stop(number)
        damage_message(nodes, number, 110 + number)
    for number in NUMBERS:
        await nodes.start(number)
    await wait_until(lambda: nodes.leader != 0 and nodes.is_converged(), REPAIRED_S)
    await scrub_all(nodes)
    await assert_repaired_in_place(nodes)


async def test_a_replica_applies_again_after_its_reads_have_failed(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leader that cannot read its state hands over, and keeps the shard's quorum meanwhile."""
    broken = nodes.leader
    backend = nodes.store(broken)._backend

    def fail(*_arguments: object) -> None:
        raise ReadFailedError("Input/output error")

    await nodes.stop(list_followers(nodes)[0])
    [replica] = nodes.running[broken].replicas()
    with monkeypatch.context() as patch:
        patch.setattr(replica.machine, "apply", fail)
        async with nodes.client() as mail:
            await mail.create_mailbox("alice", "Archive")
            await mail.create_mailbox("alice", "Drafts")
        assert nodes.leader != broken
        assert get_states(nodes, broken) == [repair_pb2.DAMAGE_STATE_UNREADABLE]
    await nodes.settle()
    await assert_repaired_in_place(nodes)
    assert nodes.store(broken)._backend is backend


async def test_replicas_vote_while_their_applied_index_is_unreadable(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two such replicas keep the shard writable, apply nothing twice, and return with the disk."""
    read = RocksBackend.get
    failing = {nodes.data_dir(number) / "db" for number in (1, 2)}

    def get(backend: RocksBackend, family: str, key: bytes) -> bytes | None:
        if family == keys.STATE and Path(backend._path) in failing:
            raise ReadFailedError("Input/output error")
        return read(backend, family, key)

    for number in (1, 2):
        await nodes.stop(number)
    with monkeypatch.context() as patch:
        patch.setattr(RocksBackend, "get", get)
        for number in (1, 2):
            await nodes.start(number)
        async with nodes.client() as mail:
            await mail.create_mailbox("alice", "Archive")
        for number in (1, 2):
            assert get_states(nodes, number) == [repair_pb2.DAMAGE_STATE_UNREADABLE]
            with pytest.raises(FileDamagedError):
                nodes.store(number).snapshot(SHARD)
    await nodes.settle()  # Each has been started again, and has found its leader.
    assert len({nodes.store(number).applied(SHARD) for number in NUMBERS}) == 1
    await assert_repaired_in_place(nodes)


@pytest.mark.slow
@pytest.mark.parametrize("has_space", [True, False])
async def test_two_lost_tables_are_rebuilt_one_at_a_time(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch, has_space: bool
) -> None:
    """The third node lacks a body that only the damaged ones have, and fetches it first."""

    async def lacks_space(_release: QuarantineRelease) -> bool:
        return not has_space

    monkeypatch.setattr(QuarantineRelease, "_lacks_space", lacks_space)
    # A node may compute new parity from the damaged table, and needs this long to distrust it.
    monkeypatch.setattr(scrub, "RECHECK_DELAY_S", LATE_REPORT_S)
    damage_message(nodes, 3, 5)
    await restart(nodes, 3)
    for number in (1, 2):
        destroy_table(nodes, number, keys.STATE)
    await asyncio.gather(*(nodes.running[number]._scrub.run_pass() for number in (1, 2)))
    for _ in range(2):
        failures = {nodes.running[number].failed: number for number in (1, 2)}
        [failure], _ = await asyncio.wait(failures, return_when=asyncio.FIRST_COMPLETED)
        number = failures[failure]
        assert isinstance(failure.exception(), FileDamagedError)
        assert not nodes.store(3 - number).is_lost(SHARD)
        assert len(list(nodes.store(3).bodies(SHARD))) == MESSAGES
        await nodes.stop(number)
        await nodes.start(number)
        assert get_states(nodes, number) == [repair_pb2.DAMAGE_STATE_REBUILDING]
        assert ".sst" in quarantine.read_reason(nodes.data_dir(number))
    await wait_healed(nodes)
    await wait_until(lambda: not any(quarantine.read_reason(nodes.data_dir(n)) for n in NUMBERS))
    async with nodes.client() as mail:
        for number in NUMBERS:
            await assert_all_messages(mail, number)


@pytest.mark.slow
async def test_an_entry_that_is_damaged_before_it_was_applied(nodes: ThreeNodes) -> None:
    """A damaged entry in the middle of a log rebuilds only that replica; the node keeps running."""
    broken = next(number for number in (1, 2, 3) if number != nodes.leader)
    held = nodes.store(broken).load(SHARD).last_index
    await nodes.stop(broken)
    async with nodes.client() as mail:
        for number in range(5):
            await mail.create_mailbox("alice", f"box {number}")
    entries = nodes.store(nodes.leader).log(SHARD).entries(held + 1, held + 5, 1 << 20)
    store = NodeStore.open(nodes.data_dir(broken), cluster_id=nodes.map.cluster_id, node=broken)
    store.write([AppendEntries(SHARD, tuple(entries))])
    batch = store._backend.batch()
    row = store._backend.get(keys.LOG, keys.log_entry(SHARD, held + 3))
    assert row is not None
    batch.put(keys.LOG, keys.log_entry(SHARD, held + 3), row[:-1] + bytes((row[-1] ^ 1,)))
    store._backend.write(batch)
    store.close()

    await nodes.start(broken)
    manager = nodes.running[broken]._repairs
    await wait_until(lambda: manager.counters.completed == 1, REPAIRED_S)
    assert not nodes.running[broken].failed.done()
    await nodes.settle()
    async with nodes.client() as mail:
        await assert_all_messages(mail, broken)


@pytest.mark.slow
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
    assert f"n{broken}: not checked" in dry_run.stdout
    ran = await asyncio.to_thread(CliRunner().invoke, app, arguments)
    assert ran.exit_code == ExitCode.OK, ran.output
    assert f"n{broken}: intact" in ran.stdout
    assert "1 errors so far, 1 found in this run" in ran.stdout
    assert nodes.running[broken]._repairs.bodies.repaired == 1


@pytest.mark.slow
async def test_a_damaged_replica_votes_until_its_shard_can_spare_it(nodes: ThreeNodes) -> None:
    """With one node down, the shard needs the damaged replica for its quorum."""
    broken, gone = list_followers(nodes)
    await nodes.stop(gone)
    manager = nodes.running[broken]._repairs
    await manager.on_damaged(SHARD, "for a test")
    await wait_until(lambda: "does not respond" in manager.list_damage()[0].cause)
    async with nodes.client() as mail:
        await mail.create_mailbox("alice", "Archive")
    assert manager.list_waiting_groups() == [SHARD]
    assert manager.counters.begun == 0
    assert not (nodes.data_dir(broken) / quarantine.QUARANTINE_DIRECTORY).exists()
    await nodes.start(gone)
    await wait_until(lambda: manager.counters.completed == 1, REPAIRED_S)
    await nodes.settle()


@pytest.mark.slow
@pytest.mark.parametrize("is_kept", [False, True])
async def test_a_rebuild_syncs_no_file_on_the_event_loop(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch, *, is_kept: bool
) -> None:
    """A thread writes the markers of the quarantine, and renames one that must be kept."""
    synced: list[tuple[str, bool]] = []
    fsync = os.fsync

    def record(file: int) -> None:
        is_on_loop = threading.current_thread() is threading.main_thread()
        synced.append((Path(f"/proc/self/fd/{file}").readlink().name, is_on_loop))
        fsync(file)

    monkeypatch.setattr(os, "fsync", record)
    monkeypatch.setattr(QuarantineRelease, "_was_forced", lambda *_: is_kept)
    manager = nodes.running[list_followers(nodes)[0]]._repairs
    await manager.on_damaged(SHARD, "for a test")
    await wait_until(lambda: manager.counters.completed == 1, REPAIRED_S)
    assert bool(manager.copies.kept_names) == is_kept
    assert (quarantine.DAMAGED_FILE, False) in synced
    assert [name for name, is_on_loop in synced if is_on_loop] == []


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


@pytest.mark.slow
async def test_the_scrub_saves_no_map_before_its_replicas_are_durable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a power failure, a replica that the store lacks must still count as new."""
    is_applied = asyncio.Event()

    async def wait_for_slow_flush(_: ReplicaManager) -> None:
        is_applied.set()
        await asyncio.Future()

    monkeypatch.setattr(ReplicaManager, "finish_adoption", wait_for_slow_flush)
    nodes = ThreeNodes(tmp_path)
    first = tmp_path / "map.json"
    mapfile.save(first, nodes.map)
    directory = nodes.data_dir(1)
    maps = ClusterMaps.open(first, 1, directory)
    node = await nodes.start(1, maps=maps, peer_address=None)
    try:
        await is_applied.wait()
        added = replica_id(1, 2)
        newer = mapfile.load(first)
        [own] = [each for each in newer.shards[0].replicas if each.node_id == 1]
        own.replica_id = added
        maps._adopted_map = newer
        flip(directory / MAP_FILE, 20)
        await node._scrub.run_pass()
        assert node._scrub.state.errors == 1
        assert maps.is_saved_map_intact()
        assert ClusterMaps.open(first, 1, directory).is_new(added)
        assert maps.needs_saving
    finally:
        await nodes.stop(1)


@pytest.mark.slow
@pytest.mark.parametrize("position", [0.0, 0.5, 0.99999])
async def test_a_bad_sector_in_a_blob_file_is_overwritten(nodes, monkeypatch, position):
    """The sector may also contain the header or the footer."""
    path = find_largest(nodes, 1, "db/*.blob")
    with BadSectors(monkeypatch) as disk:
        disk.add(path, int(position * path.stat().st_size))
        await scrub_all(nodes)
        await assert_repaired_in_place(nodes)
        assert not disk.offsets


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["db/*.blob", "watermark", MAP_FILE])
async def test_a_deleted_file_that_is_not_open_is_replaced(nodes, pattern):
    """The repair is counted, and the count survives a restart."""
    first = nodes.data_dir(1).with_name("map.json")
    mapfile.save(first, nodes.map)
    await nodes.stop(1)
    maps = ClusterMaps.open(first, 1, nodes.data_dir(1))
    await nodes.start(1, maps=maps)
    await wait_until(lambda: maps._saved_map is not None)
    path = find_largest(nodes, 1, pattern)
    path.unlink()
    await scrub_all(nodes)
    await wait_until(path.exists)
    await wait_healed(nodes)
    await restart(nodes, 1)
    await assert_repaired_in_place(nodes)
    assert any(nodes.running[1]._repairs.files.counts.read().values())
