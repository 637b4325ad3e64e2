"""Read consistency levels: how up to date a read must be (mailraft.v1.Consistency).

A level is a guarantee and is never lowered silently. An explicit SESSION without min_state
guarantees no more than LOCAL, because a session that has neither written nor read has no earlier
state to observe. default_reads.py serves the reads that name no level.
"""

from __future__ import annotations

import asyncio
import copy
import functools
from collections.abc import Hashable, Iterable
from dataclasses import replace
from typing import Any, NamedTuple

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import GroupId, View
from mailraft.node.consensus import quorum_reads
from mailraft.node.mailstore.accounts import incarnations
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import queries
from mailraft.node.mailstore.rights.delegate import Delegate
from mailraft.node.replica.shard import ReadPoint, Replica
from mailraft.node.services import convert, default_reads, stale_routes, validate
from mailraft.node.services.base import HandlerCall, find_replica
from mailraft.v1 import cluster_pb2, common_pb2, error_pb2
from mailraft.wire import errors, feature_levels, metadata, tokens
from mailraft.wire.read_defaults import is_default_read

# How long a read waits for a lagging replica before the client must retry on another one.
CATCH_UP_MS = 200

DEFAULT = common_pb2.CONSISTENCY_SESSION
CONSISTENCIES = tuple(level for level in common_pb2.Consistency.values() if level)
MAX_STALENESS_MS = 3_600_000
# A read at these levels sees every write that was acknowledged before it began.
_CURRENT_LEVELS = (common_pb2.CONSISTENCY_LINEARIZABLE, common_pb2.CONSISTENCY_LEASE)


class AccountReadView(NamedTuple):
    """The state of one account at a read point. It is valid until the handler next awaits."""

    replica: Replica
    view: View
    state: str
    served: common_pb2.Served
    account: record_pb2.AccountRecord
    delegate: Delegate | None = None  # The rights to which the read is limited.


# ---- Read options --------------------------------------------------------------------------------


class ResolvedReadLevel(NamedTuple):
    """The consistency level of a read and its parameters, with the cluster's default applied."""

    requested: common_pb2.Consistency.ValueType
    replicas: int = 0
    max_age_ms: int = 0
    is_default: bool = False
    defer_fallback: bool = False


_DEFAULT_READ = ResolvedReadLevel(DEFAULT, is_default=True)
_DEFERRING_READ = ResolvedReadLevel(DEFAULT, is_default=True, defer_fallback=True)


def get_default(policy: cluster_pb2.LevelPolicy) -> common_pb2.Consistency.ValueType:
    return policy.default_consistency or DEFAULT


def list_supported(feature_level: int) -> list[common_pb2.Consistency.ValueType]:
    """Return the consistency levels that every node of a cluster at a feature level accepts."""
    has_lease = feature_level >= feature_levels.LEASE_READS
    return [level for level in CONSISTENCIES if has_lease or level != common_pb2.CONSISTENCY_LEASE]


def resolve_read_level(options: common_pb2.ReadOptions, call: HandlerCall) -> ResolvedReadLevel:
    """Return the requested read consistency level, or the default if none is requested.

    Raises BAD_FIELD for an unknown level, or for an option that belongs to a different level.
    """
    requested = options.consistency
    if not requested:
        policy = call.node.policy()
        if is_default_read(options, policy) and not (options.replicas or options.max_staleness_ms):
            return _DEFERRING_READ if options.defer_fallback else _DEFAULT_READ
        requested = DEFAULT if options.min_state else get_default(policy)
    return _validate_level(requested, options.replicas, options.max_staleness_ms)


@functools.lru_cache(maxsize=64)
def _validate_level(
    requested: common_pb2.Consistency.ValueType, replicas: int, max_age_ms: int
) -> ResolvedReadLevel:
    if requested not in CONSISTENCIES:
        raise validate.bad_field_error(
            "read_options.consistency", f"{requested} is not a valid consistency level"
        )
    if replicas and requested != common_pb2.CONSISTENCY_QUORUM:
        name = common_pb2.Consistency.Name(requested)
        raise validate.bad_field_error("read_options.replicas", f"must be 0 with {name}")
    if requested == common_pb2.CONSISTENCY_BOUNDED:
        if not 1 <= max_age_ms <= MAX_STALENESS_MS:
            raise validate.bad_field_error(
                "read_options.max_staleness_ms", f"must be between 1 and {MAX_STALENESS_MS}"
            )
    elif max_age_ms:
        name = common_pb2.Consistency.Name(requested)
        raise validate.bad_field_error("read_options.max_staleness_ms", f"must be 0 with {name}")
    return ResolvedReadLevel(requested, replicas, max_age_ms)


@functools.lru_cache(maxsize=4096)  # A session sends the same token until the account changes.
def _parse_min_state(token: str) -> tokens.StateToken:
    return validate.parse_state(token, "read_options.min_state")


# ---- Reads ---------------------------------------------------------------------------------------


async def read_account(
    account_id: str, options: common_pb2.ReadOptions, call: HandlerCall, *, min_state: str = ""
) -> AccountReadView:
    """Return a snapshot of an account at the consistency level that `options` requests.

    `min_state` replaces that of the options, without affecting the level.

    Raises REPLICA_NOT_FOUND, NOT_LEADER, REPLICA_LAGGING, STATE_TOO_OLD or ACCOUNT_NOT_FOUND.
    """
    level = resolve_read_level(options, call)
    min_state = min_state or options.min_state
    parsed_min_state = _parse_min_state(min_state) if min_state else None
    replica = _find_account_replica(account_id, options.require_replica, call)
    point = await wait_for_level(replica, level, call)
    if point.fallback_cause is not None:
        call.fallback_causes[account_id] = point.fallback_cause
    try:
        account = queries.get_account(point.view, account_id)
        state = convert.to_state_token(account)
    except MailstoreError:
        account, state = None, ""
    expected = validate.parse_incarnation(options.incarnation) if options.incarnation else None
    if expected is not None and (account is None or not incarnations.matches(account, expected)):
        point, account = await _await_incarnation(replica, account_id, expected, point, call), None
    if account is None or (min_state and min_state != state):
        try:
            point, account = await _catch_up(
                replica, account_id, level, parsed_min_state, point, call
            )
        finally:
            # If the account was replaced while the read waited, that error takes precedence.
            if expected is not None:
                incarnations.check(replica.view, account_id, expected)
        state = convert.to_state_token(account)
    delegate = None if call.authorize_read is None else call.authorize_read(point.view)
    served = make_served(replica, point, call)
    return AccountReadView(replica, point.view, state, served, account, delegate)


async def _await_incarnation(
    replica: Replica,
    account_id: str,
    expected: command_pb2.Incarnation,
    point: ReadPoint,
    call: HandlerCall,
) -> ReadPoint:
    """Return a read point that has the expected incarnation, or raise ACCOUNT_NOT_FOUND.

    A lagging replica may not have the incarnation yet, so its absence is confirmed with a
    linearizable read.
    """
    if point.consistency_met not in _CURRENT_LEVELS:
        confirmed = await replica.read(
            common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=call.deadline_s
        )
        point = replace(confirmed, consistency_met=point.consistency_met)
    incarnations.check(point.view, account_id, expected)
    return point


async def _catch_up(
    replica: Replica,
    account_id: str,
    level: ResolvedReadLevel,
    min_state: tokens.StateToken | None,
    point: ReadPoint,
    call: HandlerCall,
) -> tuple[ReadPoint, record_pb2.AccountRecord]:
    """Return a read point and the record of an account that was missing or not at `min_state`.

    Waits for the replica to catch up if necessary.
    """
    if min_state is not None and not _has_reached(point, account_id, min_state):
        point = await _wait_for_min_state(replica, account_id, min_state, point, call)
    try:
        account = queries.get_account(point.view, account_id)
    except MailstoreError as rejection:
        is_not_found = rejection.reason == error_pb2.ERROR_REASON_ACCOUNT_NOT_FOUND
        may_lag = level.requested == DEFAULT and point.consistency_met not in _CURRENT_LEVELS
        if not is_not_found or min_state is not None or not may_lag:
            raise
        # Mail for a nonexistent account is bounced, so a replica that may be lagging confirms the
        # absence with a linearizable read.
        confirmed = await replica.read(
            common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=call.deadline_s
        )
        point = replace(confirmed, consistency_met=point.consistency_met)
        account = queries.get_account(point.view, account_id)
    return point, account


async def with_read_indexes(requests: Iterable[Any], call: HandlerCall) -> HandlerCall:
    """Return a copy of `call` with one shared read index per shard for the reads of a batch.

    The LINEARIZABLE, LEASE or default reads of a shard can share a read index because all of them
    arrived before it was obtained. If obtaining it fails, each of those reads raises the error.
    """
    replicas: dict[tuple[GroupId, ResolvedReadLevel], Replica] = {}
    for request in requests:
        options = request.read_options
        if options.consistency and options.consistency not in _CURRENT_LEVELS:
            continue
        try:
            level = resolve_read_level(options, call)
            if level.is_default or level.requested in _CURRENT_LEVELS:
                replica = call.node.replica_for_account(request.account_id)
                replicas[replica.group, level] = replica
        except errors.StaleRouteError, errors.BadFieldError:  # The read itself reports these.
            continue
    if not replicas:
        return call
    points: dict[tuple[GroupId, Hashable], ReadPoint | errors.MailraftError] = {}
    reads = {}
    for key, replica in replicas.items():
        # Waiting for several shards needs a task for each, which a lease makes unnecessary.
        point = _read_under_lease(replica, key[1])
        if point is not None:
            points[key] = point
        else:
            reads[key] = _get_read_point(replica, key[1], call)
    if len(reads) > 1:
        points.update(zip(reads, await asyncio.gather(*reads.values()), strict=True))
    elif reads:
        key, read = reads.popitem()
        points[key] = await read
    return replace(call, points=points)


def _read_under_lease(replica: Replica, level: ResolvedReadLevel) -> ReadPoint | None:
    if level.is_default:
        return default_reads.read_under_lease(replica)
    return replica.read_under_lease() if level.requested == common_pb2.CONSISTENCY_LEASE else None


async def _get_read_point(
    replica: Replica, level: ResolvedReadLevel, call: HandlerCall
) -> ReadPoint | errors.MailraftError:
    try:
        return await wait_for_level(replica, level, call)
    except errors.MailraftError as error:
        return error


async def wait_for_level(
    replica: Replica, level: ResolvedReadLevel, call: HandlerCall
) -> ReadPoint:
    """Wait until a replica satisfies a read consistency level, and return the point to read at.

    Raises the errors of Replica.read, and QUORUM_UNAVAILABLE.
    """
    if level.requested == common_pb2.CONSISTENCY_QUORUM:
        return await _wait_for_freshest(replica, level.replicas, call)
    shared_point = call.points.get((replica.group, level))
    if shared_point is not None:
        if isinstance(shared_point, errors.MailraftError):
            # Raising the same object repeatedly would grow its traceback.
            raise copy.copy(shared_point)
        if shared_point.index == replica.applied_index:
            return shared_point
        return replace(shared_point, view=replica.view, index=replica.applied_index)
    if level.is_default:
        return await default_reads.read(replica, call, defer_fallback=level.defer_fallback)
    return await replica.read(
        level.requested, deadline_s=call.deadline_s, max_age_ms=level.max_age_ms
    )


async def _wait_for_freshest(replica: Replica, count: int, call: HandlerCall) -> ReadPoint:
    """Wait until a replica has applied as much as the most advanced of `count` replicas.

    A `count` of 0 means a majority of the voters. Returns the point to read at.
    """
    own = call.node.position(replica.group)
    if own is None:
        raise replica.lagging_error("the replica is not running")
    count = count or len(own.voters) // 2 + 1
    if count > len(own.voters):
        raise validate.bad_field_error(
            "read_options.replicas", f"must not exceed the shard's {len(own.voters)} voters"
        )
    pending_positions = call.node.other_positions(
        own, replica.group, count - 1, deadline_s=call.deadline_s
    )
    positions = [own, *await pending_positions]
    if len(positions) < count:
        raise errors.QuorumUnavailableError(
            f"only {len(positions)} of the required {count} replicas of shard "
            f"{replica.group} responded",
            detail=error_pb2.QuorumUnavailable(
                shard=replica.group, needed=count, reachable=len(positions)
            ),
        )
    best = quorum_reads.find_freshest(positions)
    deadline_s = min(call.deadline_s, call.node.now_s() + CATCH_UP_MS / 1000)
    while replica.applied_index < best.applied_index:
        if not await replica.wait_applied(deadline_s=deadline_s):
            raise replica.lagging_error("another replica has applied more entries", best.replica)
    point = await replica.read(common_pb2.CONSISTENCY_QUORUM, deadline_s=call.deadline_s)
    complete = quorum_reads.covers(positions, point.index)
    return replace(point, complete=complete, replicas=count)


def make_served(replica: Replica, point: ReadPoint, call: HandlerCall) -> common_pb2.Served:
    node, served = call.node, common_pb2.Served()
    location = replica.group, replica.replica, node.node_name, node.cluster.epoch
    freshness = point.index, point.age_ms, point.complete, point.replicas
    served.CopyFrom(
        _get_served_template(point.consistency_asked, point.consistency_met, location, freshness)
    )
    return served


@functools.lru_cache(maxsize=64)  # Consecutive reads usually have the same values.
def _get_served_template(
    asked: common_pb2.Consistency.ValueType,
    met: common_pb2.Consistency.ValueType,
    location: tuple[int, int, str, int],
    freshness: tuple[int, int, bool, int],
) -> common_pb2.Served:
    served = common_pb2.Served()
    served.consistency_asked, served.consistency_met = asked or met, met
    if asked and met not in _CURRENT_LEVELS:
        served.level_met = common_pb2.LEVEL_MET_NO
    served.shard, served.replica_id, served.node, served.map_epoch = location
    served.index, served.age_ms, served.complete, served.replicas = freshness
    return served


def find_shard_replica(shard: int, required: int, call: HandlerCall) -> Replica:
    replica = find_replica(call.node, shard)
    if replica is not None and required in (0, replica.replica):
        return replica
    if required:
        raise errors.ReplicaNotFoundError(
            f"replica {required} of shard {shard} is not on this node"
        )
    if metadata.get_epoch(call.metadata):
        # The caller's map has the shard here: it has moved, or this node has yet to apply a split.
        raise stale_routes.make_error(call.node.cluster, shard, "has no replica on this node")
    raise errors.ShardNotFoundError(f"shard {shard} has no replica on this node")


def _find_account_replica(account_id: str, required: int, call: HandlerCall) -> Replica:
    try:
        replica = call.node.replica_for_account(account_id)
    except errors.StaleRouteError:
        if required:
            raise _replica_not_found_error(required) from None
        raise
    if required and replica.replica != required:
        raise _replica_not_found_error(required)
    return replica


def _replica_not_found_error(required: int) -> errors.ReplicaNotFoundError:
    return errors.ReplicaNotFoundError(
        f"replica {required} of the account's shard is not on this node"
    )


async def _wait_for_min_state(
    replica: Replica,
    account_id: str,
    min_state: tokens.StateToken,
    point: ReadPoint,
    call: HandlerCall,
) -> ReadPoint:
    # A current view contains every state that was ever returned, so the token must be from a
    # different cluster.
    if point.consistency_met in _CURRENT_LEVELS:
        raise state_too_old_error()
    deadline_s = min(call.deadline_s, call.node.now_s() + CATCH_UP_MS / 1000)
    while await replica.wait_applied(deadline_s=deadline_s):
        point = replace(point, view=replica.view, index=replica.applied_index)
        if _has_reached(point, account_id, min_state):
            return point
    # No replica is ahead of the leader, so a linearizable read is conclusive.
    if replica.leadership.leading:
        confirmed = await replica.read(
            common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=call.deadline_s
        )
        if _has_reached(confirmed, account_id, min_state):
            return replace(confirmed, consistency_met=point.consistency_met)
        raise state_too_old_error()
    raise replica.lagging_error("the replica has not reached min_state yet")


def _has_reached(point: ReadPoint, account_id: str, min_state: tokens.StateToken) -> bool:
    """Return whether the account has reached the state `min_state` at a read point.

    Raises STATE_TOO_OLD if the account has a later incarnation, unless the token shows that the
    client knows of the deletion.
    """
    try:
        state = convert.to_state(queries.get_account_state(point.view, account_id))
    except MailstoreError as rejection:
        if rejection.reason != error_pb2.ERROR_REASON_ACCOUNT_NOT_FOUND:
            raise
        if point.consistency_met in _CURRENT_LEVELS:
            raise
        return False  # This replica may not have applied the creation of the account yet.
    if min_state.incarnation < state.incarnation and not min_state.is_end:
        raise state_too_old_error()
    return (min_state.incarnation, min_state.modseq) <= (state.incarnation, state.modseq)


def state_too_old_error() -> errors.StateTooOldError:
    """Return the STATE_TOO_OLD error for a state token of a different account incarnation."""
    return errors.StateTooOldError(
        "the state token belongs to a different incarnation of the account or to a "
        "different cluster; resynchronize in full"
    )
