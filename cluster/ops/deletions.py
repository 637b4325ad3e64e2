"""Collects an account's records from the deletion logs of all nodes, and what they may lack."""

from __future__ import annotations

import datetime as dt
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from mailraft.client import AsyncClient
from mailraft.cluster.control.meta.jobs import JOBS_KEPT_MS
from mailraft.cluster.control.meta.state import parse_job_id
from mailraft.cluster.ops.account_history import AccountHistory, read_history
from mailraft.cluster.ops.nodes import NodePool
from mailraft.internal.v1 import deletion_log_service_pb2 as pb
from mailraft.internal.v1 import deletion_log_service_pb2_grpc
from mailraft.node.audit.search import LIMIT_MAX
from mailraft.v1 import cluster_pb2, job_pb2
from mailraft.wire import errors
from mailraft.wire.relay import NodeCredentials
from mailraft.wire.rename_history import RENAMES_MAX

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
    """The newest records of an account, oldest first. `has_more` tells that older ones exist.

    `problems` has the reasons for missing records that concern no particular node.
    """

    records: list[dict[str, Any]] = field(default_factory=list)
    logs: list[LogCoverage] = field(default_factory=list)
    has_more: bool = False
    former_names: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)

    @property
    def is_complete(self) -> bool:
        """Whether no record of the requested period can be missing."""
        return not (self.has_more or self.problems or any(each.problems for each in self.logs))

    def add_former_name(self, name: str, other: DeletionLogReport) -> None:
        """Add the report about a name that the account had before a rename."""
        self.former_names.append(name)
        # A record that concerns all accounts is in both reports.
        self.records += [each for each in other.records if each["account"]]
        self.has_more |= other.has_more
        self.problems += [each for each in other.problems if each not in self.problems]
        logs = {each.node: each for each in self.logs}
        for log in other.logs:
            known = logs.setdefault(log.node, LogCoverage(log.node, log.start))
            new_problems = [each for each in log.problems if each not in known.problems]
            known.problems += new_problems
            if new_problems:
                known.dropped += log.dropped
        self.logs = list(logs.values())

    def keep_newest(self, limit: int) -> None:
        """Sort the records, and drop those that repeat another or exceed the limit."""
        self.records.sort(key=lambda each: str(each["time"]))
        self.records = _remove_retries(self.records)
        self.has_more |= len(self.records) > limit
        del self.records[:-limit]


async def find_deletions(
    cluster_map: cluster_pb2.ClusterMap,
    credentials: NodeCredentials,
    request: pb.ListDeletionsRequest,
    client: AsyncClient,
    jobs: Sequence[job_pb2.Job] = (),
) -> DeletionLogReport:
    """Return the records of an account under its present name and its former ones.

    `jobs` are all jobs of the cluster, which show when its removed nodes have left. Raises
    MailraftError if the nodes reject the caller or the request.
    """
    search = partial(_search_name, cluster_map, credentials, client, jobs)
    report, former_names = await search(request)
    searched = {request.account_id}
    while pending := sorted(former_names.keys() - searched, key=lambda each: former_names[each]):
        name = pending[-1]
        searched.add(name)
        renamed_ms = former_names[name]
        if 0 < renamed_ms < request.since_ms:
            continue
        if len(report.former_names) == RENAMES_MAX:
            report.problems.append(f"the records of its former name {name} were not searched")
            break
        earlier = pb.ListDeletionsRequest()
        earlier.CopyFrom(request)
        earlier.account_id = name
        # The later records of that name are those of another account.
        earlier.until_ms = min(filter(None, (request.until_ms, renamed_ms)), default=0)
        other, still_older = await search(earlier)
        report.add_former_name(name, other)
        former_names = {**still_older, **former_names}
    report.keep_newest(request.limit)
    return report


async def _search_name(
    cluster_map: cluster_pb2.ClusterMap,
    credentials: NodeCredentials,
    client: AsyncClient,
    jobs: Sequence[job_pb2.Job],
    request: pb.ListDeletionsRequest,
) -> tuple[DeletionLogReport, dict[str, int]]:
    """Return the report about one account ID, and the end of each name that preceded it."""
    responses, failures = await _ask_nodes(cluster_map, credentials, request)
    report = DeletionLogReport()
    try:
        history = await read_history(client, request.account_id)
    except errors.MailraftError as error:
        history = AccountHistory()
        report.problems.append(
            f"the account {request.account_id} cannot be read, so its age and its former names are "
            f"unknown: {error.name}: {error.message}"
        )
    history = history.add_records(_iter_records(responses))
    if request.until_ms:
        history = await _add_later_records(cluster_map, credentials, request, history, report)
    start_ms = history.find_start_ms(request.since_ms)
    for node in cluster_map.nodes:
        if (response := responses.get(node.id)) is not None:
            report.records += [{"node": node.name, **json.loads(each)} for each in response.records]
            report.has_more |= response.has_more
            report.logs.append(_describe_log(node.name, response, start_ms))
        elif node.id in failures:
            problem = _explain_absence(failures[node.id])
            report.logs.append(LogCoverage(node.name, problems=[problem]))
        else:
            removal_ms = bound_removal_ms(node.id, jobs)
            if removal_ms is None or (start_ms or 0) <= removal_ms:
                report.logs.append(_describe_removal(node.name, removal_ms))
    if restored_ms := history.find_restore_ms(request.since_ms):
        report.problems.append(
            f"the mail was restored from another cluster at {_format_time(restored_ms)}, and the "
            "earlier records are in the logs of that cluster"
        )
    return report, dict(history.former_names)


async def _add_later_records(
    cluster_map: cluster_pb2.ClusterMap,
    credentials: NodeCredentials,
    request: pb.ListDeletionsRequest,
    history: AccountHistory,
    report: DeletionLogReport,
) -> AccountHistory:
    """Add what has happened after the period, because a deletion or a restore describes it."""
    later = pb.ListDeletionsRequest(
        account_id=request.account_id, since_ms=request.until_ms, limit=LIMIT_MAX
    )
    responses, failures = await _ask_nodes(cluster_map, credentials, later)
    # The store describes an account that exists, however many records follow the period.
    is_cut = any(each.has_more for each in responses.values()) and history.is_deleted
    if failures or is_cut:
        report.problems.append("a rename or a restore after the period may have gone unnoticed")
    return history.add_records(_iter_records(responses))


def _iter_records(responses: Mapping[int, pb.ListDeletionsResponse]) -> Iterator[dict[str, Any]]:
    for response in responses.values():
        yield from map(json.loads, response.records)


async def _ask_nodes(
    cluster_map: cluster_pb2.ClusterMap,
    credentials: NodeCredentials,
    request: pb.ListDeletionsRequest,
) -> tuple[Mapping[int, pb.ListDeletionsResponse], Mapping[int, errors.MailraftError]]:
    """Ask all nodes at once. Raises MailraftError if they reject the caller or the request."""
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
    return results.responses, results.errors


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


def _describe_log(
    node: str, response: pb.ListDeletionsResponse, start_ms: int | None
) -> LogCoverage:
    """Say what a log lacks from `start_ms` on. See `AccountHistory.find_start_ms`."""
    coverage = LogCoverage(node, problems=list(response.problems))
    if not response.start_ms:
        coverage.problems.append("its log is empty")
    else:
        coverage.start = _format_time(response.start_ms)
        # A new log does not show whether its node is new too, or has lost a disk.
        if start_ms is not None and start_ms < response.start_ms:
            coverage.problems.append(f"its log reaches back only to {coverage.start}")
        elif response.is_rotated and start_ms is None:
            coverage.problems.append(f"its records before {coverage.start} were rotated out")
    for gap in response.gaps:
        if gap.until_ms < (start_ms or 0):
            continue
        coverage.dropped += gap.count
        period = f"between {_format_time(gap.from_ms)} and {_format_time(gap.until_ms)}"
        if not gap.from_ms:
            period = f"before {_format_time(gap.until_ms)}"
        loss = f"{gap.count} records were dropped" if gap.count else "records may be missing"
        coverage.problems.append(f"{loss} {period}, because {gap.reason}")
    return coverage


def _format_time(time_ms: int) -> str:
    moment = dt.datetime.fromtimestamp(time_ms / 1000, dt.UTC)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")
