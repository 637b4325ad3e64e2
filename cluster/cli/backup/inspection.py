"""The commands that only read a backup store: `mailraft backup list` and `verify`."""

from __future__ import annotations

import time
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.backup.time_format import format_time
from mailraft.cluster.cli.backup.options import (
    ClusterIdOption,
    KeyFileOption,
    ScratchOption,
    StoreOption,
    open_store,
)
from mailraft.cluster.cli.output import (
    Output,
    OutputOption,
    emit,
    fail,
    print_result,
    print_text,
    print_warnings,
    report_errors,
)
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.volumes.commands import check_temporary_files
from mailraft.common.progress import show_progress

if TYPE_CHECKING:
    from mailraft.cluster.backup.coverage import StoreCoverage
    from mailraft.cluster.backup.format.manifest import BackupManifest
    from mailraft.cluster.backup.verify import VerificationResult

# `backup list` verifies the checksums of files up to this total size, and the presence of all.
LIST_READ_BYTES = 64 * 1024 * 1024
INCOMPLETE_HINT = "remove the cause, and take another backup (docs/backup.md#incomplete-backups)"


def list_(
    store: StoreOption,
    of: ClusterIdOption = "",
    key_file: KeyFileOption = None,
    output: OutputOption = Output.TABLE,
) -> None:
    """List the backups, the times that can be restored, and each gap.

    Checks that all files are present, but reads only the newest. Exits with status 1 if a file is
    missing or damaged, or if the newest backup is incomplete.

    Example: mailraft backup list --store /srv/backup
    """
    from mailraft.cluster.backup.coverage import compute_coverage
    from mailraft.cluster.backup.inventory import StoreInventory
    from mailraft.cluster.cli.describe import format_size

    with report_errors(output):
        backup_store, cluster_id = open_store(store, of, key_file)
        inventory = StoreInventory(backup_store, cluster_id)
        unread = inventory.read_files(LIST_READ_BYTES)
        coverage = compute_coverage(inventory)
        incomplete = inventory.list_incomplete()
    manifests = inventory.backups.manifests
    problems = list(inventory.damaged.values())
    problems += coverage.list_problems(problems)
    until_ms = min((each.time_ms for each in inventory.head.values()), default=0)
    # The archive counts only as far as it can be restored.
    until_ms = min(until_ms, coverage.ranges[-1].until_ms if coverage.ranges else 0)
    document = {
        "cluster": cluster_id,
        "archived_until_ms": until_ms,
        "backups": [manifest_to_json(each) for each in manifests],
        "coverage": asdict(coverage),
        "problems": problems,
        "incomplete": incomplete,
        "unread_files": unread,
    }
    rows = [
        (
            each.id,
            format_time(each.began_ms),
            len(each.shards),
            sum(shard.accounts for shard in each.shards),
            sum(shard.messages for shard in each.shards),
            format_size(each.size_bytes),
            format_size(each.new_bytes),
            each.parent or "-",
        )
        for each in manifests
    ]
    headers = ("BACKUP", "STARTED", "SHARDS", "ACCOUNTS", "MESSAGES", "BYTES", "NEW", "PARENT")
    emit(output, document, headers, rows)
    if output is Output.TABLE:
        _print_coverage(coverage)
        if unread:
            print_text(f"{unread} files were not read; `mailraft backup verify` reads all")
        typer.echo(f"archived until {format_time(until_ms) if until_ms else '-'}")
    print_warnings(each.describe_omission() for each in manifests[:-1] if each.omitted_bodies)
    for problem in [*problems, *incomplete]:
        print_text(problem, err=True)
    if problems or incomplete:
        raise typer.Exit(ExitCode.FAILED)


def verify(
    store: StoreOption,
    ids: Annotated[
        list[str] | None,
        typer.Argument(metavar="[BACKUP]...", help="IDs of the backups to verify. Default: all."),
    ] = None,
    of: ClusterIdOption = "",
    key_file: KeyFileOption = None,
    scratch: ScratchOption = None,
    output: OutputOption = Output.TABLE,
) -> None:
    """Check that every backup can be restored.

    Reads all data, and restores each shard of each backup into a temporary directory together with
    the archived log that follows it. Shows the times that can be restored and each gap. Lists any
    problems, and the messages that cannot be restored, and then exits with status 1. It does so too
    if the newest backup or a selected one is incomplete.

    Example: mailraft backup verify --store /srv/backup
    """
    from mailraft.cluster.backup.format.manifest import BackupNotFoundError
    from mailraft.cluster.backup.verify import verify as verify_backups
    from mailraft.cluster.cli.describe import format_size

    start_s = time.monotonic()
    with report_errors(output):
        check_temporary_files(scratch)
        backup_store, cluster_id = open_store(store, of, key_file)
        total = sum(size_bytes for _, size_bytes in backup_store.list(""))
        with show_progress("verifying", total) as bar:
            result = verify_backups(
                backup_store, cluster_id, tuple(ids or ()), bar.advance, scratch_directory=scratch
            )
        if ids and result.backups < len(set(ids)) and not result.problems:
            raise BackupNotFoundError("no such backup", "see: mailraft backup list")
    if output is Output.TABLE:
        _print_findings(result)
    line = (
        f"{result.status} backups={result.backups} shards={result.shards} "
        f"rows={result.rows} bodies={result.bodies} segments={result.segments} "
        f"entries={result.entries} bytes={format_size(result.size_bytes)} "
        f"in {time.monotonic() - start_s:.1f} s"
    )
    print_result(output, line, {"status": result.status, **asdict(result)})
    if output is Output.TABLE:
        _print_coverage(result.coverage)
    if result.problems:
        message = f"{len(result.problems)} problems were found"
        fail(output, "BACKUP_DAMAGED", message, "they are listed above", ExitCode.FAILED)
    if result.incomplete:
        fail(output, "BACKUP_INCOMPLETE", result.incomplete[0], INCOMPLETE_HINT, ExitCode.FAILED)


def _print_findings(result: VerificationResult) -> None:
    print_warnings(result.warnings)
    for problem in [*result.problems, *result.incomplete]:
        print_text(problem, err=True)
    for backup_id, messages in result.unreadable.items():
        for message in messages:
            print_text(f"{backup_id} cannot restore {message.description}", err=True)
    if result.unlisted_messages:
        print_text(f"{result.unlisted_messages} further messages cannot be restored", err=True)


def _print_coverage(coverage: StoreCoverage) -> None:
    for each in coverage.ranges:
        print_text(f"restorable from {format_time(each.from_ms)} to {format_time(each.until_ms)}")
    for shards, gap in coverage.merge_gaps():
        print_text(f"gap in {' '.join(f's{each}' for each in shards)} {gap.describe()}")


def manifest_to_json(manifest: BackupManifest) -> dict[str, object]:
    return {
        "id": manifest.id,
        "began_ms": manifest.began_ms,
        "ended_ms": manifest.ended_ms,
        "parent": manifest.parent,
        "size_bytes": manifest.size_bytes,
        "new_bytes": manifest.new_bytes,
        "complete": not manifest.omitted_bodies,
        "shards": [
            {
                "shard": each.group,
                "index": each.index,
                "accounts": each.accounts,
                "messages": each.messages,
                "bodies": each.bodies,
                "omitted_bodies": len(each.omitted),
                "omission_cause": each.omission_cause,
            }
            for each in manifest.shards
        ],
    }
