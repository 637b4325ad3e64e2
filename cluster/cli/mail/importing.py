"""The `mailraft mail import` command, which imports mail from files or an IMAP server."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.mail.account import AccountArgument
from mailraft.cluster.cli.mail.uidl_options import (
    IMAP_UIDL_NOTE,
    ReuseXuidlOption,
    SourceUidlFormatOption,
    build_uidl_options,
    needs_guids,
)
from mailraft.cluster.cli.output import Output, emit, fail, print_text
from mailraft.cluster.cli.session import CommandSession, client_command
from mailraft.cluster.errors import ClusterError, ExitCode, SettingsError
from mailraft.cluster.migrate.files import MboxDialect
from mailraft.cluster.progress import show_progress
from mailraft.cluster.released_texts import to_released_import_reason
from mailraft.wire import errors

if TYPE_CHECKING:
    from mailraft.cluster.migrate.imports.report import ImportReport

LISTED_FILES_MAX = 3  # The most file names to print for each reason for ignoring files.
_MESSAGE_COUNTS = ("found", "imported", "before", "changed", "gone", "expunged")


@client_command
async def import_(
    session: CommandSession,
    account: AccountArgument,
    source: Annotated[
        str,
        typer.Argument(
            metavar="SOURCE",
            help="An mbox file, a Maildir, .eml files, an Apple Mail export, or a directory that "
            "contains any of these; or imaps://user@host for an IMAP server.",
        ),
    ],
    mailbox: Annotated[
        str,
        typer.Option("--mailbox", help="Import everything into this mailbox (path, ID or INBOX)."),
    ] = "",
    create: Annotated[
        bool, typer.Option("--create", help="Create the account if it does not exist.")
    ] = False,
    expunge: Annotated[
        bool, typer.Option("--expunge", help="Expunge messages that are no longer in the source.")
    ] = False,
    keep_uids: Annotated[
        bool,
        typer.Option(
            "--keep-uids",
            help="Preserve UIDs, UIDVALIDITY and POP3 UIDLs, so that mail clients need not "
            "download messages again. Requires mailboxes that have never held mail; later runs "
            "preserve them too.",
        ),
    ] = False,
    again: Annotated[
        bool,
        typer.Option(
            "--again", help="Re-import messages that have since been expunged from the account."
        ),
    ] = False,
    dialect: Annotated[
        MboxDialect | None,
        typer.Option(
            "--dialect",
            help="The mbox dialect. Default: mboxcl2 if detected in a file, otherwise mboxrd.",
        ),
    ] = None,
    password_file: Annotated[
        Path | None,
        typer.Option(
            "--password-file",
            help="File that contains the IMAP password. Default: the value of "
            "MAILRAFT_IMAP_PASSWORD, or else a prompt.",
        ),
    ] = None,
    state: Annotated[
        Path | None,
        typer.Option(
            "--state",
            help="File that records the progress. Default: next to the source, or in the current "
            "directory for an IMAP server.",
        ),
    ] = None,
    sieve: Annotated[
        Path | None,
        typer.Option(
            "--sieve",
            metavar="PATH",
            help="Where the user's Sieve scripts are: a home directory, a directory of .sieve "
            "files, or the active script. Default: inside or beside SOURCE.",
        ),
    ] = None,
    no_sieve: Annotated[bool, typer.Option("--no-sieve", help="Import no Sieve scripts.")] = False,
    pop3_uidl_format: SourceUidlFormatOption = "",
    pop3_reuse_xuidl: ReuseXuidlOption = False,
) -> None:
    """Import mail from files or from an IMAP server.

    Run the command again to resume after an interruption, or later to import new messages. No
    message is imported twice, and changes to flags and folders are applied.

    Folders, flags, keywords, dates and Sieve scripts are preserved if the source has them. Anything
    that cannot be imported is listed with the reason, and the exit status is then 1.

    Example: mailraft mail import alice Maildir --create
    """
    from mailraft.cluster.migrate.imports.documents import find_document_file
    from mailraft.cluster.migrate.imports.importer import Importer
    from mailraft.cluster.migrate.imports.state import ImportState, choose_state_path
    from mailraft.cluster.migrate.sources.imap import open_server
    from mailraft.cluster.migrate.sources.reading import FileSource, check_source_exists
    from mailraft.cluster.migrate.sources.sieve_scripts import find_scripts, read_scripts

    if keep_uids and mailbox:
        raise SettingsError(
            "--keep-uids needs a separate mailbox for each folder", "omit --mailbox"
        )
    if sieve and no_sieve:
        raise SettingsError("--sieve and --no-sieve cannot be combined", "omit one of them")
    uidl_options = build_uidl_options(pop3_uidl_format, pop3_reuse_xuidl)
    scripts = read_scripts(sieve) if sieve else None
    server = open_server(source, password_file) if "://" in source else None
    path = Path(server.name if server else source)
    found, document_file = None, None
    if not server:
        check_source_exists(path)  # Fail before creating a state file next to the source.
        found, document_file = find_scripts(path), find_document_file(path)
    excluded = {file for each in (found, scripts) if each for file in each.files}
    excluded |= {document_file.absolute()} if document_file else set()
    # With --mailbox, the source is an archive whose filters must not apply to the account.
    if not (scripts or no_sieve or mailbox):
        scripts = found
    with (
        contextlib.closing(server) if server else contextlib.nullcontext(),
        ImportState.open(state or choose_state_path(path, account), account) as import_state,
    ):
        message_source = server or FileSource(path, import_state.max_bytes, dialect, excluded)
        if create:
            with contextlib.suppress(errors.AccountExistsError):
                await session.client.create_account(account)
        with show_progress("importing", message_source.size_bytes()) as bar:
            importer = Importer(session.client, account, message_source, import_state, mailbox, bar)
            if server:
                server.needs_guids = partial(needs_guids, import_state)
                importer.report.notes += [IMAP_UIDL_NOTE] if keep_uids else []
            for each in found.paths.values() if found and found is not scripts else ():
                importer.report.record_ignored(str(each), "Sieve script that was not requested")
            try:
                await importer.run(
                    expunge=expunge,
                    keep_uids=keep_uids,
                    again=again,
                    scripts=scripts,
                    document_file=None if mailbox else document_file,
                    uidl_options=uidl_options,
                )
            except (errors.MailraftError, ClusterError, asyncio.CancelledError):
                if importer.report.found or importer.report.scripts or importer.report.skipped:
                    _print_report(session, importer.report)
                raise
    _print_report(session, importer.report)
    if skipped := len(importer.report.skipped):
        message, hint = f"{skipped} messages or files were skipped", "they are listed above"
        fail(session.output, "SKIPPED", message, hint, ExitCode.FAILED)


def _print_report(session: CommandSession, report: ImportReport) -> None:
    if session.output is Output.TABLE:
        for each in report.skipped:
            print_text(f"skipped {each}", err=True)
        for reason, names in report.passed_over.items():
            listed = ", ".join(names[:LISTED_FILES_MAX]) + (
                ", ..." if len(names) > LISTED_FILES_MAX else ""
            )
            print_text(f"ignored {len(names)}, {reason}: {listed}", err=True)
        if report.scripts:
            print_text(f"imported {report.scripts} Sieve scripts", err=True)
        for each in report.notes:
            print_text(each, err=True)
    document = dataclasses.asdict(report)
    document["passed_over"] = {
        to_released_import_reason(reason): names for reason, names in report.passed_over.items()
    }
    counts = {name: document[name] for name in _MESSAGE_COUNTS}
    headers = (*(name.upper() for name in counts), "SKIPPED")
    emit(session.output, document, headers, [(*counts.values(), len(report.skipped))])
