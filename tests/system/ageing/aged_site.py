"""A cluster of real processes with a simulated clock, and the services that surround it."""

from __future__ import annotations

import asyncio
import json
import math
import multiprocessing
import os
import signal
import sys
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from unittest.mock import patch

import aiohttp
import pytest
import typer.testing
from tests.system.ageing.simulated_time import DAY_S, TASK_INTERVAL_MAX_S, SimulatedClock

from cli_runner import run_line
from host_certificates import write_certificate
from mailraft.client import AsyncClient
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import STOP_DEADLINE_S, LocalCluster, LocalOptions
from mailraft.cluster.ops.certs import authority
from push_service import ScriptedPushService, run_push_service
from s3_server import ScriptedS3Server, run_scripted_server
from scripted_relay import ScriptedRelay, run_relay
from waiting import wait_until

DEADLINE_S = 120.0  # This only prevents a hang.
SHARDS = 2
KEPT_BACKUPS = 4
_STEP_DAYS_MAX = 5  # A longer step would outdate the request IDs of the calls in progress.
_ROOT = Path(__file__).parents[3]


class CommandError(Exception):
    """A command has exited with a status other than 0."""


class AgedProcess(ChildProcess):
    """A child process that has the simulated clock, and that can describe its heap."""

    def __init__(
        self, clock: SimulatedClock, name: str, arguments: Sequence[str], log_path: Path
    ) -> None:
        super().__init__(name, arguments, log_path)
        self._report = log_path.with_suffix(".heap")
        search_path = f"PYTHONPATH={_ROOT}"
        starter = (sys.executable, "-P", "-m", "tests.system.ageing.start")
        files = (str(clock.path), str(self._report))
        self._command = ("env", search_path, *starter, *files, *arguments)

    async def measure_heap(self) -> dict[str, int]:
        """Return the result of `start.measure_heap` in the process."""
        self._report.unlink(missing_ok=True)
        os.kill(self.pid, signal.SIGUSR2)
        await wait_until(lambda: self._report.exists() or not self.running, DEADLINE_S)
        self.check_running()
        return json.loads(self._report.read_text("ascii"))


def _prepare_commands(clock_file: Path) -> None:
    SimulatedClock(clock_file).install()
    # Building the tree of all commands takes longer than most of them.
    typer.testing._get_command = cache(typer.testing._get_command)


def _run_command(line: str, stdin: str) -> str:
    result = run_line(line, stdin)
    if result.exit_code:
        raise CommandError(f"`{line}` has exited with {result.exit_code}:\n{result.output}")
    return result.stdout


class _PushingCluster(LocalCluster):
    push_origin = ""

    def _make_gateway(self, name: str = "gateway") -> ChildProcess:
        child = super()._make_gateway(name)
        child.settings["jmap_push_services"] = json.dumps([self.push_origin])
        return child


@dataclass
class AgedSite:
    """Three nodes, a router, a gateway, a web process and the backup service."""

    clock: SimulatedClock
    cluster: LocalCluster
    backup: AgedProcess
    store: Path
    bucket: ScriptedS3Server
    relay: ScriptedRelay
    push_service: ScriptedPushService
    mail: AsyncClient
    http: aiohttp.ClientSession
    _commands: Executor | None = None

    def list_lasting_processes(self) -> list[AgedProcess]:
        """Return the processes that are never restarted. Only the other nodes are replaced."""
        names = {"n1", "router", "gateway", "web"}
        return [*(each for each in self.cluster.children() if each.name in names), self.backup]

    async def run(self, line: str, stdin: str = "") -> str:
        """Run a command line and return its output. Raises CommandError."""
        # The commands share a process, which saves their imports. It cannot be this one, because
        # gRPC supports only one event loop at a time.
        if self._commands is None:
            spawning = multiprocessing.get_context("spawn")
            self._commands = ProcessPoolExecutor(1, spawning, _prepare_commands, (self.clock.path,))
        return await asyncio.wrap_future(self._commands.submit(_run_command, line, stdin))

    def end_commands(self) -> None:
        """End the process of the commands, and with it the connections that they have left open."""
        if self._commands is not None:
            self._commands.shutdown()
            self._commands = None

    async def pass_days(self, days: float) -> None:
        """Let time pass in steps, after each of which the periodic tasks have their turn."""
        steps = math.ceil(days / _STEP_DAYS_MAX)
        for _ in range(steps):
            self.clock.advance(round(days * DAY_S / steps))
            await asyncio.sleep(TASK_INTERVAL_MAX_S)
        for process in self.list_lasting_processes():
            process.check_running()


@asynccontextmanager
async def run_site(directory: Path) -> AsyncIterator[AgedSite]:
    """Run a site. This process keeps the simulated clock afterwards."""
    clock = SimulatedClock(directory / "clock")
    clock.install()
    async with AsyncExitStack() as stack:
        monkeypatch = stack.enter_context(pytest.MonkeyPatch.context())
        # TLS uses the real time, so it would refuse a certificate that is renewed years ahead.
        monkeypatch.setattr(authority, "CERTIFICATE_DAYS", authority.CA_DAYS - 1)
        certificate, key = write_certificate(directory, "push", "localhost")
        monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
        push_service = await stack.enter_async_context(run_push_service(certificate, key))
        bucket = stack.enter_context(run_scripted_server(monkeypatch))
        bucket.serves_ranges = True
        relay = await stack.enter_async_context(run_relay())
        create_process = partial(AgedProcess, clock)
        stack.enter_context(patch("mailraft.cluster.local.cluster.ChildProcess", create_process))
        cluster = _PushingCluster(directory / "cluster", _choose_options(relay))
        cluster.push_origin = push_service.origin
        await stack.enter_async_context(cluster)
        await cluster.wait_ready(DEADLINE_S)
        monkeypatch.setenv("MAILRAFT_SERVER", cluster.router_address)
        monkeypatch.setenv("MAILRAFT_CERTS", str(cluster.certs_folder))
        store = directory / "backups"
        backup = create_process(
            "backup", _list_backup_arguments(cluster, store), cluster.logs_folder / "backup.log"
        )
        backup.start()
        stack.push_async_callback(backup.wait_stopped, STOP_DEADLINE_S)
        stack.callback(backup.terminate)
        mail = await stack.enter_async_context(cluster.client(deadline_s=DEADLINE_S / 2))
        http = await stack.enter_async_context(aiohttp.ClientSession())
        site = AgedSite(clock, cluster, backup, store, bucket, relay, push_service, mail, http)
        stack.callback(site.end_commands)
        yield site


def _choose_options(relay: ScriptedRelay) -> LocalOptions:
    return LocalOptions(
        nodes=3,
        shards=SHARDS,
        imap_port=0,
        lmtp_port=0,
        jmap_port=0,
        web_port=0,
        smtp_relay=relay.address,
        cold_url="s3://bucket/mail",
    )


def _list_backup_arguments(cluster: LocalCluster, store: Path) -> list[str]:
    connection = [f"--server={cluster.router_address}", f"--certs={cluster.certs_folder}"]
    schedule = ["--base-every=168", f"--keep={KEPT_BACKUPS}"]
    return ["backup", "stream", f"--store={store}", *schedule, *connection]
