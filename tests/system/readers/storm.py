"""Fault injection that kills and restarts, or freezes, one random process at a time."""

from __future__ import annotations

import asyncio
import os
import signal
from random import Random

from tests.system.readers.report import Report

from mailraft.cluster.errors import NotReadyError
from mailraft.cluster.ops.local.child import Child
from mailraft.cluster.ops.local.cluster import LocalCluster

QUIET_S = (0.5, 4.0)
DOWN_S = (0.1, 2.0)
FROZEN_S = (0.1, 3.0)


async def rage(cluster: LocalCluster, report: Report, *, calm: bool) -> None:
    """Inject faults until cancelled, leaving every process running afterwards.

    If `calm` is set, only check that the cluster stays ready.
    """
    chance = Random(report.seed)
    while True:
        await asyncio.sleep(chance.uniform(*QUIET_S))
        if not calm:
            child = await _victim(cluster, chance)
            if chance.random() < 0.5:
                await _kill(cluster, child, chance.uniform(*DOWN_S))
                report.storms[f"{_kind(child)} killed"] += 1
            else:
                await _freeze(child, chance.uniform(*FROZEN_S))
                report.storms[f"{_kind(child)} frozen"] += 1
        try:
            await cluster.wait_ready()
        except NotReadyError as error:
            report.fault("the cluster recovers", str(error), ())
            for child in cluster.ended():
                cluster.start_again(child)


async def _victim(cluster: LocalCluster, chance: Random) -> Child:
    """Choose a random process, with a higher probability for leaders."""
    children = {child.name: child for child in cluster.children()}
    leaders = [f"n{node}" for node in (await cluster.leaders()).values()]
    return children[chance.choice([*children, *leaders])]


async def _kill(cluster: LocalCluster, child: Child, down_s: float) -> None:
    await asyncio.to_thread(child.kill)
    try:
        await asyncio.sleep(down_s)
    finally:
        cluster.start_again(child)


async def _freeze(child: Child, frozen_s: float) -> None:
    os.kill(child.pid, signal.SIGSTOP)
    try:
        await asyncio.sleep(frozen_s)
    finally:
        os.kill(child.pid, signal.SIGCONT)


def _kind(child: Child) -> str:
    return "router" if child.name == "router" else "node"
