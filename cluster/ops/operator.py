"""The client for the administrative API, used by the CLI, the local cluster and tests.

It connects to a router or node and follows redirects to the leader of the meta group. Every call is
idempotent and is retried until its deadline.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, Self

import grpc
from google.protobuf.field_mask_pb2 import FieldMask
from google.protobuf.message import Message

from mailraft.client.ids import RequestIdGenerator
from mailraft.cluster.ops import server_choice
from mailraft.v1 import (
    admin_pb2,
    admin_pb2_grpc,
    cluster_pb2,
    cluster_pb2_grpc,
    error_pb2,
    job_pb2,
    job_pb2_grpc,
)
from mailraft.wire import errors, feature_levels
from mailraft.wire.channels import ChannelCache
from mailraft.wire.credentials import AnyCredentials

DEADLINE_S = 10.0
ATTEMPT_TIMEOUT_S = 3.0
# Some calls wait for the controller's next poll of the nodes, which takes up to 6 s if a node is
# silent. A router on the way allows its first attempt half of this time.
POLLING_ATTEMPT_TIMEOUT_S = 15.0
RETRY_DELAY_S = 0.2
FINISHED = (job_pb2.JOB_STATE_SUCCEEDED, job_pb2.JOB_STATE_FAILED, job_pb2.JOB_STATE_CANCELLED)
_PAGE_SIZE = 1_000
_NO_RESPONSE = (errors.UnavailableError, errors.TimedOutError)
_LEADER_ELSEWHERE = (errors.NotLeaderError, errors.NoLeaderError, errors.QuorumUnavailableError)

_Cluster, _Admin = cluster_pb2_grpc.ClusterServiceStub, admin_pb2_grpc.AdminServiceStub
_Jobs = job_pb2_grpc.JobServiceStub


class AdminClient:
    """A client for cluster administration.

    Use it as an async context manager.

    Methods raise MailraftError with the reasons listed in admin.proto and job.proto. With
    `validate`, a method returns what would happen without changing anything. If the server at
    `address` becomes unavailable, the client turns to the `fallbacks`.
    """

    def __init__(
        self,
        address: str,
        credentials: AnyCredentials,
        *,
        deadline_s: float = DEADLINE_S,
        fallbacks: Sequence[str] = (),
    ) -> None:
        self._deadline_s = deadline_s
        self._address, self._channels = address, ChannelCache(credentials)
        self._ids = RequestIdGenerator()
        self._are_nodes_hidden: bool | None = None
        self.set_fallbacks(fallbacks)

    @property
    def address(self) -> str:
        """The address of the server that is currently in use."""
        return self._address

    def set_fallbacks(self, fallbacks: Sequence[str]) -> None:
        """Replace the servers that are tried when the current one becomes unavailable."""
        self._servers = (*fallbacks, self._address)
        self._next_addresses = itertools.cycle(self._servers)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._channels.close()

    # ---- cluster state ---------------------------------------------------------------------------

    async def map(self) -> cluster_pb2.ClusterMap:
        """Fetch the cluster map, including the known leaders."""
        request = cluster_pb2.GetClusterMapRequest()
        return (await self._call(lambda to: _Cluster(to).GetClusterMap, request)).map

    async def are_nodes_hidden(self) -> bool:
        """Return whether only the server is reachable, and no node. The result is cached."""
        if self._are_nodes_hidden is None:
            cluster_map = await self.map()
            self._are_nodes_hidden = await asyncio.to_thread(
                server_choice.are_nodes_hidden, self._address, cluster_map
            )
        return self._are_nodes_hidden

    async def status(self) -> admin_pb2.GetClusterStatusResponse:
        """Fetch the cluster status as the leader of the meta group sees it."""
        request = admin_pb2.GetClusterStatusRequest()
        return await self._call(lambda to: _Admin(to).GetClusterStatus, request)

    async def poll_alarms(
        self, request: admin_pb2.PollAlarmsRequest
    ) -> admin_pb2.PollAlarmsResponse:
        """Fetch the alarms, and ask for the lease to mail them."""
        return await self._call(lambda to: _Admin(to).PollAlarms, request)

    async def report_certificates(
        self, reporter_id: str, certificates: Sequence[admin_pb2.ReportedCertificate]
    ) -> None:
        """Replace the list of certificates that a process uses."""
        request = admin_pb2.ReportCertificatesRequest(
            reporter_id=reporter_id, certificates=certificates
        )
        await self._call(lambda to: _Admin(to).ReportCertificates, request)

    async def report_relay_problem(self, reporter_id: str, problem: str) -> None:
        """Replace the problem that a gateway has with its SMTP relay."""
        request = admin_pb2.ReportRelayProblemRequest(reporter_id=reporter_id, problem=problem)
        await self._call(lambda to: _Admin(to).ReportRelayProblem, request)

    async def newest_map(self, *, deadline_s: float = DEADLINE_S) -> cluster_pb2.ClusterMap:
        """Fetch a cluster map that includes every change committed before this call."""
        epoch = (await self._fetch_settings()).epoch
        deadline = time.monotonic() + deadline_s
        while (cluster_map := await self.map()).epoch < epoch:
            if time.monotonic() > deadline:
                raise errors.DeadlineExceededError(
                    f"the cluster map is still at epoch {cluster_map.epoch}, expected {epoch}"
                )
            await asyncio.sleep(RETRY_DELAY_S)
        return cluster_map

    # ---- nodes

    async def add_node(self, node: cluster_pb2.Node, *, validate: bool = False) -> cluster_pb2.Node:
        """Add a node and return it with its assigned number.

        Repeating the call with the same name and address returns the same node.
        """
        if node.witness:
            await self._require_level(feature_levels.WITNESSES)
        request = self._prepare_mutation(admin_pb2.AddNodeRequest(node=node), validate)
        return (await self._call(lambda to: _Admin(to).AddNode, request)).node

    async def drain(self, node: int, *, validate: bool = False) -> job_pb2.Job:
        request = self._prepare_mutation(admin_pb2.DrainNodeRequest(node_id=node), validate)
        return (await self._call(lambda to: _Admin(to).DrainNode, request)).job

    async def undrain(self, node: int, *, validate: bool = False) -> cluster_pb2.Node:
        request = self._prepare_mutation(admin_pb2.UndrainNodeRequest(node_id=node), validate)
        return (await self._call(lambda to: _Admin(to).UndrainNode, request)).node

    async def set_weight(
        self, node: int, weight_milli: int, *, validate: bool = False
    ) -> cluster_pb2.Node:
        """Change a node's share of the replicas, in thousandths of the default share."""
        await self._require_level(feature_levels.NODE_WEIGHTS)
        request = admin_pb2.SetNodeWeightRequest(node_id=node, weight_milli=weight_milli)
        request = self._prepare_mutation(request, validate)
        return (await self._call(lambda to: _Admin(to).SetNodeWeight, request)).node

    async def decommission(self, node: int, *, validate: bool = False) -> job_pb2.Job:
        request = self._prepare_mutation(admin_pb2.DecommissionNodeRequest(node_id=node), validate)
        return (await self._call(lambda to: _Admin(to).DecommissionNode, request)).job

    async def remove(self, node: int, *, validate: bool = False) -> cluster_pb2.Node:
        """Remove a node that is permanently lost."""
        request = self._prepare_mutation(admin_pb2.RemoveNodeRequest(node_id=node), validate)
        return (await self._call(lambda to: _Admin(to).RemoveNode, request)).node

    async def promote(self, node: int, *, validate: bool = False) -> job_pb2.Job:
        """Start making a witness node a full node."""
        await self._require_level(feature_levels.WITNESSES)
        spec = job_pb2.JobSpec(promote=job_pb2.PromoteSpec(node_id=node))
        request = self._prepare_mutation(job_pb2.StartJobRequest(spec=spec), validate)
        return (await self._call(lambda to: _Jobs(to).StartJob, request)).job

    # ---- shards

    async def move(
        self, shard: int, source: int, to: int = 0, *, validate: bool = False
    ) -> job_pb2.Job:
        """Start moving a shard's replica from node `source` to node `to`.

        If `to` is 0, the placement rules choose the destination.
        """
        spec = job_pb2.MoveSpec(shard=shard, from_node_id=source, to_node_id=to)
        request = self._prepare_mutation(admin_pb2.MoveShardRequest(move=spec), validate)
        return (await self._call(lambda to: _Admin(to).MoveShard, request)).job

    async def split(self, shard: int, slot: int = 0, *, validate: bool = False) -> job_pb2.Job:
        """Start splitting a shard at a slot. If `slot` is 0, the stored mail is divided evenly."""
        await self._require_level(feature_levels.SPLITS)
        spec = job_pb2.JobSpec(split=job_pb2.SplitSpec(shard=shard, split_slot=slot))
        request = self._prepare_mutation(job_pb2.StartJobRequest(spec=spec), validate)
        return (await self._call(lambda to: _Jobs(to).StartJob, request, polls_nodes=True)).job

    async def list_dominant_accounts(self) -> Sequence[admin_pb2.DominantAccount]:
        """List the accounts that a split cannot help.

        The result is empty for an auditor, who may not see names, and with a server before 0.6.0.
        """
        request = admin_pb2.ListDominantAccountsRequest()
        try:
            return (await self._call(lambda to: _Admin(to).ListDominantAccounts, request)).accounts
        except errors.MailraftError as error:
            if error.code in (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.PERMISSION_DENIED):
                return ()
            raise

    async def transfer(self, shard: int, replica: int = 0, *, validate: bool = False) -> None:
        """Transfer a shard's leadership to a replica, or to the most up-to-date one if `replica` is
        0.
        """
        request = admin_pb2.TransferLeadershipRequest(shard=shard, to_replica_id=replica)
        self._prepare_mutation(request, validate)
        await self._call(lambda to: _Admin(to).TransferLeadership, request)

    async def rebalance(
        self, *, concurrent: int = 0, leaders_only: bool = False, validate: bool = False
    ) -> admin_pb2.RebalanceResponse:
        spec = job_pb2.RebalanceSpec(concurrent_moves=concurrent, leaders_only=leaders_only)
        request = self._prepare_mutation(admin_pb2.RebalanceRequest(rebalance=spec), validate)
        return await self._call(lambda to: _Admin(to).Rebalance, request, polls_nodes=True)

    # ---- certificates

    async def revoke(
        self,
        revocations: Sequence[cluster_pb2.Revocation],
        *,
        force: bool = False,
        validate: bool = False,
    ) -> admin_pb2.RevokeCertificatesResponse:
        """Make the servers refuse certificates. With `force`, a shard may lose its quorum."""
        await self._require_level(feature_levels.CERTIFICATE_REVOCATION)
        request = admin_pb2.RevokeCertificatesRequest(revocations=revocations, force=force)
        self._prepare_mutation(request, validate)
        return await self._call(lambda to: _Admin(to).RevokeCertificates, request)

    async def unrevoke(
        self, revocations: Sequence[cluster_pb2.Revocation], *, validate: bool = False
    ) -> admin_pb2.UnrevokeCertificatesResponse:
        await self._require_level(feature_levels.CERTIFICATE_REVOCATION)
        request = admin_pb2.UnrevokeCertificatesRequest(revocations=revocations)
        self._prepare_mutation(request, validate)
        return await self._call(lambda to: _Admin(to).UnrevokeCertificates, request)

    # ---- versions

    async def finalize(self, feature_level: int = 0, *, validate: bool = False) -> int:
        """Enable a feature level and return the level that is then in force.

        The value 0 selects the highest level that all nodes support.
        """
        request = admin_pb2.FinalizeUpgradeRequest(feature_level=feature_level)
        self._prepare_mutation(request, validate)
        reply = await self._call(lambda to: _Admin(to).FinalizeUpgrade, request, polls_nodes=True)
        return reply.feature_level

    # ---- settings

    async def settings(self) -> admin_pb2.Settings:
        return (await self._fetch_settings()).settings

    async def change_settings(
        self, new_settings: admin_pb2.Settings, fields: list[str], *, validate: bool = False
    ) -> admin_pb2.Settings:
        mask = FieldMask(paths=fields)
        request = admin_pb2.UpdateSettingsRequest(settings=new_settings, update_mask=mask)
        self._prepare_mutation(request, validate)
        return (await self._call(lambda to: _Admin(to).UpdateSettings, request)).settings

    # ---- jobs

    async def job(self, job_id: str) -> job_pb2.Job:
        request = job_pb2.GetJobRequest(job_id=job_id)
        return (await self._call(lambda to: _Jobs(to).GetJob, request)).job

    async def jobs(self, *, open_only: bool = False, parent: str = "") -> list[job_pb2.Job]:
        """List jobs, newest first, optionally only the unfinished ones or the children of
        `parent`.
        """
        states = [each for each in job_pb2.JobState.values() if each and each not in FINISHED]
        request = job_pb2.ListJobsRequest(
            page_size=_PAGE_SIZE, states=states if open_only else [], parent_job_id=parent
        )
        jobs: list[job_pb2.Job] = []
        while True:
            page = await self._call(lambda to: _Jobs(to).ListJobs, request)
            jobs += page.jobs
            if not page.next_page_token:
                return jobs
            request.page_token = page.next_page_token

    async def cancel(self, job_id: str) -> job_pb2.Job:
        request = job_pb2.CancelJobRequest(job_id=job_id, request_id=self._ids.next())
        return (await self._call(lambda to: _Jobs(to).CancelJob, request)).job

    async def watch(self, job_id: str, *, deadline_s: float) -> AsyncIterator[job_pb2.Job]:
        """Yield the job's current state and each later change until it finishes.

        The watch survives leader changes. Raises DeadlineExceededError after `deadline_s`.
        """
        deadline, last_version = time.monotonic() + deadline_s, -1
        while True:
            job = await self.job(job_id)
            if job.version > last_version:
                last_version = job.version
                yield job
            if job.state in FINISHED:
                return
            if time.monotonic() > deadline:
                raise errors.DeadlineExceededError(f"job {job_id} is still running: {job.activity}")
            await asyncio.sleep(RETRY_DELAY_S)

    async def wait_for_job(self, job_id: str, *, deadline_s: float) -> job_pb2.Job:
        """Wait for a job to finish and return its final state. Raises DeadlineExceededError."""
        return [job async for job in self.watch(job_id, deadline_s=deadline_s)][-1]

    # ---- helpers ---------------------------------------------------------------------------------

    def _prepare_mutation[Request: Message](self, request: Request, validate: bool) -> Request:
        """Set a new request ID, which makes retries of the request idempotent, and
        `validate_only`.
        """
        change: Any = request
        change.request_id, change.validate_only = self._ids.next(), validate
        return request

    async def _require_level(self, level: int) -> None:
        """Check the feature level here, because an older leader ignores unknown fields."""
        enabled = (await self.status()).feature_level or feature_levels.FIRST
        feature_levels.require(level, enabled)

    async def _fetch_settings(self) -> admin_pb2.GetSettingsResponse:
        request = admin_pb2.GetSettingsRequest()
        return await self._call(lambda to: _Admin(to).GetSettings, request)

    async def _call[Response](
        self,
        method: Callable[[grpc.aio.Channel], Callable[..., Awaitable[Response]]],
        request: Message,
        *,
        polls_nodes: bool = False,
    ) -> Response:
        """Make an RPC, and retry it after temporary errors until the deadline.

        With `polls_nodes`, an attempt may outlast the deadline, because each retry would wait for
        another poll.
        """
        deadline = time.monotonic() + self._deadline_s
        address = self._address
        tried: set[str] = set()
        silent: set[str] = set()
        while True:
            call = method(self._channels.connect(address))
            started = time.monotonic()
            timeout_s = max(0.1, min(deadline - started, ATTEMPT_TIMEOUT_S))
            if polls_nodes:
                timeout_s = POLLING_ATTEMPT_TIMEOUT_S
            try:
                return await call(request, timeout=timeout_s)
            except grpc.aio.AioRpcError as error:
                failure = errors.from_failed_attempt(error)
            if not _is_retryable(failure):
                raise failure
            tried.add(address)
            if isinstance(failure, _NO_RESPONSE) and not failure.reason:
                if not silent and set(self._servers) != {address}:
                    # One hung server must not use up the time in which another could respond.
                    deadline += time.monotonic() - started
                silent.add(address)
                if address == self._address:
                    self._address = next(self._next_addresses)
            if time.monotonic() + RETRY_DELAY_S > deadline:
                raise _explain_timeout(failure, self._deadline_s)
            address = self._address
            is_for_map = isinstance(request, cluster_pb2.GetClusterMapRequest)
            if isinstance(failure, _LEADER_ELSEWHERE) and not is_for_map:
                address = await self._choose_meta_member(failure, tried, silent)
            await asyncio.sleep(RETRY_DELAY_S)

    async def _choose_meta_member(
        self, failure: errors.MailraftError, tried: set[str], silent: set[str]
    ) -> str:
        """Return the address at which to look for the leader of the meta group next.

        A router forwards calls to the leader itself, but a node only names the leader in its error.
        A node that is cut off from the leader names none, and one outside the meta group may name a
        member that is down, so the other members are asked too.
        """
        cluster_map = await self.map()
        addresses = {node.id: node.address for node in cluster_map.nodes}
        if self._address not in addresses.values() and await self.are_nodes_hidden():
            return self._address
        hinted = None
        if isinstance(failure.detail, error_pb2.NotLeader):
            hinted = addresses.get(failure.detail.leader_node_id)
        if hinted is not None and hinted not in silent:
            return hinted
        members = (addresses[each.node_id] for each in cluster_map.meta.replicas)
        if untried := [each for each in members if each not in tried]:
            return untried[0]
        tried.intersection_update(silent)
        return hinted or self._address


def _is_retryable(error: errors.MailraftError) -> bool:
    """Return whether a call may be retried after this error.

    Retries are safe because every mutation has a request ID.
    """
    return error.retryable or isinstance(
        error, errors.UnavailableError | errors.DeadlineExceededError
    )


def _explain_timeout(error: errors.MailraftError, deadline_s: float) -> errors.MailraftError:
    """Replace gRPC's uninformative timeout error with one that states the deadline."""
    if isinstance(error, errors.TimedOutError) and not error.reason:
        return errors.DeadlineExceededError(f"no response within {deadline_s:.0f} s")
    return error
