"""Writes the messages of a source to a target, and removes the surplus ones.

Each mailbox is filled in the order of its UIDs. A message is appended to the first of its mailboxes
and added to each other one when that has its turn, which keeps the order in all of them.

Two mailboxes can hold the same messages in opposite orders, so no single order of appends would do.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import itertools
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace

from mailraft.accounts.copy.index import CopyIndex, CopyMode, Original
from mailraft.accounts.copy.journal import AppendJournal
from mailraft.accounts.copy.mailboxes import MailboxPlan
from mailraft.accounts.copy.policy import CopyPolicy, CopyResult
from mailraft.accounts.copy.source import CopySource, DamagedMessageError
from mailraft.accounts.copy.target import CopyTarget
from mailraft.accounts.copy.threads import add_thread_references
from mailraft.accounts.copy.uids import UidKeeper
from mailraft.client import NewMessage
from mailraft.v1.delivery_pb2 import AppendedMessage
from mailraft.v1.message_pb2 import Membership, Message
from mailraft.wire import errors

APPEND_MESSAGES_MAX, APPEND_MAX_BYTES = 100, 1024 * 1024
_EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)

# It receives originals together with the ids of their copies.
PairsCallback = Callable[[Sequence[tuple[Message, str]]], Awaitable[None]]


def get_memberships(message: Message) -> dict[str, bool]:
    """Return the Deleted flag of a message in each of its mailboxes, by mailbox id."""
    return {each.mailbox_id: each.deleted for each in message.memberships}


def choose_memberships(
    original: Message, copy: Message, plan: MailboxPlan, policy: CopyPolicy
) -> dict[str, bool]:
    """Return the memberships that a copy must have to match its original."""
    wanted = {plan.ids.get(key, ""): flag for key, flag in get_memberships(original).items()}
    if not policy.keep:
        return wanted
    return {key: flag for key, flag in get_memberships(copy).items() if key in plan.newer} | wanted


class MessageWriter:
    """Does the work that an index records as pending."""

    def __init__(
        self,
        source: CopySource,
        target: CopyTarget,
        index: CopyIndex,
        journal: AppendJournal,
        policy: CopyPolicy,
        result: CopyResult,
        on_appended: PairsCallback,
    ) -> None:
        self._source, self._target, self._index, self._journal = source, target, index, journal
        self._policy, self._result, self._on_appended = policy, result, on_appended
        # The UID of the last copy that is in its proper position, by the target's mailbox id.
        self._last_uids = defaultdict[str, int](int)
        self.uids = UidKeeper(target, policy)

    def start_over(self) -> None:
        """Prepare for an index in which all memberships are pending again."""
        self._last_uids.clear()

    async def fill(self, page: Sequence[Original], source_id: str, target_id: str) -> None:
        """Put the copies of the next originals of one mailbox at the end of its copy.

        Raises MessageNotFoundError if a copy has been expunged by someone else.
        """
        missing = await self._find_missing(page, source_id, target_id)

        def get_kind(original: Original) -> tuple[bool, bool]:
            is_linked = bool(original.copy_id)
            return is_linked, is_linked and get_memberships(original.message)[source_id]

        for (is_linked, is_deleted), run in itertools.groupby(missing, get_kind):
            if is_linked:
                await self._link_all(list(run), source_id, target_id, deleted=is_deleted)
            else:
                for batch in _split_for_append([each.message for each in run]):
                    await self._append(batch, source_id, target_id)
        for each in page:
            self._index.mark_placed(each.message.id, source_id)

    async def _find_missing(
        self, page: Sequence[Original], source_id: str, mailbox_id: str
    ) -> list[Original]:
        """Return the originals whose copies have to be added to a mailbox.

        In a mirror, the copies that are out of order, or have a lower UID than their originals, are
        removed from the mailbox first.
        """
        copies = await self._read_copies(page)
        missing, unlinked, expunged = list[Original](), list[str](), list[str]()
        for original in page:
            copy = copies.get(original.copy_id)
            if copy is None and original.copy_id:
                if self._policy.stay_deleted:
                    continue
                raise errors.MessageNotFoundError("a message was expunged during the copy")
            lowest_uid = self._last_uids[mailbox_id] + 1
            if self.uids.keeps_uids(mailbox_id):
                lowest_uid = max(lowest_uid, _find_uid(original.message.memberships, source_id))
            if copy is None or not (uid := _find_uid(copy.memberships, mailbox_id)):
                missing.append(original)
            elif not self._policy.is_mirror or (not missing and uid >= lowest_uid):
                self._last_uids[mailbox_id] = uid
            elif len(copy.memberships) > 1:
                unlinked.append(copy.id)
                missing.append(original)
            else:
                expunged.append(copy.id)
                self._index.remove_pair(original.message.id)
                missing.append(original._replace(copy_id=""))
        if unlinked:
            client = self._target.client
            await self._target.write(client.update_memberships, unlinked, remove=[mailbox_id])
        if expunged:
            await self._expunge(expunged)
        return missing

    async def _read_copies(self, originals: Sequence[Original]) -> dict[str, Message]:
        ids = [each.copy_id for each in originals if each.copy_id]
        copies = self._target.client.iter_selected_messages(self._target.account_id, ids)
        return {each.id: each async for each in copies}

    async def _link_all(
        self, originals: Sequence[Original], source_id: str, target_id: str, *, deleted: bool
    ) -> None:
        """Add existing copies to a mailbox. One call can assign only consecutive UIDs."""
        wanted = [_find_uid(each.message.memberships, source_id) for each in originals]
        uids = self.uids.choose_uids(target_id, wanted)
        starts = [0]
        starts += [each for each in range(1, len(uids)) if uids[each] > uids[each - 1] + 1]
        for start, end in itertools.pairwise([*starts, len(uids)]):
            await self.uids.skip_to(target_id, uids[start])
            copy_ids = [each.copy_id for each in originals[start:end]]
            await self._link(copy_ids, target_id, deleted=deleted)

    async def _link(self, copy_ids: Sequence[str], mailbox_id: str, *, deleted: bool) -> None:
        response = await self._target.write(
            self._target.client.update_memberships,
            copy_ids,
            add=[mailbox_id],
            deleted={mailbox_id: deleted},
        )
        if response.changed:
            self._last_uids[mailbox_id] = _find_uid(response.changed[-1].memberships, mailbox_id)
            self.uids.record_uid(mailbox_id, self._last_uids[mailbox_id])

    async def _append(self, batch: Sequence[Message], source_id: str, target_id: str) -> None:
        small = await self._source.read_small_bodies(batch)
        reads = [self._source.read_body(each) for each in batch if each.id not in small]
        others = iter(await asyncio.gather(*reads, return_exceptions=True))
        originals, new = list[Message](), list[NewMessage]()
        for original in batch:
            raw = small[original.id] if original.id in small else next(others)
            if isinstance(raw, bytes):
                time = _EPOCH + dt.timedelta(milliseconds=original.internal_time_ms)
                deleted = get_memberships(original)[source_id]
                originals.append(original)
                new.append(NewMessage(raw, tuple(original.keywords), time, deleted))
                continue
            if isinstance(raw, DamagedMessageError):
                if str(raw) not in self._result.damaged:
                    self._result.damaged.append(str(raw))
            elif raw is not None:
                raise raw
            self._index.remove_original(original.id)
        if not new:
            return
        new = await add_thread_references(self._target, self._index, originals, new)
        appended = await self._store(originals, new, source_id, target_id)
        pairs = list(zip(originals, appended, strict=True))
        self._journal.add([(original.id, copy.message_id) for original, copy in pairs])
        self._last_uids[target_id] = appended[-1].memberships[0].uid
        self.uids.record_uid(target_id, self._last_uids[target_id])
        for original, copy in pairs:
            self._index.put_pair(original.id, copy.message_id, copy.blob_id, CopyMode.MATCH)
            self._index.mark_compared(original.id)
            self._result.appended += 1
            self._result.new_bytes += original.size_bytes
        await self._on_appended([(original, copy.message_id) for original, copy in pairs])

    async def _store(
        self,
        originals: Sequence[Message],
        new: Sequence[NewMessage],
        source_id: str,
        target_id: str,
    ) -> Sequence[AppendedMessage]:
        """Append copies together with their journal, if possible under their originals' UIDs."""
        changes = self._journal.build_changes([each.id for each in originals])
        if self.uids.keeps_uids(target_id):
            wanted = [_find_uid(each.memberships, source_id) for each in originals]
            uids = self.uids.choose_uids(target_id, wanted)
            numbered = [replace(each, uid=uid) for each, uid in zip(new, uids, strict=True)]
            try:
                return await self._target.append(numbered, target_id, changes)
            except errors.BadFieldError:  # A delivery has taken the UID. Other causes recur below.
                self.uids.exclude(target_id)
        return await self._target.append(new, target_id, changes)

    async def update_copies(self, plan: MailboxPlan) -> None:
        """Set the flags of the copies, and remove them from mailboxes that their originals left."""
        client = self._target.client
        for page in self._index.iter_to_compare():
            copies = await self._read_copies(page)
            by_keywords = defaultdict[tuple[str, ...], list[str]](list)
            by_move = defaultdict[tuple[tuple[str, ...], tuple[tuple[str, bool], ...]], list[str]](
                list
            )
            for original in page:
                if (copy := copies.get(original.copy_id)) is None:
                    continue
                if list(copy.keywords) != list(original.message.keywords):
                    by_keywords[tuple(original.message.keywords)].append(copy.id)
                current = get_memberships(copy)
                wanted = choose_memberships(original.message, copy, plan, self._policy)
                # A user who has just moved the copy out of all these mailboxes has the last word.
                if wanted.keys() & current.keys():
                    left = tuple(sorted(current.keys() - wanted.keys()))
                    flags = tuple(
                        (key, flag)
                        for key, flag in wanted.items()
                        if current.get(key, flag) != flag
                    )
                    if left or flags:
                        by_move[left, flags].append(copy.id)
            for keywords, ids in by_keywords.items():
                await self._target.write(client.modify_keywords, ids, replace=keywords)
            for (left, flags), ids in by_move.items():
                await self._target.write(
                    client.update_memberships, ids, remove=left, deleted=dict(flags)
                )
            for original in page:
                self._index.mark_compared(original.message.id)

    async def expunge_surplus(self) -> None:
        """Expunge the messages that the index lists as surplus."""
        for ids in self._index.iter_surplus():
            self._result.expunged += await self._expunge(ids)

    async def _expunge(self, ids: Sequence[str]) -> int:
        await self._journal.flush()
        response = await self._target.write(self._target.client.expunge_messages, ids)
        return len(response.destroyed_ids)


def _find_uid(memberships: Sequence[Membership], mailbox_id: str) -> int:
    return next((each.uid for each in memberships if each.mailbox_id == mailbox_id), 0)


def _split_for_append(messages: Sequence[Message]) -> Iterator[list[Message]]:
    """Split messages into batches that fit into one call. A large message is a batch by itself."""
    batch, size_bytes = list[Message](), 0
    for each in messages:
        is_full = len(batch) == APPEND_MESSAGES_MAX
        if batch and (is_full or size_bytes + each.size_bytes > APPEND_MAX_BYTES):
            yield batch
            batch, size_bytes = [], 0
        batch.append(each)
        size_bytes += each.size_bytes
    if batch:
        yield batch
