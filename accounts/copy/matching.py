"""Finds the messages of a target that already are copies of those of a source.

A mirror knows them from its journal. A restore compares bytes and internal dates, and never ids
alone, because the id of a message that a forced recovery has lost may have been used again.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import NamedTuple

from mailraft.accounts.copy.index import CopyIndex, CopyMode, Original
from mailraft.accounts.copy.journal import CopyJournal
from mailraft.accounts.copy.mailboxes import MailboxPlan
from mailraft.accounts.copy.messages import choose_memberships, get_memberships
from mailraft.accounts.copy.policy import CopyPolicy
from mailraft.accounts.copy.source import fetch_live_body
from mailraft.accounts.copy.target import CopyTarget
from mailraft.v1.mailbox_pb2 import Mailbox
from mailraft.v1.message_pb2 import Message
from mailraft.wire import tokens
from mailraft.wire.limits import PAGE_SIZE_MAX


class MessageHash(NamedTuple):
    """The hash of the body of a message in the target, which may be in the undelete window."""

    message_id: str
    sha256: bytes
    internal_time_ms: int
    is_expunged: bool


# It fetches the hashes of the target's messages. A body without one is downloaded when needed.
FetchHashes = Callable[[], Awaitable[Iterable[MessageHash]]]


class MessageMatcher:
    """One comparison of all messages of a target with the originals in an index."""

    def __init__(
        self, target: CopyTarget, index: CopyIndex, policy: CopyPolicy, plan: MailboxPlan
    ) -> None:
        self._target, self._index, self._policy, self._plan = target, index, policy, plan
        self.changed = 0  # The number of copies whose keywords or mailboxes are to change.
        self.deleted = 0  # The number of originals that are skipped because users expunged them.

    async def list_target(self, mailboxes: Sequence[Mailbox]) -> None:
        """Add the messages of the target to the index, as unmatched."""
        self._index.clear_unmatched()
        for mailbox in mailboxes:
            if mailbox.total_messages:
                async for each in self._target.client.iter_messages(
                    self._target.account_id, mailbox.id, page_size=PAGE_SIZE_MAX
                ):
                    self._index.put_unmatched(each)

    async def match_by_journal(self, journal: CopyJournal) -> None:
        """Pair the originals with the copies that this run or an earlier one has written."""
        for pair in self._index.take_pairs():
            if not self._target.is_fenced:  # Such a target has no journal.
                self._adopt(*pair)
        async for pair in journal.read(self._index):
            self._adopt(*pair)

    def _adopt(self, original_id: str, copy_id: str) -> None:
        if copy := self._index.take_unmatched(copy_id):
            original = self._index.find_original(original_id)
            if original is None or original.copy_id:
                self._index.add_surplus(copy_id)
            else:
                self._index.put_pair(original_id, copy_id, copy.blob_id, CopyMode.MATCH)

    async def match_by_content(
        self, originals: Sequence[Mailbox], fetch_hashes: FetchHashes | None
    ) -> None:
        """Pair each original with an identical message of the target, if one is left."""
        index, policy = self._index, self._policy
        expunged = await self._read_hashes(fetch_hashes)
        for original_id, copy_id in index.take_pairs():
            if original := index.find_original(original_id):
                self._pair(original, copy_id)
        if policy.same_account and not policy.is_partial:
            await self._match_anywhere(by_id=True)
        # Identical messages in different mailboxes must not be taken for each other.
        for mailbox in originals:
            if (copy_id := self._plan.ids.get(mailbox.id, "")) and index.has_unmatched():
                for page in index.iter_pending(mailbox.id):
                    for original in page:
                        await self._match(original, mailbox_id=copy_id)
        if not policy.is_partial:
            await self._match_anywhere(by_id=False)
        elif policy.same_account:
            await self._match_anywhere(by_id=True)
        for original in index.iter_originals() if expunged else ():
            key = original.sha256, original.message.internal_time_ms
            if not original.copy_id and expunged[key]:
                expunged[key] -= 1
                index.remove_original(original.message.id)
                self.deleted += 1

    async def _read_hashes(self, fetch_hashes: FetchHashes | None) -> Counter[tuple[bytes, int]]:
        """Add hashes to the index, and count by hash and date the messages that stay deleted."""
        expunged = Counter[tuple[bytes, int]]()
        if fetch_hashes is not None and (self._policy.stay_deleted or self._index.has_unmatched()):
            for each in await fetch_hashes():
                if not each.is_expunged:
                    self._index.set_hash(each.message_id, each.sha256)
                elif self._policy.stay_deleted:
                    expunged[each.sha256, each.internal_time_ms] += 1
        return expunged

    async def _match_anywhere(self, *, by_id: bool) -> None:
        if self._index.has_unmatched():
            for number, original in enumerate(self._index.iter_originals(), 1):
                await self._match(original, copy_id=original.message.id if by_id else "")
                if not number % PAGE_SIZE_MAX:
                    await asyncio.sleep(0)

    async def _match(self, original: Original, *, mailbox_id: str = "", copy_id: str = "") -> None:
        if original.copy_id:
            return
        for each in self._index.list_unhashed(original.message):
            raw = await fetch_live_body(self._target.client, self._target.account_id, each)
            self._index.set_hash(each, hashlib.sha256(raw or b"").digest())
        if found := self._index.find_identical(original, mailbox_id=mailbox_id, copy_id=copy_id):
            self._pair(original, found)

    def _pair(self, original: Original, copy_id: str) -> None:
        """Record a pair, and what remains to be done for it."""
        index, message = self._index, original.message
        if (copy := index.take_unmatched(copy_id)) is None:
            return
        mode = self._choose_mode(message, copy)
        index.put_pair(message.id, copy.id, copy.blob_id, mode)
        current, is_changed = get_memberships(copy), False
        for each in message.memberships:
            if mode is CopyMode.LEAVE or self._plan.ids.get(each.mailbox_id) in current:
                index.mark_placed(message.id, each.mailbox_id)
            else:
                is_changed = True
        if mode is CopyMode.MATCH and (
            list(copy.keywords) != list(message.keywords)
            or choose_memberships(message, copy, self._plan, self._policy) != current
        ):
            is_changed = True
        else:
            index.mark_compared(message.id)
        self.changed += is_changed

    def _choose_mode(self, original: Message, copy: Message) -> CopyMode:
        policy = self._policy
        if not policy.keep:
            return CopyMode.MATCH
        if policy.is_partial:
            return CopyMode.ADD
        is_later = policy.keep_later_changes and copy.modseq >= original.modseq
        if policy.same_account and not is_later:
            return CopyMode.MATCH
        was_never_lost = policy.same_account and copy.id == original.id
        is_unfinished = not was_never_lost and self._is_unfinished(original, copy)
        return CopyMode.ADD if is_unfinished else CopyMode.LEAVE

    def _is_unfinished(self, original: Message, copy: Message) -> bool:
        """Return whether an interrupted run has added a copy to only the first of its mailboxes.

        A removal from a mailbox changes the MODSEQ of a message, but not that of its memberships.
        """
        ids = sorted(get_memberships(original), key=tokens.parse_mailbox_id)
        first = {self._plan.ids.get(each) for each in ids[: len(copy.memberships)]}
        return (
            len(copy.memberships) < len(ids)
            and first == get_memberships(copy).keys()
            and copy.modseq == max(each.modseq for each in copy.memberships)
        )
