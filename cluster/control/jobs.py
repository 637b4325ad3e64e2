"""Implements JobService, which starts, lists, cancels and watches long-running cluster jobs."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable

from mailraft.cluster.control import node_jobs, split_policy
from mailraft.cluster.control.controller import Controller
from mailraft.cluster.control.meta import state
from mailraft.cluster.control.metagroup import MetaGroup, compute_fingerprint
from mailraft.internal.v1 import meta_pb2
from mailraft.node.services import validate
from mailraft.node.services.base import BoundService, HandlerCall, bind_service
from mailraft.v1 import job_pb2
from mailraft.wire import errors, tokens
from mailraft.wire.heartbeats import HEARTBEAT_S


class JobHandlers:
    def __init__(
        self, meta: MetaGroup, controller: Controller, *, now_s: Callable[[], float]
    ) -> None:
        self._meta, self._controller, self._now_s = meta, controller, now_s

    def service(self) -> BoundService:
        return bind_service("JobService", self)

    async def StartJob(
        self, request: job_pb2.StartJobRequest, call: HandlerCall
    ) -> job_pb2.StartJobResponse:
        spec = job_pb2.JobSpec()
        spec.CopyFrom(request.spec)
        if spec.HasField("move"):
            spec.move.CopyFrom(self.choose_destination(spec.move))
        obstacle = await self._prepare_split(spec.split, call) if spec.HasField("split") else ""
        command = meta_pb2.MetaCommand(
            begin_job=meta_pb2.BeginJob(spec=spec),
            request_id=request.request_id,
            fingerprint=compute_fingerprint(request),
        )
        if obstacle:
            # A rejection by the meta group is more specific, and a retry must return its job.
            job = (await self._meta.preview(command, deadline_s=call.deadline_s)).job.job
            stored = state.read_job(await self._meta.read(deadline_s=call.deadline_s), job.id)
            if stored is None or stored.job.spec != job.spec:
                raise errors.JobConflictError(
                    f"shard {spec.split.shard} cannot be split now: {obstacle}"
                )
        decide = self._meta.preview if request.validate_only else self._meta.propose
        reply = await decide(command, deadline_s=call.deadline_s)
        return job_pb2.StartJobResponse(job=reply.job.job)

    async def GetJob(
        self, request: job_pb2.GetJobRequest, call: HandlerCall
    ) -> job_pb2.GetJobResponse:
        return job_pb2.GetJobResponse(job=await self._read_job(request.job_id, call))

    async def ListJobs(
        self, request: job_pb2.ListJobsRequest, call: HandlerCall
    ) -> job_pb2.ListJobsResponse:
        size = validate.resolve_page_size(request.page_size)
        bound = (
            "ListJobs",
            ",".join(str(each) for each in sorted(request.states)) + "/" + request.parent_job_id,
        )
        token = request.page_token
        before = int.from_bytes(tokens.decode_page_token(token, bound)) if token else 0
        view = await self._meta.read(deadline_s=call.deadline_s)
        jobs = []
        for record in state.iter_jobs(view, newest_first=True):
            job = record.job
            if before and state.parse_job_id(job.id) >= before:
                continue
            if request.states and job.state not in request.states:
                continue
            if request.parent_job_id and job.parent_job_id != request.parent_job_id:
                continue
            jobs.append(job)
            if len(jobs) > size:
                break
        response = job_pb2.ListJobsResponse(jobs=jobs[:size])
        if len(jobs) > size:
            last = state.parse_job_id(jobs[size - 1].id)
            response.next_page_token = tokens.encode_page_token(bound, last.to_bytes(8))
        return response

    async def CancelJob(
        self, request: job_pb2.CancelJobRequest, call: HandlerCall
    ) -> job_pb2.CancelJobResponse:
        job = await self._read_job(request.job_id, call)
        if job.spec.HasField("split") and job.state not in state.FINISHED:
            view = await self._meta.read(deadline_s=call.deadline_s)
            if state.read_shard(view, job.spec.split.child_shard) is not None:
                raise errors.JobConflictError(
                    f"job {job.id} cannot be cancelled, because its split is committed"
                )
        job.state, job.activity = job_pb2.JOB_STATE_CANCELLING, ""
        command = meta_pb2.MetaCommand(
            advance_job=meta_pb2.AdvanceJob(job_id=job.id, expected_version=job.version, job=job),
            request_id=request.request_id,
            fingerprint=compute_fingerprint(request),
        )
        reply = await self._meta.propose(command, deadline_s=call.deadline_s)
        return job_pb2.CancelJobResponse(job=reply.job.job)

    async def WatchJob(
        self, request: job_pb2.WatchJobRequest, call: HandlerCall
    ) -> AsyncIterator[job_pb2.WatchJobResponse]:
        job = await self._read_job(request.job_id, call)
        known_version, last_sent_s = request.known_version, self._now_s()
        if job.version <= known_version:
            # Acknowledge the watch; the next change may take long.
            yield job_pb2.WatchJobResponse()
        while True:
            if job.version > known_version:
                known_version, last_sent_s = job.version, self._now_s()
                yield job_pb2.WatchJobResponse(job=job)
            if job.state in state.FINISHED:
                return
            await self._meta.wait_applied(deadline_s=self._now_s() + 1.0)
            view = self._meta.get_local_view()
            record = state.read_job(view, request.job_id) if view is not None else None
            if not self._meta.is_leader or record is None:
                raise errors.NoLeaderError(
                    "the leader of the meta group has changed: watch the job on the new leader"
                )
            job = record.job
            if self._now_s() - last_sent_s > HEARTBEAT_S:
                last_sent_s = self._now_s()
                yield job_pb2.WatchJobResponse()

    def choose_destination(self, move: job_pb2.MoveSpec) -> job_pb2.MoveSpec:
        """Return the move with a destination node, chosen by the placement rules if it names
        none.
        """
        completed = job_pb2.MoveSpec()
        completed.CopyFrom(move)
        if completed.to_node_id or not completed.from_node_id:
            return completed
        self._meta.check_leader()
        observed = self._controller.observation
        if observed is None:
            raise errors.NoLeaderError("the controller has not polled the nodes yet: try again")
        planned = node_jobs.plan_placement(
            observed,
            without={move.from_node_id},
            select=lambda each: (each.shard, each.remove) == (move.shard, move.from_node_id),
        )
        for each in planned.moves:
            if each.add:
                completed.to_node_id = each.add
                return completed
        cause = f", for lack of disk space: {planned.waiting[0]}" if planned.waiting else ""
        raise errors.NotEnoughNodesError(
            f"no other node can take the replica of shard {move.shard} on node "
            f"{move.from_node_id}{cause}"
        )

    async def _prepare_split(self, split: job_pb2.SplitSpec, call: HandlerCall) -> str:
        """Choose the split slot if none is given, and return why the split cannot start, or ""."""
        self._meta.check_leader()
        observed = await self._controller.observe(deadline_s=call.deadline_s)
        if observed is None:
            raise errors.NoLeaderError("the controller has not polled the nodes yet: try again")
        if split.shard not in observed.slots:
            return "it has no slots"
        if not split.split_slot:
            split.split_slot = split_policy.choose_slot(observed, split.shard)
            # After the commit, a repeated request would choose a new slot and split once more.
            # Before it, the meta group rejects a second job, also from a concurrent caller.
            for job in (each.job for each in observed.jobs):
                if job.spec.split.shard == split.shard:
                    return f"job {job.id} is still splitting it"
        return split_policy.explain_obstacle(observed, split.shard)

    async def _read_job(self, job_id: str, call: HandlerCall) -> job_pb2.Job:
        view = await self._meta.read(deadline_s=call.deadline_s)
        record = state.read_job(view, job_id)
        if record is None:
            raise errors.JobNotFoundError(f"there is no job {job_id!r}")
        return record.job
