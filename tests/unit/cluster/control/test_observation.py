"""Tests that callers can obtain a controller observation that is newer than their call."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from background import start_task
from mailraft.cluster.control import controller as controller_module
from mailraft.cluster.control.admin import AdminHandlers
from mailraft.cluster.control.controller import BALANCE_TICKS, Controller
from mailraft.cluster.control.metagroup import MetaGroup
from mailraft.cluster.control.observed import ClusterObservation
from mailraft.cluster.control.plan import RecordForcedAction
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.internal.v1 import control_pb2
from mailraft.node.common.interfaces import Peer
from mailraft.v1 import admin_pb2, cluster_pb2
from mailraft.wire.credentials import Insecure
from meta_driver import make_initial_map
from three_nodes import wait_until
from virtual_time import in_virtual_time


class _FakeMaps:
    cluster_id = "fake"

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

    def wake_on_apply(self, sleeping: asyncio.Future[None]) -> None:
        self.sleeping = sleeping

    def check_leader(self) -> None:
        pass


class _Controller(Controller):
    """A controller that observes an empty cluster whose map has the epoch `epoch`."""

    epoch = last_index = 0
    all_respond = True

    async def _poll_nodes(self) -> bool:
        return self.all_respond

    def _build_observation(self, view: object) -> ClusterObservation:
        cluster_map = cluster_pb2.ClusterMap(epoch=self.epoch)
        report = control_pb2.ReportResponse(replicas=[{"last_index": self.last_index}])
        return ClusterObservation(cluster_map, admin_pb2.Settings(), (), {1: report}, {})


def _create_controller(meta: _FakeMetaGroup) -> _Controller:
    maps, group = cast(ClusterMaps, _FakeMaps()), cast(MetaGroup, meta)
    return _Controller(maps, group, Insecure(), now_s=time.monotonic)


@in_virtual_time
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


@pytest.mark.parametrize("change", [{"last_index": 1}, {"all_respond": False}])
async def test_a_write_or_a_missing_report_ends_the_idle_state(change: dict[str, int]) -> None:
    """The controller polls less often only while nothing changes and every node responds."""
    meta = _FakeMetaGroup()
    meta.go.set()
    controller = _create_controller(meta)
    for _ in range(BALANCE_TICKS + 1):
        assert not controller._is_idle
        await controller._tick()
    assert controller._is_idle
    vars(controller).update(change)
    await controller._tick()
    assert not controller._is_idle


async def test_a_caller_or_a_meta_command_wakes_an_idle_controller(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Neither `observe` nor a new job waits for the long pause of an idle controller."""
    monkeypatch.setattr(controller_module, "TICK_S", 0.0)
    monkeypatch.setattr(controller_module, "IDLE_TICK_S", 3_600.0)
    meta = _FakeMetaGroup()
    meta.go.set()
    controller = _create_controller(meta)
    running = start_task(controller.declare_task())
    try:
        await wait_until(lambda: controller._is_idle)
        ticks = controller._ticks
        assert await controller.observe(deadline_s=time.monotonic() + 5) is not None
        meta.sleeping.set_result(None)
        await wait_until(lambda: controller._ticks > ticks + 1)
        assert controller._ticks == ticks + 2
    finally:
        running.cancel()
        await asyncio.wait([running])
        await controller.close()


async def test_the_status_of_an_idle_cluster_is_current(monkeypatch: pytest.MonkeyPatch) -> None:
    """A status request ends the long pause, but does not wait for a poll that hangs."""
    monkeypatch.setattr(controller_module, "TICK_S", 0.0)
    monkeypatch.setattr(controller_module, "IDLE_TICK_S", 3_600.0)
    monkeypatch.setattr(controller_module, "REFRESH_WAIT_S", 10.0)
    meta = _FakeMetaGroup()
    meta.go.set()
    controller = _create_controller(meta)
    handlers = AdminHandlers(cast(MetaGroup, meta), controller, cast(Any, None))
    request = admin_pb2.GetClusterStatusRequest()
    call = cast(Any, SimpleNamespace(deadline_s=time.monotonic() + 60))
    running = start_task(controller.declare_task())
    try:
        await wait_until(lambda: controller._is_idle)
        controller.epoch = 7
        assert (await handlers.GetClusterStatus(request, call)).epoch == 7
        monkeypatch.setattr(controller_module, "REFRESH_WAIT_S", 0.01)
        meta.go.clear()
        controller.epoch = 8
        assert (await handlers.GetClusterStatus(request, call)).epoch == 7
    finally:
        running.cancel()
        await asyncio.wait([running])
        await controller.close()


async def test_observe_times_out() -> None:
    """On timeout the controller returns None instead of an outdated observation."""
    meta = _FakeMetaGroup()
    meta.go.set()
    controller = _create_controller(meta)
    await controller._tick()
    assert controller.observation is not None
    assert await controller.observe(deadline_s=time.monotonic() + 0.05) is None


async def test_a_forced_recovery_is_recorded_with_the_known_revocations() -> None:
    """The node's map may have revocations that its replica of the meta group has missed."""
    cluster_map = make_initial_map()
    cluster_map.revocations.add(serial="1f")
    meta = AsyncMock()
    controller = Controller(ClusterMaps(cluster_map, 1), meta, Insecure(), now_s=time.monotonic)
    await controller._execute(RecordForcedAction(cluster_map.meta))
    [command] = meta.propose.call_args.args
    assert command.record_forced.revocations == cluster_map.revocations
