"""The `mailraft sieve` commands, which manage and test the Sieve scripts of an account."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Iterator
from contextlib import aclosing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from mailraft.accounts.scripts import script_errors
from mailraft.cluster.cli.mail.account import AccountArgument
from mailraft.cluster.cli.mail.domain_table import load_domain_table, warn_if_not_moved
from mailraft.cluster.cli.output import Output, emit, emit_json, fail, print_text, sanitize
from mailraft.cluster.cli.session import CommandSession, DryRunOption, client_command
from mailraft.cluster.errors import ExitCode, SettingsError
from mailraft.cluster.volumes.commands import check_temporary_files

if TYPE_CHECKING:
    from mailraft.accounts.scripts.store import AccountScripts
    from mailraft.gateway.filtering.options import FilterOptions
    from mailraft.sieve import Script

app = typer.Typer(
    help="Manage and test the Sieve scripts of an account.",
    no_args_is_help=True,
    rich_markup_mode=None,
)

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Script name.")]
StoredScriptOption = Annotated[
    str | None, typer.Option("--name", help="Run this stored script, not the active one.")
]
ScriptFileOption = Annotated[
    Path | None, typer.Option("--script", help="Run this script file, not the active script.")
]

# For each kind of refusal: the reason, the exit status and the hint.
_REFUSALS: Final = (
    (
        script_errors.ScriptNotFoundError,
        "SCRIPT_NOT_FOUND",
        ExitCode.NOT_FOUND,
        "list the scripts: mailraft sieve list ACCOUNT",
    ),
    (
        script_errors.NoActiveScriptError,
        "SCRIPT_NOT_FOUND",
        ExitCode.NOT_FOUND,
        "name one of the scripts: mailraft sieve list ACCOUNT",
    ),
    (
        script_errors.ScriptActiveError,
        "SCRIPT_ACTIVE",
        ExitCode.FAILED,
        "first run: mailraft sieve deactivate ACCOUNT",
    ),
    (script_errors.InvalidScriptNameError, "BAD_SCRIPT_NAME", ExitCode.USAGE, ""),
    (script_errors.InvalidScriptError, "BAD_SCRIPT", ExitCode.USAGE, ""),
    (script_errors.ScriptQuotaError, "LIMIT_REACHED", ExitCode.FAILED, ""),
)


@contextmanager
def _report_refusals(session: CommandSession) -> Iterator[None]:
    """Convert a refused operation on scripts into an error line and an exit status."""
    try:
        yield
    except script_errors.ScriptStoreError as error:
        for error_class, reason, exit_code, hint in _REFUSALS:
            if isinstance(error, error_class):
                fail(session.output, reason, str(error), hint, exit_code)
        raise


def _open_scripts(session: CommandSession, account: str, dry_run: bool = False) -> AccountScripts:
    from mailraft.accounts.scripts.store import AccountScripts

    return AccountScripts(session.client, account, dry_run=dry_run)


def _read_script_file(file: Path) -> bytes:
    """Return the bytes of a script file, or of standard input if the path is "-"."""
    from mailraft.accounts.scripts.validation import SCRIPT_MAX_BYTES

    max_bytes = 4 * (SCRIPT_MAX_BYTES + 1)  # The file may be UTF-32.
    if str(file) == "-":
        data = typer.get_binary_stream("stdin").read(max_bytes + 1)
    else:
        with file.open("rb") as stream:
            data = stream.read(max_bytes + 1)
    if len(data) > max_bytes:
        raise script_errors.ScriptTooLargeError(
            f"the script is larger than the limit of {SCRIPT_MAX_BYTES} bytes"
        )
    return data


@app.command("list")
@client_command
async def list_scripts(session: CommandSession, account: AccountArgument) -> None:
    """List the scripts of an account.

    Example: mailraft sieve list alice
    """
    scripts = await _open_scripts(session, account).list()
    rows = [(each.name, each.size_bytes, "yes" if each.active else "") for each in scripts]
    emit(session.output, [each._asdict() for each in scripts], ("NAME", "BYTES", "ACTIVE"), rows)


@app.command("get")
@client_command
async def get_script(
    session: CommandSession,
    account: AccountArgument,
    name: Annotated[
        str | None,
        typer.Argument(metavar="NAME", help="Script name.  [default: the active script]"),
    ] = None,
) -> None:
    """Print a script.

    Example: mailraft sieve get alice filters > filters.sieve
    """
    scripts = _open_scripts(session, account)
    with _report_refusals(session):
        if name is not None:
            source = await scripts.get(name)
        elif active := await scripts.get_active():
            name, source = active
        else:
            raise script_errors.NoActiveScriptError
    text = source.decode(errors="replace")
    if session.output is Output.JSON:
        emit_json({"account": account, "name": name, "script": text})
    elif sys.stdout.isatty():  # A user's script must not control the administrator's terminal.
        typer.echo(sanitize(text.replace("\r\n", "\n"), keep="\n\t").removesuffix("\n"))
    else:
        typer.echo(source, nl=False)


@app.command("put")
@client_command
async def put_script(
    session: CommandSession,
    account: AccountArgument,
    name: NameArgument,
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="Script file, or - for standard input.")
    ] = Path("-"),
    activate: Annotated[
        bool, typer.Option("--activate", help="Also make it the active script.")
    ] = False,
    dry_run: DryRunOption = False,
) -> None:
    """Create or replace a script, if it compiles.

    Example: mailraft sieve put alice filters filters.sieve --activate
    """
    with _report_refusals(session):
        data = _read_script_file(file)
        warnings = await _open_scripts(session, account, dry_run).put(name, data, activate=activate)
    for warning in warnings if session.output is Output.TABLE else ():
        print_text(f"warning: {warning}", err=True)
    session.print_result(
        f"stored {'and activated ' if activate else ''}{name}",
        {"account": account, "name": name, "activated": activate, "warnings": list(warnings)},
        dry=dry_run,
    )
    await warn_if_not_moved(session, await load_domain_table(session), account)


@app.command("activate")
@client_command
async def activate_script(
    session: CommandSession,
    account: AccountArgument,
    name: NameArgument,
    dry_run: DryRunOption = False,
) -> None:
    """Make a script the one that filters the account's incoming mail.

    Example: mailraft sieve activate alice filters
    """
    with _report_refusals(session):
        await _open_scripts(session, account, dry_run).activate(name)
    session.print_result(f"activated {name}", {"account": account, "active": name}, dry=dry_run)
    await warn_if_not_moved(session, await load_domain_table(session), account)


@app.command("deactivate")
@client_command
async def deactivate_script(
    session: CommandSession, account: AccountArgument, dry_run: DryRunOption = False
) -> None:
    """Leave an account without an active script. Its scripts are kept.

    Example: mailraft sieve deactivate alice
    """
    await _open_scripts(session, account, dry_run).deactivate()
    session.print_result("no script is active", {"account": account, "active": None}, dry=dry_run)
    await warn_if_not_moved(session, await load_domain_table(session), account)


@app.command("delete")
@client_command
async def delete_script(
    session: CommandSession,
    account: AccountArgument,
    name: NameArgument,
    dry_run: DryRunOption = False,
) -> None:
    """Delete a script that is not active.

    Example: mailraft sieve delete alice filters
    """
    with _report_refusals(session):
        await _open_scripts(session, account, dry_run).delete(name)
    session.print_result(f"deleted {name}", {"account": account, "name": name}, dry=dry_run)
    await warn_if_not_moved(session, await load_domain_table(session), account)


@app.command("test")
@client_command
async def print_actions(
    session: CommandSession,
    account: AccountArgument,
    file: Annotated[
        Path,
        typer.Argument(metavar="FILE", help="File with one raw message, or - for standard input."),
    ] = Path("-"),
    *,
    name: StoredScriptOption = None,
    script_file: ScriptFileOption = None,
    sender: Annotated[
        str | None,
        typer.Option("--from", help="Envelope sender.  [default: Return-Path, or else From]"),
    ] = None,
    recipient: Annotated[
        str | None,
        typer.Option("--to", help="Envelope recipient.  [default: Delivered-To, or else To]"),
    ] = None,
    config: Annotated[
        Path | None,
        typer.Option("--config", help="A gateway's settings file, to also run its global scripts."),
    ] = None,
) -> None:
    """Print the actions of a script for a message, and execute none of them.

    The script sees the account's mailboxes, included scripts and duplicates. Delivery may still
    suppress a vacation reply or a redirect that would loop. The exit status is 1 if a script fails.

    Example: mailraft sieve test alice message.eml --script filters.sieve
    """
    from mailraft.cluster.cli.mail import sieve_dry_run
    from mailraft.cluster.cli.mail.mail import read_message_file
    from mailraft.gateway.filtering.dry_run import evaluate_message, guess_envelope
    from mailraft.mime.line_ends import convert_to_crlf

    _check_script_choice(name, script_file)
    options = await _load_filter_options(session, config)
    raw = read_message_file(file)
    if raw.startswith(b"From "):  # Mail clients save a message with the separator of an mbox file.
        raw = raw.partition(b"\n")[2]
    raw = convert_to_crlf(raw)  # A message arrives over LMTP in this form.
    default_sender, default_recipient = guess_envelope(raw)
    sender = default_sender if sender is None else sender
    recipient = recipient or default_recipient or account
    with _report_refusals(session):
        script = await _compile_chosen_script(session, account, name, script_file)
        table = await load_domain_table(session)
        run = await evaluate_message(
            session.client,
            account,
            raw,
            sender,
            recipient,
            script=script,
            options=options,
            table=table,
        )
    sieve_dry_run.print_dry_run(session.output, run, sender, recipient)
    if run.result.error is not None:
        fail(session.output, "SCRIPT_FAILED", str(run.result.error), "", ExitCode.FAILED)


@app.command("run")
@client_command
async def filter_stored_mail(
    session: CommandSession,
    account: AccountArgument,
    mailbox: Annotated[
        str, typer.Argument(metavar="MAILBOX", help="Mailbox whose messages are filtered.")
    ] = "INBOX",
    *,
    name: StoredScriptOption = None,
    script_file: ScriptFileOption = None,
    discard: Annotated[
        bool, typer.Option("--discard", help="Expunge the messages that the script discards.")
    ] = False,
    config: Annotated[
        Path | None,
        typer.Option(
            "--config",
            help="A gateway's settings file, for its Sieve settings and global includes.",
        ),
    ] = None,
    dry_run: DryRunOption = False,
) -> None:
    """Apply a script to the messages that are stored in a mailbox.

    Messages are moved, copied and flagged, and no mail is sent. The command can be interrupted and
    repeated. The exit status is 1 if the script fails for a message, which then stays where it is.

    Example: mailraft sieve run alice INBOX --dry-run
    """
    from mailraft.accounts.scripts.validation import compile_in_thread
    from mailraft.client import Consistency
    from mailraft.cluster.cli.mail.sieve_run import RunReport
    from mailraft.common.progress import show_progress
    from mailraft.gateway.filtering.stored_mail import StoredMailFilter

    _check_script_choice(name, script_file)
    check_temporary_files()
    options = await _load_filter_options(session, config)
    client, level = session.client, Consistency.LINEARIZABLE
    with _report_refusals(session):
        script = await _compile_chosen_script(session, account, name, script_file)
        if script is None:
            if (active := await _open_scripts(session, account).get_active()) is None:
                raise script_errors.NoActiveScriptError
            script = await compile_in_thread(active[1], active[0])
    stored = StoredMailFilter(
        client,
        await client.get_account(account, consistency=level),
        await client.list_mailboxes(account, consistency=level),
        mailbox,
        script,
        options,
        allows_discard=discard,
        table=await load_domain_table(session),
        dry_run=dry_run,
    )
    report, total = RunReport(session.output, dry_run=dry_run), stored.source.total_messages
    try:
        with show_progress("filtering", total, in_bytes=False, visible=not dry_run) as bar:
            async with aclosing(stored.run()) as pages:
                async for changes in pages:
                    for change in changes:
                        report.add(change)
                    bar.advance(len(changes))
    finally:
        report.print()  # After an error, this shows the pages that were completed.
    if failed := report.counts["failed"]:
        message = f"the script failed for {failed} of the messages, which were not moved"
        fail(session.output, "SCRIPT_FAILED", message, "", ExitCode.FAILED)


def _check_script_choice(name: str | None, file: Path | None) -> None:
    if name is not None and file is not None:
        raise SettingsError("--name and --script cannot be combined")


async def _load_filter_options(session: CommandSession, config: Path | None) -> FilterOptions:
    from mailraft.gateway.filtering.options import FilterOptions

    options = FilterOptions()
    if config is not None:
        from mailraft.cluster.process import gateway, settings

        loaded = settings.load(settings.GatewaySettings, config)
        options = gateway.load_filter_options(loaded)
        if loaded.get_delimiter_override() is not None:
            return options
    table = await load_domain_table(session)
    return options.with_delimiter(table.delimiter.characters)


async def _compile_chosen_script(
    session: CommandSession, account: str, name: str | None, file: Path | None
) -> Script | None:
    """Compile the script file or the stored script that was specified, if any."""
    from mailraft.accounts.scripts.validation import compile_in_thread, decode_script_file

    if file is not None:
        return await compile_in_thread(decode_script_file(_read_script_file(file)), file.name)
    if name is not None:
        return await compile_in_thread(await _open_scripts(session, account).get(name), name)
    return None


@app.command("errors")
@client_command
async def list_errors(session: CommandSession, account: AccountArgument) -> None:
    """List the most recent errors of scripts that ran on an account's mail.

    Example: mailraft sieve errors alice
    """
    from mailraft.accounts.scripts.error_log import read_failures

    failures = await read_failures(session.client, account)
    emit(
        session.output,
        [dataclasses.asdict(each) for each in failures],
        ("TIME", "COUNT", "SCRIPT", "LINE", "ERROR", "MESSAGE-ID"),
        [
            (
                each.format_time(),
                each.count,
                each.script,
                each.line or "-",
                each.message,
                each.message_id,
            )
            for each in failures
        ],
    )
