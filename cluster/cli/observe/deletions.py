"""The `mailraft audit deletions` command, which shows who has deleted an account's mail."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Any

import typer

from mailraft.cluster.cli.output import Output, emit_json, print_text, print_warnings
from mailraft.cluster.cli.quantities import parse_time_ms
from mailraft.cluster.cli.session import CommandSession, admin_command
from mailraft.cluster.errors import ExitCode

if TYPE_CHECKING:
    from mailraft.cluster.ops.deletions import DeletionLogReport
    from mailraft.v1.cluster_pb2 import ClusterMap
    from mailraft.v1.job_pb2 import Job

LIMIT_MAX = 1_000
_HEADERS = ("TIME", "ACTION", "MAILBOX", "MESSAGES", "CERTIFICATE", "USER", "SESSION", "DETAILS")


@admin_command
async def deletions(
    session: CommandSession,
    account: Annotated[
        str,
        typer.Argument(
            metavar="ACCOUNT", help="The exact ID of the account, which may have been deleted."
        ),
    ],
    since: Annotated[
        int | None,
        typer.Option(
            "--since",
            parser=parse_time_ms,
            metavar="TIME",
            help="Show only records from this time on: an ISO 8601 time, or an age such as 7d.",
        ),
    ] = None,
    until: Annotated[
        int | None,
        typer.Option(
            "--until",
            parser=parse_time_ms,
            metavar="TIME",
            help="Show only records up to this time.",
        ),
    ] = None,
    limit: Annotated[
        int,
        typer.Option("-n", "--limit", min=1, max=LIMIT_MAX, help="Show only the last N records."),
    ] = LIMIT_MAX,
) -> None:
    """Show who has deleted an account's mail or changed its retention.

    The command reads the deletion logs of all nodes, also under the account's former names, and
    prints how far back each one reaches. It exits with status 3 if the answer may be incomplete: a
    node could not be read, a log lacks a part of the period, or there are more records than the
    limit. Without --since, the period begins with the creation of the account.

    Example: mailraft audit deletions alice --since 7d
    """
    from mailraft.cluster.ops.deletions import find_deletions
    from mailraft.internal.v1.deletion_log_service_pb2 import ListDeletionsRequest

    if since is not None and until is not None and since > until:
        raise typer.BadParameter("--since must not be later than --until")
    request = ListDeletionsRequest(account_id=account, limit=limit)
    # In the request, 0 means that there is no limit.
    if since is not None:
        request.since_ms = max(1, since)
    if until is not None:
        request.until_ms = max(1, until)
    cluster_map = await session.operator.map()
    jobs = await _list_jobs(session, cluster_map)
    credentials = session.node_credentials
    report = await find_deletions(cluster_map, credentials, request, session.client, jobs)
    if session.output is Output.JSON:
        emit_json({"account": account, "complete": report.is_complete, **asdict(report)})
    else:
        _print_report(session, account, report)
    print_warnings(_list_warnings(report))
    raise typer.Exit(ExitCode.OK if report.is_complete else ExitCode.UNAVAILABLE)


async def _list_jobs(session: CommandSession, cluster_map: ClusterMap) -> list[Job]:
    """Return the jobs if a node has been removed. The logs can be read without the meta group."""
    from mailraft.v1.cluster_pb2 import NODE_STATE_REMOVED
    from mailraft.wire import errors

    if all(each.state != NODE_STATE_REMOVED for each in cluster_map.nodes):
        return []
    try:
        return await session.operator.jobs()
    except errors.MailraftError as error:
        session.warn(f"cannot tell when the removed nodes have left: {error.message}")
        return []


def _print_report(session: CommandSession, account: str, report: DeletionLogReport) -> None:
    if report.records:
        session.print_table(_HEADERS, [_format_record(each, account) for each in report.records])
    if report.former_names:
        print_text(f"The search included the former names: {', '.join(report.former_names)}")
    if not any(each["account"] for each in report.records):
        print_text(
            f"The logs have no record of an account with the exact ID {account} in this period. "
            "They do not know aliases or other spellings; `mailraft account list` shows the IDs."
        )
    print_text("")
    rows: list[tuple[object, ...]] = [(each.node, each.start or "-") for each in report.logs]
    session.print_table(("NODE", "LOG BEGINS"), rows)


def _list_warnings(report: DeletionLogReport) -> list[str]:
    warnings = [f"node {log.node}: {problem}" for log in report.logs for problem in log.problems]
    warnings += report.problems
    if report.has_more and report.records:
        warnings.append(f"there are older records: add --until {report.records[0]['time']}")
    if not report.is_complete:
        warnings.append("the answer is incomplete")
    return warnings


def _format_record(record: dict[str, Any], account: str) -> tuple[object, ...]:
    user = record.get("user", "")
    if "master" in record:
        user = f"{record['master']} as {user}"
    session = f"{record.get('protocol', '')} {record.get('session', '')}".strip()
    return (
        record["time"],
        record["action"],
        record.get("mailbox", "-"),
        record.get("messages", "-"),
        record.get("caller", "(no TLS)" if "peer" in record else "(automatic)"),
        user or "-",
        session or "-",
        _format_details(record, account),
    )


def _format_details(record: dict[str, Any], account: str) -> str:
    details = []
    if record["outcome"] != "done":
        details.append(f"outcome={record['outcome']}")
    if not record["account"]:
        details.append("for all accounts:")
    elif record["account"] != account:
        details.append(f"account={record['account']}")
    details += [f"{name}={value}" for name, value in record.get("retention", {}).items()]
    if "uids" in record:
        details.append(f"uids={record['uids']}")
    elif record.get("ids"):
        details.append(f"ids={','.join(record['ids'])}")
    for name in ("alias_target", "former_name", "source_cluster"):
        if name in record:
            details.append(f"{name}={record[name]}")
    # No certificate proves these names, so they stay out of the column of the user.
    for name in ("principal", "actor"):
        if name in record and record[name] != record.get("user"):
            details.append(f"stated_{name}={record[name]!r}")
    return " ".join(details)
