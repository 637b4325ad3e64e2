"""Measure `mailraft mail import` of a large Maildir while another client uses the shard.

A tenth of the messages is imported first, to compare memory use. The full import is killed and
resumed twice. Afterwards each message must exist exactly once, with its original UID.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import re
import sys
import tempfile
from collections.abc import Sequence
from itertools import cycle
from pathlib import Path

from bench import figures
from bench.bulk import DEADLINE_S, REPEAT_S, LatencyProbe
from bench.compare import message_source
from bench.harness import local_cluster
from mailraft.client import AsyncClient
from mailraft.cluster.local.cluster import LocalCluster

POLL_S = 0.5
HEADS = ("import", "duration, s", "messages/s", "peak memory, MiB")
HEADS_OF_OTHER = ("other client: p50, ms", "p99, ms", "failed", "elections")


def _write(directory: Path, count: int) -> dict[int, int]:
    """Write a Maildir with a Dovecot UID list, and return the message sizes by UID."""
    (directory / "cur").mkdir(parents=True)
    sizes = {}
    with (directory / "dovecot-uidlist").open("w") as uids:
        uids.write("3 V77 N1\n")
        for uid, raw in zip(range(1, 2 * count, 2), cycle(message_source.load())):
            name = f"{1_200_000_000 + uid}.M1P1.host"
            sizes[uid] = (directory / "cur" / f"{name}:2,S").write_bytes(
                b"X-N: %d\r\n%b" % (uid, raw)
            )
            uids.write(f"{uid} :{name}\n")
    return sizes


async def _import(cluster: LocalCluster, mail: AsyncClient, source: Path, kill_at: int) -> int:
    """Run an import and return its peak RSS in KiB.

    Unless `kill_at` is 0, kill the import once the account has that many messages.
    """
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", "mailraft.cluster.cli", "mail", "import", "--keep-uids"),
        *("--server", cluster.router_address, "--certs", str(cluster.certs_folder)),
        *(source.name, source),
    )
    peak_kib = 0
    try:
        while process.returncode is None:
            peak_kib = max(peak_kib, _peak_kib(process.pid))
            if 0 < kill_at <= (await mail.get_account(source.name)).usage.messages:
                return peak_kib
            await asyncio.sleep(POLL_S)
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()
    if process.returncode:
        raise RuntimeError(f"the import ended with status {process.returncode}")
    return peak_kib


def _peak_kib(pid: int) -> int:
    with contextlib.suppress(OSError, IndexError):  # The process may have exited.
        return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0])
    return 0


async def _measure(directory: Path, sizes: dict[int, int]) -> list[list[str]]:
    count = len(sizes)
    async with local_cluster(shards=1) as cluster, cluster.client(deadline_s=DEADLINE_S) as mail:
        await asyncio.gather(*map(mail.create_account, ("other", "tenth", "all")))
        bench = LatencyProbe(cluster, mail)

        async def runs(name: str, kills: Sequence[int]) -> int:
            return max([await _import(cluster, mail, directory / name, at) for at in (*kills, 0)])

        rows = []
        for label, name, imported, kills in (
            ("none", "", 0, ()),
            (f"{count // 10:,} messages", "tenth", count // 10, ()),
            (f"{count:,}, killed twice", "all", count, (count // 10, count // 4)),
            ("repeated, no new messages", "all", count, ()),
        ):
            work = asyncio.ensure_future(runs(name, kills) if name else asyncio.sleep(REPEAT_S, 0))
            latency = await bench.measure_during(label, work)
            own = (latency.took_s, imported / latency.took_s, work.result() / 1024)
            other = (latency.p50_ms, latency.p99_ms, latency.failed, latency.elections)
            rows.append([label, *(f"{each:,.0f}" for each in (*own, *other))])
        listed = mail.iter_messages("all", page_size=1_000)
        if {each.memberships[0].uid: each.size_bytes async for each in listed} != sizes:
            raise RuntimeError("messages are missing or duplicated")
        return rows


def main(options: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench import", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="use 5,000 messages; record nothing")
    parsed = parser.parse_args(options)
    count = 5_000 if parsed.quick else 100_000
    with tempfile.TemporaryDirectory(prefix="mailraft-import-") as name:
        _write(Path(name) / "tenth", count // 10)
        sizes = _write(Path(name) / "all", count)
        rows = asyncio.run(_measure(Path(name), sizes))
    lines = [
        figures.format_provenance("make bench NAME=import"),
        "",
        *figures.table((*HEADS, *HEADS_OF_OTHER), rows),
        "",
        f"Messages had {sum(sizes.values()) / count:,.0f} bytes on average; none was duplicated.",
    ]
    print(*lines, sep="\n")
    if not parsed.quick:
        figures.write("import", lines)
    return 0
