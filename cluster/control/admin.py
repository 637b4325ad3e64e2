"""Implements AdminService. The meta group records each decision, and the controller executes it."""

from __future__ import annotations

import contextlib
import time

import grpc
from google.protobuf.message import Message

from mailraft.cluster.control import node_jobs, revocations, split_policy
from mailraft.cluster.control.alarm_mail_lease import AlarmMailLease
from mailraft.cluster.control.certificate_alarms import CertificateReports
from mailraft.cluster.control.controller import Controller
from mailraft.cluster.control.jobs import JobHandlers
from mailraft.cluster.control.meta import settings, state
from mailraft.cluster.control.metagroup import MetaGroup, compute_fingerprint
from mailraft.cluster.control.moves import UNAPPLIED_ENTRIES_MAX, count_unapplied_entries
from mailraft.cluster.control.observed import ClusterObservation
from mailraft.cluster.control.overview import build_overview
from mailraft.cluster.control.relay_alarms import RelayReports
from mailraft.cluster.control.safe_to_stop import check_stop
from mailraft.cluster.control.topology.witnesses import select_shard_nodes
from mailraft.cluster.control.topology.zones import PlacementError, PlacementNode, Topology
from mailraft.cluster.control.upgrades import choose_level, get_enabled_level
from mailraft.internal.v1 import control_pb2, meta_pb2
from mailraft.node.common.interfaces import get_node_number, is_witness
from mailraft.node.services import validate
from mailraft.node.services.base import BoundService, HandlerCall, bind_service
from mailraft.v1 import admin_pb2, cluster_pb2, job_pb2
from mailraft.wire import errors
from mailraft.wire.server import access

LISTED_MOVES_MAX = 1_000
PROCESS_ID_MAX_BYTES = 64
FINALIZE_ATTEMPTS = 3
REVOKE_ATTEMPTS = 3
# This is shorter than an admin client's attempt timeout, so that the transfer is not requested
# twice.
TRANSFER_DEADLINE_S = 2.5


class AdminHandlers:
    def __init__(self, meta: MetaGroup, controller: Controller, jobs: JobHandlers) -> None:
        self._meta, self._controller, self._jobs = meta, controller, jobs
        self._certificates = CertificateReports()
        self._relays = RelayReports()
        self._alarm_mail = AlarmMailLease()

    def service(self) -> BoundService:
        return bind_service("AdminService", self)

    async def GetClusterStatus(
        self, request: admin_pb2.GetClusterStatusRequest, call: HandlerCall
    ) -> admin_pb2.GetClusterStatusResponse:
        observed = await self._get_observation()
        status = build_overview(observed)
        now_ms = time.time_ns() // 1_000_000
        status.alarms.extend(self._certificates.iter_alarms(observed.map.revocations, now_ms))
        status.alarms.extend(self._relays.iter_alarms())
        return status

    async def PollAlarms(
        self, request: admin_pb2.PollAlarmsRequest, call: HandlerCall
    ) -> admin_pb2.PollAlarmsResponse:
        validate.check_size(request.gateway_id, "gateway_id", PROCESS_ID_MAX_BYTES)
        status = await self.GetClusterStatus(admin_pb2.GetClusterStatusRequest(), call)
        response = self._alarm_mail.poll(request)
        response.alarms.extend(status.alarms)
        return response

    async def ReportCertificates(
        self, request: admin_pb2.ReportCertificatesRequest, call: HandlerCall
    ) -> admin_pb2.ReportCertificatesResponse:
        validate.check_size(request.reporter_id, "reporter_id", PROCESS_ID_MAX_BYTES)
        self._meta.check_leader()
        # With the caller in the key, no process can replace the report of another.
        reporter = f"{access.get_caller()}/{request.reporter_id}"
        self._certificates.record(reporter, request.certificates)
        return admin_pb2.ReportCertificatesResponse()

    async def ReportRelayProblem(
        self, request: admin_pb2.ReportRelayProblemRequest, call: HandlerCall
    ) -> admin_pb2.ReportRelayProblemResponse:
        validate.check_size(request.reporter_id, "reporter_id", PROCESS_ID_MAX_BYTES)
        self._meta.check_leader()
        self._relays.record(f"{access.get_caller()}/{request.reporter_id}", request.problem)
        return admin_pb2.ReportRelayProblemResponse()

    async def CheckSafeToStop(
        self, request: admin_pb2.CheckSafeToStopRequest, call: HandlerCall
    ) -> admin_pb2.CheckSafeToStopResponse:
        cluster_map = self._meta.local_map
        if all(each.id != request.node_id for each in cluster_map.nodes):
            raise errors.NodeNotFoundError(f"there is no node {request.node_id}")
        obstacles = await check_stop(cluster_map, request.node_id, self._controller.stub)
        return admin_pb2.CheckSafeToStopResponse(safe=not obstacles, obstacles=obstacles)

    async def ListDominantAccounts(
        self, request: admin_pb2.ListDominantAccountsRequest, call: HandlerCall
    ) -> admin_pb2.ListDominantAccountsResponse:
        accounts = split_policy.iter_dominant_accounts(await self._get_observation())
        return admin_pb2.ListDominantAccountsResponse(accounts=accounts)

    # ---- nodes

    async def AddNode(
        self, request: admin_pb2.AddNodeRequest, call: HandlerCall
    ) -> admin_pb2.AddNodeResponse:
        command = meta_pb2.MetaCommand(admit_node=meta_pb2.AdmitNode(node=request.node))
        reply = await self._propose(request, command, call)
        return admin_pb2.AddNodeResponse(node=reply.node, epoch=reply.epoch)

    async def DrainNode(
        self, request: admin_pb2.DrainNodeRequest, call: HandlerCall
    ) -> admin_pb2.DrainNodeResponse:
        spec = job_pb2.JobSpec(drain=job_pb2.DrainSpec(node_id=request.node_id))
        reply = await self._start_job(request, spec, call)
        return admin_pb2.DrainNodeResponse(job=reply.job.job, epoch=reply.epoch)

    async def UndrainNode(
        self, request: admin_pb2.UndrainNodeRequest, call: HandlerCall
    ) -> admin_pb2.UndrainNodeResponse:
        view = await self._meta.read(deadline_s=call.deadline_s)
        node = state.read_node(view, request.node_id)
        if node is not None and node.state == cluster_pb2.NODE_STATE_DECOMMISSIONING:
            raise errors.JobConflictError(
                f"node {node.id} is being decommissioned: cancel that job instead"
            )
        set_state = meta_pb2.SetNodeState(
            node_id=request.node_id, state=cluster_pb2.NODE_STATE_ACTIVE
        )
        reply = await self._propose(request, meta_pb2.MetaCommand(set_node_state=set_state), call)
        return admin_pb2.UndrainNodeResponse(node=reply.node, epoch=reply.epoch)

    async def SetNodeWeight(
        self, request: admin_pb2.SetNodeWeightRequest, call: HandlerCall
    ) -> admin_pb2.SetNodeWeightResponse:
        change = meta_pb2.SetNodeWeight(node_id=request.node_id, weight_milli=request.weight_milli)
        reply = await self._propose(request, meta_pb2.MetaCommand(set_node_weight=change), call)
        return admin_pb2.SetNodeWeightResponse(node=reply.node, epoch=reply.epoch)

    async def DecommissionNode(
        self, request: admin_pb2.DecommissionNodeRequest, call: HandlerCall
    ) -> admin_pb2.DecommissionNodeResponse:
        await self._check_enough_nodes_remain(request.node_id, call)
        spec = job_pb2.JobSpec(decommission=job_pb2.DecommissionSpec(node_id=request.node_id))
        reply = await self._start_job(request, spec, call)
        return admin_pb2.DecommissionNodeResponse(job=reply.job.job, epoch=reply.epoch)

    async def RemoveNode(
        self, request: admin_pb2.RemoveNodeRequest, call: HandlerCall
    ) -> admin_pb2.RemoveNodeResponse:
        observed = await self._get_observation()
        if observed.node(request.node_id) is None:
            raise errors.NodeNotFoundError(f"there is no node {request.node_id}")
        if observed.is_reachable(request.node_id):
            raise errors.NodeReachableError(
                f"node {request.node_id} responded {observed.report_age_s[request.node_id]:.1f} s "
                "ago: decommission it instead"
            )
        for group in observed.groups:
            _check_majority_without(observed, group, request.node_id)
        await self._check_enough_nodes_remain(request.node_id, call)
        spec = job_pb2.JobSpec(decommission=job_pb2.DecommissionSpec(node_id=request.node_id))
        reply = await self._start_job(request, spec, call)
        view = await self._meta.read(deadline_s=call.deadline_s)
        return admin_pb2.RemoveNodeResponse(
            node=state.read_node(view, request.node_id), epoch=reply.epoch
        )

    # ---- shards

    async def TransferLeadership(
        self, request: admin_pb2.TransferLeadershipRequest, call: HandlerCall
    ) -> admin_pb2.TransferLeadershipResponse:
        observed = await self._get_observation()
        group = observed.group(request.shard)
        if group is None:
            raise errors.ShardNotFoundError(f"there is no shard {request.shard}")
        leader = observed.find_leader(request.shard)
        if leader is None:
            raise errors.NoLeaderError(f"shard {request.shard} has no leader now")
        to = request.to_replica_id
        if to and to not in leader.configuration.voters:
            raise errors.ReplicaNotFoundError(f"shard {request.shard} has no voter {to}")
        if is_witness(to):
            raise errors.ReplicaNotFoundError(
                f"replica {to} of shard {request.shard} is a witness, which cannot lead"
            )
        if to != leader.replica_id:
            _check_apply_backlog(observed, leader, to)
        if not request.validate_only and to != leader.replica_id:
            hand_over = control_pb2.HandOverRequest(group=request.shard, replica_id=to)
            try:
                await self._controller.stub(get_node_number(leader.replica_id)).HandOver(
                    hand_over, timeout=TRANSFER_DEADLINE_S
                )
            except grpc.aio.AioRpcError as error:
                raise errors.from_rpc_error(error) from None
        if not to:
            # The old leader chose the target and does not report it.
            return admin_pb2.TransferLeadershipResponse()
        hint = cluster_pb2.LeaderHint(
            shard=request.shard, replica_id=to, node_id=get_node_number(to)
        )
        return admin_pb2.TransferLeadershipResponse(leader=hint)

    async def MoveShard(
        self, request: admin_pb2.MoveShardRequest, call: HandlerCall
    ) -> admin_pb2.MoveShardResponse:
        spec = job_pb2.JobSpec(move=self._jobs.choose_destination(request.move))
        reply = await self._start_job(request, spec, call)
        return admin_pb2.MoveShardResponse(job=reply.job.job, epoch=reply.epoch)

    async def Rebalance(
        self, request: admin_pb2.RebalanceRequest, call: HandlerCall
    ) -> admin_pb2.RebalanceResponse:
        spec = job_pb2.JobSpec(rebalance=request.rebalance)
        observed = await self._observe(call)
        planned = [] if request.rebalance.leaders_only else node_jobs.plan_moves(observed)
        reply = await self._start_job(request, spec, call)
        moves = [node_jobs.build_job_spec(each).move for each in planned[:LISTED_MOVES_MAX]]
        return admin_pb2.RebalanceResponse(job=reply.job.job, moves=moves, epoch=reply.epoch)

    # ---- settings

    async def GetSettings(
        self, request: admin_pb2.GetSettingsRequest, call: HandlerCall
    ) -> admin_pb2.GetSettingsResponse:
        view = await self._meta.read(deadline_s=call.deadline_s)
        head = state.read_head(view)
        if head is None:
            raise errors.NoLeaderError("the cluster is not bootstrapped yet")
        return admin_pb2.GetSettingsResponse(settings=settings.get_current(head), epoch=head.epoch)

    async def UpdateSettings(
        self, request: admin_pb2.UpdateSettingsRequest, call: HandlerCall
    ) -> admin_pb2.UpdateSettingsResponse:
        change = meta_pb2.ChangeSettings(
            settings=request.settings, fields=request.update_mask.paths
        )
        reply = await self._propose(request, meta_pb2.MetaCommand(change_settings=change), call)
        return admin_pb2.UpdateSettingsResponse(settings=reply.settings)

    # ---- certificates

    async def RevokeCertificates(
        self, request: admin_pb2.RevokeCertificatesRequest, call: HandlerCall
    ) -> admin_pb2.RevokeCertificatesResponse:
        self._meta.check_leader()
        certificates = await self._controller.fetch_node_certificates()
        refused = revocations.list_refused_nodes(certificates, request.revocations)
        # A cluster without TLS has no certificates.
        is_uncertain = bool(certificates) and revocations.may_refuse_nodes(request.revocations)
        change = revocations.build_change(request.revocations)
        for _ in range(REVOKE_ATTEMPTS):
            command = meta_pb2.MetaCommand(revoke_certificates=change)
            if (refused or is_uncertain) and not request.force:
                current = state.build_cluster_map(await self._meta.read(deadline_s=call.deadline_s))
                if current is None:
                    raise errors.NoLeaderError("the cluster is not bootstrapped yet")
                revocations.check_quorums(current, certificates, request.revocations)
                # Another operator may be revoking the certificate of another node.
                command.if_epoch = current.epoch
            with contextlib.suppress(errors.EpochMismatchError):
                reply = await self._propose(request, command, call)
                return admin_pb2.RevokeCertificatesResponse(
                    epoch=reply.epoch, refused_node_ids=refused
                )
        raise errors.NoLeaderError("the cluster map keeps changing concurrently: try again")

    async def UnrevokeCertificates(
        self, request: admin_pb2.UnrevokeCertificatesRequest, call: HandlerCall
    ) -> admin_pb2.UnrevokeCertificatesResponse:
        change = revocations.build_change(request.revocations)
        command = meta_pb2.MetaCommand(unrevoke_certificates=change)
        reply = await self._propose(request, command, call)
        return admin_pb2.UnrevokeCertificatesResponse(epoch=reply.epoch)

    # ---- versions

    async def FinalizeUpgrade(
        self, request: admin_pb2.FinalizeUpgradeRequest, call: HandlerCall
    ) -> admin_pb2.FinalizeUpgradeResponse:
        for _ in range(FINALIZE_ATTEMPTS):
            observed = await self._observe(call)
            level = choose_level(observed, request.feature_level)
            if level == get_enabled_level(observed):
                break
            # The epoch condition ensures that no node was added or reported another version since
            # the nodes were checked.
            enable = meta_pb2.EnableLevel(feature_level=level)
            command = meta_pb2.MetaCommand(enable_level=enable, if_epoch=observed.map.epoch)
            with contextlib.suppress(errors.EpochMismatchError):
                await self._propose(request, command, call)
                await self._observe(call)  # Later status requests then show the new level.
                break
        else:
            raise errors.NoLeaderError("the cluster map keeps changing concurrently: try again")
        return admin_pb2.FinalizeUpgradeResponse(feature_level=level)

    # ---- helpers ---------------------------------------------------------------------------------

    async def _start_job(
        self, request: Message, spec: job_pb2.JobSpec, call: HandlerCall
    ) -> meta_pb2.MetaReply:
        begin = meta_pb2.BeginJob(spec=spec)
        return await self._propose(request, meta_pb2.MetaCommand(begin_job=begin), call)

    async def _propose(
        self, request: Message, command: meta_pb2.MetaCommand, call: HandlerCall
    ) -> meta_pb2.MetaReply:
        """Propose a command to the meta group, or only preview its result if `validate_only` is
        set.
        """
        # Enabling a level is idempotent, and must work while a wrong clock rejects all request IDs.
        if not command.HasField("enable_level"):
            command.request_id = request.request_id  # type: ignore[attr-defined]  # in each request
        command.fingerprint = compute_fingerprint(request)
        command.if_epoch = command.if_epoch or getattr(request, "if_epoch", 0)
        if request.validate_only:  # type: ignore[attr-defined]
            return await self._meta.preview(command, deadline_s=call.deadline_s)
        return await self._meta.propose(command, deadline_s=call.deadline_s)

    async def _get_observation(self) -> ClusterObservation:
        self._meta.check_leader()
        return _require_observation(await self._controller.refresh_observation())

    async def _observe(self, call: HandlerCall) -> ClusterObservation:
        """Return an observation of the cluster that started after this call.

        Raises an error unless this node leads the meta group.
        """
        self._meta.check_leader()
        return _require_observation(await self._controller.observe(deadline_s=call.deadline_s))

    async def _check_enough_nodes_remain(self, number: int, call: HandlerCall) -> None:
        view = await self._meta.read(deadline_s=call.deadline_s)
        head = state.read_head(view)
        remaining = [
            PlacementNode.from_proto(each) for each in state.iter_nodes(view) if each.id != number
        ]
        replica_count = max((len(each.replicas) for each in state.iter_shards(view)), default=1)
        needed = min(
            replica_count, head.settings.replicas_per_shard if head is not None else replica_count
        )
        has_witness = any(node.witness and node.can_hold for node in remaining)
        remaining = select_shard_nodes(remaining, needed)
        hosts = {node.host_key for node in remaining}
        try:
            if len(hosts) < needed:
                rule = " (a shard has at most one witness, beside two full replicas)"
                raise PlacementError(f"{len(hosts)} hosts{rule if has_witness else ''}")
            Topology(remaining, needed)
        except PlacementError as error:
            raise errors.NotEnoughNodesError(
                f"without node {number}, the others cannot hold {needed} replicas in "
                f"separate failure domains: {error}"
            ) from None


def _require_observation(observed: ClusterObservation | None) -> ClusterObservation:
    if observed is None:
        raise errors.NoLeaderError("the controller has not polled the nodes yet: try again")
    return observed


def _check_majority_without(
    observed: ClusterObservation, group: cluster_pb2.Shard, removed: int
) -> None:
    voters = [
        each.node_id for each in group.replicas if each.role == cluster_pb2.REPLICA_ROLE_VOTER
    ]
    remaining = [node for node in voters if node != removed and observed.is_reachable(node)]
    if removed in voters and len(remaining) <= len(voters) // 2:
        raise errors.QuorumUnavailableError(
            f"shard {group.id} has {len(remaining)} of {len(voters)} voters without node "
            f"{removed}, which is not a quorum to replace it"
        )


def _check_apply_backlog(
    observed: ClusterObservation, leader: control_pb2.ReplicaReport, to: int
) -> None:
    """Raise ReplicaLaggingError if a leadership transfer would stall the shard.

    If `to` is 0, the leader chooses the target, so one replica without a backlog is sufficient.
    """
    backlogs = {
        each: count_unapplied_entries(observed, leader, each)
        for each in leader.configuration.voters
        if to in (0, each)
        and each != leader.replica_id
        and not is_witness(each)
        and observed.is_reachable(get_node_number(each))
    }
    best = min(backlogs, key=backlogs.__getitem__, default=None)
    if best is not None and backlogs[best] > UNAPPLIED_ENTRIES_MAX:
        raise errors.ReplicaLaggingError(
            f"shard {leader.group}: the replica on node {get_node_number(best)} must apply "
            f"{backlogs[best]} more log entries before it can serve as the leader"
        )
