"""Replaces the time, the randomness, the disks and the sockets of this process for one history."""

from __future__ import annotations

import asyncio
import datetime as dt
import functools
import os
import random
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest import mock

import grpc
from prometheus_client import CollectorRegistry
from tests.sim.disasters.clock import HistoryClock
from tests.sim.disasters.memory_stores import use_memory_stores
from tests.sim.disasters.network import SimulatedLink, SimulatedNetwork
from tests.sim.disasters.nodes import SimulatedNode, SlowDisk
from tests.sim.disasters.processes import SimulatedProcess, create_owned_task, get_process
from tests.sim.disasters.rpc import SimulatedChannel
from tests.sim.virtual_time import open_virtual_runner

from mailraft.client.aio import transport
from mailraft.node import server
from mailraft.node.common.metrics import NodeMetrics
from mailraft.node.consensus.host import RaftHost
from mailraft.node.engine.files import quarantine
from mailraft.node.peers import streams
from mailraft.node.repair.files import FileRepairer
from mailraft.node.replica.shard import Replica
from mailraft.node.runtime import flusher
from mailraft.passwords import hashes
from mailraft.router.aio import tunnel
from mailraft.wire.grpc_wakeups import wakeup_socket

_METRICS = NodeMetrics(CollectorRegistry())
_read_version = functools.cache(server.version)


class SimulatedWorld:
    """The hosts of one history. An error in any of their processes ends the history."""

    def __init__(self, seed: int, directory: Path, runner: asyncio.Runner) -> None:
        self.seed = seed
        self.directory = directory
        self.network = SimulatedNetwork(Random(f"network {seed}"), self.fail)
        self.clock = HistoryClock(runner.get_loop())
        self._runner = runner
        self._failure: BaseException | None = None
        self._operator = SimulatedProcess(0)

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine as the operator, and raise the first error of any process."""
        loop = self._runner.get_loop()
        loop.set_task_factory(create_owned_task)
        loop.set_exception_handler(self._on_loop_error)
        self._runner.run(self._run(work))
        if self._failure is not None:
            raise self._failure

    async def _run(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._operator.start_task(work)
        await asyncio.wait([task])
        if self._failure is None:
            self._failure = task.exception()
        await self._operator.reap()
        for node in self.network.nodes.values():
            if node.up:
                node.crash()
            await node.process.reap()

    def fail(self, error: BaseException) -> None:
        if self._failure is None and self._operator.is_running:
            self._failure = error
            self._operator.kill()

    def get_calling_node(self) -> SimulatedNode:
        return self.network.nodes[get_process().number]

    def _on_loop_error(self, _loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        # The garbage collector reports unretrieved exceptions, at a time that no seed controls.
        if "handle" in context and get_process().is_running:
            self.fail(context["exception"])


@contextmanager
def open_world(seed: int) -> Iterator[SimulatedWorld]:
    """Yield a world in which everything depends on the seed, and on nothing else."""
    with use_memory_stores() as directory, open_virtual_runner() as runner, ExitStack() as patches:
        world = SimulatedWorld(seed, directory, runner)
        patches.enter_context(world.clock.patch_system_time())
        patches.callback(random.setstate, random.getstate())
        random.seed(seed)
        for target, name, value in (*_replace_randomness(seed), *_replace_environment(world)):
            patches.enter_context(mock.patch.object(target, name, value))
        yield world


def _replace_randomness(seed: int) -> list[tuple[object, str, object]]:
    entropy = Random(f"entropy {seed}")
    set_seed = Random.seed

    def set_known_seed(generator: Random, value: object = None) -> None:
        set_seed(generator, seed if value is None else value)

    return [
        (os, "urandom", entropy.randbytes),
        (random, "_urandom", entropy.randbytes),
        (Random, "seed", set_known_seed),
    ]


def _replace_environment(world: SimulatedWorld) -> list[tuple[object, str, object]]:
    on_applied: Callable[..., None] = Replica.on_applied

    def apply_and_report(replica: Replica, entry, *arguments) -> None:
        on_applied(replica, entry, *arguments)
        node = world.get_calling_node()
        node.cluster.observer.on_applied(node, entry)

    def read_date(zone: dt.tzinfo) -> dt.datetime:
        return dt.datetime.fromtimestamp(time.time(), zone)

    return [
        (time, "perf_counter", time.monotonic),
        (time, "thread_time", float),
        (quarantine, "datetime", SimpleNamespace(now=read_date)),
        (grpc.aio, "insecure_channel", partial(SimulatedChannel, world.network)),
        (type(wakeup_socket), "find", lambda _: None),
        (transport, "probe_servers", lambda *_: None),
        (tunnel, "TUNNELS_MAX", 0),
        (streams, "PeerLink", partial(SimulatedLink, world.network)),
        (streams, "start_task", lambda task: asyncio.create_task(task.run_round())),
        (flusher, "DiskThread", lambda sync: SlowDisk(world.get_calling_node(), sync)),
        (FileRepairer, "start", lambda _: None),  # A store in memory has no files to repair.
        (Replica, "on_applied", apply_and_report),
        # Under pytest, the first election of a single node would otherwise be shortened.
        (server, "RaftHost", RaftHost),
        # These would take most of the time of a node's start. No history logs in.
        (server, "version", _read_version),
        (server, "_new_metrics", lambda _: _METRICS),
        (server, "export_task_metrics", lambda _: None),
        (hashes, "hash_password", lambda _: ""),
    ]
