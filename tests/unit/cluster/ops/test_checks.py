"""Tests of `mailraft check hash` and `check blobs` on three nodes that are receiving mail."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import grpc
import pytest

from mailraft.client.ids import RequestIdGenerator
from mailraft.internal.v1 import audit_service_pb2, audit_service_pb2_grpc, record_pb2
from mailraft.node.common.interfaces import (
    AppendEntries,
    ApplyWrite,
    Configuration,
    DeleteBody,
    Entry,
    EntryKind,
    Put,
)
from mailraft.node.common.throttle import Throttle
from mailraft.node.engine import keys
from mailraft.node.engine.store import NodeStore
from mailraft.node.repair import body_audit
from mailraft.node.repair.body_audit import BodyAudit, TooManySuspectsError
from mailraft.wire.credentials import Insecure, open_channel
from site_builder import InProcessSite
from three_nodes import SHARD, ThreeNodes, break_apply, deliver, run_three_nodes, wait_until

OK, FAILED, UNAVAILABLE = 0, 1, 3


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[ThreeNodes]:
    """Yield three running nodes with a leader, and an account alice with five messages."""
    async with run_three_nodes(tmp_path, messages=5) as result:
        yield result


async def check(nodes: ThreeNodes | InProcessSite, subcommand: str, *more: str) -> tuple[int, str]:
    """Run a `mailraft check` subcommand and return its exit status and output."""
    server = nodes.map.nodes[next(iter(nodes.running)) - 1].address
    arguments = ("check", subcommand, "--server", server, "--insecure", *more)
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "mailraft.cluster.cli", *arguments, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await asyncio.wait_for(process.communicate(), 40.0)
    assert process.returncode is not None
    return process.returncode, output.decode()


@asynccontextmanager
async def under_writes(nodes: ThreeNodes) -> AsyncIterator[None]:
    """Deliver messages continuously for the duration of the block."""
    async with nodes.client() as mail:

        async def deliver_forever() -> None:
            while True:
                await deliver(mail, 1)

        writer = asyncio.create_task(deliver_forever())
        yield
        writer.cancel()
        with suppress(asyncio.CancelledError):
            await writer


# ---- hash ----------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.timeout(90)
async def test_hash_of_a_healthy_cluster(nodes: ThreeNodes) -> None:
    """`check hash` reports matching replicas, at rest and under writes, as text and as JSON."""
    assert await check(nodes, "hash") == (OK, f"s{SHARD} @{nodes.applied(1)[0]}: 3/3 match\n")
    async with under_writes(nodes):
        status, output_text = await check(nodes, "hash")
    assert status == OK
    assert output_text.endswith(": 3/3 match\n")
    status, output_text = await check(nodes, "hash", "-o", "json")
    document: Any = json.loads(output_text)
    assert (status, document["status"]) == (OK, "OK")
    assert document["shards"][0]["matching"] == ["n1", "n2", "n3"]


@pytest.mark.slow
@pytest.mark.timeout(90)
async def test_hash_names_the_replica_that_differs(nodes: ThreeNodes) -> None:
    """A diverged replica is reported both before and after it has quarantined itself."""
    broken = next(number for number in (1, 2, 3) if number != nodes.leader)
    break_apply(nodes, broken)
    async with nodes.client() as mail:
        await deliver(mail, 1)
    await wait_until(lambda: len({nodes.applied(number)[0] for number in (1, 2, 3)}) == 1)
    line = f": 2/3 match, n{broken} differs\n"
    status, output_text = await check(nodes, "hash")
    assert status == FAILED
    assert output_text.endswith(line)
    await nodes.running[broken].digest_exchange.run_round()
    status, output_text = await check(nodes, "hash")
    assert status == FAILED
    assert output_text.endswith(line)
    status, output_text = await check(nodes, "hash", "-o", "json")
    document: Any = json.loads(output_text)
    assert (status, document["status"]) == (FAILED, "DIFFERENT")
    assert document["shards"][0]["differing"] == [f"n{broken}"]


@pytest.mark.slow
@pytest.mark.timeout(90)
async def test_hash_reports_an_unreachable_replica(nodes: ThreeNodes) -> None:
    """An unreachable replica is reported as unchecked, not as different, with exit status 3."""
    stopped = next(number for number in (1, 2, 3) if number != nodes.leader)
    await nodes.stop(stopped)
    status, output_text = await check(nodes, "hash")
    assert status == UNAVAILABLE
    assert (
        output_text
        == f"s{SHARD} @{nodes.applied(nodes.leader)[0]}: 2/3 match, n{stopped} does not answer\n"
    )


# ---- blobs ---------------------------------------------------------------------------------------


def put_body(nodes: ThreeNodes, number: int, index: int, ordinal: int, body: bytes | None) -> None:
    """Store or delete a body directly in RocksDB, bypassing the engine."""
    store = nodes.store(number)
    key = keys.body(SHARD, store._state(SHARD).metadata.generation, index, ordinal)
    batch = store._backend.batch()
    if body is None:
        batch.delete(keys.BODY, key)
    else:
        batch.put(keys.BODY, key, body)
    store._backend.write(batch)


def first_body(nodes: ThreeNodes, number: int) -> tuple[int, int]:
    """Return the (index, ordinal) of the first body that a node stores."""
    return keys.body_position(next(nodes.store(number).bodies(SHARD))[0])


@pytest.mark.slow
@pytest.mark.timeout(90)
async def test_blobs_of_a_healthy_cluster(nodes: ThreeNodes) -> None:
    """`check blobs` finds every body referenced on each replica, at rest and under writes."""
    status, output_text = await check(nodes, "blobs")
    index = nodes.applied(1)[0]
    counts = f"s{SHARD} {{}} @{index}: 5 stored, 5 referenced, 0 waiting, 0 missing, 0 orphans"
    assert status == OK
    assert output_text.splitlines() == [
        *(counts.format(f"n{number}") for number in (1, 2, 3)),
        "total: stored=15 referenced=15 waiting=0 missing=0 orphans=0",
    ]
    async with under_writes(nodes):
        assert (await check(nodes, "blobs"))[0] == OK


@pytest.mark.slow
@pytest.mark.timeout(90)
async def test_bodies_awaiting_removal_are_not_orphans(nodes: ThreeNodes) -> None:
    """The unused body of a retried delivery counts as waiting until it is removed."""
    same = RequestIdGenerator().next()
    async with nodes.client() as mail:
        for _ in range(3):
            await mail.deliver(b"Subject: again\r\n\r\n", to=["alice"], request_id=same)
    await nodes.settle()
    status, output_text = await check(nodes, "blobs")
    assert status == OK
    assert output_text.count("8 stored, 6 referenced, 2 waiting, 0 missing, 0 orphans") == 3


@pytest.mark.slow
@pytest.mark.timeout(90)
async def test_a_missing_body_and_an_orphan_are_named(nodes: ThreeNodes) -> None:
    """`check blobs` reports a missing body and an orphaned body, each by its ID."""
    index, ordinal = first_body(nodes, 2)
    put_body(nodes, 2, index, ordinal, None)
    put_body(nodes, 3, index, 99, b"unreferenced body")
    status, output_text = await check(nodes, "blobs")
    lines = output_text.splitlines()
    assert status == FAILED
    assert lines[0].endswith("0 missing, 0 orphans")
    assert lines[1].endswith(
        f"4 stored, 5 referenced, 0 waiting, 1 missing ({index}-{ordinal}), 0 orphans"
    )
    assert lines[2].endswith(
        f"6 stored, 5 referenced, 0 waiting, 0 missing, 1 orphans ({index}-99)"
    )
    assert lines[3] == "total: stored=15 referenced=15 waiting=0 missing=1 orphans=1"
    status, output_text = await check(nodes, "blobs", "-o", "json")
    document: Any = json.loads(output_text)
    assert (status, document["status"]) == (FAILED, "DAMAGED")
    assert document["replicas"][2]["first_orphans"] == [f"{index}-99"]


def test_bodies_kept_for_the_log_are_not_orphans(tmp_path: Path) -> None:
    """A deleted body is not an orphan while its entry is in the log, and unapplied bodies are
    skipped.
    """
    store = NodeStore.open(tmp_path, cluster_id="c", node=1)
    store.create_group(SHARD, 1 << 32, Configuration(1, (1 << 32,)))
    entries = [
        Entry(index, 1, EntryKind.COMMAND, b"", (b"body %d" % index,)) for index in (2, 3, 4, 5)
    ]
    record = record_pb2.BlobRecord(format=1, references=2).SerializeToString()
    store.write(
        [
            AppendEntries(SHARD, tuple(entries)),
            ApplyWrite(SHARD, 2, 1, (Put(keys.blob(2, 0), record),)),
            ApplyWrite(SHARD, 3, 1, (Put(keys.free_body(1, 3), b""),)),
            ApplyWrite(SHARD, 4, 1, (DeleteBody(4, 0),)),
        ]
    )
    audit = BodyAudit(store, SHARD)
    list(audit.steps())
    result = audit.report
    assert (result.applied_index, result.stored, result.waiting) == (4, 3, 2)
    assert (result.referenced, result.references) == (1, 2)
    assert (result.missing_count, result.orphan_count) == (0, 0)
    store.close()


@pytest.mark.slow
@pytest.mark.timeout(90)
async def test_an_audit_reads_a_snapshot(nodes: ThreeNodes) -> None:
    """An audit reads a snapshot, so writes made after it started do not affect its result."""
    audit = BodyAudit(nodes.store(1), SHARD)
    put_body(nodes, 1, *first_body(nodes, 1), None)
    async with nodes.client() as mail:
        await deliver(mail, 3)
    list(audit.steps())
    result = audit.report
    assert result.complete
    assert (result.stored, result.referenced, result.references) == (5, 5, 5)
    assert (result.missing_count, result.orphan_count) == (0, 0)


@pytest.mark.slow
@pytest.mark.timeout(90)
async def test_suspects_are_bounded(nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Too many orphans make the audit fail instead of exhausting the node's memory."""
    monkeypatch.setattr(body_audit, "SUSPECTS_MAX", 3)
    index, _ = first_body(nodes, 1)
    for ordinal in range(90, 94):
        put_body(nodes, 1, index, ordinal, b"unreferenced body")
    with pytest.raises(TooManySuspectsError):
        list(BodyAudit(nodes.store(1), SHARD).steps())
    status, output_text = await check(nodes, "blobs")
    assert status == UNAVAILABLE
    assert (
        "not checked: RESOURCE_EXHAUSTED more than 3 bodies have no reference count" in output_text
    )


@pytest.mark.slow
@pytest.mark.timeout(90)
async def test_a_node_runs_one_throttled_audit_at_a_time(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An audit is rate-limited and reports progress, and a concurrent second audit is rejected."""
    monkeypatch.setattr(body_audit, "STEP_ROWS", 1)
    monkeypatch.setattr(body_audit, "ROWS_PER_S", 10)
    monkeypatch.setattr(body_audit, "SEND_S", 0.0)
    throttled: list[tuple[int, int]] = []

    class RecordingThrottle(Throttle):
        async def pace(self, size_bytes: int, rows: int, rows_per_s: int) -> None:
            throttled.append((rows, rows_per_s))
            await super().pace(size_bytes, rows, rows_per_s)

    monkeypatch.setattr(body_audit, "Throttle", RecordingThrottle)
    request = audit_service_pb2.AuditBodiesRequest(group=SHARD)
    async with open_channel(nodes.map.nodes[0].address, Insecure()) as channel:
        stub = audit_service_pb2_grpc.AuditServiceStub(channel)
        pages = aiter(stub.AuditBodies(request, timeout=20))
        first = await anext(pages)
        assert (first.stored, first.complete) == (1, False)
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await anext(aiter(stub.AuditBodies(request, timeout=20)))
        assert raised.value.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
        output_text = [page async for page in pages]
    assert output_text[-1].complete
    assert output_text[-1].stored == 5
    assert sum(rows for rows, _ in throttled) >= 10
    assert {rows_per_s for _, rows_per_s in throttled} == {10}


@pytest.mark.slow
async def test_the_only_replica_of_a_shard_matches(tmp_path: Path) -> None:
    """There is nothing to compare it with, which is no reason to report it as behind."""
    site = InProcessSite(tmp_path, fixed_port=True)
    site.map.ClearField("meta")  # This node has no control plane.
    async with site:
        await site.connect().create_account("alice")
        await site.settle()
        [replica] = site.running[1].replicas()
        expected = f"s{replica.group} @{replica.applied_index}: 1/1 match\n"
        assert await check(site, "hash") == (OK, expected)
