"""The `mailraft index` commands that show and rebuild the search indexes of the replicas."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import Annotated

import typer

from mailraft.cluster.cli.describe import format_size
from mailraft.cluster.cli.session import (
    CommandSession,
    DryRunOption,
    YesOption,
    admin_command,
    parse_shard_number,
)
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.ops import search_index
from mailraft.cluster.ops.search_index import ReplicaIndex, SearchIndexAdmin

app = typer.Typer(
    help="Manage the search index: status, rebuild.",
    no_args_is_help=True,
    rich_markup_mode=None,
)

NodesOption = Annotated[
    list[str],
    typer.Option(
        "--node", metavar="NODE", help="Only this node (name or number); may be repeated."
    ),
]
ShardsOption = Annotated[
    list[int],
    typer.Option(
        "--shard",
        metavar="SHARD",
        parser=parse_shard_number,
        help="Only this shard, for example s17; may be repeated.",
    ),
]


@app.command()
@admin_command
async def status(
    session: CommandSession,
    nodes: NodesOption = [],  # noqa: B006  # typer copies it
    shards: ShardsOption = [],  # noqa: B006  # typer copies it
) -> None:
    """Show how much of each replica's mail is in its search index.

    Exits with status 1 if an index has failed or lacks disk space, or 3 if a replica could not be
    checked.

    Example: mailraft index status

    Example: mailraft index status --node n2 --shard s17
    """
    async with await _create_admin(session) as admin:
        indexes = await admin.fetch_status(admin.select(nodes, shards))
    verdict, exit_code = _summarize(indexes)
    totals = {
        name: sum(getattr(each, name) for each in indexes)
        for name in ("messages", "indexed_messages", "size_bytes")
    }
    session.print_result(
        f"{verdict} replicas={len(indexes)} indexed={totals['indexed_messages']}"
        f"/{totals['messages']} size={format_size(totals['size_bytes'])}",
        {"status": verdict, "totals": totals, "replicas": [asdict(each) for each in indexes]},
    )
    session.print_table(
        ("SHARD", "NODE", "STATE", "MESSAGES", "INDEXED", "SIZE", "ERROR"),
        [_format_row(each) for each in indexes],
    )
    raise typer.Exit(exit_code)


@app.command()
@admin_command
async def rebuild(
    session: CommandSession,
    nodes: NodesOption = [],  # noqa: B006  # typer copies it
    shards: ShardsOption = [],  # noqa: B006  # typer copies it
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Delete search indexes and build them again.

    The nodes build them in the background, and `mailraft index status` shows the progress. Until
    then, searches are slower but return the same results. Replicas that have no index are listed
    as skipped. Exits with status 3 if a replica could not be reached.

    Example: mailraft index rebuild --node n2

    Example: mailraft index rebuild --shard s17 --yes
    """
    async with await _create_admin(session) as admin:
        replicas = admin.select(nodes, shards)
        count = sum(map(len, replicas.values()))
        session.confirm(f"Rebuild the search index of {count} replicas?", yes=yes or dry_run)
        indexes = await admin.rebuild(replicas, dry_run=dry_run)
    started = [each for each in indexes if each.state == search_index.BUILDING]
    skipped = [each for each in indexes if each.state != search_index.BUILDING]
    document = {
        "rebuilding": [{"shard": each.shard, "node": each.node} for each in started],
        "skipped": [
            {"shard": each.shard, "node": each.node, "state": each.state, "error": each.error}
            for each in skipped
        ],
        "dry_run": dry_run,
    }
    line = f"rebuilding replicas={len(started)} skipped={len(skipped)}"
    session.print_result(line, document, dry=dry_run)
    session.print_table(
        ("SHARD", "NODE", "STATE", "ERROR"),
        [(f"s{each.shard}", each.node, each.state, each.error) for each in indexes],
    )
    raise typer.Exit(_summarize(skipped)[1])


async def _create_admin(session: CommandSession) -> SearchIndexAdmin:
    return SearchIndexAdmin(await session.client.cluster_map(), session.node_credentials)


def _summarize(indexes: Sequence[ReplicaIndex]) -> tuple[str, ExitCode]:
    """Return the overall status of some indexes, and the exit status for it."""
    states = {each.state for each in indexes}
    if states & {search_index.FAILED, search_index.LOW_DISK}:
        return "FAILED", ExitCode.FAILED
    if states & {search_index.UNREACHABLE, search_index.ABSENT}:
        return "INCOMPLETE", ExitCode.UNAVAILABLE
    if search_index.BUILDING in states:
        return "BUILDING", ExitCode.OK
    if states == {search_index.READY}:
        return "READY", ExitCode.OK
    if states & {search_index.READY, search_index.ON_DEMAND}:
        return "PARTIAL", ExitCode.OK
    return "OFF", ExitCode.OK


def _format_row(index: ReplicaIndex) -> tuple[object, ...]:
    return (
        f"s{index.shard}",
        index.node,
        index.state,
        index.messages,
        index.indexed_messages,
        format_size(index.size_bytes),
        index.error,
    )
