"""Measure `restore cluster` into three nodes, with TLS and fsync, beside another release.

One node receives the mail of the benchmark `witness` in three shards, and is backed up into a
directory. Each round then restores that backup into a new cluster of each checkout. The wall time
is that of the command. The CPU time is that of the command and of the cluster until the command
ends, so it omits the search indexing that continues afterwards.

With AGAINST, the other checkout writes the backup, so that both can read it. The temporary
directory needs about four times the amount of mail.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import resource
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from bench import figures, pairing, witness
from bench.harness import MIB, cpu_s
from mailraft.client import AsyncClient
from mailraft.common.temporary_files import TemporarySpace

NODES, SHARDS = 3, 3
SPEEDUP_AIM = 3
HEADS = ("checkout", "wall s", "command CPU s", "cluster CPU s", "MiB/s")


@dataclass(frozen=True, slots=True)
class RunningCluster:
    """A cluster of one checkout, and the options that connect a command to it."""

    program: Path
    pid: int
    address: str
    certs: Path

    def run(self, *arguments: str | Path) -> Any:
        """Run a command, and return its JSON output."""
        options = ("--server", self.address, "--certs", str(self.certs), "-o", "json")
        command = [str(self.program), *map(str, arguments), *options]
        return json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)

    def connect(self) -> AsyncClient:
        return AsyncClient(
            self.address, certs=self.certs, name="admin", deadline_s=witness.DEADLINE_S
        )


@dataclass(frozen=True, slots=True)
class RestoreCost:
    """What one restore has taken."""

    wall_s: float
    command_cpu_s: float
    cluster_cpu_s: float
    mail_bytes: int

    @property
    def cpu_s(self) -> float:
        return self.command_cpu_s + self.cluster_cpu_s

    def format_cells(self) -> list[str]:
        rate = self.mail_bytes / MIB / self.wall_s
        return [
            f"{each:.1f}" for each in (self.wall_s, self.command_cpu_s, self.cluster_cpu_s, rate)
        ]


@contextmanager
def run_cluster(program: Path, directory: Path, nodes: int) -> Iterator[RunningCluster]:
    """Run `mailraft up` in a new directory, which is deleted afterwards."""
    ports = [f"--{each}port=0" for each in ("", "imap-", "lmtp-", "sieve-", "pop3-")]
    shape = [f"--nodes={nodes}", f"--shards={SHARDS}"]
    command = [str(program), "up", f"--dir={directory}", *shape, *ports, "-o", "json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        try:
            output = b""
            while not output or output.count(b"{") > output.count(b"}"):
                output += process.stdout.readline() or sys.exit("mailraft up has exited")
            address = json.loads(output)["router"]
            yield RunningCluster(program, process.pid, address, directory / "certs")
        finally:
            process.send_signal(signal.SIGINT)
    shutil.rmtree(directory)


async def store_mail(cluster: RunningCluster, size_bytes: int) -> None:
    async with cluster.connect() as client:
        await witness.deliver(client, size_bytes)


async def count_mail(cluster: RunningCluster) -> tuple[int, int]:
    """Return the number of messages in a cluster, and their bytes."""
    async with cluster.connect() as client:
        usages = [each.usage async for each in client.list_accounts()]
    return sum(each.messages for each in usages), sum(each.bytes for each in usages)


def measure_children_cpu_s() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def measure(program: Path, directory: Path, store: Path) -> RestoreCost:
    """Restore the backup into a new cluster, and check that every replica has every body."""
    with run_cluster(program, directory, NODES) as cluster:
        cluster_cpu_s = -cpu_s([cluster.pid])
        command_cpu_s = -measure_children_cpu_s()
        start_s = time.monotonic()
        result = cluster.run("restore", "cluster", "--store", store)
        wall_s = time.monotonic() - start_s
        command_cpu_s += measure_children_cpu_s()
        cluster_cpu_s += cpu_s([cluster.pid])
        messages, mail_bytes = asyncio.run(count_mail(cluster))
        assert messages == result["messages"], f"the cluster has {messages} messages: {result}"
        cluster.run("check", "blobs")
    print(f"{program}: {messages:,} messages, {mail_bytes / MIB:,.0f} MiB in {wall_s:.1f} s")
    return RestoreCost(wall_s, command_cpu_s, cluster_cpu_s, mail_bytes)


def report(costs: dict[str, list[RestoreCost]]) -> None:
    rows = [[name, *each.format_cells()] for name, rounds in costs.items() for each in rounds]
    print("", *figures.table(HEADS, rows), sep="\n")
    if len(costs) == 1:
        return
    for name in ("wall_s", "cpu_s"):
        own, other = ([getattr(each, name) for each in rounds] for rounds in costs.values())
        ratios = pairing.divide(other, own)
        print(f"{name}, other checkout / this one: {pairing.format_ratio(ratios)}")
        if name == "wall_s":
            is_met = median(ratios) >= SPEEDUP_AIM
            print(f"aim: {SPEEDUP_AIM} times as fast as 1.0.0: {'met' if is_met else 'missed'}")


def format_summary(costs: Sequence[RestoreCost]) -> str:
    rates = [each.mail_bytes / MIB / each.wall_s for each in costs]
    return (
        f"A restore of {costs[0].mail_bytes / MIB:,.0f} MiB of mail into {NODES} nodes ran at "
        f"{median(rates):.0f} MiB/s ({min(rates):.0f} to {max(rates):.0f} in {len(rates)} rounds)."
    )


def main(arguments: Sequence[str]) -> int:
    """Run the benchmark and print its report."""
    parser = argparse.ArgumentParser(prog="bench restore", description=__doc__)
    parser.add_argument("--megabytes", type=int, default=5_120, help="the amount of mail, in MiB")
    parser.add_argument("--quick", dest="megabytes", action="store_const", const=20)
    parser.add_argument("--against", type=Path, help="another mailraft checkout to compare with")
    parser.add_argument("--rounds", type=pairing.parse_rounds, default=2)
    parser.add_argument("--store", type=Path, help="keep the backup here, or use the one there")
    parsed = parser.parse_args(arguments)
    programs = {"this": Path(sys.executable).with_name("mailraft")}
    if parsed.against:
        programs["other"] = parsed.against.resolve() / ".venv" / "bin" / "mailraft"
    costs: dict[str, list[RestoreCost]] = {name: [] for name in programs}
    with TemporarySpace.choose().create_directory("mailraft-bench-", "the clusters") as directory:
        store = parsed.store or directory / "store"
        if not store.exists():
            with run_cluster(list(programs.values())[-1], directory / "source", 1) as source:
                asyncio.run(store_mail(source, parsed.megabytes * MIB))
                source.run("backup", "create", "--store", store)
        for number in range(parsed.rounds):
            for name in pairing.order_for_round(programs, number):
                costs[name].append(measure(programs[name], directory / "restored", store))
    report(costs)
    provenance = figures.format_provenance(f"make bench NAME=restore MEGABYTES={parsed.megabytes}")
    figures.write("restore", [provenance, "", format_summary(costs["this"])])
    return 0
