"""A local cluster whose nodes are restarted as systemd would, with the commands of its operator."""

from __future__ import annotations

import asyncio
import re
import sys
import time
from collections.abc import Callable, Collection
from pathlib import Path

from mailraft.client import MailraftError
from mailraft.cluster.errors import ClusterError, ExitCode
from mailraft.cluster.local.child import describe_exit
from mailraft.cluster.local.cluster import FAST_RECONNECT, LocalCluster, LocalOptions
from mailraft.cluster.ops.checks import IntegrityChecker
from mailraft.cluster.ops.operator import AdminClient
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.v1 import cluster_pb2

POLL_INTERVAL_S = 0.1
# These two values are RestartSec and RestartPreventExitStatus of a node's systemd unit.
RESTART_DELAY_S = 2.0
FINAL_EXIT_CODES = (ExitCode.OK, ExitCode.USAGE)
_SERVING = (cluster_pb2.REPLICA_STATE_LEADING, cluster_pb2.REPLICA_STATE_FOLLOWING)
_CONFIRMATION = re.compile(rb"Type `(.*)` to continue")


async def wait_until(reached: Callable[[], object], timeout_s: float) -> bool:
    """Wait until a function returns true or the time is over, and return whether it did."""
    deadline_s = time.monotonic() + timeout_s
    while not reached():
        if time.monotonic() > deadline_s:
            return False
        await asyncio.sleep(POLL_INTERVAL_S)
    return True


class SupervisedCluster(LocalCluster):
    """A cluster that tells the exits of its nodes from the stops that a test asks for."""

    def __init__(self, directory: Path, options: LocalOptions) -> None:
        super().__init__(directory, options)
        self.exit_count = 0
        # The periods in which the test kept a majority of the nodes down, in monotonic time.
        self.outages: list[tuple[float, float]] = []
        self._held: set[int] = set()
        self._starting: set[int] = set()
        self._outage_start_s: float | None = None
        self._supervisors: list[asyncio.Task[None]] = []
        self.checker: IntegrityChecker
        self.operator: AdminClient

    async def launch(self) -> None:
        await super().launch()
        self.checker = IntegrityChecker(self.map, self.credentials(), FAST_RECONNECT)
        self.operator = AdminClient(self.router_address, self.credentials(), deadline_s=3.0)
        self._supervisors = [asyncio.create_task(self._supervise(each)) for each in self.nodes]

    async def stop(self) -> None:
        if self._supervisors:
            for task in self._supervisors:
                task.cancel()
            await asyncio.wait(self._supervisors)
            await self.checker.close()
            await self.operator.__aexit__()
        # The data is not used again, and a clean stop would change the files of a failed case.
        self.kill_all_nodes()
        await super().stop()

    async def hold_down(self, nodes: Collection[int], *, kill: bool) -> None:
        """Stop nodes, and keep them down until `release` is called."""
        self._held |= set(nodes)
        self._record_outage()
        for node in nodes:
            if kill:
                self.kill_soon(node)
            else:
                self.terminate(node)
        await asyncio.gather(*map(self.stopped, nodes))

    def release(self, nodes: Collection[int]) -> None:
        """Start nodes that were held down, without waiting for them."""
        for node in nodes:
            self.start(node)
            self._starting.add(node)
            self._held.remove(node)

    async def restart(self, nodes: Collection[int]) -> None:
        """Stop nodes cleanly and start them, which writes their memtables to new files."""
        await self.hold_down(nodes, kill=False)
        self.release(nodes)

    @property
    def is_starting(self) -> bool:
        """Whether a released node has neither responded nor exited yet."""
        return bool(self._starting)

    def check_supervisors(self) -> None:
        """Raise AssertionError if a node has exited in such a way that it is not restarted."""
        for task in self._supervisors:
            if task.done():
                task.result()

    async def wait_until_healthy(self, deadline_s: float) -> None:
        """Wait for a healthy cluster until a monotonic time, and then raise AssertionError."""
        while problem := await self._explain_unhealthy():
            self.check_supervisors()
            assert time.monotonic() < deadline_s, f"the cluster is not healthy: {problem}"
            await asyncio.sleep(2 * POLL_INTERVAL_S)

    async def run_check_repair(self, timeout_s: float) -> tuple[int, str]:
        """Run `mailraft check repair --json`, and return its exit status and its output."""
        process = await self._start_command("check", "repair", f"--timeout={timeout_s}", "--json")
        output, _ = await process.communicate()
        return await process.wait(), output.decode()

    async def run_unsafe_recover(self, *options: str) -> tuple[int, str]:
        """Run and confirm `mailraft unsafe recover`, and return its exit status and its output."""
        process = await self._start_command("unsafe", "recover", *options)
        output = b""
        while chunk := await process.stdout.read(4096):
            output += chunk
            if prompt := _CONFIRMATION.search(output):
                rest, _ = await process.communicate(prompt[1] + b"\n")
                output += rest
                break
        return await process.wait(), output.decode()

    async def _start_command(self, *words: str) -> asyncio.subprocess.Process:
        return await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", "mailraft.cluster.cli", *words),
            *("--server", self.router_address, "--certs", str(self.certs_folder)),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )

    async def _supervise(self, node: int) -> None:
        child = self._nodes[node]
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            if node in self._starting and (not child.running or await self.maps([node])):
                self._starting.remove(node)
                self._record_outage()
            if child.running or node in self._held:
                continue
            self.exit_count += 1
            assert child.exit_status not in FINAL_EXIT_CODES, (
                f"{child.name} {describe_exit(child.exit_status)}, so systemd would not restart it"
            )
            await asyncio.sleep(RESTART_DELAY_S)
            if not child.running and node not in self._held:
                self.start(node)

    def _record_outage(self) -> None:
        is_majority_down = 2 * len(self._held | self._starting) > len(self.nodes)
        if is_majority_down and self._outage_start_s is None:
            self._outage_start_s = time.monotonic()
        elif not is_majority_down and self._outage_start_s is not None:
            self.outages.append((self._outage_start_s, time.monotonic()))
            self._outage_start_s = None

    async def _explain_unhealthy(self) -> str:
        """Return the reason why the cluster is not healthy, or "" if it is."""
        # The nodes are asked as well, because the status may be older than their damage.
        for each in await self.checker.fetch_scrub_states():
            if each.scrub is None or each.damaged:
                return f"{each.node} {each.state}"
        try:
            status = ClusterStatus(await self.operator.status())
        except (MailraftError, ClusterError) as error:
            return f"there is no status: {error}"
        if status.health != "OK":
            return "; ".join(f"{each.id}: {each.message}" for each in status.reply.alarms)
        for shard in status.reply.shards:
            if not shard.available or any(each.state not in _SERVING for each in shard.replicas):
                return f"a replica of shard {shard.shard.id} neither leads nor follows"
        return ""
