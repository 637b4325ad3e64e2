"""Locust users on a cluster of their own, and a count of all mail at the end: make load.

Starts three nodes and a router, and a locust master with workers (bench/locustfile.py has the
users). Every mail that was acknowledged has to be there, once. Ends with 1 if a request failed
after all its retries, if the counts differ, or if the time was over first.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from bench import figures
from bench.harness import local_cluster
from mailraft.client import Consistency
from mailraft.cluster.ops.local.cluster import LocalCluster
from mailraft.cluster.ops.local.ports import choose

LOCUSTFILE = Path(__file__).with_name("locustfile.py")
RECORDED_REQUESTS = 1_000_000  # from so many on a run is worth a place in docs/figures.md
SHARES = (0.5, 0.95, 0.99, 0.999)
DELIVERING = ("deliver", "watch")  # requests that add a mail each
WORKERS_DEADLINE_S = 60
COUNT_DEADLINE_S = 60.0
STOP_DEADLINE_S = 30.0
# From the first worker to the last report, but for the load itself.
END_DEADLINE_S = 240.0


@dataclass(frozen=True, slots=True)
class Requests:
    """Of one kind. took: latency in milliseconds, as locust rounds it, to how many had it."""

    name: str
    count: int
    failed: int
    max_ms: float
    took: Mapping[int, int]

    def percentile_ms(self, share: float) -> int:
        """The smallest latency that at least this share of all do not pass; 0 of none."""
        seen = 0
        for latency_ms, count in sorted(self.took.items()):
            seen += count
            if seen >= share * self.count:
                return latency_ms
        return 0


@dataclass(frozen=True, slots=True)
class Run:
    """retries: by who retried and why. failed: by request and error. found: mails at the end."""

    requests: Sequence[Requests]
    retries: Mapping[str, int]
    failed: Mapping[str, int]
    took_s: float
    users: int
    found: int

    @property
    def total(self) -> Requests:
        """All kinds together."""
        took: Counter[int] = Counter()
        for each in self.requests:
            took.update(each.took)
        return Requests(
            "all",
            sum(each.count for each in self.requests),
            sum(each.failed for each in self.requests),
            max((each.max_ms for each in self.requests), default=0.0),
            took,
        )

    @property
    def acknowledged(self) -> int:
        """Mails."""
        return sum(each.count - each.failed for each in self.requests if each.name in DELIVERING)

    @property
    def good(self) -> bool:
        """Every request succeeded in the end, and every mail is there once."""
        return not self.total.failed and self.acknowledged == self.found


def read_requests(stats: str) -> list[Requests]:
    """Of the statistics that locust writes as JSON."""
    return sorted(
        (
            Requests(
                name=each["name"],
                count=each["num_requests"],
                failed=each["num_failures"],
                max_ms=each["max_response_time"],
                took={int(float(ms)): count for ms, count in each["response_times"].items()},
            )
            for each in json.loads(stats)
        ),
        key=lambda each: -each.count,
    )


def report(run: Run) -> Iterator[str]:
    """In Markdown."""
    total = run.total
    rate = total.count / run.took_s
    yield f"{total.count:,} requests, {run.users} in flight: {rate:,.0f} a second."
    verdict = "each is there once" if run.acknowledged == run.found else f"{run.found:,} ARE THERE"
    yield f"Failed after all retries: {total.failed:,}."
    yield f"Mails acknowledged: {run.acknowledged:,}; {verdict}."
    yield ""
    rows = (
        (
            each.name,
            f"{each.count:,}",
            *(f"{each.percentile_ms(share):,}" for share in SHARES),
            f"{each.max_ms:,.0f}",
        )
        for each in (*run.requests, total)
    )
    yield from figures.table(
        ["ms", "requests", *(f"p{share * 100:g}" for share in SHARES), "max"], rows
    )
    yield ""
    if run.failed:
        yield f"Failures: {_listed(run.failed)}. A delivery that failed may be there."
        yield ""
    yield f"Retries, by who repeated a call and what the try before met: {_listed(run.retries)}."


def _listed(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count:,} × {why}" for why, count in sorted(counts.items())) or "none"


# ---- a run ---------------------------------------------------------------------------------------


def _locust(arguments: list[str], env: dict[str, str], log: IO[str]) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "locust", "-f", str(LOCUSTFILE), "--headless", *arguments]
    return subprocess.Popen(command, env=env, stdout=log, stderr=log, text=True)


def load(cluster: LocalCluster, asked: argparse.Namespace, folder: Path) -> None:
    """Run locust until it has done what is asked, or the time is over."""
    env = {
        **os.environ,
        "MAILRAFT_SERVER": cluster.router_address,
        "MAILRAFT_CERTS": str(cluster.certs_folder or ""),
        "MAILRAFT_REQUESTS": str(asked.requests),
        "MAILRAFT_SECONDS": str(asked.seconds),
        "MAILRAFT_OUTCOME": str(folder / "outcome.json"),
    }
    [port] = choose(1)
    join = ["--master-port", str(port), "--master-host", "127.0.0.1"]
    workers: list[subprocess.Popen[str]] = []
    with (folder / "locust.log").open("w") as log:
        users = ["-u", str(asked.users), "-r", str(asked.users)]
        wait = ["--expect-workers", str(asked.workers)]
        wait += ["--expect-workers-max-wait", str(WORKERS_DEADLINE_S)]
        bind = ["--master-bind-host", "127.0.0.1", "--master-bind-port", str(port)]
        # Requests that run when there are enough are waited for, and counted.
        wait += ["--stop-timeout", f"{STOP_DEADLINE_S:.0f}"]
        results = ["--json-file", str(folder / "requests"), "--only-summary"]
        master = _locust(["--master", *bind, *wait, *users, *results], env, log)
        try:
            threads = {**env, "LOCUST_SKIP_MONKEY_PATCH": "1"}
            workers += (_locust(["--worker", *join], threads, log) for _ in range(asked.workers))
            master.wait(asked.seconds + END_DEADLINE_S)
            for worker in workers:  # locust's master leaves those alone that stopped their users
                worker.terminate()
                worker.wait(STOP_DEADLINE_S)
        finally:
            for process in (*workers, master):
                process.kill()
                process.wait()


async def count(cluster: LocalCluster) -> int:
    """How many messages all accounts have, as their leaders know."""
    found = 0
    async with cluster.client(deadline_s=COUNT_DEADLINE_S) as mail:
        async for account in mail.list_accounts(consistency=Consistency.LINEARIZABLE):
            found += account.usage.messages
    return found


async def run(asked: argparse.Namespace, folder: Path) -> Run:
    """The whole of it."""
    async with local_cluster() as cluster:
        began_s = time.monotonic()
        await asyncio.to_thread(load, cluster, asked, folder)
        took_s = time.monotonic() - began_s
        requests = read_requests((folder / "requests.json").read_text("utf-8"))
        outcome = json.loads((folder / "outcome.json").read_text("utf-8"))
        found = await count(cluster)
        return Run(requests, outcome["retries"], outcome["failed"], took_s, asked.users, found)


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="bench load", description=__doc__)
    parser.add_argument("--requests", type=int, default=20_000)
    parser.add_argument("--quick", dest="requests", action="store_const", const=1_000)
    parser.add_argument("--users", type=int, default=128, help="how many are in flight")
    parser.add_argument("--workers", type=int, default=2, help="processes of locust")
    parser.add_argument("--seconds", type=float, default=6 * 3600.0, help="at most")
    asked = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="mailraft-load-") as name:
        folder = Path(name)
        try:
            done = asyncio.run(run(asked, folder))
        except (OSError, TimeoutError, subprocess.TimeoutExpired):
            print((folder / "locust.log").read_text("utf-8")[-4_000:], file=sys.stderr)
            raise
    lines = list(report(done))
    print("\n".join(lines))
    if asked.requests >= RECORDED_REQUESTS:
        command = f"make load REQUESTS={asked.requests}"
        figures.write("load", [figures.source(command), *lines])
    return 0 if done.good and done.total.count >= asked.requests else 1
