"""The command `mailraft check safe-to-stop`."""

from __future__ import annotations

import asyncio
import time
from typing import Annotated

import typer

from mailraft.cluster.cli import describe
from mailraft.cluster.cli.quantities import make_duration_parser
from mailraft.cluster.cli.session import CommandSession, NodeArgument, admin_command
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.cluster.ops.stop_check import describe_obstacles, request_stop_check
from mailraft.v1 import admin_pb2, cluster_pb2
from mailraft.wire import errors

RETRY_DELAY_S = 1.0
_UNVERIFIED = admin_pb2.STOP_OBSTACLE_KIND_UNVERIFIED
# Waiting does not remove these obstacles.
_PERMANENT = (_UNVERIFIED, admin_pb2.STOP_OBSTACLE_KIND_TOO_FEW_VOTERS)
_VERDICTS = {
    "OK": ("can be stopped", ExitCode.OK),
    "UNSAFE": ("cannot be stopped without the risk of an outage", ExitCode.FAILED),
    "INCOMPLETE": ("has passed all checks that the other nodes support", ExitCode.UNAVAILABLE),
}


@admin_command
async def check_safe_to_stop(
    session: CommandSession,
    node: NodeArgument,
    wait_s: Annotated[
        float,
        typer.Option(
            "--wait",
            parser=make_duration_parser("s", 0),
            metavar="SECONDS",
            help="Repeat the check for this long, until the node can be stopped.",
        ),
    ] = 0.0,
) -> None:
    """Check that every shard keeps its quorum without a node.

    The other replicas must be up to date and able to vote. Their disks and the links between them
    are tested. Exits with status 1 if the stop is not safe, or 3 if the check is incomplete. The
    result reserves nothing, so stop one node at a time.

    Example: mailraft check safe-to-stop n3 --wait 300
    """
    target, response = await _check_until(session, node, time.monotonic() + wait_s)
    verdict = _choose_verdict(response)
    text, exit_code = _VERDICTS[verdict]
    lines = [f"{verdict} {target.name} {text}", *describe_obstacles(response.obstacles)]
    document = {
        "status": verdict,
        "node": target.id,
        "name": target.name,
        "obstacles": [_obstacle_to_json(each) for each in response.obstacles],
    }
    session.print_result("\n".join(lines), document)
    raise typer.Exit(exit_code)


async def _check_until(
    session: CommandSession, name: str, deadline_s: float
) -> tuple[cluster_pb2.Node, admin_pb2.CheckSafeToStopResponse]:
    """Repeat the check until no temporary obstacle remains, or until the deadline."""
    while True:
        try:
            node, response = await _check_once(session, name)
        except errors.UnavailableError, errors.TimedOutError:
            if time.monotonic() >= deadline_s:
                raise
        else:
            is_final = all(each.kind in _PERMANENT for each in response.obstacles)
            if is_final or time.monotonic() >= deadline_s:
                return node, response
        await asyncio.sleep(RETRY_DELAY_S)


async def _check_once(
    session: CommandSession, name: str
) -> tuple[cluster_pb2.Node, admin_pb2.CheckSafeToStopResponse]:
    # Unlike the status, the map is available while the meta group has no leader.
    nodes = [cluster_pb2.NodeStatus(node=each) for each in (await session.operator.map()).nodes]
    cluster = ClusterStatus(admin_pb2.GetClusterStatusResponse(nodes=nodes))
    node = cluster.node(name).node
    connection = session.connection
    servers = [connection.target, *connection.fallbacks]
    servers += [each.node.address for each in cluster.nodes]
    return node, await request_stop_check(servers, connection.credentials, node)


def _choose_verdict(response: admin_pb2.CheckSafeToStopResponse) -> str:
    if response.safe:
        return "OK"
    return "INCOMPLETE" if {each.kind for each in response.obstacles} == {_UNVERIFIED} else "UNSAFE"


def _obstacle_to_json(obstacle: admin_pb2.StopObstacle) -> dict[str, object]:
    kind = admin_pb2.StopObstacleKind.Name(obstacle.kind)
    return {
        "shard": obstacle.shard,
        "kind": describe.format_enum(kind, "STOP_OBSTACLE_KIND_").replace("_", "-"),
        "cause": obstacle.cause,
    }
