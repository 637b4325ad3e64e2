"""The `mailraft mail watch` command, which prints changes to messages as they happen."""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Annotated

import typer

from mailraft.client import AsyncClient, MessageView, ObjectType, paths
from mailraft.cluster.cli.mail import message_format
from mailraft.cluster.cli.output import Output, print_text
from mailraft.cluster.cli.session import CommandSession, client_command
from mailraft.v1 import message_pb2
from mailraft.wire import errors
from mailraft.wire.limits import PAGE_SIZE_MAX


@client_command
async def watch(
    session: CommandSession,
    accounts: Annotated[
        list[str], typer.Argument(metavar="ACCOUNT", help="IDs of the accounts to watch.")
    ],
    count: Annotated[
        int,
        typer.Option(
            "-n", "--limit", min=0, help="Exit after this many changes; 0 means no limit."
        ),
    ] = 0,
) -> None:
    """Print changes to messages as they happen.

    Each line reports a message that was created, updated (flags changed or moved) or destroyed.
    With -o json, each line is a JSON document. Stop with Ctrl-C.

    Example: mailraft mail watch alice bob

    Example: mailraft mail watch alice --limit 1 -o json
    """
    printed = 0
    async with aclosing(_watch_changes(session.client, accounts)) as changes:
        async for account, kind, message, mailboxes in changes:
            document = {
                "account": account,
                "change": kind,
                **message_format.to_json(message),
                "mailboxes": mailboxes,
            }
            if session.output is Output.JSON:
                typer.echo(json.dumps(document))
            else:
                row = (
                    [*map(str, message_format.format_row(message)[3:])]
                    if kind != "destroyed"
                    else []
                )
                print_text(
                    "  ".join((account, kind, message.id, ",".join(mailboxes), *row)).rstrip()
                )
            sys.stdout.flush()
            printed += 1
            if printed == count:
                return


async def _watch_changes(
    client: AsyncClient, accounts: list[str]
) -> AsyncGenerator[tuple[str, str, message_pb2.Message, list[str]]]:
    """Yield the account, kind of change, message and mailbox paths for each message change.

    For a destroyed message, only the ID is set.
    """
    states: dict[str, str] = {}
    async with aclosing(client.watch(accounts, types=[ObjectType.MESSAGE])) as events:
        async for event in events:
            account = event.account_id
            if event.HasField("end"):
                raise errors.by_reason(event.end.reason, f"{account}: {event.end.message}")
            if account not in states:  # The first event carries the initial state.
                states[account] = event.change.state
                continue
            paths_by_id = paths.build_paths(await client.list_mailboxes(account))
            more = True
            while more:
                reply = await client.list_changes(
                    account, states[account], types=[ObjectType.MESSAGE], page_size=PAGE_SIZE_MAX
                )
                states[account], more = reply.new_state, reply.more
                for each in reply.changes:
                    for kind, ids in (("created", each.created), ("updated", each.updated)):
                        # A later change reports the messages that no longer exist.
                        async for message in client.iter_selected_messages(
                            account, ids, view=MessageView.ENVELOPE
                        ):
                            yield (
                                account,
                                kind,
                                message,
                                message_format.list_mailbox_paths(message, paths_by_id),
                            )
                    for destroyed_id in each.destroyed:
                        yield account, "destroyed", message_pb2.Message(id=destroyed_id), []
