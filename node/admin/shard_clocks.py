"""Keeps the clocks of the groups that a node leads in step with its time, and reports on them."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable
from typing import Any

import grpc

from mailraft.common.background import BackgroundTask, OnFailure, gather_measured
from mailraft.internal.v1 import clock_pb2, clock_pb2_grpc, command_pb2, meta_pb2
from mailraft.node.common.interfaces import META_GROUP
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.clock import adjust, jumps
from mailraft.node.peers.clocks import SKEW_MS_MAX, PeerClocks
from mailraft.node.replica.shard import Replica
from mailraft.node.replica.worklist import ReplicaWorklist
from mailraft.v1 import common_pb2
from mailraft.wire import errors, feature_levels

log = logging.getLogger(__name__)

COMMAND_DEADLINE_S = 10.0
CLIENT_ALARM_S = 30.0  # A request ID with a wrong time is reported for this long.


def keeps_clock(replica: Replica) -> bool:
    """Return whether a replica is responsible for the clock of its group."""
    if not replica.leadership.leading or replica.stopped or replica.is_witness:
        return False
    # The first command of the meta group must be its bootstrap.
    return replica.group != META_GROUP or bool(jumps.read_clock_ms(replica.view))


class ShardClockKeeper(clock_pb2_grpc.ClockServiceServicer):
    """Proposes AdjustClock for the mail shards and the meta group, and implements ClockService.

    With a `worklist`, the rounds and the reports skip the groups whose clocks need nothing.
    """

    def __init__(
        self,
        replicas: Callable[[], Iterable[Replica]],
        clocks: PeerClocks,
        *,
        now_s: Callable[[], float],
        feature_level: Callable[[], int],
        set_conflict_s: Callable[[float], None] = lambda _: None,
        worklist: ReplicaWorklist | None = None,
    ) -> None:
        self._replicas = replicas
        self._worklist = worklist
        self._clocks = clocks
        self._now_s = now_s
        self._feature_level = feature_level
        self._set_conflict_s = set_conflict_s
        self._client_ahead_ms = 0
        self._client_alarm_end_s = -math.inf

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "shard clocks",
            self.run_round,
            interval_s=1.0,
            busy_interval_s=0.02,
            on_failure=OnFailure.RETRY,
        )

    async def run_round(self) -> bool:
        """Propose one command to each group that needs it, and return whether any did."""
        report = self.build_report()
        self._set_conflict_s(max(report.ahead_ms, abs(report.client_ahead_ms)) / 1000)
        try:
            now_ms = self._read_trusted_ms()
        except errors.NoLeaderError, errors.FeatureNotEnabledError:
            return False
        due = []
        for replica in self._list_pending():
            if adjust.plan(replica.view, now_ms) is not None:
                due.append(replica)
            elif self._worklist is not None and not adjust.measure_ahead_ms(replica.view, now_ms):
                tick_ms = jumps.read_clock_ms(replica.view) + adjust.TICK_INTERVAL_MS
                self._worklist.dismiss(replica, tick_ms)
        return any(await gather_measured([self._try_adjust(each) for each in due]))

    def observe_request(self, command: command_pb2.Command) -> None:
        """Remember a client's command if the time of its request ID will get it rejected."""
        if not command.request_id:
            return
        ahead_ms = int.from_bytes(command.request_id[:6]) - command.time_ms
        if not -rules.REQUEST_ID_WINDOW_MS <= ahead_ms <= rules.REQUEST_ID_FUTURE_MS:
            self._client_ahead_ms = ahead_ms
            self._client_alarm_end_s = self._now_s() + CLIENT_ALARM_S

    def build_report(self) -> clock_pb2.ClockReport:
        """Return the clocks that disagree with this node's, for the controller's alarms."""
        report = clock_pb2.ClockReport()
        if self._clocks.is_skewed:  # The node's own clock is the cause, and has its own alarm.
            return report
        now_ms = self._clocks.wall_ms()
        for replica in self._list_pending():
            if ahead_ms := adjust.measure_ahead_ms(replica.view, now_ms):
                report.ahead_groups.append(replica.group)
                report.ahead_ms = max(report.ahead_ms, ahead_ms)
        if self._now_s() < self._client_alarm_end_s:
            report.client_ahead_ms = self._client_ahead_ms
        return report

    async def RewindClocks(  # noqa: N802  # the name of the RPC
        self, request: clock_pb2.RewindClocksRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> clock_pb2.RewindClocksResponse:
        response = clock_pb2.RewindClocksResponse()
        try:
            self._check_caller_time(request.time_ms)
            for replica in self._list_led():
                deadline_s = self._now_s() + COMMAND_DEADLINE_S
                await replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=deadline_s)
                if adjust.measure_ahead_ms(replica.view, self._read_trusted_ms()):
                    if not request.validate_only:
                        await self._adjust(replica, is_confirmed=True)
                    response.rewound_groups.append(replica.group)
                response.checked_groups.append(replica.group)
        except errors.MailraftError as error:
            await errors.abort(context, error)
        return response

    def _check_caller_time(self, time_ms: int) -> None:
        offset_ms = time_ms - self._read_trusted_ms()
        if abs(offset_ms) > SKEW_MS_MAX:
            raise errors.BadFieldError(
                f"the caller's clock differs from that of the node by {offset_ms // 1000:+} s: "
                "correct the clocks first"
            )

    def _read_trusted_ms(self) -> int:
        """Return the time for an AdjustClock command, or raise why none may be proposed."""
        if self._feature_level() < feature_levels.CLOCK_JUMPS:
            raise errors.FeatureNotEnabledError(
                "the clocks of shards can be rewound only after `mailraft upgrade finalize`"
            )
        now_ms = self._clocks.stamp_ms()
        if not self._clocks.agreed_ms():
            raise errors.NoLeaderError("no majority of the nodes agrees on the time yet")
        return now_ms

    def _list_led(self) -> list[Replica]:
        return list(filter(keeps_clock, self._replicas()))

    def _list_pending(self) -> list[Replica]:
        return self._list_led() if self._worklist is None else self._worklist.list_pending()

    async def _try_adjust(self, replica: Replica) -> bool:
        try:
            await self._adjust(replica, is_confirmed=False)
        except errors.MailraftError as error:
            log.info("shard %d: adjusting the clock is postponed: %s", replica.group, error)
            return False
        return True

    async def _adjust(self, replica: Replica, *, is_confirmed: bool) -> None:
        async with replica.maintenance_lock:
            deadline_s = self._now_s() + COMMAND_DEADLINE_S
            # A new leader may not have applied the last jump or rewind yet.
            await replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=deadline_s)
            now_ms = self._read_trusted_ms()
            action = adjust.plan(replica.view, now_ms, is_confirmed=is_confirmed)
            if action is None:
                return
            kind = meta_pb2.MetaCommand if replica.group == META_GROUP else command_pb2.Command
            await replica.propose(kind(time_ms=now_ms, adjust_clock=action), deadline_s=deadline_s)
        if action.rewind_from_ms:
            ahead_s = (action.rewind_from_ms - now_ms) // 1000
            log.warning("shard %d: its clock was %d s ahead and is rewound", replica.group, ahead_s)
