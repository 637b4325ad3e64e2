"""Sheds the calls that would wait too long for a node. See mailraft.wire.server.overload."""

from __future__ import annotations

import time
from collections import defaultdict
from typing import Any

import grpc

from mailraft.router.core.methods import get_account_id
from mailraft.router.core.table import RoutingTable
from mailraft.v1 import batch_pb2, delivery_pb2
from mailraft.wire import errors, metadata
from mailraft.wire.server.call_stats import get_current_call, get_level_label
from mailraft.wire.server.overload import CallBacklog
from mailraft.wire.server.rate_limits import compute_retry_delay_ms


def add_load_shedding(handler: Any, table: RoutingTable) -> Any:
    """Return a gRPC method handler that sheds unary calls before they reach `handler`."""
    serve = handler.unary_unary
    if serve is None:
        return handler
    # Each leader has its own backlog, because an idle node would hide an overloaded one.
    by_leader: defaultdict[int, CallBacklog] = defaultdict(CallBacklog)
    # A rejected call overtakes nothing. Without these backlogs, the calls that wait for one shard
    # or level would therefore block all others of their leader until they expire.
    by_shard_and_level: defaultdict[tuple[int, str], CallBacklog] = defaultdict(CallBacklog)

    async def call(request: Any, context: Any) -> Any:
        if metadata.is_routed(context.invocation_metadata()):
            return await serve(request, context)
        account_id = _get_first_account(request)
        if not account_id:
            return await serve(request, context)
        shard = table.topology.find_shard(account_id)
        backlog = by_leader[_find_leader_node(table, shard)]
        similar = by_shard_and_level[shard, get_level_label(request)]
        now_s = time.monotonic()
        similar_delay_s = similar.measure_delay_s(now_s, calls_min=1)
        _check_delay(min(backlog.measure_delay_s(now_s), similar_delay_s))
        backlog.add(context, now_s)
        similar.add(context, now_s)
        try:
            response = await serve(request, context)
            backlog.discard_through(context)
            similar.discard_through(context)
            return response
        finally:
            backlog.discard(context)
            similar.discard(context)

    return grpc.unary_unary_rpc_method_handler(
        call, handler.request_deserializer, handler.response_serializer
    )


def _check_delay(delay_s: float) -> None:
    call = get_current_call()
    if call is not None and delay_s > call.delay_max_s:
        raise errors.OverloadedError(
            f"the node of this account is overloaded or unavailable: earlier calls have waited for "
            f"{delay_s:.2f} s, so this call would probably miss its deadline",
            retry_after_ms=compute_retry_delay_ms(delay_s),
        )


def _find_leader_node(table: RoutingTable, shard: int) -> int:
    """Return the node that leads a shard, or 0 if it is unknown."""
    leader = table.get_leader(shard)
    return 0 if leader is None else leader.node_id


def _get_first_account(request: Any) -> str:
    """Return the account of a request or of its first item, or "" if there is none."""
    if isinstance(request, delivery_pb2.DeliverMessagesRequest) and request.deliveries:
        recipients = request.deliveries[0].recipients
        return recipients[0].account_id if recipients else ""
    if isinstance(request, batch_pb2.ExecuteRequest) and request.items:
        item = request.items[0]
        field = item.WhichOneof("request")
        return get_account_id(getattr(item, field)) if field else ""
    return get_account_id(request)
