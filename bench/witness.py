"""Compare the disk, memory and CPU time of a witness with those of the full nodes beside it.

Two full nodes and a witness store the given amount of mail. The report shows each node's peak
during the deliveries, and its state after the cluster has become idle. `make bench NAME=witness
MEGABYTES=300` sets the amount. The temporary directory needs up to three times as much.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random

from bench.compare import message_source
from bench.harness import MIB, Workload, cpu_s, local_cluster, memory_mib, run_units
from mailraft.client import AsyncClient
from mailraft.cluster.local.cluster import LocalCluster

MB = 1_000_000
SHARDS, ACCOUNTS, TASKS = 8, 200, 16
# One message in ten has an attachment, which makes up most of the bytes, as it does in real mail.
ATTACHMENT_EVERY, ATTACHMENT_MAX_BYTES = 10, 700_000
SAMPLE_S = 0.5
SETTLE_S = 20.0
DEADLINE_S = 120.0
DISK_RATIO_AIM = 0.02


@dataclass(slots=True)
class NodeUsage:
    """The resources that one node has used."""

    disk_mib: float = 0.0
    disk_peak_mib: float = 0.0
    memory_mib: float = 0.0
    memory_peak_mib: float = 0.0
    cpu_s: float = 0.0


def measure_directory_mib(directory: Path, pattern: str = "*") -> float:
    """Return the allocated size of the files in a directory, which includes preallocated space."""
    blocks = 0
    for path in directory.rglob(pattern):
        with suppress(FileNotFoundError):  # A compaction may have deleted the file.
            blocks += path.stat().st_blocks
    return blocks * 512 / MIB


def add_attachment(raw: bytes, rng: Random) -> bytes:
    """Return a multipart message that contains `raw` and an incompressible attachment."""
    content = base64.encodebytes(rng.randbytes(rng.randrange(ATTACHMENT_MAX_BYTES)))
    return (
        b"Subject: attachment\r\nContent-Type: multipart/mixed; boundary=bench-part\r\n\r\n"
        b"--bench-part\r\nContent-Type: message/rfc822\r\n\r\n%b\r\n"
        b"--bench-part\r\nContent-Type: application/octet-stream\r\n"
        b"Content-Transfer-Encoding: base64\r\n\r\n%b--bench-part--\r\n"
    ) % (raw, content.replace(b"\n", b"\r\n"))


async def deliver(client: AsyncClient, size_bytes: int) -> int:
    """Deliver at least `size_bytes` of mail, and return the number of messages."""
    source, rng = message_source.MessageSource(message_source.load(), ACCOUNTS), Random(1)
    for account in range(ACCOUNTS):
        await client.create_account(f"account-{account}")

    async def deliver_one(_task: int) -> int:
        number, _, raw = source.next()
        if number % ATTACHMENT_EVERY == 0:
            raw = add_attachment(raw, rng)
        await client.deliver(raw, to=[f"account-{rng.randrange(ACCOUNTS)}"])
        return len(raw)

    await run_units(Workload(TASKS, deliver_one), size_bytes)
    return source.next()[0]


async def sample(cluster: LocalCluster, usages: dict[int, NodeUsage]) -> None:
    """Update the disk and memory figures of each node until cancelled."""
    while True:
        for node, usage in usages.items():
            usage.disk_mib = measure_directory_mib(cluster.data_folder(node))
            usage.disk_peak_mib = max(usage.disk_peak_mib, usage.disk_mib)
            usage.memory_mib = memory_mib(cluster.pid_of(node))
            usage.memory_peak_mib = max(usage.memory_peak_mib, usage.memory_mib)
        await asyncio.sleep(SAMPLE_S)


async def measure(size_bytes: int) -> list[NodeUsage]:
    """Store the mail, and return the usage of the two full nodes and then that of the witness."""
    async with (
        local_cluster(2, SHARDS, witnesses=1) as cluster,
        cluster.client(deadline_s=DEADLINE_S) as client,
        asyncio.TaskGroup() as tasks,
    ):
        usages = {node: NodeUsage(cpu_s=-cpu_s([cluster.pid_of(node)])) for node in cluster.nodes}
        sampling, start_s = tasks.create_task(sample(cluster, usages)), time.monotonic()
        messages = await deliver(client, size_bytes)
        took_s = time.monotonic() - start_s
        print(f"{size_bytes / MB:,.0f} MB in {messages:,} messages took {took_s:.0f} s", flush=True)
        await asyncio.sleep(SETTLE_S)
        sampling.cancel()
        for node, usage in usages.items():
            usage.cpu_s += cpu_s([cluster.pid_of(node)])
    return list(usages.values())


def main(arguments: Sequence[str]) -> int:
    """Run the benchmark and print its report."""
    parser = argparse.ArgumentParser(prog="bench witness", description=__doc__)
    parser.add_argument("--megabytes", type=int, default=5_000, help="the amount of mail")
    parser.add_argument("--quick", dest="megabytes", action="store_const", const=20)
    first, second, witness = asyncio.run(measure(parser.parse_args(arguments).megabytes * MB))
    print(f"{'':20}{'node 1':>10}{'node 2':>10}{'witness':>10}{'of a node':>11}")
    for label, name in (
        ("disk when idle, MiB", "disk_mib"),
        ("disk at peak, MiB", "disk_peak_mib"),
        ("RSS when idle, MiB", "memory_mib"),
        ("RSS at peak, MiB", "memory_peak_mib"),
        ("CPU time, s", "cpu_s"),
    ):
        values = [getattr(each, name) for each in (first, second, witness)]
        ratio = 2 * values[2] / (values[0] + values[1])
        print(f"{label:20}{''.join(f'{each:10,.1f}' for each in values)}{ratio:11.1%}")
    print(f"aim: with 5,000 MB, the witness needs less than {DISK_RATIO_AIM:.0%} of a node's disk")
    return 0
