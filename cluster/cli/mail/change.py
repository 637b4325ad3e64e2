"""The `mailraft mail` commands that modify messages: move, copy, flag and expunge."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Annotated

import typer

from mailraft.client.calls import Messages
from mailraft.cluster.cli.mail import bulk
from mailraft.cluster.cli.mail.account import AccountArgument
from mailraft.cluster.cli.mail.mailbox import MailboxArgument
from mailraft.cluster.cli.mail.query import DELETED, MessageQuery, normalize_keyword, parse
from mailraft.cluster.cli.mail.selection import MessageSelection, build_uid_set, select_messages
from mailraft.cluster.cli.output import Output, print_text
from mailraft.cluster.cli.session import CommandSession, DryRunOption, YesOption, client_command
from mailraft.cluster.errors import SettingsError
from mailraft.common.progress import show_progress
from mailraft.v1 import mailbox_pb2

# The batch size of one write. It is limited so that other clients' writes can run between batches.
BATCH_SIZE = 500

_QUERY = typer.Argument(
    metavar="QUERY", help="Message IDs, UIDs, or a search query as in `mail search`."
)
QueryArgument = Annotated[list[str], _QUERY]
OptionalQueryArgument = Annotated[list[str] | None, _QUERY]
FLAGS_HELP = "seen, flagged, answered, draft, deleted, or any keyword; may be repeated."

# Modifies one batch of messages and returns a unique key (ID or UID) for each message that changed.
BatchOperation = Callable[[Messages], Awaitable[Collection[object]]]


@dataclass(slots=True)
class _MessageBatches:
    """The messages to modify, identified either by ID or by mailbox, UIDVALIDITY and UID."""

    selection: MessageSelection
    target: mailbox_pb2.Mailbox
    count: int = 0
    ids: dict[str, None] = field(default_factory=dict)  # A search may return duplicates.
    uids: dict[tuple[str, int], list[int]] = field(default_factory=lambda: defaultdict(list))

    def iter_batches(self) -> Iterator[tuple[int, Messages]]:
        """Yield the size and the messages of each batch. UIDs are yielded in ascending order."""
        ids = list(self.ids)
        for start in range(0, len(ids), BATCH_SIZE):
            id_batch = ids[start : start + BATCH_SIZE]
            yield len(id_batch), id_batch
        for (mailbox_id, uid_validity), uids in self.uids.items():
            uids.sort()
            for start in range(0, len(uids), BATCH_SIZE):
                uid_batch = uids[start : start + BATCH_SIZE]
                yield (
                    len(uid_batch),
                    build_uid_set(mailbox_id, uid_validity, ((uid, uid) for uid in uid_batch)),
                )


@client_command
async def move(
    session: CommandSession,
    account: AccountArgument,
    to: MailboxArgument,
    query: QueryArgument,
    dry_run: DryRunOption = False,
) -> None:
    """Move messages to another mailbox.

    Example: mailraft mail move alice Archive from bob before 2026-01-01

    Example: mailraft mail move alice INBOX M1v M20
    """
    selected = await _collect_messages(session, account, parse(query), to=to)

    async def step(messages: Messages) -> Collection[object]:
        moved = (await session.client.move_messages(account, messages, selected.target.id)).moved
        return [each.message_id for each in moved]

    await _apply_in_batches(session, account, "moved", selected, step, dry_run=dry_run)


@client_command
async def copy(
    session: CommandSession,
    account: AccountArgument,
    to: MailboxArgument,
    query: QueryArgument,
    dry_run: DryRunOption = False,
) -> None:
    """Copy messages to another mailbox.

    A copied message counts only once against the quota, and its copies share their flags.

    Example: mailraft mail copy alice Project subject budget
    """
    selected = await _collect_messages(session, account, parse(query), to=to, by_id=True)

    async def step(messages: Messages) -> Collection[object]:
        copied = (await session.client.copy_messages(account, messages, selected.target.id)).copied
        return [each.message_id for each in copied]

    await _apply_in_batches(session, account, "copied", selected, step, dry_run=dry_run)


@client_command
async def flag(
    session: CommandSession,
    account: AccountArgument,
    query: QueryArgument,
    add: Annotated[list[str], typer.Option("--add", metavar="FLAG", help=FLAGS_HELP)] = [],  # noqa: B006  # typer copies it
    remove: Annotated[list[str], typer.Option("--remove", metavar="FLAG", help=FLAGS_HELP)] = [],  # noqa: B006
    dry_run: DryRunOption = False,
) -> None:
    r"""Add and remove flags and keywords.

    Both the IMAP and the JMAP spelling are accepted: seen, \Seen and $seen are the same flag.

    Example: mailraft mail flag alice from bob --add seen --remove flagged
    """
    added, removed = set(map(normalize_keyword, add)), set(map(normalize_keyword, remove))
    if not added | removed:
        raise SettingsError("no flag was specified", "use --add FLAG or --remove FLAG")
    if added & removed:
        raise SettingsError(
            f"{', '.join(added & removed)}: a flag cannot be both added and removed"
        )
    # The Deleted flag is stored per mailbox; all other flags are stored per message.
    mark = None
    if DELETED in added | removed:
        mark = DELETED in added
    selected = await _collect_messages(session, account, parse(query), by_id=mark is None)

    async def step(messages: Messages) -> Collection[object]:
        reply = await session.client.modify_keywords(
            account,
            messages,
            add=sorted(added - {DELETED}),
            remove=sorted(removed - {DELETED}),
            deleted=mark,
        )
        return [each.message_id for each in reply.changed]

    await _apply_in_batches(session, account, "flagged", selected, step, dry_run=dry_run)


@client_command
async def expunge(
    session: CommandSession,
    account: bulk.OptionalAccountArgument = None,
    query: OptionalQueryArgument = None,
    every: bulk.AllOption = False,
    match: bulk.MatchOption = None,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Expunge messages.

    Messages are expunged from the mailbox that the query names, or else from all mailboxes. `mail
    undelete` can restore them during the undelete window (seven days by default).

    With --all or --match, omit the account. A mailbox that an account lacks counts as empty.

    Example: mailraft mail expunge alice mailbox INBOX deleted

    Example: mailraft mail expunge --all mailbox Trash savedbefore 30d --yes
    """
    pattern = bulk.choose_pattern(every=every, match=match)
    if pattern is None:
        account = bulk.require_account(account)
        parsed = parse(query or [])
    else:
        parsed = bulk.parse_query(account, query or [])
    if parsed == MessageQuery():
        raise SettingsError("no query was specified", "to expunge every message, use the query all")
    if pattern is not None:
        await _expunge_accounts(session, pattern, parsed, yes=yes, dry_run=dry_run)
        return
    assert account is not None
    selected = await _collect_expunged(session, account, parsed)
    if selected.count:
        subject = "this message" if selected.count == 1 else f"these {selected.count} messages"
        session.confirm(f"Expunge {subject} of {account}?", yes=yes or dry_run)
    step = partial(_expunge_batch, session, account)
    await _apply_in_batches(session, account, "expunged", selected, step, dry_run=dry_run)


async def _expunge_accounts(
    session: CommandSession, pattern: str, query: MessageQuery, *, yes: bool, dry_run: bool
) -> None:
    """Count the matching messages of all accounts, and expunge them after confirmation.

    Each account is searched again when its turn comes, so that the IDs of all accounts need not be
    kept, and a message that has meanwhile been moved or flagged is judged as it is then.
    """
    run, names = bulk.BulkRun(session), bulk.MailboxNames()
    expunged: dict[str, int] = defaultdict(int)

    async def count_matches(account: str) -> int:
        selected = await _collect_expunged(session, account, query, missing_ok=True)
        names.add_account(selected.selection.missing_mailboxes)
        return selected.count

    async def expunge_matches(account: str) -> None:
        selected = await _collect_expunged(session, account, query, missing_ok=True)
        for _, messages in selected.iter_batches():
            # The count is updated per batch, so that an account that fails midway is in the report.
            count = len(await _expunge_batch(session, account, messages))
            expunged[account] += count

    matches = await run.run(
        "searched", await bulk.require_accounts(session, pattern), count_matches
    )
    names.require_all_exist()
    counts = {account: count for account, count in matches.items() if count}
    if counts and not dry_run:
        question = f"Expunge {sum(counts.values())} messages of {len(counts)} accounts?"
        session.confirm(question, yes=yes)
        await run.run("expunged", list(counts), expunge_matches)
        counts = dict(sorted(expunged.items()))
    total = sum(counts.values())
    document = {
        "expunged": total,
        "accounts": [{"account": name, "expunged": count} for name, count in counts.items()],
        "failed": run.describe_failures(),
        "dry_run": dry_run,
    }
    session.print_result(f"expunged accounts={len(counts)} messages={total}", document, dry=dry_run)
    session.print_table(("ACCOUNT", "MESSAGES"), list(counts.items()))
    run.exit_if_failed()


async def _collect_expunged(
    session: CommandSession, account: str, query: MessageQuery, *, missing_ok: bool = False
) -> _MessageBatches:
    # Messages that are expunged by ID can be undeleted into all of their mailboxes.
    by_id = not (query.mailbox or query.uids)
    return await _collect_messages(session, account, query, by_id=by_id, missing_ok=missing_ok)


async def _expunge_batch(
    session: CommandSession, account: str, messages: Messages
) -> Collection[object]:
    reply = await session.client.expunge_messages(account, messages)
    if isinstance(messages, list):
        return reply.destroyed_ids
    pairs = zip(reply.vanished_ranges[::2], reply.vanished_ranges[1::2], strict=True)
    return [uid for first, last in pairs for uid in range(first, last + 1)]


async def _collect_messages(
    session: CommandSession,
    account: str,
    query: MessageQuery,
    *,
    to: str = "",
    by_id: bool = False,
    missing_ok: bool = False,
) -> _MessageBatches:
    """Collect the messages that match the query.

    Messages that are only in the mailbox `to` are skipped. With `by_id`, messages are identified by
    ID, so that the change applies in all of their mailboxes.
    """
    selection = await select_messages(session.client, account, query, missing_ok=missing_ok)
    selected = _MessageBatches(selection, selection.find(to) if to else mailbox_pb2.Mailbox())
    async for message in selection.iter_messages():
        memberships = [
            each
            for each in selection.filter_memberships(message)
            if each.mailbox_id != selected.target.id
        ]
        selected.count += bool(memberships)
        if by_id and memberships:
            selected.ids[message.id] = None
            continue
        for membership in memberships:
            selected.uids[membership.mailbox_id, membership.uid_validity].append(membership.uid)
    return selected


async def _apply_in_batches(
    session: CommandSession,
    account: str,
    verb: str,
    selected: _MessageBatches,
    step: BatchOperation,
    *,
    dry_run: bool,
) -> None:
    """Apply `step` to each batch of messages and print the number of messages that changed."""
    changed: set[object] = set()
    try:
        with show_progress(verb, selected.count, in_bytes=False) as bar:
            for count, messages in () if dry_run else selected.iter_batches():
                changed.update(await step(messages))
                bar.advance(count)
    except BaseException:
        if session.output is Output.TABLE and changed:
            print_text(
                f"{verb} {len(changed)} of {selected.count} messages before this error:", err=True
            )
        raise
    count = selected.count if dry_run else len(changed)
    line, document = f"{verb} {account} messages={count}", {"account": account, verb: count}
    if selected.target.id:
        document["mailbox"] = selected.selection.paths[selected.target.id]
        line += f" mailbox={document['mailbox']}"
    session.print_result(line, document | {"dry_run": dry_run}, dry=dry_run)
