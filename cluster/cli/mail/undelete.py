"""The `mailraft mail undelete` command."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.backup.time_format import format_time
from mailraft.cluster.cli.mail.account import AccountArgument
from mailraft.cluster.cli.output import print_warnings
from mailraft.cluster.cli.quantities import parse_time_ms
from mailraft.cluster.cli.session import CommandSession, DryRunOption, client_command
from mailraft.cluster.errors import ExitCode
from mailraft.common.progress import show_progress
from mailraft.wire import errors

if TYPE_CHECKING:
    from mailraft.accounts.undelete.plan import UndeletePlan


@client_command
async def undelete(
    session: CommandSession,
    account: AccountArgument,
    since: Annotated[
        int | None,
        typer.Option(
            "--since",
            parser=parse_time_ms,
            metavar="TIME",
            help="Restore messages expunged at or after this time, for example "
            "2026-11-24T12:00:00Z, or 2h for 2 hours ago.",
        ),
    ] = None,
    mailbox: Annotated[
        str,
        typer.Option(
            "--mailbox",
            metavar="NAME",
            help="Restore only this mailbox and its child mailboxes. It may have been deleted. "
            "Without --since, it gets the messages that it had when it was deleted.",
        ),
    ] = "",
    dry_run: DryRunOption = False,
) -> None:
    """Restore expunged messages and deleted mailboxes.

    The messages keep their IDs and their order, and get new UIDs. A deleted mailbox is created
    again, unless a mailbox of that name exists. The account may end up above its quota. A dry run
    lists the mailboxes and the subjects. Once the undelete window (seven days by default) has
    passed, mail can be restored only from a backup. Exits with status 4 if nothing was found.

    Example: mailraft mail undelete alice --mailbox Projects --dry-run

    Example: mailraft mail undelete alice --since 2026-11-24T12:00:00Z
    """
    from mailraft.accounts.shares.private_mailboxes import describe_exposure
    from mailraft.accounts.undelete.plan import plan_undelete
    from mailraft.accounts.undelete.restore import run_undelete

    try:
        plan = await plan_undelete(
            session.client, account, mailbox=mailbox, since_ms=since, ignore_quota=True
        )
    except errors.UnimplementedError:
        if since is None:
            raise
        await _undelete_on_older_servers(session, account, mailbox, since, dry_run=dry_run)
        return
    ids = [each.id for each in plan.messages]
    if not dry_run:
        with show_progress("undeleted", len(ids), in_bytes=False) as bar:
            ids = await run_undelete(session.client, plan, bar)
    _print_plan(session, plan, ids, dry_run=dry_run)
    print_warnings([*plan.warnings, *(describe_exposure(plan.account) if ids else ())])
    if skipped := len(plan.messages) - len(ids):
        print_warnings([f"{skipped} messages have expired or were restored in the meantime"])
    raise typer.Exit(ExitCode.OK if ids or plan.missing else ExitCode.NOT_FOUND)


def _print_plan(
    session: CommandSession, plan: UndeletePlan, ids: list[str], *, dry_run: bool
) -> None:
    from mailraft.accounts.undelete.tree import format_path

    account = plan.account.account_id
    mailboxes = [
        {"mailbox": format_path(path), "messages": count, "created": path in plan.missing}
        for path, count in plan.count_messages().items()
    ]
    previews = [
        (each, format_path(path))
        for each in (plan.messages if dry_run else ())
        for path in each.destinations
    ]
    document = {
        "account": account,
        "messages": ids,
        "more": False,
        "dry_run": dry_run,
        "mailboxes": mailboxes,
    }
    if dry_run:
        document["subjects"] = [
            {"id": each.id, "mailbox": path, "subject": each.subject} for each, path in previews
        ]
    session.print_result(f"undeleted {account} messages={len(ids)}", document, dry=dry_run)
    session.print_table(
        ("MAILBOX", "MESSAGES", "CREATED"),
        [(e["mailbox"], e["messages"], "yes" if e["created"] else "no") for e in mailboxes],
    )
    session.print_table(
        ("MAILBOX", "ID", "RECEIVED", "SUBJECT"),
        [
            (path, each.id, format_time(each.internal_time_ms // 1000 * 1000), each.subject)
            for each, path in previews
        ],
    )


async def _undelete_on_older_servers(
    session: CommandSession, account: str, mailbox: str, since_ms: int, *, dry_run: bool
) -> None:
    from mailraft.accounts.undelete.restore import undelete_without_plan

    ids, more = await undelete_without_plan(
        session.client, account, mailbox, since_ms, dry_run=dry_run
    )
    document = {"account": account, "messages": ids, "more": more, "dry_run": dry_run}
    count = f"{len(ids)} or more" if more else str(len(ids))
    session.print_result(f"undeleted {account} messages={count}", document, dry=dry_run)
    raise typer.Exit(ExitCode.OK if ids else ExitCode.NOT_FOUND)
