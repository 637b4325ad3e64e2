"""Attempts that are sent through a batch queue, and the fast path for a call's first attempt.

Nearly every call succeeds quickly at its first attempt and needs no retry state, timer or task of
its own. The fast path therefore starts the first attempt before a RoutedCall exists. If that
attempt fails or is slow, a RoutedCall adopts it. Both paths send a BatchedAttempt, and this module
contains no rules for retries, hedged reads or unresponsive leaders.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Hashable
from typing import Any

from mailraft.router.aio.batching import BatchKey, BatchQueues, QueuedItem
from mailraft.router.core.attempts import Destination
from mailraft.router.core.balancer import Balancer
from mailraft.router.core.call import AttemptPlan, plan_first_attempt
from mailraft.router.core.recipients import is_final_result
from mailraft.wire import errors, tracing


class BatchedAttempt:
    """One attempt of a delivery or a small call. Creating it puts `item` into a batch queue.

    The creator must either await `wait` or call `finish`.
    """

    __slots__ = ("_loads", "_queue", "_sampled", "epoch", "plan", "queued", "started_s")

    def __init__(
        self,
        balancer: Balancer,
        queues: BatchQueues,
        destination: Destination,
        plan: AttemptPlan,
        started_s: float,
        kind: BatchKey,
        item: Any,
        units: int,
        hedge_key: Hashable,
    ) -> None:
        self.plan, endpoint, timeout_s = plan, plan.endpoint, plan.timeout_s
        self.started_s = started_s
        self.epoch = balancer.table.topology.epoch  # The endpoint was chosen with this cluster map.
        is_delivery = type(kind) is bytes
        size_bytes = item.ByteSize() if is_delivery else item.size_bytes
        self._queue = queues.get_queue(endpoint, destination, timeout_s, kind, size_bytes)
        self.queued = self._queue.put(item, size_bytes, started_s + timeout_s, units)
        if is_delivery:  # Deliveries always go to the leader, so their load is not tracked.
            self._loads = None
        else:
            self._loads, self._sampled = balancer.loads, bool(hedge_key)
            balancer.loads.start_attempt(endpoint.address)

    async def wait(self) -> Any:
        """Wait for the response and return it, or raise the error of the attempt."""
        try:
            response = await self.queued.future
            if isinstance(response, errors.MailraftError):
                raise response
        except BaseException as error:
            self.finish(error)
            raise
        self.finish(None)
        return response

    def finish(self, error: BaseException | None) -> None:
        """Remove the attempt from its queue, and record its outcome in the node's load."""
        self._queue.discard(self.queued)
        if self._loads is not None:
            self._loads.finish_attempt(
                self.plan.endpoint.address,
                self.started_s,
                sampled=self._sampled,
                error=error if isinstance(error, errors.MailraftError) else None,
                succeeded=error is None,
            )


class _SlowAttemptTimer:
    """One timer that wakes the callers whose first attempts are slow.

    All attempts of one timer have about the same delay, so the oldest attempt expires first.
    """

    def __init__(self) -> None:
        self.deadlines_s: dict[QueuedItem[Any, Any], float] = {}
        self.expires_s = math.inf
        self._timer: asyncio.TimerHandle | None = None

    def start(self, expires_s: float) -> None:
        self.stop()
        self.expires_s = expires_s
        self._timer = asyncio.get_running_loop().call_at(expires_s, self._wake_expired)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self.expires_s, self._timer = math.inf, None

    def _wake_expired(self) -> None:
        loop = asyncio.get_running_loop()
        now_s, self.expires_s, self._timer = max(self.expires_s, loop.time()), math.inf, None
        expired = []
        for queued, deadline_s in self.deadlines_s.items():
            if deadline_s > now_s:
                self.start(deadline_s)
                break
            expired.append(queued)
        for queued in expired:
            del self.deadlines_s[queued]
            if not queued.future.done():
                queued.future.set_result(None)
                queued.future = loop.create_future()  # The response will arrive in this new future.


class FirstAttemptFastPath:
    """The fast path of one dispatcher, which makes a first attempt without any retry state."""

    def __init__(self, balancer: Balancer, queues: BatchQueues) -> None:
        self._balancer, self._queues = balancer, queues
        self._timers: defaultdict[Hashable, _SlowAttemptTimer] = defaultdict(_SlowAttemptTimer)

    async def send(
        self,
        destination: Destination,
        end_s: float,
        kind: BatchKey,
        item: Any,
        units: int,
        hedge_key: Hashable = None,
    ) -> Any:
        """Make the first attempt of a small call, or of a delivery to one recipient.

        Returns:
            The response, if the attempt succeeded quickly. The BatchedAttempt, if it failed or is
            slow; the caller must then await its `wait`. None, if nothing was sent because the call
            is traced or no healthy endpoint is known.
        """
        balancer = self._balancer
        started_s = balancer.now()
        if tracing.is_enabled():
            return None
        plan = plan_first_attempt(balancer, destination, end_s - started_s, hedge_key)
        if plan is None:
            return None
        attempt = BatchedAttempt(
            balancer, self._queues, destination, plan, started_s, kind, item, units, hedge_key
        )
        queued, slow_after_s = attempt.queued, plan.slow_after_s
        timer = self._timers[None if slow_after_s is None else hedge_key]
        if slow_after_s is not None:
            deadline_s = timer.deadlines_s[queued] = started_s + slow_after_s
            if deadline_s < timer.expires_s:
                timer.start(deadline_s)
        try:
            response = await queued.future
        except errors.MailraftError:
            return attempt
        except BaseException as error:
            attempt.finish(error)
            raise
        finally:
            timer.deadlines_s.pop(queued, None)
        if response is None or (
            not is_final_result(response)
            if type(kind) is bytes
            else isinstance(response, errors.MailraftError)
        ):
            return attempt
        attempt.finish(None)
        balancer.retries.budget.add_tokens()
        balancer.record_success(destination, plan.endpoint, balancer.now() - started_s, hedge_key)
        return response

    def close(self) -> None:
        for timer in self._timers.values():
            timer.stop()
