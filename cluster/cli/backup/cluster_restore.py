"""The commands `mailraft restore cluster` and `mailraft restore abandon`."""

from __future__ import annotations

import asyncio
import time
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.backup.time_format import format_time
from mailraft.cluster.cli import revocations
from mailraft.cluster.cli.backup.options import (
    ClusterIdOption,
    KeyFileOption,
    ScratchOption,
    StoreOption,
    open_store,
)
from mailraft.cluster.cli.backup.restore_parts import (
    AcceptPartialOption,
    AtOption,
    BackupOption,
    RequeueOption,
    format_counts,
    open_target,
    report_problems,
)
from mailraft.cluster.cli.output import print_text
from mailraft.cluster.cli.session import CommandSession, DryRunOption, admin_command
from mailraft.cluster.volumes.commands import check_temporary_files
from mailraft.common.progress import show_long_progress

if TYPE_CHECKING:
    from mailraft.cluster.backup.restoring.restore import RestoreTarget
    from mailraft.v1 import admin_pb2


@admin_command
async def restore_cluster(
    session: CommandSession,
    store: StoreOption,
    at: AtOption = None,
    backup: BackupOption = "",
    accept_partial: AcceptPartialOption = False,
    requeue: RequeueOption = False,
    keep_local: Annotated[
        bool,
        typer.Option(
            "--keep-local",
            help="Keep formerly cold bodies on the nodes, even if they have a bucket.",
        ),
    ] = False,
    copy: Annotated[
        bool,
        typer.Option("--copy", help="Copy the accounts, even if the shards could be installed."),
    ] = False,
    new_uid_validity: Annotated[
        bool | None,
        typer.Option(
            "--new-uidvalidity/--keep-uidvalidity",
            help="Whether IMAP clients may have mail that the backup lacks. Default: a new "
            "UIDVALIDITY, unless the backup service archived the log until the cluster was lost.",
            show_default=False,
        ),
    ] = None,
    of: ClusterIdOption = "",
    key_file: KeyFileOption = None,
    scratch: ScratchOption = None,
    dry_run: DryRunOption = False,
) -> None:
    """Restore every account in a backup into this cluster.

    In an empty cluster, the shards of the backup are installed, and all IDs and UIDs are kept.
    Otherwise the accounts are copied and get new IDs, and the existing contents are kept. The
    cluster may differ in size from the original. Cluster settings (`mailraft settings get`) are
    restored too, as are the revocations of the newest backup and of your certificate directory. If
    the nodes have a bucket, the bodies that were cold are moved to it during the restore.

    The backup is first read completely, and nothing is changed if it cannot supply the requested
    state. Gateways defer mail until the restore has finished. If it is interrupted, run it again to
    resume.

    Example: mailraft restore cluster --store /srv/backup
    """
    from mailraft.cluster.backup.restoring import restore
    from mailraft.cluster.backup.restoring.cluster_options import ClusterRestoreOptions
    from mailraft.cluster.backup.restoring.cluster_restore import ClusterRestore
    from mailraft.cluster.backup.restoring.shard_survey import BackupReader
    from mailraft.cluster.cli.describe import format_duration, format_size
    from mailraft.cluster.ops.revocations import RevocationRestoreResult
    from mailraft.wire import expiry

    check_temporary_files(scratch)
    start_s = time.monotonic()
    backup_store, cluster_id = await asyncio.to_thread(open_store, store, of, key_file)
    async with open_target(session) as target:
        restore.check_different_cluster(target, cluster_id)
        settings = await asyncio.to_thread(
            restore.read_settings, backup_store, cluster_id, at_ms=at, backup=backup
        )
        uses_bucket = not keep_local and await _has_bucket(session, target)
        restore_settings = partial(_restore_settings, session, settings, uses_bucket=uses_bucket)
        changed, pack_bytes = await restore_settings(dry_run=True)
        saved = await asyncio.to_thread(restore.read_revocations, backup_store, cluster_id)
        revoked = RevocationRestoreResult()

        async def prepare_cluster() -> None:
            nonlocal revoked
            # A leaked key must be refused before there is any mail to read.
            revoked = await revocations.restore_recorded(session, saved, dry_run=dry_run)
            await restore_settings(dry_run=dry_run)

        reader = BackupReader(backup_store, cluster_id, at, backup, accept_partial, scratch)
        options = ClusterRestoreOptions(
            requeue=requeue,
            cold_pack_bytes=pack_bytes,
            dry_run=dry_run,
            copy=copy,
            renew_uid_validity=new_uid_validity,
            before_writing=prepare_cluster,
            show_progress=show_long_progress,
            announce=partial(print_text, err=True),
        )
        result = await ClusterRestore(reader, target, options).run()
    if settings is not None and settings.cold_after_ms and not uses_bucket:
        result.notes.append(
            "all bodies were restored to the nodes, without the settings of cold storage; to move "
            "them, give every node a bucket and run: mailraft cold enable"
        )
    for field in expiry.SETTINGS.values():
        name = field.removesuffix("_ms")
        if name in changed and (age_ms := getattr(settings, field)):
            result.notes.append(
                f"the restored setting {name} lets mail expire after {format_duration(age_ms)}; "
                f"to keep that mail, run: mailraft settings set {name}=0"
            )
    line = (
        f"restored shards={result.shards} accounts={result.accounts} messages={result.messages} "
        f"appended={result.appended} kept={result.kept} deleted={result.deleted} "
        f"bytes={format_size(result.new_bytes)} newest={format_time(result.clock_ms)} "
        f"settings={','.join(changed) or 'unchanged'}"
        f"{format_counts(documents=result.documents, requeued=result.requeued, cold=result.cold)}"
        f"{format_counts(revocations=len(revoked.added))} "
        f"in {time.monotonic() - start_s:.1f} s"
    )
    result.notes += revoked.problems
    document = {**asdict(result), "settings": changed, "revocations": len(revoked.added)}
    session.print_result(line, document, dry=dry_run)
    report_problems(session, result.notes, [*result.failed, *result.damaged])
    revocations.fail_if_not_revoked(session, revoked.problems)


@admin_command
async def abandon_restore(session: CommandSession, dry_run: DryRunOption = False) -> None:
    """End an interrupted cluster restore without completing it.

    Gateways then accept mail again, and reject that of the accounts that were not restored. A later
    `mailraft restore cluster` adds what is missing.

    Example: mailraft restore abandon
    """
    from mailraft.cluster.backup.restoring import cluster_restore

    async with open_target(session) as target:
        was_unfinished = await cluster_restore.abandon_restore(target, dry_run=dry_run)
    line = "abandoned the restore" if was_unfinished else "no restore is unfinished"
    session.print_result(line, {"abandoned": was_unfinished}, dry=dry_run)


async def _restore_settings(
    session: CommandSession, saved: admin_pb2.Settings | None, *, uses_bucket: bool, dry_run: bool
) -> tuple[list[str], int]:
    """Restore the cluster settings from the backup.

    Returns the names of those that differed, and the size of the packs for formerly cold bodies,
    which is 0 if they stay local.
    """
    from mailraft.node.cold.settings import FIELDS, ColdSettings

    if saved is None:
        return [], ColdSettings().pack_bytes if uses_bucket else 0
    current = await session.operator.settings()
    # What an operator has chosen for the new cluster's cold storage takes precedence.
    is_chosen = bool(current.cold_after_ms or current.cold_recall)
    cold = ColdSettings.from_policy(current if is_chosen else saved)
    moves = uses_bucket and not cold.recall
    # The saved leader zones may be the very site that was lost.
    skipped = ("etag", "leader_zones", *(() if moves and not is_chosen else FIELDS))
    names = [each.name for each in saved.DESCRIPTOR.fields if each.name not in skipped]
    changed = [name for name in names if getattr(current, name) != getattr(saved, name)]
    if changed:
        await session.operator.change_settings(saved, changed, validate=dry_run)
    return [name.removesuffix("_ms") for name in changed], cold.pack_bytes if moves else 0


async def _has_bucket(session: CommandSession, target: RestoreTarget) -> bool:
    """Return whether any node has a bucket. The first move names a node that has none."""
    from mailraft.cluster.ops.cold_storage import ColdStorageAdmin

    async with ColdStorageAdmin(target.map, session.node_credentials) as admin:
        return any(node.url for node in (await admin.fetch_status()).nodes)
