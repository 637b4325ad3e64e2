"""The group of the `mailraft restore` commands, and the command that restores accounts."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.backup import cluster_restore, packs
from mailraft.cluster.cli.backup.options import (
    ClusterIdOption,
    KeyFileOption,
    ScratchOption,
    StoreOption,
    open_store,
)
from mailraft.cluster.cli.backup.restore_parts import (
    BACKUP_FAILURE,
    AcceptPartialOption,
    AtOption,
    BackupOption,
    RequeueOption,
    RestoreFailure,
    format_counts,
    open_target,
    report_problems,
)
from mailraft.cluster.cli.mail import references
from mailraft.cluster.cli.output import Output, print_text
from mailraft.cluster.cli.session import CommandSession, DryRunOption, admin_command
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.volumes.commands import check_temporary_files
from mailraft.common.progress import show_progress

if TYPE_CHECKING:
    from mailraft.cluster.backup.restoring.account_writer import AccountRestoreResult
    from mailraft.cluster.backup.restoring.preview import MailboxPreview
    from mailraft.cluster.backup.restoring.recovery import RecoveryRestoreResult
    from mailraft.node.cold.access import OpenBucket

app = typer.Typer(
    help="Restore from a backup: account, cluster, packs, abandon.",
    no_args_is_help=True,
    rich_markup_mode=None,
)


_COPY_FAILURE = RestoreFailure(
    "RESTORE_INCOMPLETE",
    "the rest is not affected; the reason is given above for each of them",
)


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
        async with open_target(session) as target:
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
    async with open_target(session) as target:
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
            _report_accounts(session, results, BACKUP_FAILURE, dry_run=dry_run)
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
    report_problems(session, result.notes, result.damaged)


app.command("cluster")(cluster_restore.restore_cluster)
app.command("abandon")(cluster_restore.abandon_restore)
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
    line += format_counts(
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
    session: CommandSession,
    result: RecoveryRestoreResult,
    failure: RestoreFailure,
    *,
    dry_run: bool,
) -> None:
    """Print the totals of a restore of several accounts, and a line for each that has changed."""
    appended = sum(each.appended for each in result.accounts)
    line = f"restored accounts={len(result.accounts)} appended={appended}"
    line += format_counts(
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
    report_problems(session, [*lines, *result.notes], problems, failure)


def _format_preview(mailboxes: list[MailboxPreview]) -> Iterator[str]:
    for each in mailboxes:
        yield f"{each.mailbox}: {each.messages} messages"
        for subject in each.subjects:
            yield f"  {' '.join(subject.split()) or '(no subject)'}"
        if more := each.messages - len(each.subjects):
            yield f"  and {more} more"
