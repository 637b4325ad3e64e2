"""The `mailraft mail search` command."""

from __future__ import annotations

from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Annotated

import typer

from mailraft.client import MessageView
from mailraft.cluster.cli.mail import bulk, message_format
from mailraft.cluster.cli.mail.change import OptionalQueryArgument
from mailraft.cluster.cli.mail.query import MessageQuery, parse
from mailraft.cluster.cli.mail.selection import MessageSelection, select_messages
from mailraft.cluster.cli.output import Output, emit
from mailraft.cluster.cli.session import CommandSession, client_command
from mailraft.cluster.errors import SettingsError
from mailraft.v1 import message_pb2, search_pb2

# The results of all accounts are held in memory, to sort them and to align the columns.
RESULTS_MAX = 100_000

LimitOption = Annotated[
    int, typer.Option("-n", "--limit", min=1, help="Maximum number of messages, newest first.")
]


@dataclass(slots=True)
class _Results:
    """The matches of a search, as JSON and as table rows."""

    more: bool = False
    lacks_snippets: bool = False
    documents: list[dict[str, object]] = field(default_factory=list)
    rows: list[list[object]] = field(default_factory=list)


@client_command
async def search(
    session: CommandSession,
    account: bulk.OptionalAccountArgument = None,
    query: OptionalQueryArgument = None,
    limit: LimitOption = 50,
    with_snippets: Annotated[
        bool, typer.Option("--snippets", help="Show the text around the matches in each message.")
    ] = False,
    every: bulk.AllOption = False,
    match: bulk.MatchOption = None,
    typed: Annotated[
        str | None,
        typer.Option(
            "-q", "--query", metavar="TEXT", help="Search in the syntax of Gmail; dates are in UTC."
        ),
    ] = None,
) -> None:
    """Search the messages of one or many accounts, newest first.

    A message must match all conditions. The conditions are those of IMAP SEARCH:

    \b
      from, to, cc, bcc, subject, body, text WORD
      header NAME WORD
      since, before, on DATE     2026-01-01, or 30d for 30 days ago; in UTC
      sentsince, savedsince ...  by the Date header, or by the time saved to the mailbox
      larger, smaller SIZE       500k, 5M
      seen, flagged, answered, draft, deleted, unseen, unflagged ...
      keyword, unkeyword WORD
      attachment
      mailbox PATH               by default, all mailboxes are searched
      not CONDITION, or CONDITION CONDITION, ( CONDITION ... )

    Alternatively, list message IDs (M1v) or UIDs (17, 20:25). UIDs refer to the given mailbox, or
    else to the INBOX.

    With --all or --match, omit the account. --limit then applies to each account.

    Example: mailraft mail search alice from bob since 2026-01-01 unseen

    Example: mailraft mail search alice mailbox Archive larger 5M

    Example: mailraft mail search alice body invoice --snippets

    Example: mailraft mail search alice -q 'from:anna has:attachment printer'

    Example: mailraft mail search --match '*@example.org' subject invoice
    """  # noqa: D301  # \b stops click from rewrapping the paragraph
    headers = ["MAILBOX", *message_format.HEADERS, *(["SNIPPET"] if with_snippets else [])]
    run = bulk.BulkRun(session)
    if (pattern := bulk.choose_pattern(every=every, match=match)) is None:
        account, parsed = bulk.require_account(account), parse(query or [])
        _add_search_string(parsed, typed)
        if with_snippets and (parsed.ids or parsed.uids):
            raise SettingsError("--snippets needs search conditions, not IDs or UIDs")
        selection = await select_messages(session.client, account, parsed)
        results = await _search_account(selection, limit, with_snippets=with_snippets)
        document: dict[str, object] = {}
    else:
        parsed = bulk.parse_query(account, query or [])
        _add_search_string(parsed, typed)
        results = await _search_accounts(
            session, run, pattern, parsed, limit, with_snippets=with_snippets
        )
        headers, document = ["ACCOUNT", *headers], {"failed": run.describe_failures()}
    document = {"more": results.more, "messages": results.documents} | document
    emit(session.output, document, headers, results.rows)
    if results.lacks_snippets:
        typer.echo("snippets are missing because a node is older than 0.5.0", err=True)
    if session.output is Output.TABLE and results.more:
        subject = "there are" if pattern is None else "some accounts have"
        typer.echo(f"{subject} more than {limit} messages (more: --limit N)", err=True)
    run.exit_if_failed()


def _add_search_string(query: MessageQuery, text: str | None) -> None:
    if not text:
        return
    if query.ids or query.uids:
        raise SettingsError("message IDs or UIDs cannot be combined with --query")
    query.conditions.append(search_pb2.MessageFilter(search=search_pb2.SearchString(text=text)))


async def _search_accounts(
    session: CommandSession,
    run: bulk.BulkRun,
    pattern: str,
    query: MessageQuery,
    limit: int,
    *,
    with_snippets: bool,
) -> _Results:
    names, count = bulk.MailboxNames(), 0

    async def search_one(account: str) -> _Results:
        nonlocal count
        if count > RESULTS_MAX:
            return _Results()
        selection = await select_messages(session.client, account, query, missing_ok=True)
        names.add_account(selection.missing_mailboxes)
        results = await _search_account(selection, limit, with_snippets=with_snippets)
        count += len(results.rows)
        return results

    by_account = await run.run(
        "searched", await bulk.require_accounts(session, pattern), search_one
    )
    names.require_all_exist()
    if count > RESULTS_MAX:
        raise SettingsError(
            f"more than {RESULTS_MAX} messages match", "add a condition, or lower --limit"
        )
    merged = _Results()
    for account, results in by_account.items():
        merged.more |= results.more
        merged.lacks_snippets |= results.lacks_snippets
        merged.documents += ({"account": account, **each} for each in results.documents)
        merged.rows += ([account, *each] for each in results.rows)
    return merged


async def _search_account(
    selection: MessageSelection, limit: int, *, with_snippets: bool
) -> _Results:
    if with_snippets:
        messages, snippets = await selection.search_with_snippets(limit + 1, MessageView.ENVELOPE)
    else:
        messages, snippets = await _read_first(selection, limit + 1), {}
    results = _Results(more=len(messages) > limit)
    for each in messages[:limit]:
        mailbox_paths = message_format.list_mailbox_paths(each, selection.paths)
        item = {**message_format.to_json(each, selection.mailbox_id), "mailboxes": mailbox_paths}
        row = [",".join(mailbox_paths), *message_format.format_row(each, selection.mailbox_id)]
        if with_snippets:
            item["snippet"] = message_format.snippet_to_json(snippets.get(each.id))
            row.append(message_format.format_snippet(snippets.get(each.id)))
            results.lacks_snippets |= each.id not in snippets
        results.documents.append(item)
        results.rows.append(row)
    return results


async def _read_first(selection: MessageSelection, count: int) -> list[message_pb2.Message]:
    results: list[message_pb2.Message] = []
    async with aclosing(selection.iter_messages(MessageView.ENVELOPE)) as messages:
        async for each in messages:
            results.append(each)
            if len(results) == count:
                break
    return results
