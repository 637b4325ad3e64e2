"""Tests that an operator's call waits for a poll that silent nodes have made slow."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest

from mailraft.cluster.control.controller import OBSERVE_DEADLINE_S
from mailraft.cluster.local import ports
from mailraft.cluster.ops import operator
from mailraft.v1 import admin_pb2, admin_pb2_grpc, job_pb2, job_pb2_grpc
from mailraft.wire import feature_levels
from mailraft.wire.credentials import Insecure

POLL_S = 0.3


class SlowController(admin_pb2_grpc.AdminServiceServicer, job_pb2_grpc.JobServiceServicer):
    """A controller that polls the nodes again for each attempt of a call."""

    def __init__(self) -> None:
        self.polls = 0

    async def Rebalance(self, *_: Any) -> Any:
        """Respond after a poll."""
        await self._poll()
        return admin_pb2.RebalanceResponse()

    async def FinalizeUpgrade(self, *_: Any) -> Any:
        """Respond after a poll."""
        await self._poll()
        return admin_pb2.FinalizeUpgradeResponse()

    async def StartJob(self, *_: Any) -> Any:
        """Respond after a poll."""
        await self._poll()
        return job_pb2.StartJobResponse()

    async def GetClusterStatus(self, *_: Any) -> Any:
        """Report a level that allows splits."""
        return admin_pb2.GetClusterStatusResponse(feature_level=feature_levels.SPLITS)

    async def _poll(self) -> None:
        self.polls += 1
        await asyncio.sleep(POLL_S)


@pytest.mark.parametrize(
    ("method", "arguments"), [("rebalance", ()), ("finalize", ()), ("split", (1,))]
)
async def test_one_attempt_outlasts_the_poll(
    monkeypatch: pytest.MonkeyPatch, method: str, arguments: tuple[int, ...]
) -> None:
    """The call succeeds although the poll takes longer than an attempt of other calls."""
    monkeypatch.setattr(operator, "ATTEMPT_TIMEOUT_S", POLL_S / 2)
    controller = SlowController()
    server = grpc.aio.server()
    admin_pb2_grpc.add_AdminServiceServicer_to_server(controller, server)
    job_pb2_grpc.add_JobServiceServicer_to_server(controller, server)
    port = server.add_insecure_port(f"{ports.LOOPBACK}:0")
    await server.start()
    try:
        async with operator.AdminClient(f"{ports.LOOPBACK}:{port}", Insecure()) as client:
            await getattr(client, method)(*arguments)
    finally:
        await server.stop(None)
    assert controller.polls == 1


def test_the_attempt_of_a_router_outlasts_the_poll() -> None:
    """A router gives its first attempt at a leader half of the time that the client allows."""
    assert operator.POLLING_ATTEMPT_TIMEOUT_S / 2 > OBSERVE_DEADLINE_S
