"""Fault injection that kills and restarts, or freezes, one random process at a time."""

from __future__ import annotations

import asyncio
import os
import signal
from random import Random

from tests.system.readers.report import ReaderReport

from mailraft.cluster.errors import NotReadyError
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalCluster

QUIET_S = (0.5, 4.0)
DOWN_S = (0.1, 2.0)
FROZEN_S = (0.1, 3.0)


async def inject_random_faults(cluster: LocalCluster, report: ReaderReport, *, calm: bool) -> None:
    """Inject faults until cancelled, leaving every process running afterwards.

    If `calm` is set, only check that the cluster stays ready.
    """
    rng = Random(report.seed)
    while True:
        await asyncio.sleep(rng.uniform(*QUIET_S))
        if not calm:
            child = await _choose_victim(cluster, rng)
            if rng.random() < 0.5:
                await _kill(cluster, child, rng.uniform(*DOWN_S))
                report.injected_faults[f"{_kind(child)} killed"] += 1
            else:
                await _freeze(child, rng.uniform(*FROZEN_S))
                report.injected_faults[f"{_kind(child)} frozen"] += 1
        try:
            await cluster.wait_ready()
        except NotReadyError as error:
            report.add_violation("the cluster recovers", str(error), ())
            for child in cluster.ended():
                cluster.start_again(child)


async def _choose_victim(cluster: LocalCluster, rng: Random) -> ChildProcess:
    """Choose a random process, with a higher probability for leaders."""
    children = {child.name: child for child in cluster.children()}
    leaders = [f"n{node}" for node in (await cluster.leaders()).values()]
    return children[rng.choice([*children, *leaders])]


async def _kill(cluster: LocalCluster, child: ChildProcess, down_s: float) -> None:
    await asyncio.to_thread(child.kill)
    try:
        await asyncio.sleep(down_s)
    finally:
        cluster.start_again(child)


async def _freeze(child: ChildProcess, frozen_s: float) -> None:
    os.kill(child.pid, signal.SIGSTOP)
    try:
        await asyncio.sleep(frozen_s)
    finally:
        os.kill(child.pid, signal.SIGCONT)


def _kind(child: ChildProcess) -> str:
    return "router" if child.name == "router" else "node"
