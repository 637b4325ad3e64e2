"""Writes the new messages, moves and flag changes of an import, and records them in its state."""

from __future__ import annotations

import contextlib
import datetime as dt
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, replace
from itertools import groupby

from mailraft.accounts.keywords import KeywordSpellings
from mailraft.client import ChangeCause, NewMessage
from mailraft.client.ids import request_ids
from mailraft.migrate.imports.account import ImportAccount, find_uid
from mailraft.migrate.imports.mailboxes import MailboxMapper, TargetMailbox
from mailraft.migrate.imports.state import ImportRecord
from mailraft.wire import errors
from mailraft.wire.limits import TARGETS_PER_MESSAGE_MAX

BATCH_MESSAGES_MAX = 50
BATCH_MAX_BYTES = 1024 * 1024


@dataclass(frozen=True, slots=True)
class Arrival:
    """A message that is new in a source folder.

    `record` is what will be saved in the import state. It has no message ID yet, and has the UID of
    the source. `previous` is the earlier record if the message was moved from another folder.

    A further copy of a remote message has no `raw`. If it cannot be linked to the first copy,
    `download` returns it with its bytes, or None if it is gone or has been reported as skipped.
    """

    name: str
    raw: bytes
    record: ImportRecord
    previous: ImportRecord | None = None
    thread_reference: str = ""
    download: Callable[[], Awaitable[Arrival | None]] | None = None


# The saved record of a message, and its current record.
RecordChange = tuple[ImportRecord, ImportRecord]


class ImportWriter:
    def __init__(self, account: ImportAccount, mailboxes: MailboxMapper) -> None:
        self._account, self._mailboxes = account, mailboxes
        self._client, self._state, self._report = account.client, account.state, account.report
        self._spellings = KeywordSpellings(account.client, account.name)

    async def add(self, target: TargetMailbox, arrivals: list[Arrival]) -> None:
        """Add messages to a mailbox in the given order, which is the order of their source UIDs.

        A message that is already in the account is moved or linked instead of being uploaded again.
        """
        await self._spellings.register(word for each in arrivals for word in each.record.keywords)
        for batch in _split_into_batches(arrivals):
            previous_records = [
                each.previous or self._find_original(target, each.record) for each in batch
            ]
            existing = await self._account.get_messages(
                each.message_id for each in previous_records if each
            )
            # Each message is paired with the ID of the mailbox that it leaves. An empty ID means
            # that it is only linked, and None that it is uploaded.
            actions: list[tuple[str | None, Arrival]] = []
            settled: list[RecordChange] = []
            for each, old in zip(batch, previous_records, strict=True):
                memberships = (
                    existing[old.message_id].memberships
                    if old and old.message_id in existing
                    else ()
                )
                if not old or not (each.previous or 0 < len(memberships) < TARGETS_PER_MESSAGE_MAX):
                    complete = await each.download() if each.download else each
                    if complete is not None:
                        actions.append((None, complete))
                    continue
                updated_record = replace(each.record, message_id=old.message_id)
                if each.previous and not (
                    find_uid(memberships, old.mailbox_id) or find_uid(memberships, target.id)
                ):
                    # Keep the user's move or expunge in the account.
                    settled.append((old, updated_record))
                else:
                    leaves = each.previous and find_uid(memberships, old.mailbox_id)
                    actions.append(
                        (old.mailbox_id if leaves else "", replace(each, record=updated_record))
                    )
            for source_mailbox_id, group in groupby(actions, key=lambda action: action[0]):
                group_items = [each for _, each in group]
                await (
                    self._append(target, group_items)
                    if source_mailbox_id is None
                    else self._link_or_move(target, group_items, source_mailbox_id)
                )
            await self.apply_changes(settled)

    def _find_original(self, target: TargetMailbox, record: ImportRecord) -> ImportRecord | None:
        """Return the record of the same message if it was imported from another folder, or None.

        A second copy within one folder is a separate message.
        """
        records = self._state.find_by_original_id(record.original_id)
        if target.folder.path and any(each.mailbox_id == target.id for each in records):
            return None
        return next((each for each in records if _can_share_message(each, record)), None)

    async def _append(
        self, target: TargetMailbox, new: list[Arrival], *, any_uid: bool = False
    ) -> None:
        with_uids = target.keeps_uids and not any_uid
        imported = [
            replace(pending_message.record, uid=uid)
            for pending_message, uid in zip(new, _assign_uids(target, new), strict=True)
        ]
        messages = [
            NewMessage(
                each.raw,
                pending_message.keywords,
                _to_datetime(pending_message.received_ms),
                pending_message.deleted,
                uid=pending_message.uid if with_uids else 0,
                thread_reference=each.thread_reference,
            )
            for each, pending_message in zip(new, imported, strict=True)
        ]
        request_id = request_ids.next()
        self._state.record_request(request_id, imported)
        try:
            stored = await self._client.append(
                self._account.name,
                messages,
                target.id,
                cause=ChangeCause.IMPORTED,
                # The user already has this mail, and could not move without it.
                ignore_quota=self._account.mode.is_migration,
                request_id=request_id,
            )
        except (errors.InvalidArgumentError, errors.LimitReachedError) as error:
            self._state.record_response(imported, [])
            if len(new) > 1:
                for each in new:  # Retry one by one to find the rejected message.
                    await self._append(target, [each])
            elif with_uids:  # A delivery may have taken its UID.
                await self._append(target, new, any_uid=True)
            else:
                self._report.skipped.append(f"{new[0].name}: {error.message}")
            return
        ids = [(each.message_id, each.memberships[0].uid) for each in stored]
        self._state.record_response(imported, ids)
        self._report.imported += len(stored)
        for each, (_, uid) in zip(new, ids, strict=True):
            target.check_uid(each.record.uid, uid)
            target.uid_next = uid + 1

    async def _link_or_move(
        self, target: TargetMailbox, arrivals: list[Arrival], source_mailbox_id: str
    ) -> None:
        """Add messages that are already in the account to a mailbox.

        If `source_mailbox_id` is not empty, they are removed from that mailbox.
        """
        uids = list(_assign_uids(target, arrivals))
        # Consecutive UIDs.
        for _, group in groupby(range(len(uids)), key=lambda index: uids[index] - index):
            first, *rest = group
            group_items = arrivals[first : first + len(rest) + 1]
            await self._mailboxes.skip_to(target, uids[first])
            reply = await self._client.update_memberships(
                self._account.name,
                _collect_ids([each.record for each in group_items]),
                add=[target.id],
                remove=[source_mailbox_id] if source_mailbox_id else [],
            )
            assigned_uids = {
                each.message_id: find_uid(each.memberships, target.id) for each in reply.changed
            }
            changes = []
            for each in group_items:
                current = replace(each.record, uid=assigned_uids.get(each.record.message_id, 0))
                target.check_uid(each.record.uid, current.uid)
                target.uid_next = max(target.uid_next, current.uid + 1)
                self._report.imported += each.previous is None
                # The Deleted flag belongs to one mailbox and does not move with the message.
                changes.append((replace(each.previous or current, deleted=False), current))
            await self.apply_changes(changes)

    async def apply_changes(self, changes: list[RecordChange]) -> None:
        """Apply only the flag changes that were found in the source, and save the records."""
        keywords: defaultdict[tuple[frozenset[str], frozenset[str]], list[ImportRecord]] = (
            defaultdict(list)
        )
        marks: defaultdict[tuple[str, bool], list[ImportRecord]] = defaultdict(list)
        for before, current in changes:
            old_keywords, new_keywords = before.fold_keywords(), current.fold_keywords()
            if old_keywords != new_keywords:
                keywords[new_keywords - old_keywords, old_keywords - new_keywords].append(current)
            if before.deleted != current.deleted:
                marks[current.mailbox_id, current.deleted].append(current)
        await self._spellings.register(word for _, current in changes for word in current.keywords)
        name = self._account.name
        for (add, remove), group_items in keywords.items():
            await self._client.modify_keywords(
                name, _collect_ids(group_items), add=sorted(add), remove=sorted(remove)
            )
        for (mailbox, deleted), group_items in marks.items():
            with contextlib.suppress(errors.MailboxNotFoundError):
                await self._client.update_memberships(
                    name, _collect_ids(group_items), deleted={mailbox: deleted}
                )
        with self._state.transaction():
            for before, current in changes:
                self._state.forget(before.key)
                self._state.save([current])


def _can_share_message(one: ImportRecord, other: ImportRecord) -> bool:
    """Return whether two copies agree in what a stored message has only once."""
    if one.digest != other.digest or one.fold_keywords() != other.fold_keywords():
        return False
    if one.received_ms is None or other.received_ms is None:
        return True
    return abs(one.received_ms - other.received_ms) < 1000


def _split_into_batches(arrivals: list[Arrival]) -> Iterator[list[Arrival]]:
    """Split new messages into batches that each fit into one request.

    Two copies of one message go into different batches, so that the second can be linked to the
    first.
    """
    batch: list[Arrival] = []
    size_bytes = 0
    for each in arrivals:
        original = each.record.original_id
        if batch and (
            len(batch) == BATCH_MESSAGES_MAX
            or size_bytes + each.record.size_bytes > BATCH_MAX_BYTES
            or (original and any(batched.record.original_id == original for batched in batch))
        ):
            yield batch
            batch, size_bytes = [], 0
        batch.append(each)
        size_bytes += each.record.size_bytes
    yield batch


def _assign_uids(target: TargetMailbox, arrivals: list[Arrival]) -> Iterator[int]:
    """Yield the UID that each new message will get in the target mailbox.

    A message that cannot keep its UID gets one that the source has never assigned.
    """
    uid = target.uid_next
    for each in arrivals:
        if target.keeps_uids:
            uid = each.record.uid if each.record.uid >= uid else max(uid, target.folder.uid_next)
        yield uid
        uid += 1


def _collect_ids(messages: list[ImportRecord]) -> list[str]:
    """Return the distinct message IDs of records. A message can be in several source folders."""
    return list(dict.fromkeys(each.message_id for each in messages))


def _to_datetime(received_ms: int | None) -> dt.datetime | None:
    if received_ms is None:
        return None
    try:
        return dt.datetime.fromtimestamp(received_ms / 1000, dt.UTC)
    except OverflowError, ValueError, OSError:
        return None
