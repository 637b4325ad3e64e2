"""The `mailraft backup` commands that create and prune backups, and archive the log."""

from __future__ import annotations

import asyncio
import contextlib
import math
import signal
import threading
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.backup.concurrency import call_store
from mailraft.cluster.cli.backup import inspection, keys
from mailraft.cluster.cli.backup.options import (
    ClusterIdOption,
    KeyFileOption,
    StoreOption,
    open_store,
)
from mailraft.cluster.cli.output import (
    Output,
    OutputOption,
    fail,
    print_result,
    print_warnings,
    report_errors,
)
from mailraft.cluster.cli.quantities import make_duration_parser, parse_mebibytes
from mailraft.cluster.cli.session import CommandSession, DryRunOption, admin_command
from mailraft.cluster.errors import ExitCode, SettingsError
from mailraft.cluster.volumes.commands import check_backup_store
from mailraft.common.progress import show_progress

if TYPE_CHECKING:
    from mailraft.cluster.backup.body_restorer import LostBodyRestorer
    from mailraft.cluster.backup.format.manifest import BackupManifest
    from mailraft.cluster.backup.format.store import BackupStore
    from mailraft.cluster.backup.node_client import BackupNodeClient
    from mailraft.cluster.backup.schedule import BackupSchedule
    from mailraft.cluster.backup.stream import ArchiveProgress

_LAST_POLL_S = 10.0

app = typer.Typer(
    help="Back up a cluster: create, stream, list, verify, prune.",
    no_args_is_help=True,
    rich_markup_mode=None,
)

app.add_typer(keys.app)

RateOption = Annotated[
    int,
    typer.Option(
        "--rate",
        parser=parse_mebibytes,
        metavar="MIB",
        help="Read at most this many MiB/s from each node; 0 uses the node's own limit.",
    ),
]
WeeklyOption = Annotated[
    int, typer.Option(min=0, help="Also keep one older backup for each of this many weeks.")
]
MonthlyOption = Annotated[
    int, typer.Option(min=0, help="Also keep one older backup for each of this many months.")
]


@app.command()
@admin_command
async def create(
    session: CommandSession,
    store: StoreOption,
    full: Annotated[
        bool, typer.Option("--full", help="Read all message bodies, not only new ones.")
    ] = False,
    skip_lost_bodies: Annotated[
        bool,
        typer.Option(
            "--skip-lost-bodies",
            help="Exit with status 0 if only lost bodies are omitted, as for a missing pack.",
        ),
    ] = False,
    rate: RateOption = 0,
    key_file: KeyFileOption = None,
    dry_run: DryRunOption = False,
) -> None:
    """Back up every shard while the cluster is online.

    The backup is incremental: message bodies that are already in the previous backup are verified
    in the store, and read from the cluster only if they are missing or damaged.

    A body that no replica can read is omitted, and a later backup adds it. The command then exits
    with status 1, or with 3 if the cause may pass, such as an outage of cold storage.

    Example: mailraft backup create --store /srv/backup
    """
    from mailraft.cluster.backup.node_client import BackupNodeClient
    from mailraft.cluster.backup.stores.opening import open_backup_store

    check_backup_store(store, key_file)
    async with BackupNodeClient(
        await session.operator.map(), session.node_credentials, session.operator.map
    ) as nodes:
        if dry_run:
            parent = await asyncio.to_thread(_find_parent_id, store, key_file, nodes.map.cluster_id)
            parent = "" if full else parent
            line = f"a backup of {len(nodes.groups)} shards, " + (
                f"bodies that are not in {parent}" if parent else "all bodies"
            )
            session.print_result(line, {"shards": len(nodes.groups), "parent": parent}, dry=True)
            return
        backup_store = await asyncio.to_thread(open_backup_store, store, key_file, create=True)
        manifest = await _take_backup(session, nodes, backup_store, full, rate)
    session.print_result(_format_summary(manifest), inspection.manifest_to_json(manifest))
    is_temporary = any(each.is_omission_temporary for each in manifest.shards)
    if is_temporary or (manifest.omitted_bodies and not skip_lost_bodies):
        message = f"the backup {manifest.id} has everything except {manifest.omitted_bodies} bodies"
        code = ExitCode.UNAVAILABLE if is_temporary else ExitCode.FAILED
        fail(session.output, "BACKUP_INCOMPLETE", message, inspection.INCOMPLETE_HINT, code)


@app.command()
@admin_command
async def stream(
    session: CommandSession,
    store: StoreOption,
    base_every: Annotated[
        float,
        typer.Option(
            parser=make_duration_parser("h"),
            metavar="HOURS",
            help="Interval between base backups; 0 disables periodic backups.",
        ),
    ] = 24.0,
    keep: Annotated[
        int, typer.Option(min=0, help="Keep this many backups and prune older ones; 0 keeps all.")
    ] = 0,
    keep_weekly: WeeklyOption = 0,
    keep_monthly: MonthlyOption = 0,
    verify_rate: Annotated[
        int,
        typer.Option(
            parser=parse_mebibytes,
            metavar="MIB",
            help="Read at most this many MiB/s from the store to verify it between backups.",
        ),
    ] = 4,
    for_: Annotated[
        float,
        typer.Option(
            "--for",
            parser=make_duration_parser("s"),
            metavar="SECONDS",
            help="Stop after this many seconds; 0 runs until interrupted.",
        ),
    ] = 0.0,
    rate: RateOption = 0,
    key_file: KeyFileOption = None,
    dry_run: DryRunOption = False,
) -> None:
    """Continuously archive the Raft log of every shard.

    The archive allows point-in-time recovery. Stop the command with Ctrl-C or SIGTERM; the next run
    resumes where it stopped. It starts by taking a base backup, and takes another whenever the
    archived log has a gap. It also verifies the store continuously, and repairs it from the
    cluster. If no node has an intact copy of a message body, the command restores it from the
    store.

    Example: mailraft backup stream --store /srv/backup --keep 14
    """
    from mailraft.cluster.backup.body_restorer import LostBodyRestorer
    from mailraft.cluster.backup.node_client import BackupNodeClient
    from mailraft.cluster.backup.schedule import BackupSchedule
    from mailraft.cluster.backup.stores.opening import open_backup_store
    from mailraft.cluster.backup.stream import LogArchiver

    if (keep_weekly or keep_monthly) and not keep:
        raise SettingsError("--keep-weekly and --keep-monthly need --keep, whose default keeps all")
    if verify_rate < 1:
        raise SettingsError("--verify-rate must be at least 1 MiB/s")
    check_backup_store(store, key_file)
    schedule = BackupSchedule(base_every * 3600, keep, keep_weekly, keep_monthly)
    if dry_run:
        cluster_id = (await session.operator.map()).cluster_id
        await asyncio.to_thread(_print_stream_plan, session, cluster_id, store, key_file, schedule)
        return
    backup_store = await asyncio.to_thread(open_backup_store, store, key_file, create=True)
    fetch_map = session.operator.map
    async with BackupNodeClient(await fetch_map(), session.node_credentials, fetch_map) as nodes:

        def print_backup(manifest: BackupManifest, reason: str) -> None:
            line = f"{_format_summary(manifest)}: {reason}"
            session.print_result(line, {**inspection.manifest_to_json(manifest), "why": reason})

        restorer = LostBodyRestorer(nodes, backup_store)
        archiver = LogArchiver(
            nodes,
            backup_store,
            lambda: _take_backup(session, nodes, backup_store, False, rate, restorer=restorer),
            on_progress=lambda report: _print_archive_progress(session, report),
            on_backup=print_backup,
            schedule=schedule,
            verify_bytes_per_s=verify_rate << 20,
            bytes_per_s=rate << 20,
            restorer=restorer,
        )
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(for_ or None) as limit:
                with _expire_on_sigterm(limit):
                    await archiver.run()
        # The cluster may be stopping for good, and may no longer respond.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_LAST_POLL_S):
                await archiver.archive_remaining()


@contextlib.contextmanager
def _expire_on_sigterm(limit: asyncio.Timeout) -> Iterator[None]:
    """Let SIGTERM end a block as its time limit does, so that the buffered log is archived."""
    loop = asyncio.get_running_loop()

    def expire() -> None:
        if not limit.expired():
            limit.reschedule(loop.time())

    if threading.current_thread() is not threading.main_thread():
        yield
        return
    loop.add_signal_handler(signal.SIGTERM, expire)
    try:
        yield
    finally:
        loop.remove_signal_handler(signal.SIGTERM)


app.command("list")(inspection.list_)
app.command()(inspection.verify)


@app.command()
def prune(
    store: StoreOption,
    keep: Annotated[int, typer.Option(min=1, help="Number of most recent backups to keep.")],
    keep_weekly: WeeklyOption = 0,
    keep_monthly: MonthlyOption = 0,
    drop_damaged: Annotated[
        bool,
        typer.Option("--drop-damaged", help="Read all backups, and remove the damaged ones too."),
    ] = False,
    of: ClusterIdOption = "",
    force: Annotated[
        bool,
        typer.Option("--force", help="Resume pruning after a copy of the cluster used the store."),
    ] = False,
    key_file: KeyFileOption = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.TABLE,
) -> None:
    """Remove old backups, keeping all data that newer ones need.

    The newest backup is read first, and nothing is removed if it is damaged. Chunks that contain
    deleted mail are then rewritten without it.

    Example: mailraft backup prune --store /srv/backup --keep 14
    """
    from mailraft.cluster.backup.compaction import describe_compaction_problems
    from mailraft.cluster.backup.last_copies import describe_last_copies
    from mailraft.cluster.backup.prune import prune as prune_backups
    from mailraft.cluster.cli.describe import format_size

    with report_errors(output):
        backup_store, cluster_id = open_store(store, of, key_file)
        result = prune_backups(
            backup_store,
            cluster_id,
            keep,
            weekly=keep_weekly,
            monthly=keep_monthly,
            drop_damaged=drop_damaged,
            dry_run=dry_run,
            force=force,
        )
    if result.last_copies:
        print_warnings([describe_last_copies(result.last_copies)])
    if result.compaction_problems:
        print_warnings([describe_compaction_problems(result.compaction_problems)])
    line = (
        f"removed backups={len(result.backups)} chunks={result.chunks} segments={result.segments}"
    )
    line += f" freed={format_size(result.freed_bytes)} kept={result.kept}"
    if result.compacted_chunks:
        line += f" compacted={result.compacted_chunks}"
    print_result(output, line, {**asdict(result), "dry_run": dry_run}, dry=dry_run)


@app.command("clear-alarms")
@admin_command
async def clear_alarms(session: CommandSession, dry_run: DryRunOption = False) -> None:
    """Clear the backup alarms after the backup service has been removed.

    The cluster then expects no backups until a backup service reports to it again.

    Example: mailraft backup clear-alarms
    """
    from mailraft.cluster.backup.node_client import BackupNodeClient
    from mailraft.internal.v1 import backup_status_pb2
    from mailraft.v1 import cluster_pb2
    from mailraft.wire import errors

    cluster_map = await session.operator.map()
    members = [each for each in cluster_map.nodes if each.state != cluster_pb2.NODE_STATE_REMOVED]
    if not dry_run:
        async with BackupNodeClient(cluster_map, session.node_credentials) as nodes:
            reached = await nodes.record_status(backup_status_pb2.BackupStatus())
        if missed := [each.name for each in members if each.id not in reached]:
            raise errors.UnavailableError(
                f"the backup alarms were not cleared on {', '.join(missed)}; each node must be up "
                "and run release 0.7.0 or later, and the certificate needs the role operator or "
                "backup"
            )
    line = f"cleared the backup alarms on {len(members)} nodes"
    session.print_result(line, {"nodes": len(members)}, dry=dry_run)


# ---- helpers -------------------------------------------------------------------------------------


def _find_parent_id(location: str, key_file: Path | None, cluster_id: str) -> str:
    """Return the ID of the backup that the next one would build on, without writing anything."""
    from mailraft.cluster.backup.create import find_parent
    from mailraft.cluster.backup.format.manifest import list_intact_backups
    from mailraft.cluster.backup.stores.opening import open_for_dry_run

    store = open_for_dry_run(location, key_file)
    if store is None:
        return ""
    parent = find_parent(store, *list_intact_backups(store, cluster_id))
    return parent.id if parent is not None else ""


async def _take_backup(
    session: CommandSession,
    nodes: BackupNodeClient,
    store: BackupStore,
    full: bool,
    rate: int,
    *,
    restorer: LostBodyRestorer | None = None,
) -> BackupManifest:
    """Take a backup. Only the backup service, which also archives the log, passes `restorer`."""
    from mailraft.cluster.backup.create import create as create_backup
    from mailraft.cluster.backup.format.manifest import (
        describe_skipped_manifest,
        list_intact_backups,
    )

    existing, damaged = await call_store(store, list_intact_backups, store, nodes.map.cluster_id)
    print_warnings([describe_skipped_manifest(name) for name in damaged])
    settings = await session.operator.settings()
    with show_progress("backing up", existing[-1].size_bytes if existing else 0) as bar:
        manifest = await create_backup(
            nodes,
            store,
            settings=settings,
            full=full,
            allow_incomplete=True,
            is_log_archived=restorer is not None,
            restore_lost=restorer.step if restorer is not None else None,
            bytes_per_s=rate << 20,
            on_progress=bar.advance,
        )
    if omission := manifest.describe_omission():
        print_warnings([f"{omission}; `mailraft backup verify` names their messages"])
    else:
        await nodes.record_backup()
    return manifest


def _print_stream_plan(
    session: CommandSession,
    cluster_id: str,
    location: str,
    key_file: Path | None,
    schedule: BackupSchedule,
) -> None:
    from mailraft.cluster.backup.format.manifest import list_intact_backups
    from mailraft.cluster.backup.retention import select_long_term
    from mailraft.cluster.backup.stores.opening import open_for_dry_run

    store = open_for_dry_run(location, key_file)
    manifests, damaged = list_intact_backups(store, cluster_id) if store is not None else ([], [])
    ids = [each.id for each in manifests]
    # Pruning follows a new backup, which counts as one of those that are kept.
    pruned = []
    if manifests and schedule.keep and not damaged:
        older = manifests[: max(0, len(ids) + 1 - schedule.keep)]
        long_term = select_long_term(
            older, manifests[-1].began_ms, weekly=schedule.weekly, monthly=schedule.monthly
        )
        pruned = [each.id for each in older if each.id not in long_term]
    start = f"continue after backup {ids[-1]}" if ids else "take a base backup"
    line = f"{start}, and archive the log in {location}"
    if pruned:
        line += f"; the next base backup prunes {', '.join(pruned)}"
    document = {"newest_backup": ids[-1] if ids else "", "pruned": pruned, "dry_run": True}
    session.print_result(line, document, dry=True)


def _print_archive_progress(session: CommandSession, report: ArchiveProgress) -> None:
    from mailraft.cluster.cli.describe import format_size

    line = f"archived entries={report.entries} bytes={format_size(report.stored_bytes)}"
    line += f" behind={report.behind_s:.1f} s"
    if report.failed:
        line += f" failed={len(report.failed)}: {next(iter(report.failed.values()))}"
    if report.omitted_bodies:
        line += f" omitted={sum(report.omitted_bodies.values())}"
    behind_s = None if math.isinf(report.behind_s) else round(report.behind_s, 3)
    failed = {str(group): reason for group, reason in report.failed.items()}
    omitted = {str(group): count for group, count in report.omitted_bodies.items()}
    document = {**asdict(report), "behind_s": behind_s, "failed": failed, "omitted_bodies": omitted}
    session.print_result(line, document)


def _format_summary(manifest: BackupManifest) -> str:
    from mailraft.cluster.cli.describe import format_size

    shards = len(manifest.shards)  # A backup that lacks a shard is never completed.
    elapsed_s = (manifest.ended_ms - manifest.began_ms) / 1000
    omitted = f" omitted={manifest.omitted_bodies}" if manifest.omitted_bodies else ""
    return (
        f"backup {manifest.id} shards={shards}/{shards} "
        f"bytes={format_size(manifest.size_bytes)} new={format_size(manifest.new_bytes)}"
        f"{omitted} in {elapsed_s:.1f} s"
    )
