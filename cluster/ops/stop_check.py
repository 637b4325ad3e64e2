"""Asks a cluster whether a node can be stopped, and describes the response."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import grpc

from mailraft.cluster.errors import UnreachableError
from mailraft.cluster.ops.nodes import MAP_TIMEOUT_S
from mailraft.node.common.interfaces import META_GROUP
from mailraft.v1 import admin_pb2, admin_pb2_grpc, cluster_pb2, cluster_pb2_grpc
from mailraft.wire import errors
from mailraft.wire.credentials import AnyCredentials, open_channel

# A router may spend half of this time on a node that hangs.
CHECK_TIMEOUT_S = 12.0
LISTED_SHARDS_MAX = 10


async def request_stop_check(
    servers: Sequence[str], credentials: AnyCredentials, node: cluster_pb2.Node
) -> admin_pb2.CheckSafeToStopResponse:
    """Return the verdict of the first server that gives one.

    Raises MailraftError, or UnreachableError if the servers that respond are too old.
    """
    request = admin_pb2.CheckSafeToStopRequest(node_id=node.id)
    failure: Exception = errors.UnavailableError("no server has completed the check")
    # The node itself is asked last, because it may be the one that cannot reach the others.
    for server in sorted(dict.fromkeys(servers), key=lambda each: each == node.address):
        try:
            async with open_channel(server, credentials) as channel:
                # A short call finds a hung server sooner than the check would.
                await cluster_pb2_grpc.ClusterServiceStub(channel).GetCapabilities(
                    cluster_pb2.GetCapabilitiesRequest(), timeout=MAP_TIMEOUT_S
                )
                stub = admin_pb2_grpc.AdminServiceStub(channel)
                return await stub.CheckSafeToStop(request, timeout=CHECK_TIMEOUT_S)
        except grpc.aio.AioRpcError as rpc_error:
            error = errors.from_failed_attempt(rpc_error)
        if error.code is grpc.StatusCode.UNIMPLEMENTED:
            failure = UnreachableError(
                "this check needs a reachable node of release 0.7.0 or newer",
                "until then, rely on `mailraft cluster status`",
            )
        elif not isinstance(error, errors.UnavailableError | errors.TimedOutError):
            failure = error
    raise failure


def describe_obstacles(obstacles: Iterable[admin_pb2.StopObstacle]) -> list[str]:
    """Return one line for each cause, which names the shards that it affects."""
    by_cause: dict[str, list[str]] = {}
    for each in obstacles:
        name = "meta" if each.shard == META_GROUP else f"s{each.shard}"
        by_cause.setdefault(each.cause, []).append(name)
    lines = []
    for cause, names in by_cause.items():
        shards = " ".join(names[:LISTED_SHARDS_MAX])
        if len(names) > LISTED_SHARDS_MAX:
            shards += f" and {len(names) - LISTED_SHARDS_MAX} more"
        lines.append(f"{shards}: {cause}")
    return lines
