"""Tests that callers can obtain a controller observation that is newer than their call."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import cast

from mailraft.cluster.control.controller import Controller
from mailraft.cluster.control.metagroup import MetaGroup
from mailraft.cluster.control.observed import ClusterObservation
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.node.common.interfaces import Peer
from mailraft.v1 import admin_pb2, cluster_pb2
from mailraft.wire.credentials import Insecure


class _FakeMaps:
    def peers(self) -> Sequence[Peer]:
        return ()


class _FakeMetaGroup:
    """A fake meta group whose reads block until `go` is set."""

    term, is_leader = 1, True

    def __init__(self) -> None:
        self.reading, self.go = asyncio.Event(), asyncio.Event()

    async def read(self, *, deadline_s: float) -> None:
        self.reading.set()
        await self.go.wait()


class _Controller(Controller):
    """A controller that observes an empty cluster whose map has the epoch `epoch`."""

    epoch = 0

    def _build_observation(self, view: object) -> ClusterObservation:
        cluster_map = cluster_pb2.ClusterMap(epoch=self.epoch)
        return ClusterObservation(cluster_map, admin_pb2.Settings(), (), {}, {})


def _create_controller(meta: _FakeMetaGroup) -> _Controller:
    maps, group = cast(ClusterMaps, _FakeMaps()), cast(MetaGroup, meta)
    return _Controller(maps, group, Insecure(), now_s=time.monotonic)


async def test_observe_waits_for_an_observation_that_starts_after_the_call() -> None:
    """An observation in progress is not returned, because it may have missed a new node."""
    meta = _FakeMetaGroup()
    controller = _create_controller(meta)
    tick = asyncio.create_task(controller._tick())
    await meta.reading.wait()
    waiting = asyncio.create_task(controller.observe(deadline_s=time.monotonic() + 5))
    await asyncio.sleep(0)
    meta.go.set()
    await tick
    await asyncio.sleep(0.02)
    assert controller.observation is not None
    assert not waiting.done()
    controller.epoch = 7
    await controller._tick()
    observed = await waiting
    assert observed is not None
    assert observed.map.epoch == 7


async def test_observe_times_out() -> None:
    """On timeout the controller returns None instead of an outdated observation."""
    meta = _FakeMetaGroup()
    meta.go.set()
    controller = _create_controller(meta)
    await controller._tick()
    assert controller.observation is not None
    assert await controller.observe(deadline_s=time.monotonic() + 0.05) is None
