"""The `mailraft mail export` command, which synchronizes a directory of files with an account."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.output import Output, emit, fail, say
from mailraft.cluster.cli.session import Session, client_command
from mailraft.cluster.errors import ExitCode, SettingsError
from mailraft.cluster.migrate.files import HIDDEN_INDEX_NAME, INDEX_NAME, Format, account_folder
from mailraft.wire import errors

if TYPE_CHECKING:
    from mailraft.cluster.migrate.exports.exporter import Report


@client_command
async def export(
    it: Session,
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
    format_: Annotated[
        Format,
        typer.Option(
            "--format",
            help="mbox: one file per mailbox, for mutt and others. thunderbird: mbox files in "
            "the layout of Thunderbird's Local Folders. maildir: Maildir++, for Dovecot and "
            "mutt. eml: one file per message.",
        ),
    ] = Format.MBOX,
    mailbox: Annotated[
        str, typer.Option("--mailbox", help="Export only this mailbox (path, ID or INBOX).")
    ] = "",
) -> None:
    """Export mail to files.

    Run the command again to resume after an interruption, or later to update FOLDER: new messages
    are added, flags and mailboxes are updated, and messages that were expunged or moved away are
    removed.

    Messages are written byte for byte as they were delivered. Flags and dates are stored where
    other programs expect them, and index.jsonl holds all metadata of each message. Damaged messages
    are skipped and listed, and the exit status is then 1.

    Example: mailraft mail export alice backup --format mbox
    """
    from mailraft.cluster.migrate.exports.exporter import Exporter, Report, open_target

    if every == bool(accounts):
        raise SettingsError(
            "specify either an account or --all", "mailraft mail export ACCOUNT FOLDER"
        )
    if every:
        accounts = sorted([each.account_id async for each in it.client.list_accounts()])
    apart = every or len(accounts or []) > 1
    if apart and any((folder / name).exists() for name in (INDEX_NAME, HIDDEN_INDEX_NAME)):
        raise SettingsError(
            f"{folder} already holds the export of a single account", "choose another directory"
        )
    reports: dict[str, Report] = {}
    without = 0  # The number of accounts that lack the mailbox.
    for account in accounts or []:
        place = folder / account_folder(account) if apart else folder
        try:
            await it.client.get_account(account)  # Fail before creating a directory.
            target = open_target(place, format_)
            reports[account] = await Exporter(it.client, account, target, mailbox).run()
        except (SettingsError, errors.AccountNotFoundError) as error:
            if not apart:
                raise
            reports[account] = Report(skipped=[error.message])
        except errors.MailboxNotFoundError:
            if not apart:
                raise
            without += 1
            reports[account] = Report(notes=[f"the account has no mailbox {mailbox}"])
            if without == len(accounts or []):
                raise
    _tell(it, reports, apart=apart)


def _tell(it: Session, reports: dict[str, Report], *, apart: bool) -> None:
    described = [{"account": name, **dataclasses.asdict(each)} for name, each in reports.items()]
    if it.output is Output.TABLE:
        for name, report in reports.items():
            for each in report.skipped:
                say(f"skipped {name}: {each}" if apart else f"skipped {each}", err=True)
            for each in report.notes:
                say(f"{name}: {each}", err=True)
    headers = ("ACCOUNT", "FOUND", "EXPORTED", "BEFORE", "CHANGED", "REMOVED", "SKIPPED")
    rows = [(*list(each.values())[: len(headers) - 1], len(each["skipped"])) for each in described]
    emit(it.output, {"accounts": described} if apart else described[0], headers, rows)
    if skipped := sum(len(each.skipped) for each in reports.values()):
        hint = "they are listed above"
        fail(
            it.output,
            "SKIPPED",
            f"{skipped} messages or accounts were skipped",
            hint,
            ExitCode.FAILED,
        )
