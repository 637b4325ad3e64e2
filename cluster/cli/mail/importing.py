"""The `mailraft mail import` command, which imports mail from files or an IMAP server."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from mailraft.cluster.cli.mail import bulk
from mailraft.cluster.cli.mail.admin_context import load_admin_context
from mailraft.cluster.cli.mail.import_report import print_report
from mailraft.cluster.cli.mail.lookup import LocalDomainsOption
from mailraft.cluster.cli.mail.sharing_options import AcrossDomainsOption, load_policy
from mailraft.cluster.cli.mail.uidl_options import (
    ReuseXuidlOption,
    SourceUidlFormatOption,
    build_uidl_options,
)
from mailraft.cluster.cli.output import fail
from mailraft.cluster.cli.password_input import PasswordStdinOption, read_password_line
from mailraft.cluster.cli.session import CommandSession, DryRunOption, client_command
from mailraft.cluster.errors import ExitCode, SettingsError
from mailraft.cluster.volumes.commands import check_temporary_files
from mailraft.migrate.files import MboxDialect


@client_command
async def import_(
    session: CommandSession,
    account: bulk.OptionalAccountArgument = None,
    source: Annotated[
        str | None,
        typer.Argument(
            metavar="SOURCE",
            help="An mbox file, a Maildir, .eml files, an Apple Mail export, or a directory that "
            "contains any of these; or imaps://user@host for an IMAP server.",
        ),
    ] = None,
    every: bulk.AllOption = False,
    match: bulk.MatchOption = None,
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
    no_uid_gap: Annotated[
        bool,
        typer.Option(
            "--no-uid-gap",
            help="With --keep-uids, give new mail the UIDs that directly follow those of a "
            "mailraft export, so that a later export can keep its UIDs too. Omit it in the last "
            "import.",
        ),
    ] = False,
    again: Annotated[
        bool,
        typer.Option(
            "--again",
            help="Re-import messages that have since been expunged from the account. For a "
            "single account, also accept a source that may be that of a former user.",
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
    password_stdin: PasswordStdinOption = False,
    token_file: Annotated[
        Path | None,
        typer.Option(
            "--token-file",
            help="File that contains an OAuth access token, which is used instead of an IMAP "
            "password. Default: the value of MAILRAFT_IMAP_TOKEN.",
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
    pop3_reuse_xuidl: ReuseXuidlOption = None,
    keep_rights: Annotated[
        bool,
        typer.Option(
            "--keep-rights",
            help="Share the folders as the dovecot-acl files or the IMAP server of the source do.",
        ),
    ] = False,
    global_acl: Annotated[
        Path | None,
        typer.Option(
            "--global-acl",
            metavar="FILE",
            help="Dovecot's global ACL file, which --keep-rights then applies too.",
        ),
    ] = None,
    shared_prefix: Annotated[
        str,
        typer.Option(
            "--shared-prefix",
            metavar="PREFIX",
            help="The prefix of Dovecot's shared namespace, such as Shared/%u/, for --global-acl.",
        ),
    ] = "",
    across_domains: AcrossDomainsOption = False,
    domains: LocalDomainsOption = None,
    dry_run: DryRunOption = False,
) -> None:
    """Import mail from files or from an IMAP server.

    Run the command again to resume after an interruption, or later to import new messages. No
    message is imported twice, and changes to flags and folders are applied.

    Folders, flags, keywords, dates and Sieve scripts are preserved if the source has them. Anything
    that cannot be imported is listed with the reason, and the exit status is then 1.

    With --all or --match, omit the account. In SOURCE, --state and --sieve, %u then stands for the
    account ID, %n for its user part and %d for its domain.

    Example: mailraft mail import alice Maildir --create

    Example: mailraft mail import --all /var/vmail/%d/%n/Maildir --keep-uids
    """
    from mailraft.cluster.cli.mail.import_account import ImportOptions, import_account
    from mailraft.cluster.cli.mail.import_many import import_accounts
    from mailraft.migrate.global_acl import GlobalAcl

    if (global_acl or shared_prefix) and not (global_acl and shared_prefix and keep_rights):
        raise SettingsError("--global-acl and --shared-prefix need each other, and --keep-rights")
    if (keep_uids or keep_rights) and mailbox:
        option = "--keep-uids" if keep_uids else "--keep-rights"
        raise SettingsError(f"{option} needs a separate mailbox for each folder", "omit --mailbox")
    if sieve and no_sieve:
        raise SettingsError("--sieve and --no-sieve cannot be combined", "omit one of them")
    if password_stdin and (password_file or token_file):
        raise SettingsError(
            "--password-stdin cannot be combined with --password-file or --token-file", "omit one"
        )
    check_temporary_files()
    options = ImportOptions(
        dry_run=dry_run,
        password=read_password_line() if password_stdin else "",
        mailbox=mailbox,
        create=create,
        expunge=expunge,
        keep_uids=keep_uids,
        uid_gap=not no_uid_gap,
        again=again,
        dialect=dialect,
        password_file=password_file,
        token_file=token_file,
        no_sieve=no_sieve,
        global_acl=GlobalAcl(global_acl, shared_prefix) if global_acl else None,
        uidl_options=build_uidl_options(pop3_uidl_format, pop3_reuse_xuidl),
        sharing=await load_policy(session, domains, across_domains=across_domains)
        if keep_rights
        else None,
    )
    if (pattern := bulk.choose_pattern(every=every, match=match)) is not None:
        if account is None or source is not None:
            raise SettingsError("--all and --match take a source, but no account")
        await import_accounts(session, pattern, account, options, state=state, sieve=sieve)
        return
    if account is None or source is None:
        raise SettingsError(
            "specify an account and a source", "mailraft mail import ACCOUNT SOURCE"
        )
    show = partial(print_report, session, dry_run=dry_run)
    report = await import_account(
        await load_admin_context(session),
        account,
        source,
        options,
        state=state,
        sieve=sieve,
        on_interruption=show,
    )
    show(report)
    if skipped := len(report.skipped):
        message, hint = f"{skipped} messages or files were skipped", "they are listed above"
        fail(session.output, "SKIPPED", message, hint, ExitCode.FAILED)
