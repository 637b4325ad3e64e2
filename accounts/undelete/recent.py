"""Lists what an account has deleted recently, at a cost that does not grow with the amount."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from mailraft.accounts.undelete.plan import SUBJECT_MAX_CHARS, is_within
from mailraft.accounts.undelete.tree import RecoverableTree, format_path
from mailraft.client import AsyncClient
from mailraft.v1.message_service_pb2 import ExpungedMessage
from mailraft.wire.addresses import ascii_domain, unicode_domain

SEARCHED_MESSAGES_MAX: Final = 5000


class RecentDeletion(NamedTuple):
    """A deleted message or mailbox. A mailbox has no subject and no sender."""

    id: str
    path: str
    deleted_time_ms: int
    subject: str = ""
    messages: int = 1
    sender: str = ""


class RecentDeletions(NamedTuple):
    """Deleted mailboxes and messages, newest first, and whether older ones were left out."""

    mailboxes: list[RecentDeletion]
    messages: list[RecentDeletion]
    has_more: bool
    next_cursor: str = ""  # This requests the older messages, and is empty if there are none.


async def list_recent_deletions(
    client: AsyncClient,
    account_id: str,
    search: str,
    limit: int,
    cursor: str = "",
    *,
    within: Collection[str] | None = None,
) -> RecentDeletions:
    """Return a page of the deletions whose path, subject or sender contains `search`.

    Only the first page has mailboxes, at most `limit`. A page has fewer than twice that many
    messages. It ends after SEARCHED_MESSAGES_MAX were examined, even if none of them matched.
    `within` restricts the result to the messages of some existing mailboxes.
    """
    tree = RecoverableTree(
        await client.list_mailboxes(account_id), await client.list_deleted_mailboxes(account_id)
    )
    paths = {key: format_path(path) for key, path in tree.paths.items()}
    search = search.casefold()
    mailboxes = [
        RecentDeletion(key, paths[key], each.deleted_time_ms, messages=each.mailbox.total_messages)
        for key, each in tree.deleted.items()
        if within is None and not cursor and search in paths[key].casefold()
    ]
    has_more, mailboxes = len(mailboxes) > limit, mailboxes[:limit]
    messages: list[RecentDeletion] = []
    unfinished: set[str] = set()
    for _ in range(0, SEARCHED_MESSAGES_MAX, limit):
        page = await client.list_expunged_page(account_id, page_size=limit, page_token=cursor)
        for expunged in page.messages:
            if not is_within(expunged.message, within):
                continue
            unfinished.update(each.mailbox_id for each in expunged.message.memberships)
            found = _describe_message(expunged, paths)
            texts = (found.path, found.subject, found.sender, *_spell_senders(expunged))
            if any(search in each.casefold() for each in texts):
                messages.append(found)
        cursor = page.next_page_token
        if not cursor or len(messages) >= limit:
            break
    if cursor:
        return RecentDeletions(mailboxes, messages, has_more=True, next_cursor=cursor)
    # The record of a deleted mailbox remains after the mailbox has been restored.
    existing = {paths[key] for key in tree.existing}
    mailboxes = [each for each in mailboxes if each.id in unfinished or each.path not in existing]
    return RecentDeletions(mailboxes, messages, has_more)


def _spell_senders(expunged: ExpungedMessage) -> list[str]:
    """Return the address of the first author with both spellings of its domain."""
    authors = [each for each in expunged.message.derived.envelope.from_addrs if each.host]
    return [
        f"{author.mailbox}@{spell(author.host)}"
        for author in authors[:1]
        for spell in (ascii_domain, unicode_domain)
    ]


def _describe_message(expunged: ExpungedMessage, paths: Mapping[str, str]) -> RecentDeletion:
    message, sender = expunged.message, ""
    envelope = message.derived.envelope
    # An address without a host marks the start or the end of a group (RFC 9051 section 7.5.2).
    if author := next((each for each in envelope.from_addrs if each.host), None):
        address = f"{author.mailbox}@{author.host}"
        sender = f"{author.name} <{address}>" if author.name else address
    known = (paths[each.mailbox_id] for each in message.memberships if each.mailbox_id in paths)
    return RecentDeletion(
        message.id,
        next(known, ""),
        expunged.expunged_time_ms,
        envelope.subject[:SUBJECT_MAX_CHARS],
        sender=sender[:SUBJECT_MAX_CHARS],
    )
