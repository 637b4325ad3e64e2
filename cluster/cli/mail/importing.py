"""mailraft mail import: mail from elsewhere into an account."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.mail.account import AccountArgument
from mailraft.cluster.cli.output import Output, emit, fail, say
from mailraft.cluster.cli.session import Session, client_command
from mailraft.cluster.errors import ClusterError, ExitCode, SettingsError
from mailraft.cluster.migrate.files import Dialect
from mailraft.cluster.progress import progress
from mailraft.wire import errors

if TYPE_CHECKING:
    from mailraft.cluster.migrate.imports.report import Report

NAMED_MAX = 3  # of files that were passed over for the same reason


@client_command
async def import_(
    it: Session,
    account: AccountArgument,
    source: Annotated[
        str,
        typer.Argument(
            metavar="SOURCE",
            help="An mbox, a Maildir, .eml files, Apple Mail's, or a folder with any of them; or "
            "imaps://user@host for a server.",
        ),
    ],
    mailbox: Annotated[
        str, typer.Option("--mailbox", help="Put all into this one: its path, its id, or INBOX.")
    ] = "",
    create: Annotated[
        bool, typer.Option("--create", help="Create the account if it does not exist.")
    ] = False,
    expunge: Annotated[
        bool, typer.Option("--expunge", help="Expunge what is no longer in the source.")
    ] = False,
    keep_uids: Annotated[
        bool,
        typer.Option(
            "--keep-uids",
            help="Keep UIDs and UIDVALIDITY, so that mail programs need not fetch mail again. "
            "For mailboxes that have had no mail; later runs keep them too.",
        ),
    ] = False,
    again: Annotated[
        bool, typer.Option("--again", help="Import again what was expunged from the account since.")
    ] = False,
    dialect: Annotated[
        Dialect | None,
        typer.Option(
            "--dialect", help="Of mbox files. Default: mboxcl2 where a file shows it, else mboxrd."
        ),
    ] = None,
    password_file: Annotated[
        Path | None,
        typer.Option(
            "--password-file",
            help="File with the password for an IMAP server. Default: what MAILRAFT_IMAP_PASSWORD "
            "says, or it is asked for.",
        ),
    ] = None,
    state: Annotated[
        Path | None,
        typer.Option(
            "--state",
            help="File that records the progress. Default: beside the source, "
            "for a server in this folder.",
        ),
    ] = None,
) -> None:
    """Import mail. Run it again after an interruption, or later for what came since: nothing is
    imported twice, and flags and folders that changed follow.

    Folders, flags, keywords and dates are kept, as far as the source has them. What cannot be
    imported is listed with the reason, and makes the exit status 1.

    Example: mailraft mail import alice Maildir --create
    """
    from mailraft.cluster.migrate.imports.importer import Importer
    from mailraft.cluster.migrate.imports.state import State, state_path
    from mailraft.cluster.migrate.sources.imap import open_server
    from mailraft.cluster.migrate.sources.reading import Files, check_there

    if keep_uids and mailbox:
        raise SettingsError("--keep-uids needs a mailbox for each folder", "leave out --mailbox")
    server = open_server(source, password_file) if "://" in source else None
    path = Path(server.name if server else source)
    if not server:
        check_there(path)  # before a state is made beside it
    with (
        contextlib.closing(server) if server else contextlib.nullcontext(),
        State.open(state or state_path(path, account), account) as done,
    ):
        mail = server or Files(path, done.max_bytes, dialect)
        if create:
            with contextlib.suppress(errors.AccountExistsError):
                await it.client.create_account(account)
        with progress("importing", mail.size_bytes()) as bar:
            importer = Importer(it.client, account, mail, done, mailbox, bar)
            try:
                await importer.run(expunge=expunge, keep_uids=keep_uids, again=again)
            except (errors.MailraftError, ClusterError, asyncio.CancelledError):
                if importer.report.found:
                    _tell(it, importer.report)
                raise
    _tell(it, importer.report)
    if skipped := len(importer.report.skipped):
        message, hint = f"{skipped} messages or files were skipped", "they are listed above"
        fail(it.output, "SKIPPED", message, hint, ExitCode.FAILED)


def _tell(it: Session, report: Report) -> None:
    if it.output is Output.TABLE:
        for each in report.skipped:
            say(f"skipped {each}", err=True)
        for why, names in report.passed_over.items():
            named = ", ".join(names[:NAMED_MAX]) + (", ..." if len(names) > NAMED_MAX else "")
            say(f"passed over {len(names)}, {why}: {named}", err=True)
        for each in report.notes:
            say(each, err=True)
    found = dataclasses.asdict(report)
    counts = {name: value for name, value in found.items() if isinstance(value, int)}
    headers = (*(name.upper() for name in counts), "SKIPPED")
    emit(it.output, found, headers, [(*counts.values(), len(report.skipped))])
