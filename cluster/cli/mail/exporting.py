"""The `mailraft mail export` command, which synchronizes a directory of files with an account."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.mail import bulk
from mailraft.cluster.cli.mail.uidl_options import GatewayUidlFormatOption, check_uidl_format
from mailraft.cluster.cli.output import Output, emit, fail, print_dry_run_notice, print_text
from mailraft.cluster.cli.session import CommandSession, DryRunOption, client_command
from mailraft.cluster.errors import ExitCode, SettingsError, UnreachableError
from mailraft.cluster.volumes.commands import check_output_directory
from mailraft.common.file_status import exists
from mailraft.migrate.files import (
    HIDDEN_INDEX_NAME,
    INDEX_NAME,
    ExportFormat,
    format_account_directory,
)
from mailraft.wire import errors

if TYPE_CHECKING:
    from mailraft.migrate.exports.exporter import ExportReport

_UNAVAILABLE = (errors.UnavailableError, errors.TimedOutError, UnreachableError)


@client_command
async def export(
    session: CommandSession,
    *,
    accounts: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="ACCOUNT",
            help="Accounts to export. If there are several, each gets a subdirectory of FOLDER.",
        ),
    ] = None,
    folder: Annotated[
        Path,
        typer.Argument(metavar="FOLDER", help="Output directory; created if it does not exist."),
    ],
    every: Annotated[
        bool, typer.Option("--all", help="Export all accounts, each to a subdirectory of FOLDER.")
    ] = False,
    match: bulk.MatchOption = None,
    format_: Annotated[
        ExportFormat,
        typer.Option(
            "--format",
            help="mbox: one file per mailbox, for mutt and others. thunderbird: mbox files in "
            "the layout of Thunderbird's Local Folders. maildir: Maildir++, for Dovecot and "
            "mutt. eml: one file per message.",
        ),
    ] = ExportFormat.MBOX,
    mailbox: Annotated[
        str, typer.Option("--mailbox", help="Export only this mailbox (path, ID or INBOX).")
    ] = "",
    pop3_uidl_format: GatewayUidlFormatOption = "",
    dry_run: DryRunOption = False,
) -> None:
    """Export mail to files.

    Run the command again to resume after an interruption, or later to update FOLDER: new messages
    are added, flags and mailboxes are updated, and messages that were expunged or moved away are
    removed.

    Messages are written byte for byte as they were delivered. Flags and dates are stored where
    other programs expect them, and index.jsonl holds all metadata of each message. Damaged messages
    are skipped and listed, and the exit status is then 1. Sieve scripts are written as Dovecot
    stores them.

    Example: mailraft mail export alice backup --format mbox
    """
    from mailraft.migrate.exports.exporter import Exporter, ExportReport, open_target

    uidl_format = check_uidl_format(pop3_uidl_format, for_new_mail=True)
    pattern = bulk.choose_pattern(every=every, match=match)
    if (pattern is None) != bool(accounts):
        raise SettingsError(
            "specify either an account or --all", "mailraft mail export ACCOUNT FOLDER"
        )
    check_output_directory(folder, "export directory")
    unavailable_shards: list[str] = []
    if pattern is not None:
        accounts, unavailable_shards = await _list_available_accounts(session, pattern)
        if not (every or accounts or unavailable_shards):
            raise bulk.NoMatchingAccountError(pattern)
    per_account = pattern is not None or len(accounts or []) > 1
    if per_account and any(exists(folder / name) for name in (INDEX_NAME, HIDDEN_INDEX_NAME)):
        raise SettingsError(
            f"{folder} already holds the export of a single account", "choose another directory"
        )
    reports: dict[str, ExportReport] = {}
    lacking = 0  # The number of accounts that lack the mailbox.
    unavailable = consecutive = 0
    for account in accounts or []:
        if consecutive >= bulk.UNAVAILABLE_ACCOUNTS_MAX:
            reports[account] = ExportReport(skipped=["not tried, because a server is unavailable"])
            continue
        directory = folder / format_account_directory(account) if per_account else folder
        try:
            await session.client.get_account(account)  # Fail before creating a directory.
            target = open_target(directory, format_, dry_run=dry_run)
            exporter = Exporter(session.client, account, target, mailbox, uidl_format=uidl_format)
            reports[account] = await exporter.run()
            consecutive = 0
        except errors.MailboxNotFoundError:
            lacking += 1
            reports[account] = ExportReport(notes=[f"the account has no mailbox {mailbox}"])
            if lacking == len(accounts or []):
                raise
        except (SettingsError, UnreachableError, errors.MailraftError) as error:
            if not per_account:
                raise
            reports[account] = ExportReport(skipped=[error.message])
            unavailable += isinstance(error, _UNAVAILABLE)
            consecutive += isinstance(error, _UNAVAILABLE)
    if dry_run:
        print_dry_run_notice(session.output)
    _print_reports(session, reports, per_account=per_account)
    _exit_if_incomplete(session, reports, unavailable_shards, is_temporary=bool(unavailable))


async def _list_available_accounts(
    session: CommandSession, pattern: str
) -> tuple[list[str], list[str]]:
    """Return the accounts that match a pattern, and the shards that could not be listed."""
    from mailraft.accounts.listing import list_accounts

    try:
        return await bulk.list_matching_accounts(session, pattern), []
    except _UNAVAILABLE:
        accounts, unavailable = set[str](), []
        shards = (await session.client.cluster_map()).shards
        for shard in shards:
            try:
                listed = await list_accounts(session.client, pattern, shards=[shard.id])
                accounts.update(each.account_id for each in listed)
            except _UNAVAILABLE:
                unavailable.append(f"s{shard.id}")
        if len(unavailable) == len(shards):
            raise
    if not unavailable:  # Only a listing of all shards is complete during a split.
        return await bulk.list_matching_accounts(session, pattern), []
    return sorted(accounts), unavailable


def _print_reports(
    session: CommandSession, reports: dict[str, ExportReport], *, per_account: bool
) -> None:
    documents = [{"account": name, **dataclasses.asdict(each)} for name, each in reports.items()]
    if session.output is Output.TABLE:
        for name, report in reports.items():
            for each in report.skipped:
                print_text(
                    f"skipped {name}: {each}" if per_account else f"skipped {each}", err=True
                )
            if report.scripts:
                print_text(f"{name}: exported {report.scripts} Sieve scripts", err=True)
            for each in report.notes:
                print_text(f"{name}: {each}", err=True)
    headers = ("ACCOUNT", "FOUND", "EXPORTED", "BEFORE", "CHANGED", "REMOVED", "SKIPPED")
    rows = [(*list(each.values())[: len(headers) - 1], len(each["skipped"])) for each in documents]
    emit(session.output, {"accounts": documents} if per_account else documents[0], headers, rows)


def _exit_if_incomplete(
    session: CommandSession,
    reports: dict[str, ExportReport],
    unavailable_shards: list[str],
    *,
    is_temporary: bool,
) -> None:
    if unavailable_shards:
        fail(
            session.output,
            "SKIPPED",
            f"the accounts of unavailable shards were skipped: {', '.join(unavailable_shards)}",
            "run the command again when the shards are available",
            ExitCode.UNAVAILABLE,
        )
    if skipped := sum(len(each.skipped) for each in reports.values()):
        hint = "they are listed above"
        fail(
            session.output,
            "SKIPPED",
            f"{skipped} messages or accounts were skipped",
            hint,
            ExitCode.UNAVAILABLE if is_temporary else ExitCode.FAILED,
        )
