"""Run a Locust load test on a local cluster, and verify the final message count.

The users are defined in bench/locustfile.py. The exit status is 1 if a request fails after all
retries, if the stored and acknowledged counts differ, or if the time limit is reached.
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
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.cluster.local.ports import choose

LOCUSTFILE = Path(__file__).with_name("locustfile.py")
RECORDED_REQUESTS = 1_000_000  # Only runs of at least this size update bench/results.
SHARES = (0.5, 0.95, 0.99, 0.999)
DELIVERING = ("deliver", "watch")  # Each of these requests stores one message.
WORKERS_DEADLINE_S = 60
COUNT_DEADLINE_S = 60.0
STOP_DEADLINE_S = 30.0
# The time allowed for startup and reporting, in addition to the load itself.
END_DEADLINE_S = 240.0


@dataclass(frozen=True, slots=True)
class RequestStats:
    """Statistics of one request type. `took` maps rounded latencies in ms to their counts."""

    name: str
    count: int
    failed: int
    max_ms: float
    latency_counts: Mapping[int, int]

    def percentile_ms(self, share: float) -> int:
        """Return the nearest-rank latency quantile `share`, or 0 if there were no requests."""
        seen = 0
        for latency_ms, count in sorted(self.latency_counts.items()):
            seen += count
            if seen >= share * self.count:
                return latency_ms
        return 0


@dataclass(frozen=True, slots=True)
class LoadResult:
    """The result of a load test.

    `retries` is keyed by retrying layer and reason, and `failed` by request and error. `found` is
    the final number of stored messages.
    """

    requests: Sequence[RequestStats]
    retries: Mapping[str, int]
    failed: Mapping[str, int]
    took_s: float
    users: int
    stored: int

    @property
    def total(self) -> RequestStats:
        """The combined statistics of all request types."""
        latency_counts: Counter[int] = Counter()
        for each in self.requests:
            latency_counts.update(each.latency_counts)
        return RequestStats(
            "all",
            sum(each.count for each in self.requests),
            sum(each.failed for each in self.requests),
            max((each.max_ms for each in self.requests), default=0.0),
            latency_counts,
        )

    @property
    def acknowledged(self) -> int:
        """The number of acknowledged messages."""
        return sum(each.count - each.failed for each in self.requests if each.name in DELIVERING)

    @property
    def passed(self) -> bool:
        """Whether all requests succeeded and the stored and acknowledged counts match."""
        return not self.total.failed and self.acknowledged == self.stored


def read_requests(stats: str) -> list[RequestStats]:
    """Parse Locust's JSON statistics."""
    return sorted(
        (
            RequestStats(
                name=each["name"],
                count=each["num_requests"],
                failed=each["num_failures"],
                max_ms=each["max_response_time"],
                latency_counts={
                    int(float(ms)): count for ms, count in each["response_times"].items()
                },
            )
            for each in json.loads(stats)
        ),
        key=lambda each: -each.count,
    )


def report(run: LoadResult) -> Iterator[str]:
    """Yield the lines of the Markdown report."""
    total = run.total
    rate = total.count / run.took_s
    yield f"{total.count:,} requests, {run.users} in flight: {rate:,.0f} per second."
    verdict = (
        "each is stored once" if run.acknowledged == run.stored else f"{run.stored:,} ARE STORED"
    )
    yield f"Failed after all retries: {total.failed:,}."
    yield f"Messages acknowledged: {run.acknowledged:,}; {verdict}."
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
        yield f"Failures: {_format_counts(run.failed)}. A failed delivery may still be stored."
        yield ""
    yield f"Retries by layer and reason: {_format_counts(run.retries)}."


def _format_counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count:,} × {reason}" for reason, count in sorted(counts.items())) or "none"


def _locust(arguments: list[str], env: dict[str, str], log: IO[str]) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "locust", "-f", str(LOCUSTFILE), "--headless", *arguments]
    return subprocess.Popen(command, env=env, stdout=log, stderr=log, text=True)


def load(cluster: LocalCluster, options: argparse.Namespace, directory: Path) -> None:
    """Run Locust until the request count or the time limit is reached."""
    env = {
        **os.environ,
        "MAILRAFT_SERVER": cluster.router_address,
        "MAILRAFT_CERTS": str(cluster.certs_folder or ""),
        "MAILRAFT_STUBS": str(int(options.stubs)),
        "MAILRAFT_KEEP": "1",  # The messages are counted afterwards.
        "MAILRAFT_REQUESTS": str(options.requests),
        "MAILRAFT_SECONDS": str(options.seconds),
        "MAILRAFT_OUTCOME": str(directory / "outcome.json"),
    }
    [port] = choose(1)
    join = ["--master-port", str(port), "--master-host", "127.0.0.1"]
    workers: list[subprocess.Popen[str]] = []
    with (directory / "locust.log").open("w") as log:
        users = ["-u", str(options.users), "-r", str(options.users)]
        wait = ["--expect-workers", str(options.workers)]
        wait += ["--expect-workers-max-wait", str(WORKERS_DEADLINE_S)]
        bind = ["--master-bind-host", "127.0.0.1", "--master-bind-port", str(port)]
        # Requests that are in flight at the end are awaited and counted.
        wait += ["--stop-timeout", f"{STOP_DEADLINE_S:.0f}"]
        results = ["--json-file", str(directory / "requests"), "--only-summary"]
        master = _locust(["--master", *bind, *wait, *users, *results], env, log)
        try:
            threads = {**env, "LOCUST_SKIP_MONKEY_PATCH": "1"}
            workers += (_locust(["--worker", *join], threads, log) for _ in range(options.workers))
            master.wait(options.seconds + END_DEADLINE_S)
            for worker in workers:  # The master does not stop workers whose users have stopped.
                worker.terminate()
                worker.wait(STOP_DEADLINE_S)
        finally:
            for process in (*workers, master):
                process.kill()
                process.wait()


async def count(cluster: LocalCluster) -> int:
    """Count the messages of all accounts with linearizable reads."""
    total = 0
    async with cluster.client(deadline_s=COUNT_DEADLINE_S) as mail:
        async for account in mail.list_accounts(consistency=Consistency.LINEARIZABLE):
            total += account.usage.messages
    return total


async def run(options: argparse.Namespace, directory: Path) -> LoadResult:
    """Start a cluster, run the load test and collect its results."""
    async with local_cluster() as cluster:
        start_s = time.monotonic()
        await asyncio.to_thread(load, cluster, options, directory)
        took_s = time.monotonic() - start_s
        requests = read_requests((directory / "requests.json").read_text("utf-8"))
        outcome = json.loads((directory / "outcome.json").read_text("utf-8"))
        stored = await count(cluster)
        return LoadResult(
            requests, outcome["retries"], outcome["failed"], took_s, options.users, stored
        )


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="bench load", description=__doc__)
    parser.add_argument("--requests", type=int, default=20_000)
    parser.add_argument("--quick", dest="requests", action="store_const", const=1_000)
    parser.add_argument("--users", type=int, default=128, help="number of requests in flight")
    parser.add_argument("--workers", type=int, default=2, help="number of Locust workers")
    parser.add_argument("--seconds", type=float, default=6 * 3600.0, help="time limit")
    parser.add_argument("--stubs", action="store_true", help="use plain gRPC stubs")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="mailraft-load-") as name:
        directory = Path(name)
        try:
            done = asyncio.run(run(options, directory))
        except (OSError, TimeoutError, subprocess.TimeoutExpired):
            print((directory / "locust.log").read_text("utf-8")[-4_000:], file=sys.stderr)
            raise
    lines = list(report(done))
    print("\n".join(lines))
    if options.requests >= RECORDED_REQUESTS and not options.stubs:
        command = f"make bench NAME=load REQUESTS={options.requests}"
        figures.write("load", [figures.format_provenance(command), *lines])
    return 0 if done.passed and done.total.count >= options.requests else 1
