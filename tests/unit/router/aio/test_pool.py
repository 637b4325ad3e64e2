"""What a failed call to a node means to who may try again."""

import time

import grpc
import pytest

from mailraft.router.aio.pool import Node
from mailraft.router.core.failures import LostError
from mailraft.router.core.loads import Loads


@pytest.mark.parametrize("code", [grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED])
async def test_a_call_that_a_stopping_node_ends_may_be_tried_elsewhere(
    code: grpc.StatusCode,
) -> None:
    """A node that is stopped ends what comes last without a reason: its fate is not known."""
    async with grpc.aio.insecure_channel("127.0.0.1:1") as channel:
        loads = Loads(time.monotonic)
        node = Node("127.0.0.1:1", channel, loads)
        nothing = grpc.aio.Metadata()
        failed = grpc.aio.AioRpcError(code, nothing, nothing, "", "")
        assert isinstance(node.failure(failed), LostError)
        assert loads.suspect(node.address)
