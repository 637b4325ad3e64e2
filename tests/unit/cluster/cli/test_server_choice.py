"""Tests that commands find a useful server among those that hang, are cut off or are too old."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import grpc
import pytest
from typer.testing import CliRunner

from mailraft.cluster.cli import app
from mailraft.cluster.cli.connect import resolve_connection
from mailraft.cluster.cli.operate import safe_to_stop
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.local import ports
from mailraft.cluster.ops import checks, operator
from mailraft.v1 import admin_pb2, admin_pb2_grpc, cluster_pb2, cluster_pb2_grpc, error_pb2
from mailraft.wire import errors
from mailraft.wire.credentials import Insecure


class ScriptedServer(cluster_pb2_grpc.ClusterServiceServicer, admin_pb2_grpc.AdminServiceServicer):
    """A server that returns its verdicts in order, and lacks the check if it has none."""

    def __init__(self, cluster_map: cluster_pb2.ClusterMap) -> None:
        self._map = cluster_map
        self.address = ""
        self.verdicts: list[admin_pb2.CheckSafeToStopResponse] = []
        self.is_controller = False
        self.is_stopping = False

    def GetClusterMap(self, *_: Any) -> Any:
        """Return the map."""
        return cluster_pb2.GetClusterMapResponse(map=self._map)

    def GetCapabilities(self, *_: Any) -> Any:
        """Return no capabilities."""
        return cluster_pb2.GetCapabilitiesResponse()

    def GetClusterStatus(self, _: Any, context: Any) -> Any:
        """Return a status if this is the controller."""
        if self.is_stopping:
            context.abort(grpc.StatusCode.CANCELLED, "CANCELLED")
        if not self.is_controller:
            context.abort(grpc.StatusCode.ABORTED, "")
        return admin_pb2.GetClusterStatusResponse(epoch=7)

    def CheckSafeToStop(self, _: Any, context: Any) -> Any:
        """Return the next verdict."""
        if not self.verdicts:
            context.abort(grpc.StatusCode.UNIMPLEMENTED, "")
        return self.verdicts.pop(0)


class ScriptedCluster:
    """A cluster in which n1 hangs, n2 is a follower and n3 is the controller."""

    def __init__(self, stack: ExitStack) -> None:
        self.map = cluster_pb2.ClusterMap()
        listener = stack.enter_context(socket.create_server((ports.LOOPBACK, 0)))
        self.hung = f"{ports.LOOPBACK}:{listener.getsockname()[1]}"
        self.follower = self._serve(stack)
        self.controller = self._serve(stack)
        self.controller.is_controller = True
        addresses = (self.hung, self.follower.address, self.controller.address)
        for number, address in enumerate(addresses, 1):
            self.map.nodes.add(id=number, name=f"n{number}", address=address)
            self.map.meta.replicas.add(node_id=number)

    def _serve(self, stack: ExitStack) -> ScriptedServer:
        scripted = ScriptedServer(self.map)
        server = grpc.server(ThreadPoolExecutor(1))
        cluster_pb2_grpc.add_ClusterServiceServicer_to_server(scripted, server)
        admin_pb2_grpc.add_AdminServiceServicer_to_server(scripted, server)
        port = server.add_insecure_port(f"{ports.LOOPBACK}:0")
        scripted.address = f"{ports.LOOPBACK}:{port}"
        server.start()
        stack.callback(lambda: server.stop(None).wait())
        return scripted


@pytest.fixture
def cluster() -> Iterator[ScriptedCluster]:
    """Yield the scripted servers."""
    with ExitStack() as stack:
        yield ScriptedCluster(stack)


def test_a_hung_server_is_not_the_target(cluster: ScriptedCluster) -> None:
    """A server that accepts connections without responding becomes the last fallback."""
    chosen = resolve_connection(f"{cluster.hung},{cluster.follower.address}", None, True, "admin")
    assert (chosen.target, chosen.fallbacks) == (cluster.follower.address, (cluster.hung,))


async def test_a_hung_server_leaves_time_for_the_next(cluster: ScriptedCluster) -> None:
    """The fallback is asked even if the first attempt lasts until the deadline."""
    fallbacks = [cluster.controller.address]
    client = operator.AdminClient(cluster.hung, Insecure(), deadline_s=0.7, fallbacks=fallbacks)
    async with client:
        assert (await client.status()).epoch == 7


async def test_a_stopping_server_is_left_for_the_next(cluster: ScriptedCluster) -> None:
    """It cancels its calls, as the node does whose removal a command is following."""
    cluster.follower.is_stopping = True
    fallbacks = [cluster.controller.address]
    client = operator.AdminClient(cluster.follower.address, Insecure(), fallbacks=fallbacks)
    async with client:
        assert (await client.status()).epoch == 7


@pytest.mark.parametrize("hint", [0, 1])
async def test_the_controller_is_found_without_a_useful_hint(
    cluster: ScriptedCluster, monkeypatch: pytest.MonkeyPatch, hint: int
) -> None:
    """All members of the meta group are asked if a node names no leader, or one that hangs."""
    rejection: errors.MailraftError = errors.NoLeaderError()
    if hint:
        rejection = errors.NotLeaderError(detail=error_pb2.NotLeader(leader_node_id=hint))
    convert = errors.from_rpc_error
    monkeypatch.setattr(
        errors,
        "from_rpc_error",
        lambda error: rejection if error.code() is grpc.StatusCode.ABORTED else convert(error),
    )
    monkeypatch.setattr(operator, "ATTEMPT_TIMEOUT_S", 0.5)
    monkeypatch.setattr(operator, "RETRY_DELAY_S", 0.0)
    async with operator.AdminClient(cluster.follower.address, Insecure()) as client:
        assert (await client.status()).epoch == 7


async def test_a_scrub_gives_up_on_a_hung_node(
    cluster: ScriptedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that never responds is reported without waiting for the timeout of the scrub."""
    monkeypatch.setattr(checks, "FIRST_RESPONSE_S", 0.0)
    monkeypatch.setattr(checks, "QUERY_TIMEOUT_S", 0.05)
    del cluster.map.nodes[1:]
    async with checks.IntegrityChecker(cluster.map, Insecure()) as checker:
        [result] = await checker.scrub(timeout_s=3600)
    assert (result.state, result.done) == ("does not answer", False)


def test_only_an_old_router_is_reachable(cluster: ScriptedCluster) -> None:
    """A command that needs the nodes says so if the only reachable server does not relay calls."""
    router = cluster.follower.address
    del cluster.map.nodes[:2]
    cluster.map.nodes[0].address = f"{ports.LOOPBACK}:{ports.choose(1)[0]}"
    result = CliRunner().invoke(app, ["hot", "--server", router, "--insecure"])
    assert result.exit_code == ExitCode.UNAVAILABLE
    assert f"must call the nodes, but only {router} is reachable" in result.stderr


@pytest.mark.parametrize(
    ("kind", "wait", "status", "exit_code"),
    [
        (admin_pb2.STOP_OBSTACLE_KIND_NO_QUORUM, "0", "UNSAFE", 1),
        (admin_pb2.STOP_OBSTACLE_KIND_NO_QUORUM, "60", "OK", 0),
        (admin_pb2.STOP_OBSTACLE_KIND_TOO_FEW_VOTERS, "60", "UNSAFE", 1),
        (admin_pb2.STOP_OBSTACLE_KIND_UNVERIFIED, "60", "INCOMPLETE", 3),
    ],
)
def test_safe_to_stop_waits_where_that_can_help(
    cluster: ScriptedCluster,
    monkeypatch: pytest.MonkeyPatch,
    kind: admin_pb2.StopObstacleKind.ValueType,
    wait: str,
    status: str,
    exit_code: int,
) -> None:
    """The command passes over an older node, and repeats the check for a temporary obstacle."""
    monkeypatch.setattr(safe_to_stop, "RETRY_DELAY_S", 0.0)
    cluster.controller.verdicts = [
        admin_pb2.CheckSafeToStopResponse(obstacles=[admin_pb2.StopObstacle(kind=kind)]),
        admin_pb2.CheckSafeToStopResponse(safe=True),
    ]
    options = ["--wait", wait, "--server", cluster.follower.address, "--insecure", "-o", "json"]
    result = CliRunner().invoke(app, ["check", "safe-to-stop", "n1", *options])
    assert (json.loads(result.stdout)["status"], result.exit_code) == (status, exit_code)
