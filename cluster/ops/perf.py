"""Measures the performance of a cluster or a disk, and compares it with what mailraft needs.

The measurements are safe in production and limited in number and duration. They consist of small
synced writes to a temporary file, empty RPCs, and small deliveries to a temporary account.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

from mailraft.client import AsyncClient
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.ops.nodes import NodePool
from mailraft.internal.v1 import inspect_service_pb2 as pb
from mailraft.internal.v1 import inspect_service_pb2_grpc
from mailraft.node.admin.inspect import measure_synced_writes_us
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors
from mailraft.wire.relay import NodeCredentials

# The thresholds, in milliseconds. Every acknowledged write waits for a synced write on a majority
# of disks and for a round trip between nodes, so higher latencies delay deliveries.
SYNC_P50_MS_MAX, SYNC_P99_MS_MAX = 10.0, 50.0
ROUND_TRIP_P50_MS_MAX = 5.0
DELIVERIES_PER_S_MIN, DELIVERY_P99_MS_MAX = 100.0, 500.0

ROUNDS, MEASURE_S_MAX = 30, 60.0
DIRECTORY_ROUNDS = 100
CALLERS, MESSAGE_BYTES = 16, 4_096
ACCOUNT_PREFIX = "perf-check-"
FINISH_TIMEOUT_S = 10.0  # The time allowed for the last deliveries, and for deleting the account.


@dataclass(frozen=True, slots=True)
class PerfFinding:
    """The result of one measurement. `figures` and `expected` are human-readable text."""

    what: str
    figures: str
    expected: str
    good: bool

    def __str__(self) -> str:
        verdict = "OK  " if self.good else "SLOW"
        return f"{verdict} {self.what}: {self.figures} (expected: {self.expected})"


def evaluate_sync(location: str, latencies_us: Sequence[int]) -> PerfFinding:
    """Evaluate the latencies of small synced writes to a disk."""
    p50, p99 = _compute_percentile_ms(latencies_us, 50), _compute_percentile_ms(latencies_us, 99)
    return PerfFinding(
        f"{location} synced write",
        f"p50={p50:.1f} ms p99={p99:.1f} ms",
        f"p50 below {SYNC_P50_MS_MAX:g} ms, p99 below {SYNC_P99_MS_MAX:g} ms",
        good=p50 < SYNC_P50_MS_MAX and p99 < SYNC_P99_MS_MAX,
    )


def evaluate_peer(source: str, target: str, measured: pb.PeerMeasured) -> PerfFinding:
    """Evaluate the RPC round-trip times between two nodes."""
    expected = f"p50 below {ROUND_TRIP_P50_MS_MAX:g} ms"
    if not measured.round_trip_us:
        return PerfFinding(
            f"{source} to {target} round trip",
            measured.error or "no response",
            expected,
            good=False,
        )
    p50, p99 = (
        _compute_percentile_ms(measured.round_trip_us, 50),
        _compute_percentile_ms(measured.round_trip_us, 99),
    )
    figures = f"p50={p50:.1f} ms p99={p99:.1f} ms"
    return PerfFinding(
        f"{source} to {target} round trip", figures, expected, good=p50 < ROUND_TRIP_P50_MS_MAX
    )


def evaluate_deliveries(latencies_us: Sequence[int], failed: int, seconds: float) -> PerfFinding:
    """Evaluate the rate and latency of small deliveries at the default acknowledgement level."""
    rate = len(latencies_us) / seconds
    p99 = _compute_percentile_ms(latencies_us, 99) if latencies_us else float("inf")
    figures = f"{rate:.0f}/s of {MESSAGE_BYTES} bytes, p99={p99:.0f} ms"
    if failed:
        figures += f", {failed} failed"
    return PerfFinding(
        f"deliveries by {CALLERS} callers",
        figures,
        f"{DELIVERIES_PER_S_MIN:g}/s or more, p99 below {DELIVERY_P99_MS_MAX:g} ms",
        good=not failed and rate >= DELIVERIES_PER_S_MIN and p99 < DELIVERY_P99_MS_MAX,
    )


def _compute_percentile_ms(latencies_us: Sequence[int], percent: int) -> float:
    ordered = sorted(latencies_us)
    if percent == 50:
        return statistics.median(ordered) / 1000
    return ordered[min(len(ordered) - 1, len(ordered) * percent // 100)] / 1000


def check_directory(directory: Path) -> list[PerfFinding]:
    """Measure synced writes on the disk that holds a directory. Raises SettingsError."""
    try:
        return [
            evaluate_sync(str(directory), measure_synced_writes_us(directory, DIRECTORY_ROUNDS))
        ]
    except OSError as error:
        raise SettingsError(f"cannot write to {directory}: {error.strerror}") from error


async def check_nodes(
    cluster_map: cluster_pb2.ClusterMap, credentials: NodeCredentials
) -> list[PerfFinding]:
    """Measure each node's disk and its round-trip time to every other node.

    Raises OverloadedError if another measurement is running.
    """
    request = pb.MeasureRequest(cluster_id=cluster_map.cluster_id, rounds=ROUNDS)
    async with NodePool(cluster_map, credentials) as nodes:

        async def measure(node: int) -> pb.MeasureResponse:
            stub = inspect_service_pb2_grpc.InspectServiceStub(nodes.channel(node))
            response: pb.MeasureResponse = await stub.Measure(request, timeout=MEASURE_S_MAX)
            return response

        results = await nodes.call_all(measure)
    results.check()
    name = nodes.names
    findings = [
        evaluate_sync(name[node], measured.sync_us) for node, measured in results.responses.items()
    ]
    for node, measured in results.responses.items():
        peers = measured.peers
        findings += [evaluate_peer(name[node], name.get(each.node_id, "?"), each) for each in peers]
    findings += [
        PerfFinding(name[node], "does not respond", "a response", good=False)
        for node in results.errors
    ]
    return findings


async def check_deliveries(client: AsyncClient, seconds: float) -> list[PerfFinding]:
    """Measure deliveries for `seconds`, using a temporary account that is deleted afterwards."""
    account = f"{ACCOUNT_PREFIX}{uuid4()}"
    await client.create_account(account, max_bytes=0)  # The default quota could be too small.
    try:
        findings = [await _measure_deliveries(client, account, seconds)]
    finally:
        leftover = await _delete_account(client, account)
    return [*findings, leftover] if leftover is not None else findings


async def _delete_account(client: AsyncClient, account: str) -> PerfFinding | None:
    """Delete the temporary account. Return a Finding that reports a failure, or None on success."""
    try:
        async with asyncio.timeout(FINISH_TIMEOUT_S):
            await client.delete_account(account, force=True)
    except (errors.MailraftError, TimeoutError) as error:
        return PerfFinding(
            f"account {account}",
            f"could not be deleted ({type(error).__name__})",
            "gone",
            good=False,
        )
    return None


async def _measure_deliveries(client: AsyncClient, account: str, seconds: float) -> PerfFinding:
    latencies_us: list[int] = []
    failed = 0
    start_s = time.monotonic()

    async def run_caller() -> None:
        nonlocal failed
        while time.monotonic() - start_s < seconds:
            raw = b"Subject: perf check\r\n\r\n" + os.urandom(MESSAGE_BYTES // 2).hex().encode()
            start_ns = time.monotonic_ns()
            try:
                await client.deliver(raw, to=[account])
            except errors.MailraftError:
                failed += 1
            else:
                latencies_us.append((time.monotonic_ns() - start_ns) // 1000)

    try:
        async with asyncio.timeout(seconds + FINISH_TIMEOUT_S):
            await asyncio.gather(*(run_caller() for _ in range(CALLERS)))
    except TimeoutError:
        failed += 1
    return evaluate_deliveries(latencies_us, failed, time.monotonic() - start_s)
