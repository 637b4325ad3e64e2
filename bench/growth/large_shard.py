"""Moves, scrubs, backs up and splits one large shard under load, and restores a small account.

The shard has one replica, because three would share this machine's disk and cores. The scrub runs
at the highest rate that a node allows. The restore is paired with one from an earlier backup, which
was taken when the shard had 100 MiB.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from statistics import median

from bench import figures
from bench.growth.load import DEADLINE_S, SteadyLoad
from bench.harness import MIB
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.operator import AdminClient
from mailraft.node.admin.control import SIZE_AGE_S
from mailraft.node.common.throttle import BYTES_PER_S
from mailraft.v1 import admin_pb2, job_pb2

MEGABYTES, SMALL_MEGABYTES, ACCOUNTS, RESTORES = 10_240, 100, 2_000, 3
STEP_DEADLINE_S = 3_600.0
# The disk space counts as returned once all nodes together are below this multiple of the shard.
RECLAIMED_RATIO = 1.2
HEADINGS = (
    "operation",
    "s",
    "s until the space returned",
    "peak disk of a node, MiB",
    "longest write, s",
    "longest event loop stall, ms",
)


class LargeShardRun:
    """The operations on the shard, and a row of results for each."""

    def __init__(self, cluster: LocalCluster, operator: AdminClient, load: SteadyLoad) -> None:
        self._cluster, self._operator, self._load = cluster, operator, load
        self.rows: list[list[str]] = []

    async def run_command(self, *arguments: str) -> float:
        """Run a `mailraft` command, and return its duration."""
        cluster, start_s = self._cluster, time.monotonic()
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", "mailraft.cluster.cli", *arguments),
            *("--server", cluster.router_address, "--certs", str(cluster.certs_folder)),
            stdout=asyncio.subprocess.DEVNULL,
        )
        if await process.wait():
            raise RuntimeError(f"mailraft {' '.join(arguments)} failed")
        return time.monotonic() - start_s

    async def finish_job(self, starting: Awaitable[job_pb2.Job]) -> None:
        job = await self._operator.wait_for_job((await starting).id, deadline_s=STEP_DEADLINE_S)
        if job.state != job_pb2.JOB_STATE_SUCCEEDED:
            raise RuntimeError(f"the job did not succeed: {job}")

    async def measure(self, name: str, work: Callable[[], Awaitable[object]]) -> None:
        load, before_bytes = self._load, await self._sum_disk_bytes()
        load.phase, start_s = name, time.monotonic()
        async with asyncio.timeout(STEP_DEADLINE_S):
            await work()
            duration_s, reclaimed = time.monotonic() - start_s, ""
            while await self._sum_disk_bytes() > RECLAIMED_RATIO * max(before_bytes, 1_024 * MIB):
                await asyncio.sleep(2.0)
                reclaimed = f"{time.monotonic() - start_s:.0f}"
        peaks = f"{load.disk_bytes[name] // MIB:,}", f"{load.write_s[name]:.2f}"
        self.rows.append(
            [name, f"{duration_s:.0f}", reclaimed, *peaks, f"{load.loop_lag_ms[name]:,}"]
        )
        print(time.strftime("%X"), self.rows[-1], flush=True)

    async def time_restores(self, *stores: str) -> list[float]:
        """Return the median time to restore the small account from each store, taken in turns."""
        self._load.phase = "restore"
        times_s: dict[str, list[float]] = {each: [] for each in stores}
        for number, store in enumerate(stores * RESTORES):
            options = "--store", store, "--into", f"restored{number}"
            times_s[store].append(await self.run_command("restore", "account", "small", *options))
        return [median(each) for each in times_s.values()]

    async def _sum_disk_bytes(self) -> int:
        return sum(each.disk_used_bytes for each in (await self._operator.status()).nodes)


async def _restart_with_scrub_rate(cluster: LocalCluster, node: int, bytes_per_s: int) -> None:
    child = next(each for each in cluster.children() if each.name == f"n{node}")
    child.settings["scrub_bytes_per_s"] = str(bytes_per_s)
    cluster.kill(node)
    cluster.start(node)
    await cluster.wait_ready()


async def _measure(directory: Path, megabytes: int) -> tuple[list[str], bool]:
    options = LocalOptions(nodes=1, shards=1, imap_port=0, lmtp_port=0)
    small, large = str(directory / "small"), str(directory / "large")
    async with LocalCluster(directory / "cluster", options) as cluster:
        await _restart_with_scrub_rate(cluster, 1, BYTES_PER_S)
        async with (
            cluster.client(deadline_s=DEADLINE_S) as mail,
            AdminClient(cluster.router_address, cluster.credentials()) as operator,
        ):
            single = admin_pb2.Settings(replicas_per_shard=1)
            await operator.change_settings(single, ["replicas_per_shard"])
            await _restart_with_scrub_rate(cluster, await cluster.grow(), BYTES_PER_S)
            load = SteadyLoad(cluster, mail, operator)
            run = LargeShardRun(cluster, operator, load)
            await mail.create_account("small")
            await mail.append("small", [b"Subject: The only message\r\n\r\n"])
            await load.add_accounts(ACCOUNTS)
            await load.add_mail(SMALL_MEGABYTES * MIB)
            await run.run_command("backup", "create", "--store", small)
            await load.add_mail(megabytes * MIB, tasks=8)
            async with load.run():
                await asyncio.sleep(SIZE_AGE_S)  # The reported disk use then includes all mail.
                await run.measure("none", lambda: asyncio.sleep(15.0))
                await run.measure("move", lambda: run.finish_job(operator.move(1, 1, 2)))
                await run.measure("scrub", lambda: run.run_command("check", "repair"))
                backup = "backup", "create", "--store", large
                await run.measure("backup", lambda: run.run_command(*backup))
                small_s, large_s = await run.time_restores(small, large)
                await run.measure("split", lambda: run.finish_job(operator.split(1)))
            await load.check()
    summary = (
        f"The shard had {megabytes:,} MiB of mail. Messages: {load.describe_counts()}. "
        f"Restoring an account of one message took {large_s:.1f} s, "
        f"and {small_s:.1f} s from a shard of {SMALL_MEGABYTES} MiB."
    )
    return [*figures.table(HEADINGS, run.rows), "", summary], load.has_failed


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench large-shard", description=__doc__)
    parser.add_argument("--megabytes", type=int, default=MEGABYTES)
    parser.add_argument("--quick", action="store_true", help="store only 300 MiB")
    options = parser.parse_args(arguments)
    megabytes = 300 if options.quick else options.megabytes
    provenance = figures.format_provenance("make bench NAME=large-shard")
    with tempfile.TemporaryDirectory(prefix="mailraft-large-shard-") as directory:
        lines, has_failed = asyncio.run(_measure(Path(directory), megabytes))
    print("\n".join(lines))
    if megabytes == MEGABYTES and not has_failed:
        figures.write("large-shard", [provenance, "", *lines])
    return int(has_failed)
