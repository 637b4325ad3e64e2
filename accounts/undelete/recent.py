"""Lists what an account has deleted recently, at a cost that does not grow with the amount."""

from __future__ import annotations

from contextlib import aclosing
from typing import Final, NamedTuple

from mailraft.accounts.undelete.plan import PAGE_SIZE, SUBJECT_MAX_CHARS
from mailraft.accounts.undelete.tree import RecoverableTree, format_path
from mailraft.client import AsyncClient

SEARCHED_MESSAGES_MAX: Final = 5000


class RecentDeletion(NamedTuple):
    """A deleted message or mailbox. A mailbox has no subject."""

    id: str
    path: str
    deleted_time_ms: int
    subject: str = ""
    messages: int = 1


class RecentDeletions(NamedTuple):
    """Deleted mailboxes and messages, newest first, and whether older ones were left out."""

    mailboxes: list[RecentDeletion]
    messages: list[RecentDeletion]
    has_more: bool


async def list_recent_deletions(
    client: AsyncClient, account_id: str, search: str, limit: int
) -> RecentDeletions:
    """Return up to `limit` mailboxes and messages each, whose path or subject contains `search`."""
    tree = RecoverableTree(
        await client.list_mailboxes(account_id), await client.list_deleted_mailboxes(account_id)
    )
    paths = {key: format_path(path) for key, path in tree.paths.items()}
    search = search.casefold()
    mailboxes = [
        RecentDeletion(key, paths[key], each.deleted_time_ms, messages=each.mailbox.total_messages)
        for key, each in tree.deleted.items()
        if search in paths[key].casefold()
    ]
    has_more, mailboxes = len(mailboxes) > limit, mailboxes[:limit]
    messages: list[RecentDeletion] = []
    unfinished: set[str] = set()
    searched = 0
    async with aclosing(client.list_expunged_messages(account_id, page_size=PAGE_SIZE)) as listing:
        async for expunged in listing:
            if len(messages) == limit or searched == SEARCHED_MESSAGES_MAX:
                return RecentDeletions(mailboxes, messages, has_more=True)
            searched += 1
            message = expunged.message
            keys = [each.mailbox_id for each in message.memberships if each.mailbox_id in paths]
            unfinished.update(keys)
            subject = message.derived.envelope.subject[:SUBJECT_MAX_CHARS]
            path = paths[keys[0]] if keys else ""
            if search in subject.casefold() or search in path.casefold():
                messages.append(
                    RecentDeletion(message.id, path, expunged.expunged_time_ms, subject)
                )
    # The record of a deleted mailbox remains after the mailbox has been restored.
    existing = {paths[key] for key in tree.existing}
    mailboxes = [each for each in mailboxes if each.id in unfinished or each.path not in existing]
    return RecentDeletions(mailboxes, messages, has_more)
