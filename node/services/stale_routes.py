"""Fails a call with STALE_ROUTE if a split has taken its account away (docs/design/cluster.md).

A replica can apply a split, and prune the account, at any await of a handler. A shard never gains
slots, so a replica that owns an account at the end of a read has owned it throughout.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, contextmanager
from typing import Any

from mailraft.node.common.interfaces import ClusterView, GroupId
from mailraft.node.mailstore.splits import ownership
from mailraft.node.replica.shard import Replica
from mailraft.node.services.base import BoundService, Handler, HandlerCall
from mailraft.v1 import error_pb2
from mailraft.wire import errors, metadata
from mailraft.wire.slots import SLOTS, compute_slot

MOVED = "was split, and another shard has this name"


def make_error(cluster: ClusterView, shard: GroupId, problem: str) -> errors.StaleRouteError:
    """Return a STALE_ROUTE error from which the caller can tell whose cluster map is stale."""
    detail = error_pb2.StaleRoute(epoch=cluster.epoch, shard=shard, cluster_id=cluster.cluster_id)
    return errors.StaleRouteError(f"shard {shard} {problem}", detail=detail)


def check_owner(replica: Replica, name: str, call: HandlerCall) -> None:
    """Raise STALE_ROUTE if a name is foreign in the current state of a replica."""
    if replica.stopped:  # Its view may be closed.
        raise errors.ShuttingDownError("the account's replica on this node has stopped") from None
    if compute_slot(name) not in ownership.read_slots(replica.view):
        raise make_error(call.node.cluster, replica.group, MOVED) from None


@contextmanager
def owning(replica: Replica, name: str, call: HandlerCall) -> Iterator[None]:
    """Replace the result or the error of a block with STALE_ROUTE if the name has moved."""
    try:
        yield
    except Exception:
        check_owner(replica, name, call)
        raise
    check_owner(replica, name, call)


@contextmanager
def after_commit() -> Iterator[None]:
    """Keep a read that follows a write from raising STALE_ROUTE, which denies any effect."""
    try:
        yield
    except errors.StaleRouteError as error:
        raise errors.CommitUnknownError(
            f"{error.message}; retry with the same request_id"
        ) from None


def guard_reads(service: BoundService) -> BoundService:
    """Return a service in which every read of one account or alias checks its owner last."""
    handlers = dict(service.handlers)
    for method in service.descriptor.methods:
        if {"account_id", "read_options"} <= set(method.input_type.fields_by_name):
            guard = _guard_download if method.server_streaming else _guard_unary
            handlers[method.name] = guard(handlers[method.name])
    return service._replace(handlers=handlers)


def _guard_unary(handler: Handler) -> Handler:
    async def read(request: Any, call: HandlerCall) -> Any:
        replica = _find_replica(request.account_id, call)
        if replica is None:
            return await handler(request, call)
        # A split replaces the token, and comparing it costs much less than owning().
        token = replica.cache_token
        try:
            response = await handler(request, call)
        except Exception:
            if replica.cache_token is not token:
                check_owner(replica, request.account_id, call)
            raise
        if replica.cache_token is not token:
            check_owner(replica, request.account_id, call)
        return response

    return read


def _guard_download(handler: Handler) -> Handler:
    async def download(request: Any, call: HandlerCall) -> AsyncIterator[Any]:
        replica, has_started = _find_replica(request.account_id, call), False
        try:
            async with aclosing(handler(request, call)) as responses:
                async for response in responses:
                    # A body never changes, so a download continues until the body is pruned.
                    if replica is not None and not has_started:
                        check_owner(replica, request.account_id, call)
                    has_started = True
                    yield response
        except Exception:
            if replica is not None:
                check_owner(replica, request.account_id, call)
            raise

    return download


def _find_replica(name: str, call: HandlerCall) -> Replica | None:
    try:
        return call.node.replica_for_account(name)
    except errors.StaleRouteError:
        return None  # The handler reports this after it has validated the request.


def read_shard_slots(replica: Replica, cluster: ClusterView) -> range:
    """Return the range of slots that a read of a whole shard covers.

    Raises STALE_ROUTE until the node's map tells which shard has received the other slots.
    """
    slots = ownership.read_slots(replica.view)
    if slots is ownership.ALL_SLOTS:
        return slots
    if slots.stop < SLOTS and cluster.shard_of_slot(slots.stop) == replica.group:
        raise make_error(cluster, replica.group, "was split, and this node awaits the new map")
    return range(slots.start, min([slots.stop, *cluster.list_children(replica.group).values()]))


def read_listed_slots(replica: Replica, call: HandlerCall) -> range:
    """Return the slots for a listing, or raise STALE_ROUTE if the caller may not know a child."""
    cluster = call.node.cluster
    slots = read_shard_slots(replica, cluster)
    if slots.stop < SLOTS and 0 < metadata.get_epoch(call.metadata) < cluster.epoch:
        raise make_error(cluster, replica.group, "was split, so a listing needs the current map")
    return slots
