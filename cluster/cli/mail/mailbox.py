"""The `mailraft mailbox` commands, which manage the mailboxes of an account by path."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Annotated

import typer

from mailraft.client import MailboxRole, paths
from mailraft.cluster.cli.connect import find
from mailraft.cluster.cli.mail.account import AccountArgument
from mailraft.cluster.cli.output import emit
from mailraft.cluster.cli.session import DryRunOption, Session, YesOption, client_command
from mailraft.cluster.errors import ClusterError, SettingsError
from mailraft.v1 import common_pb2, mailbox_pb2
from mailraft.wire import errors

app = typer.Typer(
    help="Mailboxes: list, create, rename, delete.", no_args_is_help=True, rich_markup_mode=None
)
COMPLETE_S = 2.0


def complete(ctx: typer.Context) -> list[str]:
    """Return the account's mailbox paths for shell completion, or [] if the cluster is
    unreachable.
    """
    given = ctx.params

    async def ask() -> list[mailbox_pb2.Mailbox]:
        where = find(given["server"], given["certs"], given["insecure"], "client")
        async with where.client() as client:
            return await client.list_mailboxes(given["account"], deadline_s=COMPLETE_S)

    with contextlib.suppress(ClusterError, errors.MailraftError, OSError):
        return list(paths.paths(asyncio.run(ask())).values())
    return []


MailboxArgument = Annotated[
    str,
    typer.Argument(
        metavar="MAILBOX",
        help="Mailbox path, such as Archive/2026, or mailbox ID.",
        autocompletion=complete,
    ),
]
NewPathArgument = Annotated[
    str, typer.Argument(metavar="PATH", help="The new path. Missing parent mailboxes are created.")
]


def role_of(text: str) -> MailboxRole:
    """Parse a JMAP mailbox role name, such as "sent" or "trash"."""
    role = MailboxRole.__members__.get(text.upper())
    if not role:
        known = ", ".join(each.name.lower() for each in MailboxRole if each)
        raise typer.BadParameter(f"{text!r} is not one of {known}")
    return role


@app.command("list")
@client_command
async def list_(it: Session, account: AccountArgument) -> None:
    """List the mailboxes of an account with their message counts.

    Example: mailraft mailbox list alice
    """
    mailboxes = await it.client.list_mailboxes(account)
    known = paths.paths(mailboxes)
    mailboxes.sort(
        key=lambda each: (each.role != common_pb2.MAILBOX_ROLE_INBOX, known[each.id].casefold())
    )
    rows = [
        (
            known[each.id],
            each.id,
            _role_name(each) or "-",
            each.total_messages,
            each.unseen_messages,
            each.size_bytes,
        )
        for each in mailboxes
    ]
    headers = ("MAILBOX", "ID", "ROLE", "MESSAGES", "UNSEEN", "BYTES")
    emit(it.output, [_described(each, known[each.id]) for each in mailboxes], headers, rows)


@app.command()
@client_command
async def create(
    it: Session,
    account: AccountArgument,
    path: NewPathArgument,
    role: Annotated[
        MailboxRole | None,
        typer.Option(
            "--role",
            parser=role_of,
            metavar="ROLE",
            help="Mailbox role, for example sent or trash.",
        ),
    ] = None,
    dry_run: DryRunOption = False,
) -> None:
    """Create a mailbox.

    Example: mailraft mailbox create alice Archive/2026
    """
    mailboxes = await it.client.list_mailboxes(account)
    parent_id, name = await _place(it, account, path, mailboxes, dry_run=dry_run)
    if dry_run:
        it.tell(f"created {account} {path}", {"mailbox": path}, dry=True)
        return
    made = await it.client.create_mailbox(
        account, name, parent_id=parent_id, role=role or MailboxRole.NONE, subscribed=True
    )
    path = paths.paths([*mailboxes, made])[made.id]
    it.tell(f"created {account} {path}", _described(made, path))


@app.command()
@client_command
async def rename(
    it: Session,
    account: AccountArgument,
    mailbox: MailboxArgument,
    path: NewPathArgument,
    dry_run: DryRunOption = False,
) -> None:
    """Rename a mailbox, or move it with its children to another parent.

    Example: mailraft mailbox rename alice Work Archive/Work
    """
    mailboxes = await it.client.list_mailboxes(account)
    found = paths.find(mailboxes, mailbox)
    before = paths.paths(mailboxes)[found.id]
    if path.startswith(before + paths.SEPARATOR):
        raise SettingsError(f"{before} cannot be moved below itself")
    parent_id, name = await _place(it, account, path, mailboxes, dry_run=dry_run)
    if not dry_run:
        after = await it.client.update_mailbox(account, found.id, name=name, parent_id=parent_id)
        mailboxes = [after if each.id == after.id else each for each in mailboxes]
        path = paths.paths(mailboxes)[after.id]
    it.tell(f"renamed {account} {before}→{path}", _described(found, path), dry=dry_run)


@app.command()
@client_command
async def delete(
    it: Session,
    account: AccountArgument,
    mailbox: MailboxArgument,
    recursive: Annotated[
        bool, typer.Option("-r", "--recursive", help="Also delete child mailboxes.")
    ] = False,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Delete a mailbox.

    Its messages are expunged unless they are also in another mailbox. During the undelete window,
    `mail undelete` can restore them to the INBOX.

    Example: mailraft mailbox delete alice Archive/2019
    """
    mailboxes = await it.client.list_mailboxes(account)
    known, doomed = paths.paths(mailboxes), [paths.find(mailboxes, mailbox)]
    for above in doomed:  # The list grows during the iteration, which collects all descendants.
        doomed += [each for each in mailboxes if each.parent_id == above.id]
    path = known[doomed[0].id]
    if len(doomed) > 1 and not recursive:
        raise errors.MailboxHasChildrenError(f"{path} has child mailboxes: add --recursive")
    count = sum(each.total_messages for each in doomed)
    if count:
        it.confirm(f"Delete {path} of {account} with {count} messages?", yes=yes or dry_run)
    for each in reversed(doomed) if not dry_run else ():
        await it.client.delete_mailbox(account, each.id, force=bool(each.total_messages))
    it.tell(
        f"deleted {account} {path} messages={count}",
        [_described(each, known[each.id]) for each in doomed],
        dry=dry_run,
    )


async def _place(
    it: Session,
    account: str,
    path: str,
    mailboxes: list[mailbox_pb2.Mailbox],
    *,
    dry_run: bool,
) -> tuple[str, str]:
    """Create any missing parents of `path`, and return the parent's ID and the last path
    component.
    """
    above, _, name = path.strip(paths.SEPARATOR).rpartition(paths.SEPARATOR)
    if not name:
        raise SettingsError(
            f"{path!r} is not a mailbox path", "specify a path such as Archive/2026"
        )
    if not above:
        return "", name
    try:
        return paths.find(mailboxes, above).id, name
    except errors.MailboxNotFoundError:
        parent_id, last = await _place(it, account, above, mailboxes, dry_run=dry_run)
    if dry_run:
        return "", name
    made = await it.client.create_mailbox(account, last, parent_id=parent_id, subscribed=True)
    mailboxes.append(made)
    return made.id, name


def _described(mailbox: mailbox_pb2.Mailbox, path: str) -> dict[str, object]:
    return {
        "mailbox": path,
        "id": mailbox.id,
        "role": _role_name(mailbox),
        "messages": mailbox.total_messages,
        "unseen": mailbox.unseen_messages,
        "size_bytes": mailbox.size_bytes,
        "subscribed": mailbox.subscribed,
    }


def _role_name(mailbox: mailbox_pb2.Mailbox) -> str:
    """Return the name of the mailbox's role, or "" if it has none or the role is unknown."""
    known = {int(each): each.name.lower() for each in MailboxRole if each}
    return known.get(mailbox.role, "")
