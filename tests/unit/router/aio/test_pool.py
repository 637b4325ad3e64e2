"""The connection pool classifies failed calls so that the retry rules can act on them."""

import time

import grpc
import pytest

from mailraft.router.aio.pool import NodeConnection
from mailraft.router.core.failures import LostError
from mailraft.router.core.loads import NodeLoads


@pytest.mark.parametrize("code", [grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED])
async def test_a_call_ended_by_a_stopping_node_has_an_unknown_outcome(
    code: grpc.StatusCode,
) -> None:
    """A gRPC error without an API reason becomes LostError and marks the node as suspect."""
    async with grpc.aio.insecure_channel("127.0.0.1:1") as channel:
        loads = NodeLoads(time.monotonic)
        node = NodeConnection("127.0.0.1:1", channel, loads)
        nothing = grpc.aio.Metadata()
        failed = grpc.aio.AioRpcError(code, nothing, nothing, "", "")
        assert isinstance(node.classify_failure(failed), LostError)
        assert loads.is_suspect(node.address)
