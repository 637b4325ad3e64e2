"""Runs `mailraft load-test` as a child process, and reads the files that it writes."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any

from bench import figures
from bench.harness import READY_DEADLINE_S
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions

STOP_DEADLINE_S = 20.0
# Logins and sent mail need the gateway.
CLUSTER_OPTIONS = LocalOptions(nodes=3, shards=3, grpc=True)


class LoadBenchmarkError(Exception):
    """A step of a load benchmark has failed."""


class LoadCommand:
    """One run of `mailraft load-test`, whose log and report are in `directory`."""

    def __init__(self, process: asyncio.subprocess.Process, directory: Path) -> None:
        self.process = process
        self.directory = directory

    def count_requests(self) -> int:
        """Return the number of requests that have completed so far."""
        try:
            progress = json.loads((self.directory / "progress.json").read_bytes())
        except FileNotFoundError:  # The accounts are still being created.
            return 0
        return int(progress["requests"])

    async def wait_for_result(self, deadline_s: float) -> dict[str, Any]:
        """Return the command's result, which may be that of a failed test."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self.process.wait(), deadline_s)
        path = self.directory / "result.json"
        if path.exists():
            result: dict[str, Any] = json.loads(path.read_bytes())
            if result["total"]["count"]:
                return result
        log = (self.directory / "load-test.log").read_text("utf-8")
        raise LoadBenchmarkError(f"the load test has no result; its log ends with:\n{log[-2_000:]}")


@asynccontextmanager
async def start_load_test(
    cluster: LocalCluster, directory: Path, options: Mapping[str, object]
) -> AsyncIterator[LoadCommand]:
    """Start the command with the given options, and stop it when the block is left."""
    command = [sys.executable, "-m", "mailraft.cluster.cli", "load-test", "--keep-accounts"]
    command += [f"--server={cluster.router_address}", f"--certs={cluster.certs_folder}"]
    command += [f"--report={directory}"]
    command += [f"--{name}={value}" for name, value in options.items()]
    with (directory / "load-test.log").open("wb") as log:
        process = await asyncio.create_subprocess_exec(*command, stdout=log, stderr=log)
    try:
        yield LoadCommand(process, directory)
    finally:
        if process.returncode is None:
            await _stop(process)


async def _stop(process: asyncio.subprocess.Process) -> None:
    process.send_signal(signal.SIGINT)
    try:
        await asyncio.wait_for(process.wait(), STOP_DEADLINE_S)
    except TimeoutError:
        process.kill()
        await process.wait()


@asynccontextmanager
async def start_cluster(directory: Path) -> AsyncIterator[LocalCluster]:
    """Start three nodes, a router and a gateway."""
    async with LocalCluster(directory, CLUSTER_OPTIONS) as cluster:
        await cluster.wait_ready(READY_DEADLINE_S)
        yield cluster


def create_report_directory(name: str) -> Path:
    """Create a new directory below build/, so that a trial never replaces a long run's data."""
    parent = figures.ROOT / "build" / name
    parent.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix=time.strftime("%Y%m%d-%H%M%S-"), dir=parent))
    print(f"The measurements and Locust's report are written to {directory}.", flush=True)
    return directory


@contextmanager
def keep_data_on_failure() -> Iterator[Path]:
    """Yield a directory for clusters, which is deleted only if the block succeeds."""
    directory = Path(tempfile.mkdtemp(prefix="mailraft-load-"))
    try:
        yield directory
    except BaseException:
        print(f"The cluster's data and logs remain in {directory}.", file=sys.stderr)
        raise
    shutil.rmtree(directory)


def list_exits(cluster: LocalCluster) -> list[str]:
    """Return a problem for each process that has exited, because retries can hide a crash."""
    return [f"{child.name} has exited with status {child.exit_status}" for child in cluster.ended()]


def format_counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count:,} {reason}" for reason, count in sorted(counts.items())) or "none"
