"""The `mailraft backup` commands: create, list, verify and prune backups, and archive the log."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.backup.when import when
from mailraft.cluster.cli.output import Output, OutputOption, emit, fail, guarded, say, tell
from mailraft.cluster.cli.session import DryRunOption, Session, admin_command
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.progress import progress

if TYPE_CHECKING:
    from mailraft.cluster.backup.format.manifest import Manifest
    from mailraft.cluster.backup.format.store import BackupStore, Folder
    from mailraft.cluster.backup.nodes import Nodes
    from mailraft.cluster.backup.stream import Put

app = typer.Typer(
    help="Back up a cluster: create, stream, list, verify, prune.",
    no_args_is_help=True,
    rich_markup_mode=None,
)

StoreOption = Annotated[
    Path,
    typer.Option(
        "--store",
        envvar="MAILRAFT_BACKUP_STORE",
        metavar="FOLDER",
        help="Directory that holds the backups.",
    ),
]
OfOption = Annotated[
    str,
    typer.Option(
        "--of",
        metavar="CLUSTER",
        help="Cluster ID, if the store holds backups of several clusters.",
    ),
]
ScratchOption = Annotated[
    Path | None,
    typer.Option(
        "--scratch",
        metavar="FOLDER",
        help="Directory for temporary files, with space for one shard. Default: the system's "
        "temporary directory.",
    ),
]
RateOption = Annotated[
    int,
    typer.Option(
        "--rate",
        min=0,
        metavar="MIB",
        help="Read at most this many MiB/s from each node; 0 uses the node's own limit.",
    ),
]


@app.command()
@admin_command
async def create(
    it: Session,
    store: StoreOption,
    full: Annotated[
        bool, typer.Option("--full", help="Read all message bodies, not only new ones.")
    ] = False,
    rate: RateOption = 0,
    dry_run: DryRunOption = False,
) -> None:
    """Back up every shard while the cluster is online.

    The backup is incremental: message bodies that are already in the previous backup are not read
    again.

    Example: mailraft backup create --store /srv/backup
    """
    from mailraft.cluster.backup.format.manifest import backups
    from mailraft.cluster.backup.format.store import Folder
    from mailraft.cluster.backup.nodes import Nodes

    async with Nodes(await it.operator.map(), it.connection.credentials) as nodes:
        if dry_run:
            known = backups(Folder(store), nodes.map.cluster_id) if store.is_dir() else []
            parent = known[-1].id if known and not full else ""
            line = f"a backup of {len(nodes.groups)} shards, " + (
                f"bodies that are not in {parent}" if parent else "all bodies"
            )
            it.tell(line, {"shards": len(nodes.groups), "parent": parent}, dry=True)
            return
        manifest = await _take(it, nodes, Folder(store, create=True), full, rate)
    it.tell(_line(manifest, len(nodes.groups)), _described(manifest))


@app.command()
@admin_command
async def stream(
    it: Session,
    store: StoreOption,
    base_every: Annotated[
        float,
        typer.Option(
            min=0,
            metavar="HOURS",
            help="Interval between base backups; 0 disables periodic backups.",
        ),
    ] = 24.0,
    keep: Annotated[
        int, typer.Option(min=0, help="Keep this many backups and prune older ones; 0 keeps all.")
    ] = 0,
    for_: Annotated[
        float,
        typer.Option(
            "--for",
            min=0,
            metavar="SECONDS",
            help="Stop after this many seconds; 0 runs until interrupted.",
        ),
    ] = 0.0,
    rate: RateOption = 0,
) -> None:
    """Continuously archive the Raft log of every shard.

    The archive allows point-in-time recovery. Stop the command with Ctrl-C; the next run resumes
    where it stopped. It starts by taking a base backup, and takes another whenever the archived log
    has a gap.

    Example: mailraft backup stream --store /srv/backup --keep 14
    """
    from mailraft.cluster.backup.format.store import Folder
    from mailraft.cluster.backup.nodes import Nodes
    from mailraft.cluster.backup.stream import Schedule, Stream

    folder = Folder(store, create=True)
    look = it.operator.map
    async with Nodes(await look(), it.connection.credentials, look) as nodes:

        def took(manifest: Manifest, why: str) -> None:
            line = f"{_line(manifest, len(nodes.groups))}: {why}"
            it.tell(line, {**_described(manifest), "why": why})

        streaming = Stream(
            nodes,
            folder,
            lambda: _take(it, nodes, folder, False, rate),
            told=lambda put: _tell_put(it, put),
            took=took,
            schedule=Schedule(base_every * 3600, keep),
            bytes_per_s=rate << 20,
        )
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(for_ or None):
                await streaming.run()


@app.command("list")
def list_(
    store: StoreOption,
    of: OfOption = "",
    output: OutputOption = Output.TABLE,
) -> None:
    """List backups and show how far the log is archived.

    Example: mailraft backup list --store /srv/backup
    """
    from mailraft.cluster.backup.format.archive import read_head
    from mailraft.cluster.backup.format.manifest import backups
    from mailraft.cluster.cli.describe import size

    with guarded(output):
        folder, cluster_id = opened(store, of)
        found = backups(folder, cluster_id)
        reach = read_head(folder, cluster_id)
    until_ms = min((each.time_ms for each in reach.values()), default=0)
    described = {
        "cluster": cluster_id,
        "archived_until_ms": until_ms,
        "backups": [_described(each) for each in found],
    }
    rows = [
        (
            each.id,
            when(each.began_ms),
            len(each.shards),
            sum(shard.accounts for shard in each.shards),
            sum(shard.messages for shard in each.shards),
            size(each.size_bytes),
            size(each.new_bytes),
            each.parent or "-",
        )
        for each in found
    ]
    headers = ("BACKUP", "STARTED", "SHARDS", "ACCOUNTS", "MESSAGES", "BYTES", "NEW", "PARENT")
    emit(output, described, headers, rows)
    if output is Output.TABLE:
        typer.echo(f"archived until {when(until_ms) if until_ms else '-'}")


@app.command()
def verify(
    store: StoreOption,
    ids: Annotated[
        list[str] | None,
        typer.Argument(metavar="[BACKUP]...", help="IDs of the backups to verify. Default: all."),
    ] = None,
    of: OfOption = "",
    scratch: ScratchOption = None,
    output: OutputOption = Output.TABLE,
) -> None:
    """Check that every backup can be restored.

    Reads all data, and restores each shard of each backup into a temporary directory together with
    the archived log that follows it. Lists any problems and then exits with status 1.

    Example: mailraft backup verify --store /srv/backup
    """
    from mailraft.cluster.backup.format.manifest import BackupNotFoundError
    from mailraft.cluster.backup.verify import verify as verified
    from mailraft.cluster.cli.describe import size

    began_s = time.monotonic()
    with guarded(output):
        folder, cluster_id = opened(store, of)
        total = sum(size_bytes for _, size_bytes in folder.list(""))
        with progress("verifying", total) as bar:
            found = verified(folder, cluster_id, tuple(ids or ()), bar.advance, folder=scratch)
        if ids and found.backups < len(set(ids)) and not found.problems:
            raise BackupNotFoundError("no such backup", "see: mailraft backup list")
    for problem in found.problems if output is Output.TABLE else ():
        say(problem, err=True)
    line = (
        f"{'DAMAGED' if found.problems else 'OK'} backups={found.backups} shards={found.shards} "
        f"rows={found.rows} bodies={found.bodies} segments={found.segments} "
        f"entries={found.entries} bytes={size(found.size_bytes)} "
        f"in {time.monotonic() - began_s:.1f} s"
    )
    tell(output, line, asdict(found))
    if found.problems:
        message = f"{len(found.problems)} problems were found"
        fail(output, "BACKUP_DAMAGED", message, "they are listed above", ExitCode.FAILED)


@app.command()
def prune(
    store: StoreOption,
    keep: Annotated[int, typer.Option(min=1, help="Number of most recent backups to keep.")],
    of: OfOption = "",
    dry_run: DryRunOption = False,
    output: OutputOption = Output.TABLE,
) -> None:
    """Remove old backups, keeping all data that newer ones need.

    Example: mailraft backup prune --store /srv/backup --keep 14
    """
    from mailraft.cluster.backup.prune import prune as pruned
    from mailraft.cluster.cli.describe import size

    with guarded(output):
        folder, cluster_id = opened(store, of)
        done = pruned(folder, cluster_id, keep, dry_run=dry_run)
    line = f"removed backups={len(done.backups)} chunks={done.chunks} segments={done.segments}"
    line += f" freed={size(done.freed_bytes)} kept={done.kept}"
    tell(output, line, {**asdict(done), "dry_run": dry_run}, dry=dry_run)


# ---- shared with `mailraft restore` --------------------------------------------------------------


def opened(store: Path, of: str) -> tuple[Folder, str]:
    """Open the backup store and return it with the ID of the cluster whose backups are used.

    Raises NoStoreError or BackupNotFoundError.
    """
    from mailraft.cluster.backup.format.manifest import only_cluster
    from mailraft.cluster.backup.format.store import Folder

    folder = Folder(store)
    return folder, of or only_cluster(folder)


# ---- helpers -------------------------------------------------------------------------------------


async def _take(it: Session, nodes: Nodes, store: BackupStore, full: bool, rate: int) -> Manifest:
    from mailraft.cluster.backup.create import create as take
    from mailraft.cluster.backup.format.manifest import backups

    known = backups(store, nodes.map.cluster_id)
    settings = await it.operator.settings()
    with progress("backing up", known[-1].size_bytes if known else 0) as bar:
        return await take(
            nodes,
            store,
            settings=settings,
            full=full,
            bytes_per_s=rate << 20,
            tell=bar.advance,
        )


def _tell_put(it: Session, put: Put) -> None:
    from mailraft.cluster.cli.describe import size

    line = f"archived entries={put.entries} bytes={size(put.stored_bytes)}"
    line += f" behind={put.behind_s:.1f} s"
    if put.failed:
        line += f" failed={len(put.failed)}: {next(iter(put.failed.values()))}"
    behind_s = None if math.isinf(put.behind_s) else round(put.behind_s, 3)
    failed = {str(group): why for group, why in put.failed.items()}
    it.tell(line, {**asdict(put), "behind_s": behind_s, "failed": failed})


def _line(manifest: Manifest, shards: int) -> str:
    from mailraft.cluster.cli.describe import size

    took_s = (manifest.ended_ms - manifest.began_ms) / 1000
    return (
        f"backup {manifest.id} shards={len(manifest.shards)}/{shards}"
        f" bytes={size(manifest.size_bytes)} new={size(manifest.new_bytes)} in {took_s:.1f} s"
    )


def _described(manifest: Manifest) -> dict[str, object]:
    return {
        "id": manifest.id,
        "began_ms": manifest.began_ms,
        "ended_ms": manifest.ended_ms,
        "parent": manifest.parent,
        "size_bytes": manifest.size_bytes,
        "new_bytes": manifest.new_bytes,
        "shards": [
            {
                "shard": each.group,
                "index": each.index,
                "accounts": each.accounts,
                "messages": each.messages,
                "bodies": each.bodies,
            }
            for each in manifest.shards
        ],
    }
