"""Runs the controller on the meta group's leader: poll the nodes, plan, and execute the plan.

A controller that has unknowingly lost its leadership is harmless. The meta group rejects its
commands, and every membership change carries the configuration version that it expects.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any

import grpc

from mailraft.cluster.control import revocations
from mailraft.cluster.control.meta import settings, state
from mailraft.cluster.control.metagroup import MetaGroup
from mailraft.cluster.control.observed import (
    UNREACHABLE_AFTER_S,
    AdvanceJobAction,
    ChangeMembersAction,
    ChangeSplitAction,
    ClusterObservation,
    ControlAction,
    DescribeNodeAction,
    RecordForcedAction,
    RecordShardAction,
    RecordSplitAction,
    SetNodeStateAction,
    StartJobAction,
    TransferLeaderAction,
)
from mailraft.cluster.control.plan import plan
from mailraft.cluster.control.plan_filter import PlanFilter
from mailraft.cluster.control.recovery_points import RecoveryPointTracker
from mailraft.cluster.control.splits import build_child_record
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.cluster.control.trends import TrendTracker
from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.internal.v1 import control_pb2, control_pb2_grpc, meta_pb2
from mailraft.node.common.interfaces import Peer, View
from mailraft.node.common.timer import end_sleep
from mailraft.v1 import cluster_pb2, job_pb2
from mailraft.wire import election_timeout, errors
from mailraft.wire.channels import ChannelCache
from mailraft.wire.credentials import AnyCredentials
from mailraft.wire.server.revocation import CertificateId

log = logging.getLogger(__name__)

TICK_S = 0.5
REPORT_DEADLINE_S = 1.0
# A longer election timeout extends that deadline up to this limit. The reports of the other nodes
# must still be recent when a poll has timed out.
REPORT_DEADLINE_MAX_S = 2.0
# The pause while the cluster is idle. It does not delay the detection of a failure, because the
# first poll that fails ends just when the node starts to count as unreachable.
IDLE_TICK_S = UNREACHABLE_AFTER_S - REPORT_DEADLINE_S
# A status request waits at most this long for an idle controller to poll the nodes. This is shorter
# than a router's timeout per attempt.
REFRESH_WAIT_S = 0.5
ACTION_DEADLINE_S = 3.0
PROPOSE_DEADLINE_S = 5.0
OBSERVE_DEADLINE_S = 6.0  # The remainder of a tick that executes actions, plus one full tick.
BALANCE_TICKS = 4  # The number of ticks between two checks of the leader balance.


class Controller:
    """The control loop of one node.

    It is idle unless the node leads the meta group.

    `run` continues until it is cancelled. `observation` is the latest view of the cluster, for use
    by the API; it is None if this node does not lead the meta group.
    """

    def __init__(
        self,
        maps: ClusterMaps,
        meta: MetaGroup,
        credentials: AnyCredentials,
        *,
        now_s: Callable[[], float],
    ) -> None:
        self._maps, self._meta, self._now_s = maps, meta, now_s
        self._credentials = credentials
        self._channels = ChannelCache(credentials, cluster_id=maps.cluster_id)
        self.observation: ClusterObservation | None = None
        self._observations_started = 0  # The number of observations that have been started.
        self._observed = asyncio.Condition()
        self._observation_number = 0  # The number of the observation that is current.
        self._observed_s = now_s()  # The time of the observation that is current.
        self._reports: dict[int, control_pb2.ReportResponse] = {}
        self._last_report_s: dict[int, float] = {}
        self._term = 0
        self._trends = TrendTracker()
        self._recovery_points = RecoveryPointTracker()
        self._plan_filter = PlanFilter()
        # The latest map of the meta group, and the log index at which it was read.
        self._map: tuple[int, cluster_pb2.ClusterMap | None] = (0, None)
        self._ticks = 0
        # The number of consecutive ticks in which nothing has changed and nothing was to be done.
        self._uneventful_ticks = 0
        self._positions: list[tuple[int, int, int, int]] = []
        # Completes when the meta state has changed, or a caller waits, since the last tick began.
        self._outdated: asyncio.Future[None] | None = None

    async def observe(self, *, deadline_s: float) -> ClusterObservation | None:
        """Wait for an observation that started after this call, so that it includes all earlier
        changes.

        Returns None on timeout, which means that this node is not the leader or the meta group has
        no quorum.
        """
        wait_s = min(deadline_s - self._now_s(), OBSERVE_DEADLINE_S)
        is_observed = await self._wait_for_observation(self._observations_started + 1, wait_s)
        return self.observation if is_observed else None

    async def fetch_node_certificates(self) -> dict[int, CertificateId]:
        """Return the certificate that each responding node uses now, by node number."""
        return await revocations.fetch_node_certificates(self._maps, self._credentials)

    async def refresh_observation(self) -> ClusterObservation | None:
        """Return the latest observation, after polling again if an idle pause has made it old.

        The old observation is returned if the poll takes long, because a node does not respond.
        """
        if self._is_idle and self._now_s() - self._observed_s > TICK_S:
            await self._wait_for_observation(self._observation_number + 1, REFRESH_WAIT_S)
        return self.observation

    async def _wait_for_observation(self, number: int, wait_s: float) -> bool:
        """End an idle pause, and return whether observation `number` was made within `wait_s`."""
        end_sleep(self._outdated)
        try:
            async with asyncio.timeout(wait_s), self._observed:
                await self._observed.wait_for(lambda: self._observation_number >= number)
        except TimeoutError:
            return False
        return True

    def stub(self, node: int) -> Any:
        """Return a stub for a node's ControlService. Raises NodeNotFoundError."""
        peer = next((each for each in self._maps.peers() if each.node == node), None)
        if peer is None:
            raise errors.NodeNotFoundError(f"there is no node {node}")
        return self._create_stub(peer)

    def _create_stub(self, peer: Peer) -> Any:
        return control_pb2_grpc.ControlServiceStub(self._channels.connect(peer.address, peer.node))

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "controller",
            self._run_round,
            interval_s=lambda: 0 if self._meta.is_leader else TICK_S,
            on_failure=OnFailure.STOP,
            first_delay_s=TICK_S,
        )

    async def close(self) -> None:
        await self._channels.close()

    async def _run_round(self) -> None:
        if not self._meta.is_leader:
            self.observation = None
            self._reports.clear()
            return
        end_sleep(self._outdated)  # This removes it from the replica.
        self._outdated = asyncio.get_running_loop().create_future()
        self._meta.wake_on_apply(self._outdated)
        try:
            await self._tick()
        except errors.MailraftError as error:
            self._uneventful_ticks = 0
            log.info("controller tick failed and will be retried: %s", error.message)
        await self._pause()

    @property
    def _is_idle(self) -> bool:
        """Whether the cluster has been unchanged for so long that its leaders were balanced too."""
        return self._uneventful_ticks >= BALANCE_TICKS

    async def _pause(self) -> None:
        await asyncio.sleep(TICK_S)
        if self._is_idle and self._outdated is not None:
            await asyncio.wait([self._outdated], timeout=IDLE_TICK_S - TICK_S)

    async def _tick(self) -> None:
        if self._term != self._meta.term:
            # A new controller must not count the time before it started as node downtime.
            self._term, self._reports = self._meta.term, {}
            self._last_report_s.clear()
            self._trends = TrendTracker()
            self._recovery_points = RecoveryPointTracker()
        self._observations_started += 1
        all_responded = await self._poll_nodes()
        # Read the meta state after polling the nodes, so that it is at least as new as their
        # reports.
        view = await self._meta.read(deadline_s=self._now_s() + PROPOSE_DEADLINE_S)
        observed = self._build_observation(view)
        if observed is None:
            first = meta_pb2.BootstrapMeta(map=self._maps.current())
            await self._propose(meta_pb2.MetaCommand(bootstrap=first))
            log.info(
                "bootstrapped the meta group from the cluster map of epoch %d", first.map.epoch
            )
            return
        if self.observation is not None and observed.has_same_shards(self.observation):
            observed.reuse_indexes(self.observation)
            positions = self._positions
        else:
            positions = _list_positions(observed)
        self._trends.update(observed, self._now_s())
        observed.trends.zone_lags = self._recovery_points.update(observed, self._now_s())
        async with self._observed:
            self.observation, self._observation_number = observed, self._observations_started
            self._observed_s = self._now_s()
            self._observed.notify_all()
        self._ticks += 1
        actions = self._plan(observed)
        is_unchanged = all_responded and positions == self._positions
        self._positions = positions
        has_work = actions or observed.jobs
        self._uneventful_ticks = self._uneventful_ticks + 1 if is_unchanged and not has_work else 0
        await asyncio.gather(*(self._execute(action) for action in actions))

    def _plan(self, observed: ClusterObservation) -> list[ControlAction]:
        if not self._plan_filter.needs_plan(observed, self._now_s()):
            return []
        balance = self._is_idle or self._ticks % BALANCE_TICKS == 0
        actions = plan(observed, balance=balance)
        if balance and not actions and not observed.jobs:
            self._plan_filter.record_empty_plan(observed, self._now_s())
        return actions

    async def _poll_nodes(self) -> bool:
        """Request a report from every node, and return whether all of them responded."""
        peers = self._maps.peers()
        await self._channels.retain(peer.address for peer in peers)
        return all(await asyncio.gather(*(self._poll_node(peer) for peer in peers)))

    async def _poll_node(self, peer: Peer) -> bool:
        self._last_report_s.setdefault(peer.node, self._now_s())
        earlier = self._reports.get(peer.node, control_pb2.ReportResponse())
        request = control_pb2.ReportRequest(
            cluster_id=self._maps.cluster_id,
            known_replicas_version=earlier.replicas_version,
            recovery_point=self._recovery_points.take_point(peer.node),
        )
        start_s = self._now_s()
        allowance_s = election_timeout.get_allowance_s(self._maps.current().policy)
        timeout_s = min(REPORT_DEADLINE_S + allowance_s, REPORT_DEADLINE_MAX_S)
        try:
            report = await self._create_stub(peer).Report(request, timeout=timeout_s)
        except grpc.aio.AioRpcError as error:
            log.debug("no report from node %s: %s", peer.name, error.code().name)
            return False
        if report.node_id != peer.node:
            return False
        if report.replicas_version and report.replicas_version == earlier.replicas_version:
            report.replicas.extend(earlier.replicas)
        self._reports[peer.node], self._last_report_s[peer.node] = report, self._now_s()
        self._recovery_points.record_poll(report, start_s, self._now_s())
        return True

    def _build_observation(self, view: View) -> ClusterObservation | None:
        """Combine the meta state with the nodes' reports. Returns None before the bootstrap."""
        if self._map[0] != self._meta.applied_index:
            self._map = self._meta.applied_index, state.build_cluster_map(view)
        _, current = self._map
        head = state.read_head(view)
        if head is None or current is None:
            return None
        now_s = self._now_s()
        return ClusterObservation(
            map=current,
            settings=settings.get_current(head),
            jobs=state.list_open_jobs(view),
            reports=dict(self._reports),
            report_age_s={
                node: now_s - last_report_s for node, last_report_s in self._last_report_s.items()
            },
        )

    async def _execute(self, action: ControlAction) -> None:
        try:
            match action:
                case ChangeMembersAction() | TransferLeaderAction() | ChangeSplitAction():
                    await self._send_to_leader(action)
                case RecordForcedAction():
                    command = build_command(action)
                    command.record_forced.revocations.extend(self._maps.revoked.entries)
                    await self._propose(command)
                case _:
                    await self._propose(build_command(action))
        except errors.MailraftError as error:
            log.info(
                "action failed and will be replanned: %s: %s",
                _describe_action(action),
                error.message,
            )
        else:
            log.info("action completed: %s", _describe_action(action))

    async def _send_to_leader(
        self, action: ChangeMembersAction | TransferLeaderAction | ChangeSplitAction
    ) -> None:
        stub = self.stub(action.node)
        try:
            match action:
                case ChangeMembersAction(_, group, version, voters, learners):
                    change = control_pb2.ChangeMembersRequest(
                        group=group, expected_version=version, voters=voters, learners=learners
                    )
                    await stub.ChangeMembers(change, timeout=ACTION_DEADLINE_S)
                case TransferLeaderAction(_, group, to):
                    hand_over = control_pb2.HandOverRequest(group=group, replica_id=to)
                    await stub.HandOver(hand_over, timeout=ACTION_DEADLINE_S)
                case ChangeSplitAction(_, group, command):
                    step = control_pb2.ChangeSplitRequest(group=group, command=command)
                    response = await stub.ChangeSplit(step, timeout=ACTION_DEADLINE_S)
                    # The child's accounts are unavailable until the map has it.
                    if record := build_child_record(group, response.split):
                        await self._execute(record)
        except grpc.aio.AioRpcError as error:
            raise errors.from_rpc_error(error) from None

    async def _propose(self, command: meta_pb2.MetaCommand) -> None:
        await self._meta.propose(command, deadline_s=self._now_s() + PROPOSE_DEADLINE_S)


def _list_positions(observed: ClusterObservation) -> list[tuple[int, int, int, int]]:
    """Return the group, id, leader and last log index of every reported replica."""
    return [
        (each.group, each.replica_id, each.leader, each.last_index)
        for _, report in sorted(observed.reports.items())
        for each in report.replicas
    ]


def build_command(
    action: RecordShardAction
    | RecordForcedAction
    | RecordSplitAction
    | StartJobAction
    | AdvanceJobAction
    | SetNodeStateAction
    | DescribeNodeAction,
) -> meta_pb2.MetaCommand:
    match action:
        case RecordForcedAction(shard):
            return meta_pb2.MetaCommand(record_forced=meta_pb2.RecordShard(shard=shard))
        case RecordShardAction(shard):
            return meta_pb2.MetaCommand(record_shard=meta_pb2.RecordShard(shard=shard))
        case RecordSplitAction(shard):
            return meta_pb2.MetaCommand(record_split=meta_pb2.RecordShard(shard=shard))
        case StartJobAction(spec, parent):
            begin = meta_pb2.BeginJob(spec=spec, parent_job_id=parent)
            return meta_pb2.MetaCommand(begin_job=begin)
        case AdvanceJobAction(job, expected_version):
            advance = meta_pb2.AdvanceJob(job_id=job.id, expected_version=expected_version, job=job)
            return meta_pb2.MetaCommand(advance_job=advance)
        case SetNodeStateAction(node, new_state):
            set_state = meta_pb2.SetNodeState(node_id=node, state=new_state)
            return meta_pb2.MetaCommand(set_node_state=set_state)
        case DescribeNodeAction(node, version, address):
            describe = meta_pb2.DescribeNode(node_id=node, version=version, address=address)
            return meta_pb2.MetaCommand(describe_node=describe)


def _describe_action(action: ControlAction) -> str:
    match action:
        case RecordShardAction(shard) | RecordForcedAction(shard) | RecordSplitAction(shard):
            return f"record shard {shard.id} at version {shard.configuration_version}"
        case ChangeMembersAction(_, group, version, voters, learners):
            return (
                f"change shard {group} from version {version} to voters {voters} and learners "
                f"{learners}"
            )
        case TransferLeaderAction(node, group, to):
            return f"transfer the leadership of shard {group} from node {node} to replica {to:#x}"
        case ChangeSplitAction(_, group, command):
            return (
                f"{command.WhichOneof('step')} the split of shard {command.child} off shard {group}"
            )
        case StartJobAction(spec, _):
            return f"start job {' '.join(str(spec).split())}"
        case AdvanceJobAction(job, _):
            return f"job {job.id}: {job.activity or job_pb2.JobState.Name(job.state)}"
        case SetNodeStateAction(node, new_state):
            return f"node {node} {cluster_pb2.NodeState.Name(new_state)}"
        case DescribeNodeAction(node, version, address):
            return f"node {node} runs {version} at {address}"
