"""The fast path for a caller's batch of default reads, which plans one attempt for each shard.

A task and a plan for each item would cost the router more than forwarding the item does. The reads
join the usual queues, and those without a final result are then sent like separate calls.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from mailraft.router.aio.batching import BatchQueue, BatchQueues, SmallCall
from mailraft.router.aio.nodes import AsyncClusterView
from mailraft.router.core import cold_reads, default_reads
from mailraft.router.core.attempts import Destination, ReplicaTarget
from mailraft.router.core.call import plan_first_attempt
from mailraft.router.core.methods import get_batched_method, is_small_read
from mailraft.v1 import batch_pb2, common_pb2
from mailraft.wire import errors, tracing
from mailraft.wire.deadlines import compute_fallback_time_s

# A larger read is unusual, and may be too large to share a call with others.
REQUEST_MAX_BYTES = 4096


class _ShardAttempt(NamedTuple):
    queue: BatchQueue[SmallCall, Any]
    deadline_s: float


async def try_reads(
    nodes: AsyncClusterView,
    queues: BatchQueues,
    items: Sequence[batch_pb2.BatchItem],
    results: Sequence[batch_pb2.BatchResult],
    end_s: float,
) -> None:
    """Make one attempt of each item, and fill in the results that are final.

    Nothing is sent unless all items are small default reads for shards with a healthy replica.
    """
    planned = None if tracing.is_enabled() else _plan(nodes, queues, items, end_s)
    if not planned:
        return
    sent = [
        (queue, queue.put(call, call.size_bytes, deadline_s, 1))
        for call, (queue, deadline_s) in planned
    ]
    response = None
    try:
        for (_, queued), result in zip(sent, results, strict=True):
            try:
                outcome = await queued.future
            except errors.MailraftError as error:
                outcome = error
            if isinstance(outcome, errors.NotFoundError):
                result.error.CopyFrom(outcome.to_status())
            elif not isinstance(outcome, errors.MailraftError):
                response = outcome
                getattr(result, queued.item.method.batch_field).CopyFrom(response)
                nodes.balancer.retries.budget.add_tokens()
    finally:
        for queue, queued in sent:
            queue.discard(queued)
    if response is not None:
        nodes.observe_epoch(response.served.map_epoch)


def _plan(
    nodes: AsyncClusterView, queues: BatchQueues, items: Sequence[batch_pb2.BatchItem], end_s: float
) -> list[tuple[SmallCall, _ShardAttempt]] | None:
    topology, planned = nodes.table.topology, []
    attempts: dict[int, _ShardAttempt | None] = {}
    for item in items:
        field = item.WhichOneof("request")
        if field is None:
            return None
        method, original = get_batched_method(field), getattr(item, field)
        if not is_small_read(method, original):
            return None
        if not default_reads.may_fall_back(topology, method, original):
            return None
        shard, serialized = topology.find_shard(original.account_id), original.SerializeToString()
        attempt = attempts[shard] = attempts.get(shard) or _plan_shard(nodes, queues, shard, end_s)
        if attempt is None or len(serialized) > REQUEST_MAX_BYTES:
            return None
        request: Any = method.request.FromString(serialized)  # A retry needs the original.
        request.read_options.defer_fallback = True
        if cold_reads.may_defer(request):
            request.defer_cold_read = True
        planned.append((SmallCall(method, request, len(serialized), ""), attempt))
    return planned


def _plan_shard(
    nodes: AsyncClusterView, queues: BatchQueues, shard: int, end_s: float
) -> _ShardAttempt | None:
    destination = Destination(shard, ReplicaTarget.ANY, is_default_read=True)
    now_s = nodes.balancer.now()
    remaining_s = compute_fallback_time_s(now_s, end_s) - now_s
    plan = plan_first_attempt(nodes.balancer, destination, remaining_s, None)
    if plan is None:
        return None
    level = common_pb2.CONSISTENCY_UNSPECIFIED
    queue = queues.get_queue(plan.endpoint, destination, plan.timeout_s, level)
    return _ShardAttempt(queue, now_s + plan.timeout_s)
