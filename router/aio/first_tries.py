"""The first try of what travels in a lane, at the cost of its place there and little more.

Nearly every call is answered at its first try, and soon. Such a call needs no record of its tries,
no timer and no task. Any other is handed on as it stands (Begun), and its Call goes on from there:
no rule of retries, hedges or silent leaders is in this module.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Hashable
from typing import Any, NamedTuple

from mailraft.router.aio.batching import Kind, Lane, Lanes, Waiting
from mailraft.router.core.attempts import Goal, try_timeout_s
from mailraft.router.core.balancer import Balancer
from mailraft.router.core.call import Ask, patience_s
from mailraft.router.core.recipients import settles_one
from mailraft.wire import errors, tracing


class Begun(NamedTuple):
    """A first try that failed, or takes long. Its outcome has to be awaited."""

    ask: Ask
    began_s: float
    epoch: int  # of the map by which its place was chosen
    lane: Lane[Any, Any]
    waiting: Waiting[Any, Any]

    async def outcome(self) -> Any:
        """As of Lane.submit."""
        return await self.lane.result(self.waiting)


class _Patience:
    """Wakes those whose answer takes long. They are of one kind and about equally patient, so the
    oldest is due first, and one timer is enough.
    """

    def __init__(self) -> None:
        self.due_s: dict[Waiting[Any, Any], float] = {}
        self.timer_s = math.inf
        self._timer: asyncio.TimerHandle | None = None

    def watch(self, due_s: float) -> None:
        self.stop()
        self.timer_s, self._timer = due_s, asyncio.get_running_loop().call_at(due_s, self._wake)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self.timer_s, self._timer = math.inf, None

    def _wake(self) -> None:
        loop = asyncio.get_running_loop()
        passed_s, self.timer_s, self._timer = max(self.timer_s, loop.time()), math.inf, None
        due = []
        for waiting, due_s in self.due_s.items():
            if due_s > passed_s:
                self.watch(due_s)
                break
            due.append(waiting)
        for waiting in due:
            del self.due_s[waiting]
            if not waiting.done.done():
                waiting.done.set_result(None)
                waiting.done = loop.create_future()  # for the answer


class FirstTries:
    """Of one dispatcher."""

    def __init__(self, balancer: Balancer, lanes: Lanes) -> None:
        self._balancer, self._lanes = balancer, lanes
        self._patience: defaultdict[Hashable, _Patience] = defaultdict(_Patience)

    async def make(
        self, goal: Goal, end_s: float, kind: Kind, item: Any, units: int, hedged: Hashable = None
    ) -> Any:
        """The answer to a Small or to a delivery to one recipient; or Begun; or None: nothing was
        sent, since this call is unusual from its start. end_s, hedged: as of Call.
        """
        balancer = self._balancer
        place = balancer.first(goal)
        if place is None or tracing.enabled():
            return None
        began_s, epoch = balancer.now(), balancer.table.topology.epoch
        timeout_s = max(0.0, end_s - began_s)
        if not goal.whole_time:
            timeout_s = min(timeout_s, try_timeout_s(goal, balancer.retries, timeout_s))
        lane = self._lanes.of(place, goal, timeout_s, kind)
        delivers = type(kind) is bytes
        size_bytes = item.ByteSize() if delivers else item.size_bytes
        waiting = lane.put(item, size_bytes, began_s + timeout_s, units)
        if not delivers:
            balancer.loads.began(place.address)
        patient_s = patience_s(balancer, goal, hedged)
        patience = self._patience[None if patient_s is None else hedged]
        if patient_s is not None:
            due_s = patience.due_s[waiting] = began_s + patient_s
            if due_s < patience.timer_s:
                patience.watch(due_s)
        try:
            answer = await waiting.done
        except errors.MailraftError:
            answer = None
        except BaseException:
            lane.leave(waiting)
            if not delivers:
                balancer.loads.ended(place.address, began_s, sampled=bool(hedged), answered=False)
            raise
        finally:
            patience.due_s.pop(waiting, None)
        if answer is None or (
            not settles_one(answer) if delivers else isinstance(answer, errors.MailraftError)
        ):
            return Begun(Ask(place, timeout_s, patient_s), began_s, epoch, lane, waiting)
        lane.leave(waiting)
        if not delivers:
            balancer.loads.ended(place.address, began_s, sampled=bool(hedged))
        balancer.retries.budget.earn()
        balancer.answered(goal, place, balancer.now() - began_s, hedged)
        return answer

    def close(self) -> None:
        for each in self._patience.values():
            each.stop()
