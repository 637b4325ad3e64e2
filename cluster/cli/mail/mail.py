"""The `mailraft mail` commands that deliver, list and fetch messages."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path
from typing import Annotated

import typer

from mailraft.accounts.dry_run import check_new_account, check_quota
from mailraft.client import MessageOrder, MessageView, Recipient, RecipientReceipt
from mailraft.cluster.cli.mail import (
    change,
    exporting,
    importing,
    message_format,
    searching,
    sending,
    undelete,
    watch,
)
from mailraft.cluster.cli.mail.account import AccountArgument
from mailraft.cluster.cli.mail.admin_context import load_admin_context
from mailraft.cluster.cli.mail.mailbox import MailboxArgument
from mailraft.cluster.cli.mail.query import MessageQuery
from mailraft.cluster.cli.mail.selection import select_messages
from mailraft.cluster.cli.output import Output, emit, fail, print_dry_run_notice, print_warnings
from mailraft.cluster.cli.session import CommandSession, DryRunOption, client_command
from mailraft.cluster.errors import ExitCode, SettingsError
from mailraft.v1 import message_pb2, query_pb2
from mailraft.wire import errors
from mailraft.wire.limits import UPLOAD_MAX_BYTES

app = typer.Typer(
    help="Mail: send, deliver, list, search, fetch, move, copy, flag, expunge, import, export.",
    no_args_is_help=True,
    rich_markup_mode=None,
)

PAGE_SIZE = 500
INBOX = "INBOX"


@app.command()
@client_command
async def deliver(
    session: CommandSession,
    file: Annotated[
        Path,
        typer.Argument(metavar="FILE", help="File with one raw message, or - for standard input."),
    ] = Path("-"),
    to: Annotated[
        list[str], typer.Option("--to", metavar="ACCOUNT", help="A recipient; may be repeated.")
    ] = [],  # noqa: B006  # typer copies it
    create: Annotated[
        bool, typer.Option("--create", help="Create recipients' accounts that do not exist.")
    ] = False,
    mailbox: Annotated[
        str, typer.Option("--mailbox", help="Deliver to this mailbox (path or ID).")
    ] = INBOX,
    dry_run: DryRunOption = False,
) -> None:
    """Deliver one message to the INBOX of each recipient.

    Example: mailraft mail deliver message.eml --to alice --to bob --create
    """
    if not to:
        raise SettingsError("no recipient was specified", "specify a recipient with --to ACCOUNT")
    raw = read_message_file(file)
    if create:
        await _create_accounts(session, to, dry_run=dry_run)
    if dry_run:
        outcomes = await _predict_delivery(session, len(raw), to, mailbox, create=create)
        print_dry_run_notice(session.output)
    else:
        outcomes = await _deliver(session, raw, to, mailbox)
    headers = ("ACCOUNT", "MESSAGE", "UID", "ERROR")
    emit(session.output, outcomes, headers, [tuple(each.values()) for each in outcomes])
    if failed := [str(each["account"]) for each in outcomes if each["error"]]:
        message = f"not delivered to {', '.join(failed)}"
        fail(session.output, "NOT_DELIVERED", message, "see the errors above", ExitCode.FAILED)


async def _create_accounts(session: CommandSession, accounts: list[str], *, dry_run: bool) -> None:
    from mailraft.accounts.administration.accounts import ensure_account
    from mailraft.accounts.administration.name_warnings import NewNameCheck

    context = await load_admin_context(session)
    names = NewNameCheck(session.client, domains=context.domain_table)
    for account in accounts:
        print_warnings(await ensure_account(context, account, names, dry_run=dry_run))


async def _deliver(
    session: CommandSession, raw: bytes, to: list[str], mailbox: str
) -> list[dict[str, str | int]]:
    receipt = await session.client.deliver(
        raw, to=[await _build_recipient(session, each, mailbox) for each in to]
    )
    return [_receipt_to_json(each) for each in receipt.recipients]


async def _predict_delivery(
    session: CommandSession, size_bytes: int, to: list[str], mailbox: str, *, create: bool
) -> list[dict[str, str | int]]:
    """Return the outcomes that `_deliver` would return now, without message IDs."""
    outcomes: list[dict[str, str | int]] = []
    for account in to:
        uid, problem = 0, ""
        try:
            try:
                check_quota(await session.client.get_account(account), 1, size_bytes)
                uid = (await session.client.find_mailbox(account, mailbox)).uid_next
            except errors.AccountNotFoundError:
                if not create:
                    raise
                await check_new_account(session.client, account)
                if mailbox.upper() != INBOX:
                    raise errors.MailboxNotFoundError("a new account has only an INBOX") from None
                uid = 1
        except (errors.AccountNotFoundError, errors.OverQuotaError) as error:
            if len(to) == 1:
                raise
            problem = f"{error.name}: {error.message}"
        outcomes.append({"account": account, "message_id": "", "uid": uid, "error": problem})
    return outcomes


@app.command("list")
@client_command
async def list_(
    session: CommandSession,
    account: AccountArgument,
    mailbox: MailboxArgument = INBOX,
    limit: searching.LimitOption = 50,
    threads: Annotated[
        bool, typer.Option("--threads", help="Show one row for each thread.")
    ] = False,
) -> None:
    """List the messages or threads in a mailbox, newest first.

    Example: mailraft mail list alice INBOX --limit 10

    Example: mailraft mail list alice Archive/2026 --threads
    """
    results: list[message_pb2.Message] = []
    mailbox_id = (await session.client.find_mailbox(account, mailbox)).id
    if threads:
        await _list_threads(session, account, mailbox_id, limit)
        return
    token = ""
    while True:
        page = await session.client.list_messages(
            account,
            mailbox_id,
            order=MessageOrder.UID_DESC,
            page_size=min(PAGE_SIZE, limit - len(results)),
            page_token=token,
            view=MessageView.ENVELOPE,
        )
        results += page.messages
        token, total = page.next_page_token, page.total_messages
        if not token or len(results) >= limit:
            break
    document = {
        "total": total,
        "messages": [message_format.to_json(message, mailbox_id) for message in results],
    }
    emit(
        session.output,
        document,
        message_format.HEADERS,
        [message_format.format_row(each, mailbox_id) for each in results],
    )
    if session.output is Output.TABLE and total > len(results):
        typer.echo(f"{len(results)} of {total} messages (more: --limit {total})", err=True)


async def _list_threads(session: CommandSession, account: str, mailbox_id: str, limit: int) -> None:
    # The key keeps a thread from being listed twice if new mail shifts the pages.
    rows: dict[str, query_pb2.QueryRow] = {}
    position = 0
    while True:
        page = await session.client.query_messages(
            account,
            mailbox_id,
            collapse_threads=True,
            position=position,
            limit=min(PAGE_SIZE, limit - len(rows)),
        )
        rows.update((each.thread.id, each) for each in page.rows)
        position, total = position + len(page.rows), page.total
        if position >= total or len(rows) >= limit:
            break
    threads = [message_format.thread_to_json(each, mailbox_id) for each in rows.values()]
    table = [message_format.format_thread_row(each) for each in rows.values()]
    emit(session.output, {"total": total, "threads": threads}, message_format.THREAD_HEADERS, table)
    if session.output is Output.TABLE and total > len(rows):
        typer.echo(f"{len(rows)} of {total} threads (more: --limit {total})", err=True)


app.command()(sending.send)
app.command()(searching.search)


@app.command()
@client_command
async def fetch(
    session: CommandSession,
    account: AccountArgument,
    message: Annotated[
        str, typer.Argument(metavar="MESSAGE", help="Message ID or UID, as shown by `mail list`.")
    ],
    mailbox: Annotated[
        str, typer.Option("--mailbox", help="Mailbox that the UID refers to.")
    ] = INBOX,
) -> None:
    """Write a message to standard output, exactly as delivered.

    Example: mailraft mail fetch alice M1v > message.eml

    Example: mailraft mail fetch alice 17 --mailbox Archive
    """
    if message.isdecimal():
        query = MessageQuery(mailbox=mailbox, uids=[(int(message), int(message))])
        selection = await select_messages(session.client, account, query)
        [message] = [each.id async for each in selection.iter_messages()]
    raw = await session.client.fetch_body(account, message)
    sys.stdout.flush()
    typer.get_binary_stream("stdout").write(raw)
    typer.get_binary_stream("stdout").flush()


app.command()(undelete.undelete)


async def _build_recipient(session: CommandSession, account: str, mailbox: str) -> Recipient:
    """Build the Recipient for a mailbox path.

    An unknown account is left for the delivery receipt to report.
    """
    if mailbox.upper() == INBOX:
        return Recipient(account)
    with contextlib.suppress(errors.AccountNotFoundError):
        return Recipient(account, [(await session.client.find_mailbox(account, mailbox)).id])
    return Recipient(account)


def read_message_file(file: Path) -> bytes:
    """Return the message in a file, or on standard input if the path is "-"."""
    try:
        if str(file) == "-":
            raw = typer.get_binary_stream("stdin").read(UPLOAD_MAX_BYTES + 1)
        else:
            with file.open("rb") as stream:
                raw = stream.read(UPLOAD_MAX_BYTES + 1)
    except OSError as error:
        raise SettingsError(f"cannot read {file}: {error.strerror}") from error
    if len(raw) > UPLOAD_MAX_BYTES:  # The rest was not read, so the actual size is unknown.
        raise errors.MessageTooLargeError(
            f"the message is larger than the limit of {UPLOAD_MAX_BYTES} bytes"
        )
    if not raw:
        raise SettingsError(
            "the message is empty", "specify a file, or pipe a message to standard input"
        )
    return raw


def _receipt_to_json(recipient: RecipientReceipt) -> dict[str, str | int]:
    return {
        "account": recipient.account_id,
        "message_id": recipient.message_id,
        "uid": recipient.memberships[0].uid if recipient.memberships else 0,
        "error": ""
        if recipient.error is None
        else f"{recipient.error.name}: {recipient.error.message}",
    }


app.command()(change.move)
app.command()(change.copy)
app.command()(change.flag)
app.command()(change.expunge)
app.command()(watch.watch)
app.command("import")(importing.import_)
app.command("export")(exporting.export)
