"""Pure functions that derive the destination of a request: its shard and the replicas to use."""

from __future__ import annotations

import functools
import math
from typing import Any

from google.protobuf.message import Message

from mailraft.router.core.attempts import Destination, ReplicaTarget
from mailraft.router.core.methods import (
    ApiMethod,
    Duration,
    Route,
    get_account_id,
    is_idempotent,
    waits_for_replicas,
)
from mailraft.router.core.table import CLUSTER, ClusterTopology
from mailraft.v1 import common_pb2
from mailraft.wire.read_defaults import is_default_read

TIMEOUT_CLASS_FACTOR = 1.25
_LEADER_LEVELS = (common_pb2.CONSISTENCY_LINEARIZABLE, common_pb2.CONSISTENCY_LEASE)


def find_destination(topology: ClusterTopology, method: ApiMethod, request: Message) -> Destination:
    """Return the destination of a unary or server-streaming request that is sent directly to a
    node.
    """
    typed: Any = request
    # This is the common case.
    if method.coalesced and not (options := typed.read_options).require_replica:
        return _make_read_destination(
            topology.find_shard(typed.account_id),
            _prefers_leader(topology, options),
            is_default_read(options, topology.policy),
        )
    if method.route is Route.GATEWAY:
        return _make_gateway_destination(method, request)
    if method.route in (Route.READ, Route.WRITE):
        shard = topology.find_shard(get_account_id(request))
    elif method.route in {Route.SHARD, Route.EVERY_SHARD}:
        shard = typed.shard if method.route is Route.SHARD else typed.shards[0]
    else:
        shard = CLUSTER
    options = None if method.mutation else getattr(request, "read_options", None)
    if options is not None and options.require_replica:
        return Destination(
            shard, ReplicaTarget.EXACT, method.duration, replica_id=options.require_replica
        )
    to_leader = method.mutation or method.route is Route.WRITE
    if options is not None:
        to_leader = to_leader or _prefers_leader(topology, options)
    return Destination(
        shard,
        ReplicaTarget.LEADER if to_leader else ReplicaTarget.ANY,
        method.duration,
        mutation=method.mutation,
        idempotent=is_idempotent(method, request),
        uses_full_deadline=method.mutation
        and waits_for_replicas(getattr(request, "write_options", None), topology.policy),
        is_default_read=method.uses_default_level
        and is_default_read(typed.read_options, topology.policy),
    )


@functools.lru_cache(maxsize=1024)
def _make_read_destination(shard: int, to_leader: bool, is_default: bool) -> Destination:
    target = ReplicaTarget.LEADER if to_leader else ReplicaTarget.ANY
    return Destination(shard, target, is_default_read=is_default)


def _make_gateway_destination(method: ApiMethod, request: Message) -> Destination:
    """Return the destination of a call that any node or router forwards to a gateway."""
    return Destination(
        CLUSTER,
        ReplicaTarget.ANY,
        Duration.LONG,
        mutation=method.mutation,
        idempotent=is_idempotent(method, request),
        # A gateway delays a failed login, and would count a second attempt as another failure.
        uses_full_deadline=method.duration is Duration.LONG and not method.mutation,
    )


def get_routed_account(method: ApiMethod, request: Message) -> str:
    """Return the account that determines the shard of a request, or "" if there is none."""
    return get_account_id(request) if method.route in (Route.READ, Route.WRITE) else ""


def find_router_destination(
    topology: ClusterTopology, method: ApiMethod, request: Message
) -> Destination:
    """Return the destination of a request that is sent through routers, any of which can forward
    it.
    """
    if method.route is Route.GATEWAY:
        return _make_gateway_destination(method, request)
    options = getattr(request, "write_options", None)
    return Destination(
        CLUSTER,
        ReplicaTarget.ANY,
        method.duration,
        mutation=method.mutation,
        idempotent=is_idempotent(method, request),
        uses_full_deadline=method.mutation and waits_for_replicas(options, topology.policy),
    )


def find_delivery_destination(
    topology: ClusterTopology,
    shard: int,
    write_options: common_pb2.WriteOptions | None,
    *,
    idempotent: bool,
) -> Destination:
    """Return the destination of a delivery to the recipients in one shard."""
    waits = waits_for_replicas(write_options, topology.policy)
    return _make_delivery_destination(shard, idempotent, waits)


@functools.lru_cache(maxsize=1024)
def _make_delivery_destination(
    shard: int, idempotent: bool, uses_full_deadline: bool
) -> Destination:
    return Destination(
        shard,
        ReplicaTarget.LEADER,
        mutation=True,
        idempotent=idempotent,
        uses_full_deadline=uses_full_deadline,
    )


def make_upload_destination(shard: int, *, idempotent: bool) -> Destination:
    """Return the destination of a blob upload to a shard."""
    return Destination(
        shard,
        ReplicaTarget.LEADER,
        Duration.LONG,
        mutation=True,
        idempotent=idempotent,
        uses_full_deadline=True,
    )


def encode_request_level(request: Message) -> int:
    """Return a number that identifies the consistency or acknowledgement level of a request.

    The number is the Consistency value for a read, -1 minus the AckLevel value for a mutation, and
    0 for other requests. Only requests with the same number share a batch, because a request that
    waits for replicas would delay the others.
    """
    typed: Any = request
    options = _find_options_field(typed.__class__)
    if options == "read_options":
        return int(typed.read_options.consistency)
    return -1 - typed.write_options.ack if options else 0


@functools.cache  # This is cached because accessing a missing field raises an expensive exception.
def _find_options_field(request_class: Any) -> str:
    """Return "read_options" or "write_options" if a request class has that field, otherwise ""."""
    fields = request_class.DESCRIPTOR.fields_by_name
    return next((name for name in ("read_options", "write_options") if name in fields), "")


def classify_timeout(timeout_s: float) -> int:
    """Return the logarithmic class of the timeout of a write that waits for replicas.

    If a replica is down, such a write waits until its deadline. Only writes whose timeouts are
    within about TIMEOUT_CLASS_FACTOR of each other share a batch; otherwise the response would
    arrive too late for some of them.
    """
    return round(math.log(max(timeout_s, 0.001), TIMEOUT_CLASS_FACTOR))


def is_hedgeable(destination: Destination, method: ApiMethod) -> bool:
    """Return True for a short read that any replica may serve.

    The latency of such a read indicates the replica's load, and a slow one may be hedged. A
    mutation never qualifies. Neither does a default read, for which a follower needs the leader.
    """
    if destination.is_default_read:
        return False
    return destination.target is ReplicaTarget.ANY and method.coalesced and not method.mutation


def _prefers_leader(topology: ClusterTopology, options: common_pb2.ReadOptions) -> bool:
    """Return True for a LINEARIZABLE or LEASE read, for which a follower would call the leader."""
    level = options.consistency
    if not level and not options.min_state:  # With min_state, an unset level means SESSION.
        level = topology.policy.default_consistency
    return level in _LEADER_LEVELS
