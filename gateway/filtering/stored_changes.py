"""Copies, flags, moves and expunges stored messages, so that repeating the changes is harmless.

Each write is atomic, and a message leaves its mailbox last. After an interruption, a message is
therefore either finished or still in its mailbox. Messages are selected by UID, so one that the
user has moved in the meantime is left alone.
"""

from __future__ import annotations

import hashlib
import sqlite3
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from mailraft.accounts.retry import write_once
from mailraft.client import AsyncClient, Consistency, MessageView
from mailraft.gateway.filtering.mailboxes import MailboxRef
from mailraft.v1 import common_pb2, mailbox_pb2, message_pb2

_MESSAGES_PER_CALL: Final = 1_000


class MailboxDestination(NamedTuple):
    """A mailbox that receives a message, and the keywords that the message gains there."""

    mailbox: MailboxRef
    keywords: tuple[str, ...] = ()


@dataclass(slots=True)
class MessageChange:
    """What a script does to one stored message. Only `copies` add a message to the account."""

    uid: int
    subject: str = ""
    keywords: tuple[str, ...] = ()
    copies: list[MailboxDestination] = field(default_factory=list)
    # These are the keywords for copies that already exist, by message id.
    copy_keywords: dict[str, tuple[str, ...]] = field(default_factory=dict)
    move_to: MailboxRef | None = None
    # If `move_to` already holds a copy, the move only has to expunge the original.
    is_already_copied: bool = False
    is_discarded: bool = False
    ignored_actions: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)


class StoredCopyIndex:
    """The messages of the mailboxes that receive copies, by content. It is kept on disk."""

    def __init__(
        self, client: AsyncClient, account_id: str, *, is_other_account: bool = False
    ) -> None:
        self._client, self._account_id = client, account_id
        self._identify = _identify_across_accounts if is_other_account else _identify
        self._listed: set[object] = set()
        self._db = sqlite3.connect("")  # SQLite deletes this database when it is closed.
        self._db.execute("CREATE TABLE copy (box, key, id, keywords, PRIMARY KEY (box, key))")

    def close(self) -> None:
        """Delete the index."""
        self._db.close()

    async def find(
        self, mailbox: MailboxRef, message: message_pb2.Message
    ) -> tuple[str, list[str]] | None:
        """Return the id and the keywords of the copy of a message, if the mailbox has one.

        A mailbox is listed once, so the copies that this run makes are not found.
        """
        if mailbox.target not in self._listed:
            async for each in self._client.iter_messages(
                self._account_id,
                mailbox.target,
                page_size=_MESSAGES_PER_CALL,
                view=MessageView.ENVELOPE,
                consistency=Consistency.LINEARIZABLE,
            ):
                # A copy with \Deleted is about to disappear, so it cannot replace a new one.
                if not any(membership.deleted for membership in each.memberships):
                    row = (
                        str(mailbox.target),
                        self._identify(each),
                        each.id,
                        " ".join(each.keywords),
                    )
                    self._db.execute("INSERT OR IGNORE INTO copy VALUES (?, ?, ?, ?)", row)
            self._listed.add(mailbox.target)
        query = "SELECT id, keywords FROM copy WHERE box = ? AND key = ?"
        found = self._db.execute(query, (str(mailbox.target), self._identify(message))).fetchone()
        return None if found is None else (found[0], found[1].split())


def _identify(message: message_pb2.Message) -> bytes:
    """Return a key that the copies of a message share, even if they were stored separately."""
    envelope = message.derived.envelope
    if not envelope.message_id:
        return message.blob_id.encode()
    text = repr((message.size_bytes, envelope.message_id, envelope.date, envelope.subject))
    return hashlib.sha256(text.encode()).digest()


def _identify_across_accounts(message: message_pb2.Message) -> bytes:
    """Return a key like `_identify`, without the blob id that a copy in another account lacks."""
    envelope = message.derived.envelope
    if envelope.message_id:
        return _identify(message)
    text = repr((message.size_bytes, message.internal_time_ms, envelope.date, envelope.subject))
    return hashlib.sha256(text.encode()).digest()


async def apply_changes(
    client: AsyncClient,
    account_id: str,
    source: mailbox_pb2.Mailbox,
    changes: Sequence[MessageChange],
) -> None:
    """Apply the changes of at most 1,000 messages of one mailbox, which are in UID order."""
    # A copy inherits the keywords of its original, so the originals are flagged afterwards.
    await _make_copies(client, account_id, source, changes)
    flagged: dict[tuple[str, ...], list[int]] = defaultdict(list)
    moves: dict[MailboxRef, list[int]] = defaultdict(list)
    for change in changes:
        if change.keywords:
            flagged[change.keywords].append(change.uid)
        if change.move_to is not None and not change.is_already_copied:
            moves[change.move_to].append(change.uid)
    for keywords, uids in flagged.items():
        await write_once(client.modify_keywords, account_id, _select(source, uids), add=keywords)
    for mailbox, uids in moves.items():
        await write_once(client.move_messages, account_id, _select(source, uids), mailbox.target)
    if expunged := [each.uid for each in changes if each.is_discarded or each.is_already_copied]:
        await write_once(client.expunge_messages, account_id, _select(source, expunged))


async def _make_copies(
    client: AsyncClient,
    account_id: str,
    source: mailbox_pb2.Mailbox,
    changes: Sequence[MessageChange],
) -> None:
    """Make the missing copies, and add their keywords to both new and existing ones."""
    copies: dict[MailboxRef, dict[int, tuple[str, ...]]] = defaultdict(dict)
    flagged: dict[tuple[str, ...], set[str]] = defaultdict(set)
    for change in changes:
        for mailbox, keywords in change.copies:
            if not mailbox.shared:  # A shared mailbox already has its copy.
                copies[mailbox][change.uid] = keywords
        for message_id, keywords in change.copy_keywords.items():
            flagged[keywords].add(message_id)
    for mailbox, keywords_by_uid in copies.items():
        uids = _select(source, keywords_by_uid)
        response = await write_once(
            client.copy_messages, account_id, uids, mailbox.target, duplicate=True
        )
        for copy in response.copied:
            if keywords := keywords_by_uid[copy.source_uid]:
                flagged[keywords].add(copy.new_message_id)
    for keywords, id_set in flagged.items():
        ids = sorted(id_set)
        for start in range(0, len(ids), _MESSAGES_PER_CALL):
            batch = ids[start : start + _MESSAGES_PER_CALL]
            await write_once(client.modify_keywords, account_id, batch, add=keywords)


def _select(mailbox: mailbox_pb2.Mailbox, uids: Iterable[int]) -> common_pb2.UidSet:
    ranges = [bound for uid in uids for bound in (uid, uid)]
    return common_pb2.UidSet(
        mailbox_id=mailbox.id, uid_validity=mailbox.uid_validity, ranges=ranges
    )
