"""Tests that send malformed, oversized and unauthenticated input to a local cluster's ports.

`make hostile` sends 100,000 calls and peer messages, or the number given in HOSTILE.
"""

from __future__ import annotations

import asyncio
import os
import tomllib
from collections import Counter
from pathlib import Path
from typing import Any

import grpc
import pytest
from tests.system.faults.rows import add_row

import fuzzing
import hostile_ports
from hostile_storm import DELIVER, FuzzTargets, RpcFuzzer
from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.ops.checks import IntegrityChecker
from mailraft.wire import limits
from mailraft.wire.credentials import Credentials, open_channel
from mailraft.wire.server.access import Role
from peer_ports import wait_until_framed

pytestmark = [pytest.mark.timeout(0), pytest.mark.slow]

CALLS_DEFAULT = 5_000
ACCOUNTS = tuple(f"hostile-{number}" for number in range(4))
# A fifth of the calls run first as a warm-up, so that caches and channels do not count as growth.
WARM_SHARE = 5
# The allowed growth per process after the warm-up includes 64 MiB of memtables and block cache.
GROWTH_MAX_MIB = 192.0


def resident_mib(pid: int) -> float:
    """Return the resident memory of a process in MiB."""
    for line in Path(f"/proc/{pid}/status").read_text("ascii").splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) / 1024
    raise AssertionError(f"process {pid} has exited")


def metrics_ports(directory: Path) -> list[str]:
    """Return the metrics address of every process."""
    files = [*directory.glob("n*/node.toml"), directory / "router" / "router.toml"]
    return [str(tomllib.loads(file.read_text("utf-8"))["metrics_address"]) for file in files]


def targets(cluster: LocalCluster) -> FuzzTargets:
    """Return the gRPC, HTTP and peer addresses of the local cluster as fuzzing targets."""
    nodes = {node.name: node.address for node in cluster.map.nodes}
    assert cluster.certs_folder is not None
    return FuzzTargets(
        grpc={**nodes, "router": cluster.router_address},
        http=metrics_ports(cluster.folder),
        certs=cluster.certs_folder,
        cluster_id=cluster.map.cluster_id,
        accounts=ACCOUNTS,
        peer_ports=[cluster.peer_address(node) for node in cluster.nodes],
    )


async def test_hostile_input_at_every_port(cluster: LocalCluster) -> None:
    """Invalid input gets clear errors, and no process exits, leaks memory or logs a bug.

    Afterwards, the cluster serves messages and all replicas agree.
    """
    calls = int(os.environ.get("MAILRAFT_HOSTILE_CALLS", str(CALLS_DEFAULT)))
    pids = {child.name: child.pid for child in cluster.children()}
    async with cluster.client() as client:
        for account_id in ACCOUNTS:
            await client.create_account(account_id)
    async with RpcFuzzer(targets(cluster), seed=fuzzing.get_seed()) as storm:
        await storm.run(calls // WARM_SHARE)
        before = {name: resident_mib(pid) for name, pid in pids.items()}
        tally = await storm.run(calls - calls // WARM_SHARE)
    after = {name: resident_mib(pid) for name, pid in pids.items()}
    print(f"\n{tally}\nseed {fuzzing.get_seed()}")
    for name in pids:
        print(f"{name}: {before[name]:.0f} MiB before, {after[name]:.0f} MiB after")
    assert {child.name: child.pid for child in cluster.children()} == pids
    for child in cluster.children():
        child.check_running()
        log = child.log_path.read_text("utf-8", "replace")
        assert "incident" not in log, child.name
        assert "Traceback" not in log, child.name
    assert tally.unexpected == [], f"{len(tally.unexpected)}, the first: {tally.unexpected[:5]}"
    assert {name for name in pids if after[name] - before[name] > GROWTH_MAX_MIB} == set()
    await assert_healthy(cluster)
    await wait_until_framed(cluster)
    grown = max(after[name] - before[name] for name in pids)
    add_row("hostile input", f"{tally.sent.total():,} calls, memory +{grown:.0f} MiB at most")


async def test_incomplete_and_large_requests_use_bounded_memory(tmp_path: Path) -> None:
    """Idle connections, partial requests and concurrent large requests use bounded memory.

    Other clients are still served.
    """
    async with LocalCluster(tmp_path / "one", LocalOptions(nodes=1, shards=2)) as cluster:
        await cluster.wait_ready()
        pids = {child.name: child.pid for child in cluster.children()}
        authority.issue(cluster.folder / "certs", "greedy", Role.SERVICE)
        ports = [cluster.router_address, cluster.map.nodes[0].address]
        async with cluster.client() as client:
            await client.create_account("calm")
            for scenario in (open_idle_connections, send_partial_requests, send_large_requests):
                before = {name: resident_mib(pid) for name, pid in pids.items()}
                summaries = await asyncio.gather(*(scenario(cluster, address) for address in ports))
                grown = {name: resident_mib(pid) - before[name] for name, pid in pids.items()}
                growth = ", ".join(f"{name} +{mib:.0f} MiB" for name, mib in grown.items())
                print(f"{scenario.__name__}: {summaries} {growth}")
                assert max(grown.values()) < GROWTH_MAX_MIB
                await client.get_account("calm")
            before_mib = resident_mib(pids["n1"])
            await open_idle_connections(cluster, cluster.peer_address(1))
            assert resident_mib(pids["n1"]) - before_mib < GROWTH_MAX_MIB
            await client.get_account("calm")
        for child in cluster.children():
            child.check_running()


async def open_idle_connections(_: LocalCluster, address: str) -> str:
    """Open many connections that send nothing, and return a summary."""
    host, port = split_address(address)
    held = [await asyncio.open_connection(host, port) for _ in range(500)]
    await asyncio.sleep(1.0)
    for _reader, writer in held:
        writer.transport.abort()
    return f"{len(held)} connections"


async def send_partial_requests(cluster: LocalCluster, address: str) -> str:
    """Start many calls that send only the beginning of a 4 MiB message, and return a summary."""
    assert cluster.certs_folder is not None
    session = hostile_ports.create_tls_context(cluster.certs_folder, "greedy")
    payload = hostile_ports.build_incomplete_calls(DELIVER, 500, limits.RPC_MAX_BYTES, 100)
    host, port = split_address(address)
    held = []
    for _ in range(10):
        _, writer = await asyncio.open_connection(
            host, port, ssl=session, server_hostname="mailraft"
        )
        writer.write(payload)
        held.append(writer)
    await asyncio.sleep(2.0)
    for writer in held:
        writer.transport.abort()
    return f"{500 * len(held)} calls"


async def send_large_requests(cluster: LocalCluster, address: str) -> str:
    """Send many invalid messages of nearly 4 MiB concurrently, and return a summary."""
    assert cluster.certs_folder is not None
    credentials = Credentials(cluster.certs_folder, "greedy")
    request = b"\xff" * (limits.RPC_MAX_BYTES - 1)
    async with open_channel(address, credentials) as channel:
        untyped: Any = channel
        calls = [untyped.unary_unary(DELIVER)(request, timeout=30.0) for _ in range(200)]
        failed = await asyncio.gather(*calls, return_exceptions=True)
    codes = Counter(each.code().name for each in failed if isinstance(each, grpc.aio.AioRpcError))
    assert codes.total() == len(calls)
    return f"{len(calls)} calls {dict(codes)}"


async def assert_healthy(cluster: LocalCluster) -> None:
    """Assert that the cluster serves messages and that the replicas of every shard agree."""
    raw = b"Subject: after the storm\r\n\r\n"
    async with cluster.client() as client:
        await client.create_account("calm")
        receipt = await client.deliver(raw, to=["calm"])
        assert await client.fetch_body("calm", receipt.recipients[0].message_id) == raw
    async with IntegrityChecker(cluster.map, cluster.credentials("admin")) as checks:
        comparisons = await checks.compare()
    print(*comparisons, sep="\n")
    assert all(len(each.matching) == each.replicas for each in comparisons)
