"""The `mailraft mail` commands that modify messages: move, copy, flag and expunge."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterator
from dataclasses import dataclass, field
from typing import Annotated

import typer

from mailraft.client.calls import Messages
from mailraft.cluster.cli.mail.account import AccountArgument
from mailraft.cluster.cli.mail.choose import Choice, choose, uid_set
from mailraft.cluster.cli.mail.mailbox import MailboxArgument
from mailraft.cluster.cli.mail.query import DELETED, Query, keyword, parse
from mailraft.cluster.cli.output import Output, say
from mailraft.cluster.cli.session import DryRunOption, Session, YesOption, client_command
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.progress import progress
from mailraft.v1 import mailbox_pb2

# The batch size of one write. It is limited so that other clients' writes can run between batches.
MESSAGES_AT_ONCE = 500

QueryArgument = Annotated[
    list[str],
    typer.Argument(
        metavar="QUERY", help="Message IDs, UIDs, or a search query as in `mail search`."
    ),
]
FLAGS_HELP = "seen, flagged, answered, draft, deleted, or any keyword; may be repeated."

# Modifies one batch of messages and returns a unique key (ID or UID) for each message that changed.
Step = Callable[[Messages], Awaitable[Collection[object]]]


@dataclass(slots=True)
class _Chosen:
    """The messages to modify, identified either by ID or by mailbox, UIDVALIDITY and UID."""

    choice: Choice
    target: mailbox_pb2.Mailbox
    count: int = 0
    ids: dict[str, None] = field(default_factory=dict)  # A search may return duplicates.
    uids: dict[tuple[str, int], list[int]] = field(default_factory=lambda: defaultdict(list))

    def batches(self) -> Iterator[tuple[int, Messages]]:
        """Yield the size and the messages of each batch. UIDs are yielded in ascending order."""
        ids = list(self.ids)
        for start in range(0, len(ids), MESSAGES_AT_ONCE):
            some = ids[start : start + MESSAGES_AT_ONCE]
            yield len(some), some
        for (mailbox_id, uid_validity), uids in self.uids.items():
            uids.sort()
            for start in range(0, len(uids), MESSAGES_AT_ONCE):
                few = uids[start : start + MESSAGES_AT_ONCE]
                yield len(few), uid_set(mailbox_id, uid_validity, ((uid, uid) for uid in few))


@client_command
async def move(
    it: Session,
    account: AccountArgument,
    to: MailboxArgument,
    query: QueryArgument,
    dry_run: DryRunOption = False,
) -> None:
    """Move messages to another mailbox.

    Example: mailraft mail move alice Archive from bob before 2026-01-01

    Example: mailraft mail move alice INBOX M1v M20
    """
    chosen = await _choose(it, account, parse(query), to=to)

    async def step(messages: Messages) -> Collection[object]:
        moved = (await it.client.move_messages(account, messages, chosen.target.id)).moved
        return [each.message_id for each in moved]

    await _carry_out(it, account, "moved", chosen, step, dry_run=dry_run)


@client_command
async def copy(
    it: Session,
    account: AccountArgument,
    to: MailboxArgument,
    query: QueryArgument,
    dry_run: DryRunOption = False,
) -> None:
    """Copy messages to another mailbox.

    A copied message counts only once against the quota, and its copies share their flags.

    Example: mailraft mail copy alice Project subject budget
    """
    chosen = await _choose(it, account, parse(query), to=to, by_id=True)

    async def step(messages: Messages) -> Collection[object]:
        copied = (await it.client.copy_messages(account, messages, chosen.target.id)).copied
        return [each.message_id for each in copied]

    await _carry_out(it, account, "copied", chosen, step, dry_run=dry_run)


@client_command
async def flag(
    it: Session,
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
    added, removed = set(map(keyword, add)), set(map(keyword, remove))
    if not added | removed:
        raise SettingsError("no flag was specified", "use --add FLAG or --remove FLAG")
    if added & removed:
        raise SettingsError(f"{', '.join(added & removed)}: both added and removed")
    # The Deleted flag is stored per mailbox; all other flags are stored per message.
    mark = None
    if DELETED in added | removed:
        mark = DELETED in added
    chosen = await _choose(it, account, parse(query), by_id=mark is None)

    async def step(messages: Messages) -> Collection[object]:
        reply = await it.client.modify_keywords(
            account,
            messages,
            add=sorted(added - {DELETED}),
            remove=sorted(removed - {DELETED}),
            deleted=mark,
        )
        return [each.message_id for each in reply.changed]

    await _carry_out(it, account, "flagged", chosen, step, dry_run=dry_run)


@client_command
async def expunge(
    it: Session,
    account: AccountArgument,
    query: QueryArgument,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Expunge messages.

    Messages are expunged from the mailbox that the query names, or else from all mailboxes. `mail
    undelete` can restore them during the undelete window (seven days by default).

    Example: mailraft mail expunge alice mailbox Trash savedbefore 30d --yes

    Example: mailraft mail expunge alice mailbox INBOX deleted
    """
    # Messages that are expunged by ID can be undeleted into all of their mailboxes.
    asked = parse(query)
    chosen = await _choose(it, account, asked, by_id=not (asked.mailbox or asked.uids))

    async def step(messages: Messages) -> Collection[object]:
        reply = await it.client.expunge_messages(account, messages)
        if chosen.ids:
            return reply.destroyed_ids
        pairs = zip(reply.vanished_ranges[::2], reply.vanished_ranges[1::2], strict=True)
        return [uid for first, last in pairs for uid in range(first, last + 1)]

    if chosen.count:
        which = "this message" if chosen.count == 1 else f"these {chosen.count} messages"
        it.confirm(f"Expunge {which} of {account}?", yes=yes or dry_run)
    await _carry_out(it, account, "expunged", chosen, step, dry_run=dry_run)


async def _choose(
    it: Session, account: str, query: Query, *, to: str = "", by_id: bool = False
) -> _Chosen:
    """Collect the messages that match the query.

    Messages that are only in the mailbox `to` are skipped. With `by_id`, messages are identified by
    ID, so that the change applies in all of their mailboxes.
    """
    choice = await choose(it.client, account, query)
    chosen = _Chosen(choice, choice.find(to) if to else mailbox_pb2.Mailbox())
    async for message in choice.messages():
        places = [each for each in choice.places(message) if each.mailbox_id != chosen.target.id]
        chosen.count += bool(places)
        if by_id and places:
            chosen.ids[message.id] = None
            continue
        for place in places:
            chosen.uids[place.mailbox_id, place.uid_validity].append(place.uid)
    return chosen


async def _carry_out(
    it: Session,
    account: str,
    done: str,
    chosen: _Chosen,
    step: Step,
    *,
    dry_run: bool,
) -> None:
    """Apply `step` to each batch of messages and print the number of messages that changed."""
    changed: set[object] = set()
    try:
        with progress(done, chosen.count, in_bytes=False) as bar:
            for count, messages in () if dry_run else chosen.batches():
                changed.update(await step(messages))
                bar.advance(count)
    except BaseException:
        if it.output is Output.TABLE and changed:
            say(f"{done} {len(changed)} of {chosen.count} messages before this error:", err=True)
        raise
    count = chosen.count if dry_run else len(changed)
    line, described = f"{done} {account} messages={count}", {"account": account, done: count}
    if chosen.target.id:
        described["mailbox"] = chosen.choice.paths[chosen.target.id]
        line += f" mailbox={described['mailbox']}"
    it.tell(line, described | {"dry_run": dry_run}, dry=dry_run)
