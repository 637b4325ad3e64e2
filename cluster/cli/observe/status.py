"""The commands `mailraft cluster status`, `alarm list`, `check health` and `version`."""

from __future__ import annotations

from importlib import metadata

import typer

from mailraft.cluster.cli import describe
from mailraft.cluster.cli.observe import site_tables
from mailraft.cluster.cli.output import Output, OutputOption, print_result
from mailraft.cluster.cli.session import CommandSession, admin_command
from mailraft.cluster.cli.start.cluster_init import init_cluster
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.ops.status import ClusterStatus, fetch_cluster_status

cluster = typer.Typer(
    help="Create or inspect the cluster: init, status.", no_args_is_help=True, rich_markup_mode=None
)
cluster.command("init")(init_cluster)
alarm = typer.Typer(help="Alarms: list.", no_args_is_help=True, rich_markup_mode=None)


@cluster.command("status")
@admin_command
async def cluster_status(session: CommandSession) -> None:
    """Show the status of the cluster and its nodes.

    It includes the round-trip times between the nodes, how far each zone is behind, and whether the
    cluster would survive the loss of each zone.

    The exit status is 0 for OK, 1 for DEGRADED and 3 for UNAVAILABLE. DEGRADED means that all
    accounts are available, but a node is unreachable or an alarm other than sending-limit is
    active. UNAVAILABLE means that a shard has no leader, or that mail is lost.

    Example: mailraft cluster status --server 192.0.2.5:7400 --certs certs
    """
    status = await _fetch_status(session)
    document = {
        "status": status.health,
        "cluster_id": status.reply.cluster_id,
        "epoch": status.reply.epoch,
        "alarms": [describe.alarm_to_json(each) for each in status.reply.alarms],
        "nodes": [describe.node_to_json(each) for each in status.nodes],
        "shards": [
            {
                "shard": each.shard.id,
                "leader": each.shard.leader.node_id,
                "term": each.shard.leader.term,
                "under_replicated": each.under_replicated,
                "replicas": [replica.node_id for replica in each.shard.replicas],
            }
            for each in status.shards
        ],
        **site_tables.sites_to_json(status),
    }
    _print_with_alarms(session, status.summary, document, status)
    session.print_table(
        describe.NODE_HEADERS, [describe.format_node_row(each) for each in status.nodes]
    )
    session.print_table(site_tables.ZONE_HEADERS, site_tables.format_zone_rows(status))
    session.print_table(site_tables.LINK_HEADERS, site_tables.format_link_rows(status))
    raise typer.Exit(status.exit_code)


@alarm.command("list")
@admin_command
async def list_(session: CommandSession) -> None:
    """List the active alarms.

    An alarm keeps its ID while its cause persists, and is cleared automatically afterwards. Exits
    with status 1 if there is any alarm.

    Example: mailraft alarm list
    """
    status = await _fetch_status(session)
    alarms = status.reply.alarms
    _print_with_alarms(
        session, f"alarms={len(alarms)}", [describe.alarm_to_json(each) for each in alarms], status
    )
    raise typer.Exit(ExitCode.FAILED if alarms else ExitCode.OK)


@admin_command
async def check_health(session: CommandSession) -> None:
    """Check the health of the cluster.

    Exits with status 1 if the cluster is degraded, or 3 if some mail is unavailable or lost.

    Example: mailraft check health
    """
    status = await _fetch_status(session)
    alarms = [describe.alarm_to_json(each) for each in status.reply.alarms]
    document = {"status": status.health, "epoch": status.reply.epoch, "alarms": alarms}
    _print_with_alarms(session, status.summary, document, status)
    raise typer.Exit(status.exit_code)


def version(output: OutputOption = Output.TABLE) -> None:
    """Show the version, and whether the native core is available.

    Example: mailraft version
    """
    from mailraft.node.native.library import core

    installed = metadata.version("mailraft")
    line = (
        f"core: python (no native core: {core.unavailable_reason})"
        if core.unavailable_reason
        else "core: native"
    )
    print_result(output, f"mailraft {installed}\n{line}", {"version": installed, "core": core.name})


async def _fetch_status(session: CommandSession) -> ClusterStatus:
    """Fetch the cluster status. This works even while the meta group has no leader."""
    connection = session.checked_connection
    return await fetch_cluster_status(
        connection.target, connection.credentials, connection.fallbacks
    )


def _print_with_alarms(
    session: CommandSession, line: str, document: object, status: ClusterStatus
) -> None:
    """Print a command's result, followed by a table of the active alarms."""
    session.print_result(line, document)
    alarms = status.reply.alarms
    rows: list[tuple[object, ...]] = [
        (e.id, describe.format_severity(e), e.message) for e in alarms
    ]
    session.print_table(("ALARM", "SEVERITY", "MESSAGE"), rows)
