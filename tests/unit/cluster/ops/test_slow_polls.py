"""Tests that an operator's call waits for a poll that silent nodes have made slow."""

from __future__ import annotations

from typing import Any

import grpc
import pytest

from mailraft.cluster.control.controller import OBSERVE_DEADLINE_S
from mailraft.cluster.local import ports
from mailraft.cluster.ops import operator
from mailraft.v1 import admin_pb2, admin_pb2_grpc, job_pb2, job_pb2_grpc
from mailraft.wire import feature_levels
from mailraft.wire.credentials import Insecure


class RecordingController(admin_pb2_grpc.AdminServiceServicer, job_pb2_grpc.JobServiceServicer):
    """A controller that records how long each call that needs a poll would wait for it."""

    def __init__(self) -> None:
        self.timeouts_s: list[float] = []

    async def Rebalance(self, _: Any, context: Any) -> Any:
        """Record the timeout."""
        self.timeouts_s.append(context.time_remaining())
        return admin_pb2.RebalanceResponse()

    async def FinalizeUpgrade(self, _: Any, context: Any) -> Any:
        """Record the timeout."""
        self.timeouts_s.append(context.time_remaining())
        return admin_pb2.FinalizeUpgradeResponse()

    async def StartJob(self, _: Any, context: Any) -> Any:
        """Record the timeout."""
        self.timeouts_s.append(context.time_remaining())
        return job_pb2.StartJobResponse()

    async def GetClusterStatus(self, *_: Any) -> Any:
        """Report a level that allows splits."""
        return admin_pb2.GetClusterStatusResponse(feature_level=feature_levels.SPLITS)


@pytest.mark.parametrize(
    ("method", "arguments"), [("rebalance", ()), ("finalize", ()), ("split", (1,))]
)
async def test_one_attempt_outlasts_the_poll(method: str, arguments: tuple[int, ...]) -> None:
    """The first attempt allows for the longest wait of the controller."""
    controller = RecordingController()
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
    [timeout_s] = controller.timeouts_s
    assert timeout_s > OBSERVE_DEADLINE_S


def test_the_attempt_of_a_router_outlasts_the_poll() -> None:
    """A router gives its first attempt at a leader half of the time that the client allows."""
    assert operator.POLLING_ATTEMPT_TIMEOUT_S / 2 > OBSERVE_DEADLINE_S
