"""The commands that check, repair and drop the packs of cold storage."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.backup.options import KeyFileOption, open_store
from mailraft.cluster.cli.output import Output, fail, print_text
from mailraft.cluster.cli.session import CommandSession, DryRunOption, admin_command
from mailraft.cluster.errors import ExitCode
from mailraft.wire import errors

if TYPE_CHECKING:
    from mailraft.cluster.backup.pack_client import PackClient
    from mailraft.v1 import cluster_pb2

LISTED_MAX = 10  # The number of lost packs that are printed for each shard.
RECOVERY_CHECK_S = 30.0

ReadOption = Annotated[
    bool,
    typer.Option("--read", help="Download and verify every cold body, instead of listing packs."),
]


@admin_command
async def check_packs(session: CommandSession, read: ReadOption = False) -> None:
    """Check that the bucket has the packs of all cold bodies.

    Exits with status 1 if a pack is missing or damaged, or 3 if a shard could not be checked.

    Example: mailraft check packs --read
    """
    lines, shards = list[str](), list[dict[str, object]]()
    is_damaged = is_incomplete = False
    async with open_pack_client(session) as (client, cluster_map):
        for group in list_groups(cluster_map):
            try:
                result = await client.check(group, read=read)
            except errors.MailraftError as error:
                if not (error.retryable or isinstance(error, errors.JobConflictError)):
                    raise
                is_incomplete = True
                lines.append(f"s{group}: not checked: {error}")
                shards.append({"shard": group, "error": str(error)})
                continue
            is_damaged |= bool(result.lost)
            lost = [{"problem": each.problem, "bodies": len(each.bodies)} for each in result.lost]
            lines.append(
                f"s{group}: {result.packs} packs, {result.read_packs} read, {len(lost)} lost"
            )
            lines += [f"  {e['problem']} ({e['bodies']} bodies)" for e in lost[:LISTED_MAX]]
            shards.append(
                {"shard": group, "packs": result.packs, "read": result.read_packs, "lost": lost}
            )
    verdict = "DAMAGED" if is_damaged else "INCOMPLETE" if is_incomplete else "OK"
    session.print_result("\n".join(lines), {"status": verdict, "shards": shards})
    if is_damaged or is_incomplete:
        raise typer.Exit(ExitCode.FAILED if is_damaged else ExitCode.UNAVAILABLE)


@admin_command
async def restore_packs(
    session: CommandSession,
    store: Annotated[
        str,
        typer.Option(
            "--store",
            envvar="MAILRAFT_BACKUP_STORE",
            metavar="STORE",
            help="Backup store for the bodies of which the bucket has no other copy.",
        ),
    ] = "",
    read: ReadOption = False,
    key_file: KeyFileOption = None,
    dry_run: DryRunOption = False,
) -> None:
    """Restore the cold bodies of missing or damaged packs.

    The bodies are taken from other packs in the bucket or from the backups, and are stored on the
    nodes until they move again. Messages keep their IDs and UIDs. If a body is still lost, the
    command names its messages and exits with status 1. It can safely be run again.

    Example: mailraft restore packs --store /srv/backup
    """
    from mailraft.cluster.backup.restoring.packs import repair_packs
    from mailraft.cluster.cli.operate.repair_report import format_reference, reference_to_json

    async with open_pack_client(session) as (client, cluster_map):
        cluster_id, backups = cluster_map.cluster_id, None
        if store:
            backups, _ = await asyncio.to_thread(open_store, store, cluster_id, key_file)
        results = [
            await repair_packs(client, group, backups, cluster_id, read=read, dry_run=dry_run)
            for group in list_groups(cluster_map)
        ]
    names = ("lost_packs", "lost", "from_bucket", "from_backup", "remaining")
    totals = {name: sum(getattr(each, name) for each in results) for name in names}
    line = "restored " + " ".join(f"{name}={count}" for name, count in totals.items())
    shards = [
        {**asdict(each), "references": list(map(reference_to_json, each.references))}
        for each in results
    ]
    session.print_result(line, {**totals, "shards": shards}, dry=dry_run)
    for each in results if session.output is Output.TABLE else ():
        messages = map(format_reference, each.references)
        for text in (*each.notes[:LISTED_MAX], *each.problems[:LISTED_MAX], *messages):
            print_text(f"s{each.shard}: {text}", err=True)
    if totals["remaining"] and not dry_run:
        hint = "try another backup store" if store else "name a backup store with --store"
        message = f"no intact copy of {totals['remaining']} cold bodies was found"
        fail(session.output, "COLD_BODIES_LOST", message, hint, ExitCode.FAILED)


async def has_doubtful_packs(session: CommandSession, groups: Sequence[int]) -> bool:
    """Return whether one of the shards has a lost pack, or could not be checked quickly."""
    try:
        async with asyncio.timeout(RECOVERY_CHECK_S), open_pack_client(session) as (client, _):
            for group in groups:
                if (await client.check(group)).lost:
                    return True
    except errors.MailraftError, TimeoutError:
        return True
    return False


def list_groups(cluster_map: cluster_pb2.ClusterMap) -> list[int]:
    return [shard.id for shard in cluster_map.shards if shard.id]


@asynccontextmanager
async def open_pack_client(
    session: CommandSession,
) -> AsyncIterator[tuple[PackClient, cluster_pb2.ClusterMap]]:
    from mailraft.cluster.backup.node_client import BackupNodeClient
    from mailraft.cluster.backup.pack_client import PackClient

    fetch_map = session.operator.map
    cluster_map = await fetch_map()
    async with BackupNodeClient(cluster_map, session.node_credentials, fetch_map) as nodes:
        yield PackClient(nodes), cluster_map
