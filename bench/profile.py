"""Attribute the CPU time and disk writes of the comparison workloads to components.

The cluster and client are those of the compare benchmark. This needs perf (`apt install
linux-perf`) and permission to profile the kernel.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import uvloop

from bench import figures
from bench.compare import message_source
from bench.compare.deferred import measure_idle_cost, require_idle, wait_for_deferred_work
from bench.compare.interface import Fill
from bench.compare.mailraft_peer import MailraftClient
from bench.compare.mailraft_server import MailraftServer
from bench.compare.results import QUICK, ComparisonScale
from bench.compare.rows import ROWS
from bench.harness import Workload, cpu_s, run, run_units

# Each workload takes the title of the row of the same name, if it uses gRPC and is no duplicate.
TITLES: Final = {
    row.work: row.title
    for row in ROWS
    if row.name == row.work != "deliver128c" and row.baseline != "dovecot"
}
# Components by a substring of the shared object's name. The first match counts.
LIBRARIES: Final = {
    "kernel": "kernel",
    "rocksdict": "RocksDB",
    "cygrpc": "gRPC",
    "_message": "protobuf",
    "libcore": "native core",
    "python3": "Python",
    "": "other",
}
COMPONENTS: Final = ("Python", "kernel", "RocksDB", "gRPC", "protobuf", "native core", "other")
# Write categories by thread name. Other threads write the log and the search index.
WRITERS: Final = {"rocksdb:high": "blob files and tables", "rocksdb:low": "compaction"}
LOG: Final = "write-ahead log and search index"
PERF_DEADLINE_S: Final = 60.0
# This is longer than a slice of the comparison, because perf can take seconds to attach.
SLICE_S: Final = 5.0


def shares(report: str) -> Counter[str]:
    """Parse `perf report --sort dso` into hundredths of a percent per component."""
    totals: Counter[str] = Counter()
    for line in report.splitlines():
        if line.strip() and not line.startswith("#"):
            percent, _, file = line.partition("%")
            library = next(name for part, name in LIBRARIES.items() if part in file)
            totals[library] += round(100 * float(percent))
    return totals


async def _profile(
    work: Workload, pids: Sequence[int], seconds: float, samples: Path
) -> Counter[str]:
    watched = ",".join(map(str, pids))
    # The event loop is not used because uvloop forks, and gRPC aborts in the child.
    perf = await asyncio.to_thread(
        subprocess.Popen,
        ["perf", "record", "-q", "--event=cpu-clock", f"--pid={watched}", f"--output={samples}"],
    )
    try:
        await run(work, seconds)
    finally:
        perf.send_signal(signal.SIGINT)
        await asyncio.to_thread(perf.wait, PERF_DEADLINE_S)
    report = await asyncio.to_thread(
        subprocess.run,
        ["perf", "report", "--stdio", "--sort=dso", f"--input={samples}"],
        stdout=subprocess.PIPE,
        timeout=PERF_DEADLINE_S,
    )
    totals = shares(report.stdout.decode())
    if not totals["kernel"]:
        raise SystemExit("perf is not permitted to profile the kernel; run this as root")
    return totals


async def _row(
    name: str, work: Workload, server: MailraftServer, seconds: float, directory: Path
) -> list[str]:
    pids = server.pids()
    await run(work, seconds / 5)
    await require_idle(server)  # Exclude the deferred work of the warm-up.
    idle = await measure_idle_cost(server)
    before_s = cpu_s(pids)
    done = await run(work, seconds)
    used_s = cpu_s(pids) - before_s
    deferred_s = (await wait_for_deferred_work(server, idle=idle)).cpu_s
    totals = await _profile(work, pids, seconds, directory / f"{name}.perf")
    row = [
        TITLES[name].removesuffix(", p50").removesuffix(", burst"),
        f"{(used_s + done.client_cpu_s) / done.took_s:.1f}",
        *(f"{1000 * each / done.units:.2f}" for each in (done.client_cpu_s, used_s, deferred_s)),
        *(f"{100 * totals[each] / totals.total():.0f}" for each in COMPONENTS),
    ]
    print(*row, flush=True)
    return row


def _written(pids: Iterable[int]) -> Counter[str]:
    """Return the bytes that the processes have written so far, by category."""
    totals: Counter[str] = Counter()
    for pid in pids:
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):  # The thread may have exited.
                counts = (thread / "io").read_text("ascii").split()
                category = WRITERS.get((thread / "comm").read_text("ascii").strip(), LOG)
                totals[category] += int(counts[counts.index("write_bytes:") + 1])
    return totals


async def _bytes_row(work: Workload, server: MailraftServer, count: int) -> list[str]:
    pids = server.pids()
    await require_idle(server)
    before = _written(pids)
    mail_bytes = await run_units(work, count) * message_source.mean_bytes()
    await require_idle(server)
    written = _written(pids) - before
    kinds = (LOG, *WRITERS.values())
    return ["three nodes", *(f"{written[each] / mail_bytes:.2f}" for each in kinds)]


async def _measure(directory: Path, scale: ComparisonScale, chosen: Sequence[str]) -> list[str]:
    """Profile the chosen workloads. If none are chosen, profile all and the disk writes too."""
    names = chosen or list(TITLES)
    server, client = MailraftServer(), MailraftClient()
    async with AsyncExitStack() as stack:
        stack.push_async_callback(server.stop)
        await server.start(directory / "cluster")
        stack.push_async_callback(client.close)
        await client.open(server.address, Fill.for_workloads(names, scale.large_mailbox))
        gc.freeze()  # The comparison's clients do this too.
        workloads = client.workloads
        rows = [
            await _row(name, workloads[name], server, scale.slice_s, directory) for name in names
        ]
        heads = ["workload", "busy cores", "client, ms", "nodes, ms", "deferred, ms"]
        lines = figures.table([*heads, *(f"{each}, %" for each in COMPONENTS)], rows)
        if chosen:
            return lines
        written = await _bytes_row(workloads["bulk"], server, scale.device_mails)
    heads = ["bytes written per message byte", LOG, *WRITERS.values()]
    return [*lines, "", *figures.table(heads, [written])]


def main(options: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench profile", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="run briefly and record nothing")
    parser.add_argument("--rows", default="", help=f"comma-separated: {', '.join(TITLES)}")
    parsed = parser.parse_args(options)
    chosen = list(filter(None, parsed.rows.split(",")))
    if unknown := set(chosen) - TITLES.keys():
        parser.error(f"unknown row: {', '.join(sorted(unknown))}")
    scale = replace(QUICK if parsed.quick else ComparisonScale(), slice_s=SLICE_S)
    if shutil.which("perf") is None:
        print("perf is not installed: apt install linux-perf", file=sys.stderr)
        return 2
    with tempfile.TemporaryDirectory(prefix="mailraft-profile-") as directory:
        tables = uvloop.run(_measure(Path(directory), scale, chosen))
    lines = [figures.format_provenance("make bench NAME=profile"), "", *tables]
    print(*lines, sep="\n")
    if not (parsed.quick or chosen):
        figures.write("profile", lines)
    return 0
