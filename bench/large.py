"""Measure the memory that large messages need.

Ten messages of 50 MiB are uploaded, appended and downloaded concurrently, first directly and then
through the router. The report shows each process's peak resident memory above idle, including
memtables and block cache. The temporary directory needs 2 GiB.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import os
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.harness import MIB, local_cluster, memory_mib
from mailraft.client import AsyncClient, NewMessage
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.wire import limits

MESSAGES: Final = 10
SHARDS: Final = 4
SAMPLE_S: Final = 0.05
SETTLE_S: Final = 3.0
DEADLINE_S: Final = 600.0


def _make_file(path: Path, size_bytes: int) -> str:
    """Write an incompressible message to a file and return its SHA-256 hash."""
    with path.open("wb") as file:
        file.write(b"Subject: large\r\n\r\n")
        while left := size_bytes - file.tell():
            file.write(os.urandom(min(left, MIB)))
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


async def _round_trip(mail: AsyncClient, account: str, path: Path, expected_hash: str) -> None:
    with path.open("rb") as file:
        blob_id = await mail.upload(account, file, deadline_s=DEADLINE_S)
    (stored,) = await mail.append(account, [NewMessage(blob_id=blob_id)])
    sha256 = hashlib.sha256()
    async for chunk in mail.download(account, stored.message_id, deadline_s=DEADLINE_S):
        sha256.update(chunk)
    if sha256.hexdigest() != expected_hash:
        raise AssertionError(f"{account}: the downloaded content differs")


async def _sample(pids: dict[str, int], peak_mib: dict[str, float]) -> None:
    """Record each process's peak memory in `peak_mib` until cancelled."""
    while True:
        for name, pid in pids.items():
            peak_mib[name] = max(peak_mib[name], memory_mib(pid))
        await asyncio.sleep(SAMPLE_S)


async def _measure(cluster: LocalCluster, direct: bool, files: dict[Path, str]) -> None:
    pids = {**{each.name: each.pid for each in cluster.children()}, "client": os.getpid()}
    route = "to the leaders" if direct else "through the router"
    async with AsyncClient(
        cluster.router_address, certs=cluster.certs_folder, deadline_s=30.0, direct=direct
    ) as mail:
        names = [f"account-{direct:d}-{number}" for number in range(len(files))]
        for name in names:
            await mail.create_account(name)
        await asyncio.sleep(SETTLE_S)
        idle_mib = {name: memory_mib(pid) for name, pid in pids.items()}
        peak_mib, start_s = dict(idle_mib), time.monotonic()
        sampling = asyncio.create_task(_sample(pids, peak_mib))
        await asyncio.gather(
            *(
                _round_trip(mail, name, *file)
                for name, file in zip(names, files.items(), strict=True)
            )
        )
        sampling.cancel()
    print(f"{len(files)} messages at once, {route}: {time.monotonic() - start_s:.1f} s")
    for name, idle in idle_mib.items():
        print(f"  {name:8} idle {idle:6.1f} MiB, above idle {peak_mib[name] - idle:6.1f} MiB")


async def _measure_both_routes(size_bytes: int) -> None:
    with tempfile.TemporaryDirectory(prefix="mailraft-large-") as directory:
        paths = [Path(directory) / f"{number}.eml" for number in range(MESSAGES)]
        files = {path: _make_file(path, size_bytes) for path in paths}
        async with local_cluster(shards=SHARDS) as cluster:
            for direct in (True, False):
                await _measure(cluster, direct, files)


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="bench large", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="use messages of 4 MiB")
    quick = parser.parse_args(arguments).quick
    asyncio.run(_measure_both_routes(4 * MIB if quick else limits.UPLOAD_MAX_BYTES))
    return 0
