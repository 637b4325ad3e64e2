"""What a request is after: its shard, and who may serve it. Pure."""

from __future__ import annotations

import functools
import math
from typing import Any

from google.protobuf.message import Message

from mailraft.router.core.attempts import Goal, Target
from mailraft.router.core.methods import (
    Duration,
    Method,
    Route,
    account_of,
    repeatable,
    waits_for_replicas,
)
from mailraft.router.core.table import CLUSTER, Topology
from mailraft.v1 import common_pb2

PATIENCE_FACTOR = 1.25


def goal_of(topology: Topology, method: Method, request: Message) -> Goal:
    """Of a unary call, or one that answers with a stream."""
    typed: Any = request
    if method.coalesced and not (options := typed.read_options).require_replica:  # most calls
        return _read_goal(topology.shard_of(typed.account_id), _is_ordered(topology, options))
    if method.route in (Route.READ, Route.WRITE):
        shard = topology.shard_of(account_of(request))
    elif method.route in {Route.SHARD, Route.EVERY_SHARD}:
        shard = typed.shard if method.route is Route.SHARD else typed.shards[0]
    else:
        shard = CLUSTER
    options = None if method.mutation else getattr(request, "read_options", None)
    if options is not None and options.require_replica:
        return Goal(shard, Target.EXACT, method.duration, replica_id=options.require_replica)
    to_leader = method.mutation or method.route is Route.WRITE
    if options is not None:
        to_leader = to_leader or _is_ordered(topology, options)
    return Goal(
        shard,
        Target.LEADER if to_leader else Target.ANY,
        method.duration,
        mutation=method.mutation,
        repeatable=repeatable(method, request),
        whole_time=method.mutation
        and waits_for_replicas(getattr(request, "write_options", None), topology.policy),
    )


@functools.lru_cache(maxsize=1024)
def _read_goal(shard: int, ordered: bool) -> Goal:
    return Goal(shard, Target.LEADER if ordered else Target.ANY)


def forwarded(topology: Topology, method: Method, request: Message) -> Goal:
    """Of a call to a server that finds the right one by itself: any will do."""
    options = getattr(request, "write_options", None)
    return Goal(
        CLUSTER,
        Target.ANY,
        method.duration,
        mutation=method.mutation,
        repeatable=repeatable(method, request),
        whole_time=method.mutation and waits_for_replicas(options, topology.policy),
    )


def delivery_goal(
    topology: Topology,
    shard: int,
    write_options: common_pb2.WriteOptions | None,
    *,
    repeatable: bool,
) -> Goal:
    """Of a delivery to recipients in one shard."""
    waits = waits_for_replicas(write_options, topology.policy)
    return _delivery_goal(shard, repeatable, waits)


@functools.lru_cache(maxsize=1024)
def _delivery_goal(shard: int, repeatable: bool, whole_time: bool) -> Goal:
    return Goal(shard, Target.LEADER, mutation=True, repeatable=repeatable, whole_time=whole_time)


def upload_goal(shard: int, *, repeatable: bool) -> Goal:
    """Of an upload."""
    return Goal(
        shard,
        Target.LEADER,
        Duration.LONG,
        mutation=True,
        repeatable=repeatable,
        whole_time=True,
    )


def level_of(request: Message) -> int:
    """What it waits for: of a read its Consistency, of a mutation -1 - its AckLevel, 0 if it has
    neither. Calls of one level may travel together; one that waits for replicas holds up others.
    """
    typed: Any = request
    options = _options_of(typed.__class__)
    if options == "read_options":
        return int(typed.read_options.consistency)
    return -1 - typed.write_options.ack if options else 0


@functools.cache  # to ask a request for a field that it lacks costs an exception
def _options_of(kind: Any) -> str:
    """No request has both."""
    fields = kind.DESCRIPTOR.fields_by_name
    return next((name for name in ("read_options", "write_options") if name in fields), "")


def patience_of(timeout_s: float) -> int:
    """How long a call waits for replicas, if one is away: until its time is over. Those that have
    about as long (PATIENCE_FACTOR) may travel together, else a receipt came too late for one of
    them. None: it is answered as soon as it is done.
    """
    return round(math.log(max(timeout_s, 0.001), PATIENCE_FACTOR))


def read_anywhere(goal: Goal, method: Method) -> bool:
    """A quick read that any replica may answer: its time says how busy that replica is, and when
    it takes long a second one may be asked. Never a mutation.
    """
    return goal.target is Target.ANY and method.coalesced and not method.mutation


def _is_ordered(topology: Topology, options: common_pb2.ReadOptions) -> bool:
    """Whether a read needs the leader (a follower could serve it, at the cost of asking it)."""
    level = options.consistency
    if not level and not options.min_state:  # with it an unset level is SESSION
        level = topology.policy.default_consistency
    return level == common_pb2.CONSISTENCY_LINEARIZABLE
