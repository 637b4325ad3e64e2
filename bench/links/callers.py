"""Runs each caller as a process on its own host, so that its calls cross the emulated links.

The process reads its settings and then lists of probes from its standard input, and writes the
records of the calls to its standard output.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from typing import IO

from bench.figures import ROOT
from bench.links import etcd, messages
from bench.links.cluster import LinkedCluster
from bench.links.history import CallRecord
from bench.links.probes import CallerSettings, Probe, ProbeRunner
from bench.links.topology import get_caller_host

_COMMAND = ("setpriv", "--pdeathsig", "KILL", sys.executable, "-m", "bench.links.callers")


class RemoteCaller:
    """The pipes to the process of a caller, which runs one list of probes at a time."""

    def __init__(self, requests: IO[bytes], responses: IO[bytes]) -> None:
        self._requests = requests
        self._responses = responses

    async def run(self, probes: Sequence[Probe], start_s: float = 0.0) -> list[CallRecord]:
        """Run probes concurrently from `start_s` on, by default from now."""
        messages.PROBES.send(self._requests, (list(probes), start_s or time.monotonic()))
        return await messages.CALLS.receive(self._responses)

    async def run_checked(self, probes: Sequence[Probe]) -> list[CallRecord]:
        """Run probes, and raise RuntimeError if a call fails."""
        calls = await self.run(probes)
        for call in calls:
            if call.error:
                raise RuntimeError(f"a call at {call.level} has failed: {call.error}")
        return calls


async def run_everywhere(
    callers: Iterable[RemoteCaller], probes: Sequence[Probe], start_s: float = 0.0
) -> list[CallRecord]:
    """Run the same probes in several callers at once, and return all calls."""
    series = await asyncio.gather(*(each.run(probes, start_s) for each in callers))
    return [call for calls in series for call in calls]


@contextmanager
def start_caller(cluster: LinkedCluster, node: int) -> Iterator[RemoteCaller]:
    """Run a caller beside a node for the duration of the block."""
    settings = CallerSettings(
        node=node,
        zone=cluster.topology.get_zone(node),
        target=cluster.address_of(node),
        certs=cluster.certs_folder,
        etcd_target=etcd.get_target(cluster.network, node),
    )
    with subprocess.Popen(
        cluster.network.wrap_command(get_caller_host(node), _COMMAND),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=ROOT,
        start_new_session=True,
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            messages.SETTINGS.send(process.stdin, (settings,))
            yield RemoteCaller(process.stdin, process.stdout)
        finally:
            process.kill()


async def _serve() -> None:
    # Log lines must not end up between the responses.
    responses = sys.stdout.buffer
    sys.stdout = sys.stderr
    async with AsyncExitStack() as stack:
        [settings] = await messages.SETTINGS.receive(sys.stdin.buffer)
        runner = ProbeRunner(settings, stack)
        while True:
            probes, start_s = await messages.PROBES.receive(sys.stdin.buffer)
            messages.CALLS.send(responses, await runner.run(probes, start_s))


if __name__ == "__main__":
    asyncio.run(_serve())
