"""The commands `mailraft cluster status`, `alarm list`, `check health` and `version`."""

from __future__ import annotations

from importlib import metadata

import typer

from mailraft.cluster.cli import describe
from mailraft.cluster.cli.output import Output, OutputOption, tell
from mailraft.cluster.cli.session import Session, admin_command
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.cluster.ops.status import cluster_status as status_of

cluster = typer.Typer(
    help="Inspect the cluster: status.", no_args_is_help=True, rich_markup_mode=None
)
alarm = typer.Typer(help="Alarms: list.", no_args_is_help=True, rich_markup_mode=None)


@cluster.command("status")
@admin_command
async def cluster_status(it: Session) -> None:
    """Show the status of the cluster and its nodes.

    The exit status is 0 for OK, 1 for DEGRADED and 3 for UNAVAILABLE. DEGRADED means that all
    accounts are available, but a node is unreachable or another alarm is active. UNAVAILABLE means
    that a shard has no leader.

    Example: mailraft cluster status --server 10.0.0.5:7400 --certs certs
    """
    found = await _status(it)
    described = {
        "status": found.word,
        "cluster_id": found.reply.cluster_id,
        "epoch": found.reply.epoch,
        "alarms": [describe.alarm(each) for each in found.reply.alarms],
        "nodes": [describe.node(each) for each in found.nodes],
        "shards": [
            {
                "shard": each.shard.id,
                "leader": each.shard.leader.node_id,
                "term": each.shard.leader.term,
                "under_replicated": each.under_replicated,
                "replicas": [replica.node_id for replica in each.shard.replicas],
            }
            for each in found.shards
        ],
    }
    _tell(it, found.summary, described, found)
    it.table(describe.NODE_HEADERS, [describe.node_row(each) for each in found.nodes])
    raise typer.Exit(found.exit_code)


@alarm.command("list")
@admin_command
async def list_(it: Session) -> None:
    """List the active alarms.

    An alarm keeps its ID while its cause persists, and is cleared automatically afterwards. Exits
    with status 1 if there is any alarm.

    Example: mailraft alarm list
    """
    found = await _status(it)
    alarms = found.reply.alarms
    _tell(it, f"alarms={len(alarms)}", [describe.alarm(each) for each in alarms], found)
    raise typer.Exit(ExitCode.FAILED if alarms else ExitCode.OK)


@admin_command
async def check_health(it: Session) -> None:
    """Check the health of the cluster.

    Exits with status 1 if the cluster is degraded, or 3 if some accounts are unavailable.

    Example: mailraft check health
    """
    found = await _status(it)
    alarms = [describe.alarm(each) for each in found.reply.alarms]
    described = {"status": found.word, "epoch": found.reply.epoch, "alarms": alarms}
    _tell(it, found.summary, described, found)
    raise typer.Exit(found.exit_code)


def version(output: OutputOption = Output.TABLE) -> None:
    """Show the version, and whether the native core is available.

    Example: mailraft version
    """
    from mailraft.node.native.library import core

    number = metadata.version("mailraft")
    line = f"core: python (no native core: {core.why_not})" if core.why_not else "core: native"
    tell(output, f"mailraft {number}\n{line}", {"version": number, "core": core.name})


async def _status(it: Session) -> ClusterStatus:
    """Fetch the cluster status. This works even while the meta group has no leader."""
    return await status_of(it.reached.target, it.reached.credentials)


def _tell(it: Session, line: str, described: object, found: ClusterStatus) -> None:
    """Print a command's result, followed by a table of the active alarms."""
    it.tell(line, described)
    alarms = found.reply.alarms
    rows: list[tuple[object, ...]] = [(e.id, describe.severity(e), e.message) for e in alarms]
    it.table(("ALARM", "SEVERITY", "MESSAGE"), rows)
