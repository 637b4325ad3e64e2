"""Grows a cluster from one node and one shard to five nodes under load, by only adding nodes.

One node is killed during a split, and one during a move. A run with less than 10 GiB
lowers split_bytes in proportion, so that it has as many splits.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from statistics import mean

from bench import figures
from bench.growth.load import DEADLINE_S, SteadyLoad
from bench.harness import MIB
from mailraft.client import MailraftError
from mailraft.cluster.control.split_policy import DEFAULT_SPLIT_BYTES
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.operator import AdminClient
from mailraft.v1 import admin_pb2, job_pb2

MEGABYTES, ACCOUNTS, STEPS = 10_240, 100_000, 20
NODES_AT_STEP = {1: 3, 6: 4, 10: 5}
NORMAL, AFTER_KILL = "without a fault", "after a kill"
DOWN_S, RECOVERY_S = 3.0, 20.0
BETWEEN_JOBS_S, QUIET_S, SETTLE_DEADLINE_S = 4.0, 90.0, 3_600.0


def _is_copying(job: job_pb2.Job) -> bool:
    is_running = job.state == job_pb2.JOB_STATE_RUNNING and job.progress.steps_done < 2
    return is_running and job.spec.WhichOneof("spec") in ("split", "move")


async def _wait_for_copies(operator: AdminClient) -> None:
    """Let the controller keep up, as it would with mail that arrives over months."""
    busy_s = time.monotonic()
    async with asyncio.timeout(SETTLE_DEADLINE_S):
        while time.monotonic() < busy_s + BETWEEN_JOBS_S:
            await asyncio.sleep(1.0)
            if any(map(_is_copying, await operator.jobs(open_only=True))):
                busy_s = time.monotonic()


async def _kill_during_jobs(cluster: LocalCluster, operator: AdminClient, load: SteadyLoad) -> None:
    """Kill the leader of the first shard with three voters that is split, and of one that moves."""
    remaining = {"split", "move"}
    while remaining:
        await asyncio.sleep(0.2)
        with suppress(MailraftError):
            for job in await operator.jobs(open_only=True) if len(cluster.nodes) > 3 else ():
                kind = job.spec.WhichOneof("spec") or ""
                if kind not in remaining or not _is_copying(job):
                    continue
                if node := await cluster.leader_of(getattr(job.spec, kind).shard):
                    print(f"killing n{node} during a {kind}: {job.activity}", flush=True)
                    load.phase = AFTER_KILL
                    cluster.kill(node)
                    await asyncio.sleep(DOWN_S)
                    cluster.start(node)
                    await asyncio.sleep(RECOVERY_S)
                    load.phase, load.counts[f"kills during a {kind}"] = NORMAL, 1
                    remaining.remove(kind)
                    break


async def _print_progress(operator: AdminClient, load: SteadyLoad) -> bool:
    """Print the state of the cluster, and return whether it has open jobs."""
    status, jobs = await operator.status(), await operator.jobs(open_only=True)
    print(
        f"{time.strftime('%X')} {load.accounts:,} accounts, {load.stored_bytes // MIB:,} MiB, "
        f"{len(status.shards) - 1} shards, "
        f"disks {[n.disk_used_bytes // MIB for n in status.nodes]}, "
        f"longest write {load.write_s[NORMAL]:.1f} s, "
        f"longest stall {load.loop_lag_ms[NORMAL]} ms, "
        f"jobs {[each.activity for each in jobs[:3]]}",
        flush=True,
    )
    return bool(jobs)


async def _describe_step(step: str, operator: AdminClient, load: SteadyLoad) -> list[str]:
    status = await operator.status()
    disks = " ".join(f"{each.disk_used_bytes // MIB:,}" for each in status.nodes)
    return [step, f"{load.stored_bytes // MIB:,}", f"{len(status.shards) - 1}", disks]


async def _grow(
    cluster: LocalCluster, operator: AdminClient, load: SteadyLoad, megabytes: int
) -> list[str]:
    """Grow the cluster, and return a table of its size after each step."""
    rows = []
    for step in range(1, STEPS + 1):
        await load.add_accounts(ACCOUNTS * megabytes // MEGABYTES * step // STEPS)
        await load.add_mail(megabytes * MIB * step // STEPS)
        while len(cluster.nodes) < NODES_AT_STEP.get(step, 0):
            await cluster.grow()
        await _wait_for_copies(operator)
        await _print_progress(operator, load)
        rows.append(await _describe_step(str(step), operator, load))
    busy_s = time.monotonic()
    async with asyncio.timeout(SETTLE_DEADLINE_S):
        while time.monotonic() < busy_s + QUIET_S:
            await asyncio.sleep(QUIET_S / 6)
            if await _print_progress(operator, load):
                busy_s = time.monotonic()
    rows.append(await _describe_step("settled", operator, load))
    return figures.table(["step", "mail, MiB", "shards", "disk of each node, MiB"], rows)


async def _measure(directory: Path, megabytes: int) -> tuple[list[str], bool]:
    options, start_s = LocalOptions(nodes=1, imap_port=0, lmtp_port=0), time.monotonic()
    async with LocalCluster(directory, options) as cluster:
        await cluster.wait_ready()
        async with (
            cluster.client(deadline_s=DEADLINE_S) as mail,
            AdminClient(cluster.router_address, cluster.credentials()) as operator,
        ):
            if megabytes != MEGABYTES:
                scaled = admin_pb2.Settings(
                    split_bytes=DEFAULT_SPLIT_BYTES * megabytes // MEGABYTES
                )
                await operator.change_settings(scaled, ["split_bytes"])
            load = SteadyLoad(cluster, mail, operator)
            load.phase = NORMAL
            load.counts.update({"kills during a move": 0, "kills during a split": 0})
            await load.add_accounts(10)
            async with load.run(), asyncio.TaskGroup() as group:
                killing = group.create_task(_kill_during_jobs(cluster, operator, load))
                steps = await _grow(cluster, operator, load, megabytes)
                killing.cancel()
            await load.check()
            status = await operator.status()
    disks = [each.disk_used_bytes // MIB for each in status.nodes]
    deviation = max(abs(each / mean(disks) - 1) for each in disks)
    rows = [
        ("duration, minutes", f"{(time.monotonic() - start_s) / 60:.0f}"),
        ("accounts", f"{load.accounts:,}"),
        ("mail, MiB", f"{load.stored_bytes // MIB:,}"),
        ("shards", f"{len(status.shards) - 1}"),
        *((name, f"{count:,}") for name, count in load.counts.items()),
        *((f"longest write {phase}, s", f"{s:.2f}") for phase, s in load.write_s.items()),
        *((f"longest event loop stall {p}, ms", f"{ms:,}") for p, ms in load.loop_lag_ms.items()),
        ("disk of each node, MiB", " ".join(f"{each:,}" for each in disks)),
        ("largest deviation from their mean", f"{deviation:.0%}"),
    ]
    return [*figures.table(["from one node to five", "result"], rows), "", *steps], load.has_failed


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench growth", description=__doc__)
    parser.add_argument("--megabytes", type=int, default=MEGABYTES)
    parser.add_argument("--quick", action="store_true", help="store only 200 MiB")
    options = parser.parse_args(arguments)
    megabytes = 200 if options.quick else options.megabytes
    provenance = figures.format_provenance(f"make bench NAME=growth MEGABYTES={megabytes}")
    with tempfile.TemporaryDirectory(prefix="mailraft-growth-") as directory:
        lines, has_failed = asyncio.run(_measure(Path(directory), megabytes))
    if megabytes != MEGABYTES:
        scaling = (
            f"The setting `split_bytes` is {megabytes / MEGABYTES:.0%} of its default, so that "
            f"the shards split as often as with {MEGABYTES // 1024} GiB of mail."
        )
        lines += ["", scaling]
    print("\n".join(lines))
    if not options.quick and not has_failed:
        figures.write("growth", [provenance, "", *lines])
    return int(has_failed)
