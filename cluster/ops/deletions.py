"""Collects an account's records from the deletion logs of all nodes, and what they may lack."""

from __future__ import annotations

import datetime as dt
import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from mailraft.cluster.control.meta.jobs import JOBS_KEPT_MS
from mailraft.cluster.control.meta.state import parse_job_id
from mailraft.cluster.ops.nodes import NodePool
from mailraft.internal.v1 import deletion_log_service_pb2 as pb
from mailraft.internal.v1 import deletion_log_service_pb2_grpc
from mailraft.v1 import cluster_pb2, job_pb2
from mailraft.wire import errors
from mailraft.wire.relay import NodeCredentials

TIMEOUT_S = 30.0  # A node ends its search earlier, and returns what it has found.
_REQUEST_FIELDS = (
    *("request_id", "account", "action", "outcome", "caller", "serial", "session"),
    *("mailbox_id", "ids", "uids", "retention"),
)


@dataclass(slots=True)
class LogCoverage:
    """What one node has contributed. `start` is the time at which its log begins, if known."""

    node: str
    start: str | None = None
    dropped: int = 0
    problems: list[str] = field(default_factory=list)


@dataclass(slots=True)
class DeletionLogReport:
    """The newest records of an account, oldest first. `has_more` tells that older ones exist."""

    records: list[dict[str, Any]] = field(default_factory=list)
    logs: list[LogCoverage] = field(default_factory=list)
    has_more: bool = False

    @property
    def is_complete(self) -> bool:
        """Whether no record of the requested period can be missing."""
        return not self.has_more and not any(each.problems for each in self.logs)


async def find_deletions(
    cluster_map: cluster_pb2.ClusterMap,
    credentials: NodeCredentials,
    request: pb.ListDeletionsRequest,
    jobs: Sequence[job_pb2.Job] = (),
) -> DeletionLogReport:
    """Ask all nodes at once. Raises MailraftError if they reject the caller or the request.

    `jobs` are all jobs of the cluster, which show when its removed nodes have left.
    """
    async with NodePool(cluster_map, credentials) as nodes:

        async def query_node(node: int) -> pb.ListDeletionsResponse:
            stub = deletion_log_service_pb2_grpc.DeletionLogServiceStub(nodes.channel(node))
            response: pb.ListDeletionsResponse = await stub.ListDeletions(
                request, timeout=TIMEOUT_S
            )
            return response

        results = await nodes.call_all(query_node)
    for error in results.errors.values():
        is_rejection = isinstance(error, errors.PermissionDeniedError | errors.InvalidArgumentError)
        if is_rejection and not results.responses:
            raise error
    report = DeletionLogReport()
    for node in cluster_map.nodes:
        if node.id in results.responses:
            response = results.responses[node.id]
            report.records += [{"node": node.name, **json.loads(each)} for each in response.records]
            report.has_more |= response.has_more
            report.logs.append(_describe_log(node.name, response, request.since_ms))
        elif node.id in results.errors:
            problem = _explain_absence(results.errors[node.id])
            report.logs.append(LogCoverage(node.name, problems=[problem]))
        else:
            removal_ms = bound_removal_ms(node.id, jobs)
            if removal_ms is None or request.since_ms <= removal_ms:
                report.logs.append(_describe_removal(node.name, removal_ms))
    report.records.sort(key=lambda each: str(each["time"]))
    report.records = _remove_retries(report.records)
    report.has_more |= len(report.records) > request.limit
    del report.records[: -request.limit]
    return report


def _remove_retries(records: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Keep only the first record of a request whose retries have received the stored response."""
    first: dict[object, dict[str, Any]] = {}
    for index, record in enumerate(records):
        key = json.dumps([record.get(name) for name in _REQUEST_FIELDS])
        first.setdefault(key if "request_id" in record else index, record)
    return list(first.values())


def bound_removal_ms(node: int, jobs: Sequence[job_pb2.Job]) -> int | None:
    """Return a time by which a removed node had left the cluster, or None if none is known."""
    decommissions = [each for each in jobs if each.spec.decommission.node_id == node]
    if decommissions:
        newest = max(decommissions, key=lambda each: parse_job_id(each.id))
        return newest.finished_time_ms or None
    if not jobs:
        return None
    for job in jobs:
        if parse_job_id(job.id) == 1:  # No job has expired, so the node left before the first one.
            return job.created_time_ms
    return max(each.created_time_ms for each in jobs) - JOBS_KEPT_MS


def _describe_removal(node: str, removal_ms: int | None) -> LogCoverage:
    problem = "it was removed from the cluster, so its log was not read"
    if removal_ms is not None:
        problem += f"; it has no records after {_format_time(removal_ms)}"
    return LogCoverage(node, problems=[problem])


def _explain_absence(error: errors.MailraftError) -> str:
    if isinstance(error, errors.UnimplementedError):
        return "it or the router runs an older release, which has no deletion log"
    return f"its log was not read: {error.name}: {error.message}"


def _describe_log(node: str, response: pb.ListDeletionsResponse, since_ms: int) -> LogCoverage:
    coverage = LogCoverage(node, problems=list(response.problems))
    if not response.start_ms:
        coverage.problems.append("its log is empty")
    else:
        coverage.start = _format_time(response.start_ms)
        if 0 < since_ms < response.start_ms:
            coverage.problems.append(f"its log reaches back only to {coverage.start}")
        elif response.is_rotated and not since_ms:
            coverage.problems.append(f"its records before {coverage.start} were rotated out")
    for gap in response.gaps:
        coverage.dropped += gap.count
        period = f"between {_format_time(gap.from_ms)} and {_format_time(gap.until_ms)}"
        loss = f"{gap.count} records were dropped" if gap.count else "records may be missing"
        coverage.problems.append(f"{loss} {period}, because {gap.reason}")
    return coverage


def _format_time(time_ms: int) -> str:
    moment = dt.datetime.fromtimestamp(time_ms / 1000, dt.UTC)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")
