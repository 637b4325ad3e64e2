"""Reads a local replica completely, before another node gives up its own replica of the shard."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass

from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.node.common.interfaces import GroupId, LogCorruptError
from mailraft.node.common.throttle import Throttle
from mailraft.node.engine.errors import CorruptionError, FileDamagedError, UnknownGroupError
from mailraft.node.repair.bodies import BodyRepairer
from mailraft.node.repair.replica_check import check_rows
from mailraft.node.repair.scrub_progress import ScrubPosition
from mailraft.node.runtime.loop import Runtime, now_s
from mailraft.v1 import common_pb2
from mailraft.wire import errors

POLL_INTERVAL_S = 0.5
ROWS_PER_S = 100_000
# A result is forgotten when no node has asked for it during this time, or when it is a day old.
REQUEST_S_MAX = 20.0
RESULT_S_MAX = 24 * 3600.0
RETRY_S = 2.0
CATCH_UP_S = 2.0


@dataclass(slots=True)
class _VerificationRequest:
    asked_s: float
    verified_s: float | None = None
    due_s: float = 0.0


class ReplicaVerifier:
    """Verifies the replicas about which other nodes have asked, one at a time."""

    def __init__(
        self,
        runtime: Runtime,
        bodies: BodyRepairer,
        throttle: Throttle,
        on_damaged: Callable[[GroupId, str], Awaitable[None]],
    ) -> None:
        self._runtime = runtime
        self._store = runtime.store
        self._replicas = runtime.replicas
        self._bodies = bodies
        self._throttle = throttle
        self._on_damaged = on_damaged
        self._requests: dict[tuple[GroupId, int], _VerificationRequest] = {}

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "verification", self.run_round, interval_s=POLL_INTERVAL_S, on_failure=OnFailure.RETRY
        )

    def request(self, group: GroupId, node: int) -> bool:
        """Return whether a replica has been read since a node began to ask, or schedule that."""
        time_s = time.monotonic()
        request = self._requests.get((group, node))
        if request is None or self._is_expired(request):
            request = self._requests[group, node] = _VerificationRequest(time_s)
            self._bodies.expire_searches(group, node)
        request.asked_s = time_s
        return request.verified_s is not None and self._bodies.has_searched(group, node)

    def forget(self, group: GroupId) -> None:
        """Discard the results for a replica in which damage has been found since."""
        self._requests = {key: each for key, each in self._requests.items() if key[0] != group}

    async def run_round(self) -> None:
        for key, request in list(self._requests.items()):
            if self._is_expired(request):
                self._requests.pop(key, None)
            elif request.verified_s is None and request.due_s <= time.monotonic():
                if await self._verify(key[0]):
                    request.verified_s = time.monotonic()
                request.due_s = time.monotonic() + RETRY_S

    def _is_expired(self, request: _VerificationRequest) -> bool:
        time_s = time.monotonic()
        is_old = request.verified_s is not None and time_s - request.verified_s > RESULT_S_MAX
        return is_old or time_s - request.asked_s > REQUEST_S_MAX

    async def _verify(self, group: GroupId) -> bool:
        replica = self._replicas.get(group)
        if replica is None:
            return False
        try:
            # A replica that lags could not vouch for the entries that it lacks.
            await replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=now_s() + CATCH_UP_S)
            sizer = self._throttle.sizer
            steps = check_rows(self._store, group, ScrubPosition(), self._bodies.report, sizer)
            async with aclosing(steps):
                async for rows, size_bytes in steps:
                    await self._throttle.pace(size_bytes, rows, ROWS_PER_S)
        except FileDamagedError, UnknownGroupError, errors.MailraftError:
            return False  # The store has reported any damaged file.
        except (CorruptionError, LogCorruptError) as error:
            await self._on_damaged(group, str(error))
            return False
        await self._bodies.run_round()
        # A replica applies committed entries before its own disk has them.
        await self._runtime.wait_durable()
        return True
