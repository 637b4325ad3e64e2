"""Snapshot transfers between real nodes in one process, with gRPC, RocksDB and failures."""

from __future__ import annotations

import random
import shutil
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import grpc
import pytest

from background import run_tasks_until
from mailraft.internal.v1 import peer_service_pb2_grpc, snapshot_pb2
from mailraft.node.common import failpoints
from mailraft.node.consensus.compaction import CompactionLimits
from mailraft.node.consensus.host import RaftHost
from mailraft.node.consensus.settings import RaftSettings
from mailraft.node.engine import keys, snapshot
from mailraft.node.engine.snapshot import SnapshotPack
from mailraft.node.engine.store import NodeStore
from mailraft.node.peers import snapshot_receiver, snapshot_sender
from mailraft.node.runtime.snapshot_frames import pack_to_wire
from mailraft.wire import errors
from three_nodes import SHARD, ThreeNodes, wait_until

SMALL = RaftSettings(compaction=CompactionLimits(entries_max=8, follower_bytes_max=1_000))


@pytest.fixture
async def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ThreeNodes]:
    """Yield a running cluster of three nodes with an elected leader."""
    # On a busy machine, the nodes would seem distant, which changes the number of packs.
    monkeypatch.setattr(RaftHost, "get_round_trip_s", lambda *_: 0.001)
    async with ThreeNodes(tmp_path, SMALL) as result:
        await wait_until(lambda: result.leader != 0)
        yield result
        failpoints.arm("")


async def leave_behind(nodes: ThreeNodes, *, messages: int = 40, size_bytes: int = 20_000) -> int:
    """Stop a follower until the others have compacted past its log, and return its number."""
    async with nodes.client() as mail:
        await mail.create_account("alice")
        await mail.deliver(b"Subject: first\r\n\r\n", to=["alice"])
        await nodes.settle()
        behind = next(number for number in nodes.running if number != nodes.leader)
        seen = nodes.applied(behind)[0]
        await nodes.stop(behind)
        draw = random.Random(1)
        for number in range(messages):
            body = draw.randbytes(size_bytes // 2).hex().encode()
            await mail.deliver(b"Subject: %d\r\n\r\n%s\r\n" % (number, body), to=["alice"])
    await wait_until(lambda: nodes.base_index(nodes.leader) > seen)
    return behind


@pytest.mark.slow
@pytest.mark.timeout(120)
async def test_a_follower_below_the_log_is_caught_up(
    nodes: ThreeNodes, capsys: pytest.CaptureFixture[str]
) -> None:
    """A follower behind the leader's log gets a snapshot, then receives entries and serves
    reads.
    """
    behind = await leave_behind(nodes)
    await nodes.start(behind)
    await nodes.settle()
    await wait_until(lambda: sum(metrics.sent for metrics in nodes.metrics()) == 1)
    async with nodes.client() as mail:
        await mail.deliver(b"Subject: last\r\n\r\n", to=["alice"])
        await nodes.settle()
        for other in list(nodes.running):
            if other not in {behind, nodes.leader}:
                await nodes.stop(other)
        page = await mail.list_messages("alice", "INBOX", page_size=50)
        assert len(page.messages) == 42
        for message in page.messages:
            assert (await mail.fetch_body("alice", message.id)).startswith(b"Subject: ")
    with capsys.disabled():
        print(
            f"\n  sent {sum(m.sent_bytes for m in nodes.metrics()) / 1024:.0f} KiB; the "
            f"sender's loop was held {max(m.held_loop_ms_max for m in nodes.metrics()):.1f} ms"
        )


@pytest.mark.slow
@pytest.mark.timeout(120)
async def test_an_interrupted_transfer_is_resumed(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A second stream resumes the same snapshot where the first one ended."""
    behind = await leave_behind(nodes, messages=60, size_bytes=60_000)
    offers: list[int] = []
    sent: list[int] = []
    write = snapshot_sender._SnapshotStream.write

    async def broken(
        stream: snapshot_sender._SnapshotStream, request: snapshot_pb2.InstallSnapshotRequest
    ) -> None:
        if request.HasField("offer"):
            offers.append(request.offer.snapshot_id)
        if request.HasField("pack"):
            if len(offers) == 1 and request.pack.number == 5:
                raise ConnectionError("cut by the test")
            sent.append(request.pack.number)
        await write(stream, request)

    monkeypatch.setattr(snapshot_sender._SnapshotStream, "write", broken)
    await nodes.start(behind)
    await nodes.settle()
    assert len(offers) == 2
    assert offers[0] == offers[1]
    assert sorted(set(sent)) == list(range(max(sent) + 1))
    assert len(sent) - len(set(sent)) <= 5


@pytest.mark.slow
@pytest.mark.timeout(120)
async def test_a_snapshot_damaged_in_transit_is_rejected_and_resent(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A snapshot with a flipped bit is never installed, and a new snapshot replaces it."""
    behind = await leave_behind(nodes)
    take = snapshot_receiver.pack_from_wire
    damaged: list[int] = []

    def flipped(sent: snapshot_pb2.SnapshotPack) -> SnapshotPack:
        if not damaged and sent.number == 1:
            damaged.append(1)
            sent.rows = sent.rows[:-1] + bytes((sent.rows[-1] ^ 4,))
        return take(sent)

    monkeypatch.setattr(snapshot_receiver, "pack_from_wire", flipped)
    await nodes.start(behind)
    await nodes.settle()
    assert damaged
    await wait_until(lambda: sum(metrics.sent for metrics in nodes.metrics()) == 1)


@pytest.mark.slow
@pytest.mark.timeout(120)
async def test_a_misaddressed_offer_is_rejected(nodes: ThreeNodes) -> None:
    """An offer for another cluster, node or replica is rejected; an obsolete one completes at
    once.
    """
    follower = next(number for number in nodes.running if number != nodes.leader)
    replica = next(iter(nodes.running[follower].replicas())).replica
    good = snapshot_pb2.SnapshotOffer(
        cluster_id=nodes.map.cluster_id,
        from_node=nodes.leader,
        to_node=follower,
        group=SHARD,
        to_replica=replica,
        index=1,
    )

    async def send_offer(**changes: object) -> snapshot_pb2.InstallSnapshotResponse:
        offer = snapshot_pb2.SnapshotOffer()
        offer.CopyFrom(good)
        for name, value in changes.items():
            setattr(offer, name, value)
        async with grpc.aio.insecure_channel(nodes.map.nodes[follower - 1].address) as channel:
            call = peer_service_pb2_grpc.PeerServiceStub(channel).InstallSnapshot()  # type: ignore[call-arg]
            await call.write(snapshot_pb2.InstallSnapshotRequest(offer=offer))
            result = await call.read()
            call.cancel()
            assert isinstance(result, snapshot_pb2.InstallSnapshotResponse)
            return result

    assert (await send_offer()).verdict == snapshot_sender.DONE
    for wrong in (
        {"cluster_id": "another", "index": 1000},
        {"to_node": 9, "index": 1000},
        {"from_node": 77, "index": 1000},
        {"to_replica": replica + 1, "index": 1000},
        {"group": 5, "index": 1000},
    ):
        result = await send_offer(**wrong)
        assert result.verdict == snapshot_sender.REFUSED, wrong
        assert result.reason


@pytest.mark.slow
@pytest.mark.timeout(120)
async def test_a_distant_follower_gets_larger_packs(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A snapshot crosses a long link in fewer messages, and results in the same state."""
    sizes: list[int] = []

    def record_size(pack: SnapshotPack) -> object:
        sizes.append(pack.size_bytes)
        return pack_to_wire(pack)

    monkeypatch.setattr(snapshot_sender, "pack_to_wire", record_size)
    monkeypatch.setattr(RaftHost, "get_round_trip_s", lambda *_: 0.08)
    await nodes.start(await leave_behind(nodes, messages=15, size_bytes=200_000))
    await nodes.settle()
    assert max(sizes) >= snapshot_sender.DISTANT_PACK_BYTES


def test_a_feed_resumes_after_the_acknowledged_packs() -> None:
    """Packs are buffered until they are acknowledged, and no longer."""

    class Source:
        totals = None

        def packs(self, _is_intact) -> Iterator[SnapshotPack]:
            return (SnapshotPack(n, 1, 1, b"x" * 10, 0) for n in range(6))

    feed = snapshot_sender._PackFeed(Source())  # type: ignore[arg-type]
    assert [feed.take().number for _ in range(4)] == [0, 1, 2, 3]  # type: ignore[union-attr]
    assert feed.in_flight_bytes == 40
    feed.acknowledge(2)
    assert feed.in_flight_bytes == 20
    feed.resume(3)
    assert feed.in_flight_bytes == 0
    assert [feed.take().number for _ in range(3)] == [3, 4, 5]  # type: ignore[union-attr]
    assert feed.take() is None
    with pytest.raises(snapshot_sender.SnapshotRejectedError, match="no longer buffered"):
        feed.resume(1)


def test_a_step_combines_small_packs_and_can_be_resumed_in_the_middle() -> None:
    """A step is limited in size, and packs that were read but never sent are not skipped."""
    rows = bytes(snapshot_sender.STEP_BYTES // 4)
    packs = (SnapshotPack(number, 1, 1, rows, 0) for number in range(7))
    feed = snapshot_sender._PackFeed(SimpleNamespace(packs=lambda _is_intact: packs))
    assert [pack.number for pack in feed.take_step()] == [0, 1, 2, 3]
    feed.resume(1)
    assert [pack.number for pack in feed.take_step()] == [1, 2, 3, 4]
    assert feed.in_flight_bytes == snapshot_sender.STEP_BYTES
    assert [pack.number for pack in feed.take_step()] == [5, 6]
    assert feed.take_step() == []


@pytest.mark.slow
@pytest.mark.timeout(120)
async def test_a_node_with_an_empty_directory_is_rebuilt_by_its_peers(nodes: ThreeNodes) -> None:
    """A node that lost its data directory catches up from its leader, and then votes again."""
    lost = await leave_behind(nodes)
    shutil.rmtree(nodes.data_dir(lost))
    await nodes.start(lost)
    store = nodes.running[lost]._store
    await nodes.settle()
    await wait_until(lambda: not store.load(SHARD).rejoining)
    other = next(number for number in nodes.running if number not in {lost, nodes.leader})
    await nodes.stop(other)
    async with nodes.client() as mail:
        await mail.deliver(b"Subject: with its help\r\n\r\n", to=["alice"])
        assert len((await mail.list_messages("alice", "INBOX", page_size=50)).messages) == 42


@pytest.mark.slow
@pytest.mark.timeout(120)
async def test_a_replica_with_a_damaged_log_is_quarantined(
    nodes: ThreeNodes, caplog: pytest.LogCaptureFixture
) -> None:
    """A replica with a damaged log logs that and stops serving; the other two continue."""
    async with nodes.client() as mail:
        await mail.create_account("alice")
    await nodes.settle()
    damaged = next(number for number in nodes.running if number != nodes.leader)
    await nodes.stop(damaged)
    store = NodeStore.open(nodes.data_dir(damaged), cluster_id=nodes.map.cluster_id, node=damaged)
    batch = store._backend.batch()
    last = store.load(SHARD).last_index
    batch.put(keys.LOG, keys.log_entry(SHARD, last), b"\x08\x01\x10\x01\x18\x02\x22\x01x")
    store._backend.write(batch)
    store.close()
    with caplog.at_level("CRITICAL"):
        await nodes.start(damaged)
    assert "the replica of shard 1 is quarantined" in caplog.text
    replica = next(iter(nodes.running[damaged].replicas()))
    with pytest.raises(errors.ShuttingDownError, match="damaged"):
        await replica.propose(object(), deadline_s=0)
    async with nodes.client() as mail:
        await mail.deliver(b"Subject: without it\r\n\r\n", to=["alice"])
    assert not replica.leadership.leader, "it hears nothing"


@pytest.mark.slow
@pytest.mark.timeout(120)
@pytest.mark.parametrize("fault", ["frequent breaks", "long outage"])
async def test_a_transfer_outlasts_an_unreliable_connection(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    """Neither many interruptions nor many failed attempts in a row restart a transfer."""
    monkeypatch.setattr(snapshot, "PACK_BYTES", 1)
    monkeypatch.setattr(snapshot_sender, "STEP_BYTES", 1)
    monkeypatch.setattr(snapshot_sender, "WINDOW_BYTES", 0)
    monkeypatch.setattr(snapshot_sender, "RESUME_S", 0.0)
    behind = await leave_behind(nodes, messages=12)
    offers: list[int] = []
    attempts = snapshot_sender.ATTEMPTS_MIN + 3
    write = snapshot_sender._SnapshotStream.write
    # Each pack appears to take a minute, so that the transfer is worth waiting for.
    clock = SimpleNamespace(
        monotonic=lambda: 0.0, perf_counter=time.perf_counter, time_ns=time.time_ns
    )
    monkeypatch.setattr(snapshot_sender, "time", clock)

    async def write_or_fail(
        stream: snapshot_sender._SnapshotStream, request: snapshot_pb2.InstallSnapshotRequest
    ) -> None:
        if request.HasField("offer"):
            offers.append(request.offer.snapshot_id)
        elif fault == "long outage":
            clock.monotonic = lambda: 60.0 * request.pack.number
        is_down = fault == "long outage" and len(offers) > 1
        if len(offers) < attempts and (is_down or request.pack.number == 2 * len(offers)):
            raise ConnectionError("cut by the test")
        await write(stream, request)

    monkeypatch.setattr(snapshot_sender._SnapshotStream, "write", write_or_fail)
    await nodes.start(behind)
    await nodes.settle()
    assert offers == [offers[0]] * attempts


@pytest.mark.slow
@pytest.mark.timeout(120)
async def test_a_partial_snapshot_is_taken_over_paced_and_finally_deleted(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new call replaces an open one, packs wait for compaction, and abandoned ones expire."""
    monkeypatch.setattr(snapshot, "UNFLUSHED_BYTES_MAX", 1)
    follower = next(number for number in nodes.running if number != nodes.leader)
    node = nodes.running[follower]
    offer = snapshot_pb2.SnapshotOffer(
        cluster_id=nodes.map.cluster_id,
        from_node=nodes.leader,
        to_node=follower,
        group=SHARD,
        to_replica=next(iter(node.replicas())).replica,
        index=1000,
    )

    def build_request(number: int) -> snapshot_pb2.InstallSnapshotRequest:
        row = snapshot.encode_row(b"%d" % number, b"")
        pack = snapshot.build_pack(number, snapshot.STATE_FAMILY, 1, row)
        return snapshot_pb2.InstallSnapshotRequest(pack=pack_to_wire(pack))

    def count_rows() -> int:
        bounds = keys.state_prefix(SHARD, 2), keys.state_prefix(SHARD + 1, 0)
        return len(list(node._store._backend.scan(keys.STATE, *bounds)))

    async with grpc.aio.insecure_channel(nodes.map.nodes[follower - 1].address) as channel:
        stub = peer_service_pb2_grpc.PeerServiceStub(channel)
        old, new = (snapshot_sender._SnapshotStream(stub) for _ in range(2))
        for number, stream in enumerate((old, new)):
            await stream.write(snapshot_pb2.InstallSnapshotRequest(offer=offer))
            assert (await stream.read()).packs_held == number
            await stream.write(build_request(number))
            await stream.read()
        await old.write(build_request(1))
        with pytest.raises(ConnectionError):
            await old.read()
        with monkeypatch.context() as patch:
            patch.setattr(snapshot, "LEVEL0_TABLES_MAX", 0)
            check = Mock(wraps=snapshot.SnapshotSink.is_ahead_of_compaction.fget)
            patch.setattr(snapshot.SnapshotSink, "is_ahead_of_compaction", property(check))
            await new.write(build_request(2))
            await wait_until(lambda: check.call_count >= 2)
            assert count_rows() == 2
        assert (await new.read()).packs_held == count_rows() == 3
        new.cancel()
    monkeypatch.setattr(snapshot_receiver, "RESUME_S_MAX", 0.0)
    await run_tasks_until(lambda: count_rows() == 0, "partial snapshots")
