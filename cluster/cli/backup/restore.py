"""The `mailraft restore` commands: restore one account, lost packs, or a whole cluster."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from mailraft.cluster.backup.time_format import format_time
from mailraft.cluster.cli import revocations
from mailraft.cluster.cli.backup import packs
from mailraft.cluster.cli.backup.options import (
    ClusterIdOption,
    KeyFileOption,
    ScratchOption,
    StoreOption,
    open_store,
)
from mailraft.cluster.cli.mail import references
from mailraft.cluster.cli.output import Output, fail, print_text
from mailraft.cluster.cli.quantities import parse_time_ms
from mailraft.cluster.cli.session import CommandSession, DryRunOption, admin_command
from mailraft.cluster.errors import ExitCode, SettingsError
from mailraft.cluster.volumes.commands import check_temporary_files
from mailraft.common.progress import show_long_progress, show_progress

if TYPE_CHECKING:
    from mailraft.cluster.backup.restoring.account_writer import AccountRestoreResult
    from mailraft.cluster.backup.restoring.preview import MailboxPreview
    from mailraft.cluster.backup.restoring.recovery import RecoveryRestoreResult
    from mailraft.cluster.backup.restoring.restore import RestoreTarget
    from mailraft.node.cold.access import OpenBucket
    from mailraft.v1 import admin_pb2

app = typer.Typer(
    help="Restore from a backup: account, cluster, packs, abandon.",
    no_args_is_help=True,
    rich_markup_mode=None,
)


class _Failure(NamedTuple):
    """How the command reports that some mail was not restored."""

    reason: str
    hint: str


_BACKUP_FAILURE = _Failure(
    "BACKUP_DAMAGED",
    "the other mail is not affected; to find an intact backup, run: mailraft backup verify",
)
_COPY_FAILURE = _Failure(
    "RESTORE_INCOMPLETE",
    "the rest is not affected; the reason is given above for each of them",
)

AtOption = Annotated[
    int | None,
    typer.Option(
        "--at",
        parser=parse_time_ms,
        metavar="TIME",
        help="Point in time to restore, for example 2026-11-24T12:00:00Z. Default: the latest "
        "archived state.",
        show_default=False,
    ),
]
BackupOption = Annotated[
    str, typer.Option("--backup", metavar="ID", help="Start from this backup.")
]
AcceptPartialOption = Annotated[
    bool,
    typer.Option(
        "--accept-partial",
        help="If the store is damaged or has a gap, restore what remains instead of nothing.",
    ),
]
RequeueOption = Annotated[
    bool,
    typer.Option(
        "--requeue",
        help="Send the outgoing mail that was queued or scheduled at the restored time. Its "
        "recipients may have received it already.",
    ),
]


@app.command("account")
@admin_command
async def restore_account(
    session: CommandSession,
    store: StoreOption = "",
    accounts: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="ACCOUNT...", help="The account, or several with --before-recovery."
        ),
    ] = None,
    at: AtOption = None,
    backup: BackupOption = "",
    into: Annotated[
        str,
        typer.Option(
            "--into", metavar="ACCOUNT", help="Restore into this account. Default: in place."
        ),
    ] = "",
    mailbox: Annotated[
        str | None,
        typer.Option(
            "--mailbox",
            metavar="NAME",
            help="Restore only this mailbox and its children, for example Projects/2026.",
            show_default=False,
        ),
    ] = None,
    keep_new: Annotated[
        bool, typer.Option("--keep-new", help="Keep messages and mailboxes that were added later.")
    ] = False,
    before_recovery: Annotated[
        bool,
        typer.Option(
            "--before-recovery",
            help="Restore only the data that `mailraft unsafe recover` lost.",
        ),
    ] = False,
    all_accounts: Annotated[
        bool, typer.Option("--all", help="With --before-recovery, restore every account.")
    ] = False,
    from_copy: Annotated[
        Path | None,
        typer.Option(
            "--from-copy",
            metavar="DIRECTORY",
            help="With --before-recovery, read a kept copy or the data directory of an old node "
            "instead of a backup.",
            show_default=False,
        ),
    ] = None,
    node_config: Annotated[
        Path | None,
        typer.Option(
            "--node-config",
            metavar="FILE",
            help="With --from-copy, the settings file of a node, through whose bucket cold bodies "
            "are read.",
            show_default=False,
        ),
    ] = None,
    requeue: RequeueOption = False,
    accept_partial: AcceptPartialOption = False,
    of: ClusterIdOption = "",
    key_file: KeyFileOption = None,
    scratch: ScratchOption = None,
    dry_run: DryRunOption = False,
) -> None:
    """Restore an account to a point in time.

    In an in-place restore, unchanged messages keep their IDs and UIDs, and the others are written
    again with new ones. Messages that arrived later are expunged. They can be undeleted, unless the
    account's expunged mail exceeds its storage quota. With --keep-new they are kept, as are
    mailboxes that were created or renamed later. With --into, the existing contents of the target
    account are kept. With --mailbox, the messages that this mailbox and its children have lost are
    added, and nothing else changes. Quotas do not limit what is restored. A dry run lists the
    mailboxes, and the first subjects of the messages that each would get.

    If the store cannot supply the requested state, nothing is changed. Lost bodies of existing
    messages are repaired.

    With --before-recovery, lost mail, flags, folders, documents and accounts are restored, unless
    they have been changed or deleted since. All other lost changes are named, so that you can
    repeat them: deletions, settings, passwords, rights and, with --all, aliases.

    With --from-copy, the mail that a forced recovery has lost comes from the disk of an old node,
    which is only read. The command can be repeated, also with other copies and with a backup. It
    names whatever it cannot restore, and then exits with status 1.

    Example: mailraft restore account alice --store /srv/backup
    """
    from mailraft.cluster.backup.restoring import from_copies, recovery, restore

    if all_accounts == bool(accounts):
        raise typer.BadParameter("specify either ACCOUNT or --all")
    account = accounts[0] if accounts and len(accounts) == 1 else None
    if account is None and (not before_recovery or into or mailbox is not None):
        raise typer.BadParameter(
            "several accounts need --before-recovery, and allow neither --into nor --mailbox"
        )
    if before_recovery and (at is not None or backup):
        raise typer.BadParameter("--before-recovery cannot be combined with --at or --backup")
    if mailbox is not None and requeue:
        raise typer.BadParameter("--mailbox and --requeue cannot be combined")
    check_temporary_files(scratch)
    _check_source(store, from_copy, node_config, allows_copy=before_recovery and mailbox is None)
    if before_recovery and not (all_accounts or into or mailbox is not None):
        session.warn("lost changes of aliases and of other accounts are named only with --all")
    if from_copy is not None:
        bucket = None if node_config is None else _open_bucket(node_config)
        if into:
            await references.warn_if_new(session, into)
        async with _open_target(session) as target:
            with show_progress("restoring", 0) as bar:
                results = await from_copies.restore_from_copy(
                    from_copy,
                    target,
                    accounts or None,
                    into=into,
                    bucket=bucket,
                    requeue=requeue,
                    dry_run=dry_run,
                    scratch_directory=scratch,
                    on_progress=bar.advance,
                )
        _report_accounts(session, results, _COPY_FAILURE, dry_run=dry_run)
        return
    start_s = time.monotonic()
    backup_store, cluster_id = await asyncio.to_thread(open_store, store, of, key_file)
    async with _open_target(session) as target:
        if account is None:
            with show_progress("restoring", 0) as bar:
                results = await recovery.restore_lost_mail(
                    backup_store,
                    cluster_id,
                    target,
                    accounts or None,
                    requeue=requeue,
                    accept_partial=accept_partial,
                    dry_run=dry_run,
                    scratch_directory=scratch,
                    on_progress=bar.advance,
                )
            _report_accounts(session, results, _BACKUP_FAILURE, dry_run=dry_run)
            return
        await references.warn_if_new(session, into or account)
        with show_progress("restoring", 0) as bar:
            result = await restore.restore_account(
                backup_store,
                cluster_id,
                target,
                account,
                at_ms=at,
                backup=backup,
                accept_partial=accept_partial,
                into=into,
                mailbox=mailbox,
                keep_new=keep_new,
                before_recovery=before_recovery,
                requeue=requeue,
                dry_run=dry_run,
                scratch_directory=scratch,
                on_progress=bar.advance,
            )
    line = _format_account(result)
    line += f" in {time.monotonic() - start_s:.1f} s"
    session.print_result(line, asdict(result), dry=dry_run)
    if session.output is Output.TABLE:
        for each in _format_preview(result.preview):
            print_text(each)
    await references.warn_of_stale(session, result.account_id)
    _report_problems(session, result.notes, result.damaged)


@app.command("cluster")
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
            "UIDVALIDITY, unless the latest state is restored from an intact log archive.",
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
    async with _open_target(session) as target:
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
        f"{_format_counts(documents=result.documents, requeued=result.requeued, cold=result.cold)}"
        f"{_format_counts(revocations=len(revoked.added))} "
        f"in {time.monotonic() - start_s:.1f} s"
    )
    result.notes += revoked.problems
    document = {**asdict(result), "settings": changed, "revocations": len(revoked.added)}
    session.print_result(line, document, dry=dry_run)
    _report_problems(session, result.notes, [*result.failed, *result.damaged])
    revocations.fail_if_not_revoked(session, revoked.problems)


@app.command("abandon")
@admin_command
async def abandon_restore(session: CommandSession, dry_run: DryRunOption = False) -> None:
    """End an interrupted cluster restore without completing it.

    Gateways then accept mail again, and reject that of the accounts that were not restored. A later
    `mailraft restore cluster` adds what is missing.

    Example: mailraft restore abandon
    """
    from mailraft.cluster.backup.restoring import cluster_restore

    async with _open_target(session) as target:
        was_unfinished = await cluster_restore.abandon_restore(target, dry_run=dry_run)
    line = "abandoned the restore" if was_unfinished else "no restore is unfinished"
    session.print_result(line, {"abandoned": was_unfinished}, dry=dry_run)


app.command("packs")(packs.restore_packs)


def _check_source(
    store: str, from_copy: Path | None, node_config: Path | None, *, allows_copy: bool
) -> None:
    # A copy takes precedence, because the store may come from the environment.
    if from_copy is not None and not allows_copy:
        raise typer.BadParameter("--from-copy needs --before-recovery, and allows no --mailbox")
    if from_copy is None and not store:
        raise typer.BadParameter("specify --store, or --from-copy with --before-recovery")
    if from_copy is None and node_config is not None:
        raise typer.BadParameter("--node-config needs --from-copy")


def _open_bucket(node_config: Path) -> OpenBucket:
    """Return the bucket for cold storage that a node's settings name. Raises SettingsError."""
    from mailraft.cluster.process import compose, settings
    from mailraft.node.cold.access import ColdAccess, ColdAccessError

    options = compose.build_cold_options(settings.load(settings.NodeSettings, node_config))
    try:
        return ColdAccess(options).open()
    except ColdAccessError as error:
        raise SettingsError(f"{node_config}: {error}") from error


def _format_account(result: AccountRestoreResult) -> str:
    line = (
        f"restored {result.account_id} messages={result.messages} appended={result.appended}"
        f" changed={result.changed} expunged={result.expunged} kept={result.kept}"
        f" mailboxes={result.mailboxes}"
    )
    line += _format_counts(
        repaired=result.repaired,
        documents=result.documents,
        requeued=result.requeued,
        not_repeated=result.not_repeated,
    )
    if result.left:
        line += (
            f" left={len(result.left)} (newer mailboxes that were kept because they received mail)"
        )
    return line


def _report_accounts(
    session: CommandSession, result: RecoveryRestoreResult, failure: _Failure, *, dry_run: bool
) -> None:
    """Print the totals of a restore of several accounts, and a line for each that has changed."""
    appended = sum(each.appended for each in result.accounts)
    line = f"restored accounts={len(result.accounts)} appended={appended}"
    line += _format_counts(
        documents=sum(each.documents for each in result.accounts),
        requeued=sum(each.requeued for each in result.accounts),
        not_repeated=result.not_repeated,
    )
    session.print_result(line, asdict(result), dry=dry_run)
    lines = []
    problems = list(result.failed)
    for each in result.accounts:
        has_mail = each.appended or each.changed or each.repaired or each.requeued
        if has_mail or each.mailboxes or each.documents:
            lines.append(_format_account(each))
            lines += _format_preview([mailbox for mailbox in each.preview if mailbox.messages])
        lines += [f"{each.account_id}: {note}" for note in each.notes]
        problems += each.damaged
    _report_problems(session, [*lines, *result.notes], problems, failure)


def _format_preview(mailboxes: list[MailboxPreview]) -> Iterator[str]:
    for each in mailboxes:
        yield f"{each.mailbox}: {each.messages} messages"
        for subject in each.subjects:
            yield f"  {' '.join(subject.split()) or '(no subject)'}"
        if more := each.messages - len(each.subjects):
            yield f"  and {more} more"


def _format_counts(**counts: int) -> str:
    return "".join(f" {name}={count}" for name, count in counts.items() if count)


def _report_problems(
    session: CommandSession,
    notes: list[str],
    problems: list[str],
    failure: _Failure = _BACKUP_FAILURE,
) -> None:
    """Print the notes and problems of a restore, and exit with an error if there are problems."""
    if session.output is Output.TABLE:
        for note in notes:
            print_text(note)
        for problem in problems:
            print_text(problem, err=True)
    if problems:
        message = f"{len(problems)} messages or accounts could not be restored"
        fail(session.output, failure.reason, message, failure.hint, ExitCode.FAILED)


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


@asynccontextmanager
async def _open_target(session: CommandSession) -> AsyncIterator[RestoreTarget]:
    from mailraft.cluster.backup.node_client import BackupNodeClient
    from mailraft.cluster.backup.restoring.restore import RestoreTarget

    await session.require_commits()
    fetch_map = session.operator.map
    async with BackupNodeClient(await fetch_map(), session.node_credentials, fetch_map) as nodes:
        yield RestoreTarget(session.client, nodes)
