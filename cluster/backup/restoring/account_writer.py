"""Restores an account snapshot into an existing account by changing only what differs.

An interrupted restore therefore resumes when it is run again, and unchanged messages keep their
UIDs. Messages are matched by content hash and internal date, never by number alone, because the
number of a lost message may have been reused.
"""

from __future__ import annotations

import datetime as dt
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from mailraft.client import AsyncClient
from mailraft.client.options import Consistency
from mailraft.client.results import NewMessage
from mailraft.cluster.backup.format.sealed import DamagedBackupError
from mailraft.cluster.backup.restoring import mailboxes
from mailraft.cluster.backup.restoring.account import AccountAt
from mailraft.cluster.backup.restoring.contents import Contents
from mailraft.cluster.backup.restoring.mailboxes import MailboxPlan
from mailraft.internal.v1 import record_pb2
from mailraft.v1 import message_pb2
from mailraft.wire import errors, limits, tokens

APPEND_MESSAGES_MAX, APPEND_BYTES_MAX = 100, 1024 * 1024
COMMAND_MESSAGES_MAX = 500
# How often to plan again if clients create or delete the same mailboxes concurrently.
TRIES = 5
_EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
# Maps the ID of each mailbox that holds a message to the message's Deleted flag there.
Places = Mapping[str, bool]
Pair = tuple[record_pb2.MessageRecord, message_pb2.Message]


@dataclass(slots=True)
class Written:
    """What a restore changed in one account, or would change in a dry run."""

    account_id: str
    mailboxes: int = 0
    messages: int = 0  # The number of messages in the snapshot.
    appended: int = 0
    changed: int = 0  # Existing messages whose keywords or mailboxes changed.
    expunged: int = 0
    kept: int = 0  # Messages that are not in the snapshot and were kept.
    deleted: int = 0  # Messages that were expunged since and were not restored again.
    new_bytes: int = 0
    # Newer mailboxes that received mail during the restore.
    left: list[str] = field(default_factory=list)
    # How restored mailboxes differ from the snapshot.
    notes: list[str] = field(default_factory=list)
    damaged: list[str] = field(default_factory=list)  # Messages that are damaged in the backup.


@dataclass(frozen=True, slots=True)
class Manner:
    """How a restore treats the existing contents of the target account."""

    same_account: bool  # The snapshot is from the same incarnation of the target account.
    keep: bool  # Keep messages and mailboxes that are not in the snapshot.
    stay_deleted: bool = False  # Do not restore messages that users have expunged since.
    later_counts: bool = False  # Keep later changes to a message's keywords and mailboxes.


@dataclass(slots=True)
class _Plan:
    same: list[Pair] = field(default_factory=list)
    missing: list[record_pb2.MessageRecord] = field(default_factory=list)
    surplus: list[str] = field(default_factory=list)
    deleted: int = 0


class AccountWriter:
    """Restores one account snapshot into `target`, an existing account in the client's cluster."""

    def __init__(
        self,
        client: AsyncClient,
        was: AccountAt,
        target: str,
        manner: Manner,
        contents: Contents,
        *,
        tell: Callable[[int], None] = lambda _: None,
    ) -> None:
        """Create the writer. `contents` provides the message hashes of the target account."""
        self._client, self._was, self._target = client, was, target
        self._manner, self._contents, self._tell = manner, contents, tell

    async def write(self, *, dry_run: bool = False) -> Written:
        """Restore the account and return what changed. Raises MailraftError."""
        for left in reversed(range(TRIES)):
            try:
                return await self._write(dry_run=dry_run)
            except (
                errors.MailboxExistsError,
                errors.MailboxRoleExistsError,
                errors.MailboxNotFoundError,
            ):
                if not left:
                    raise
        raise AssertionError("unreachable: the last attempt raises")

    async def _write(self, *, dry_run: bool) -> Written:
        was, keep = self._was, self._manner.keep
        await self._contents.read()
        current = await self._client.list_mailboxes(
            self._target, consistency=Consistency.LINEARIZABLE
        )
        boxes = mailboxes.plan(
            was.mailboxes, current, same_account=self._manner.same_account, keep=keep
        )
        there = await self._messages([each.id for each in current])
        plan = await self._plan(there)
        written = Written(
            self._target,
            mailboxes=boxes.changes,
            messages=len(was.messages),
            appended=len(plan.missing),
            expunged=0 if keep else len(plan.surplus),
            kept=len(plan.surplus) if keep else 0,
            deleted=plan.deleted,
            new_bytes=sum(each.size_bytes for each in plan.missing),
            notes=boxes.notes,
        )
        if dry_run:
            written.changed = sum(
                self._places(record, message, boxes) != _places(message)
                or self._keywords(record, message) != list(message.keywords)
                for record, message in plan.same
            )
            return written
        suffix = f"{was.shard.clock_ms:x}"
        await mailboxes.carry_out(self._client, self._target, boxes, was.mailboxes, suffix)
        appended = await self._append(plan.missing, boxes.ids, written)
        written.changed = await self._change(plan.same, boxes)
        await self._change(appended, boxes)
        if not keep:
            await self._expunge(plan.surplus)
            written.left = await mailboxes.remove_surplus(self._client, self._target, boxes)
        return written

    # ---- planning --------------------------------------------------------------------------------

    async def _messages(self, mailbox_ids: Sequence[str]) -> dict[str, message_pb2.Message]:
        found: dict[str, message_pb2.Message] = {}
        for mailbox_id in mailbox_ids:
            async for each in self._client.iter_messages(
                self._target,
                mailbox_id,
                consistency=Consistency.LINEARIZABLE,
                page_size=limits.PAGE_SIZE_MAX,
            ):
                found[each.id] = each
        return found

    async def _plan(self, there: dict[str, message_pb2.Message]) -> _Plan:
        """Match each message of the snapshot with an existing one: by number if possible, otherwise
        by content.
        """
        plan, rest = _Plan(), dict(there)
        unknown: list[record_pb2.MessageRecord] = []
        for record in self._was.messages:
            known = there.get(tokens.message_id(record.message))
            if self._manner.same_account and known and await self._contents.are(known, record):
                plan.same.append((record, rest.pop(known.id)))
            else:
                unknown.append(record)
        alike: dict[tuple[int, int], list[message_pb2.Message]] = defaultdict(list)
        for message in rest.values():
            alike[message.size_bytes, message.internal_time_ms].append(message)
        deleted = Counter(self._contents.expunged if self._manner.stay_deleted else ())
        for record in unknown:
            match = await self._find(record, alike[record.size_bytes, record.internal_time_ms])
            what = record.sha256, record.internal_time_ms
            if match is not None:
                plan.same.append((record, rest.pop(match.id)))
            elif deleted[what]:
                deleted[what] -= 1
                plan.deleted += 1
            else:
                plan.missing.append(record)
        plan.surplus = list(rest)
        return plan

    async def _find(
        self, record: record_pb2.MessageRecord, candidates: list[message_pb2.Message]
    ) -> message_pb2.Message | None:
        for number, each in enumerate(candidates):
            if await self._contents.are(each, record):
                return candidates.pop(number)
        return None

    # ---- writing ---------------------------------------------------------------------------------

    async def _append(
        self,
        missing: Sequence[record_pb2.MessageRecord],
        ids: Mapping[int, str],
        written: Written,
    ) -> Sequence[Pair]:
        """Append the missing messages in UID order, each to the first of its mailboxes.

        Messages that are damaged in the backup are skipped and reported.
        """
        done: list[Pair] = []
        order = sorted(missing, key=lambda each: (_first(each).mailbox, _first(each).uid))
        for batch in _batches(order):
            new = [(record, made) for record in batch if (made := self._new(record, written))]
            if not new:
                continue
            mailbox_id = ids[_first(batch[0]).mailbox]
            answers = await self._client.append(self._target, [made for _, made in new], mailbox_id)
            for (record, made), answer in zip(new, answers, strict=True):
                place = message_pb2.Membership(mailbox_id=mailbox_id, deleted=made.deleted)
                message = message_pb2.Message(
                    id=answer.message_id, keywords=record.keywords, memberships=[place]
                )
                done.append((record, message))
                self._tell(record.size_bytes)
        return done

    def _new(self, record: record_pb2.MessageRecord, written: Written) -> NewMessage | None:
        try:
            raw = self._was.raw(record)
        except DamagedBackupError as error:
            written.damaged.append(f"{self._target}, message {record.message}: {error}")
            written.appended -= 1
            return None
        time = _EPOCH + dt.timedelta(milliseconds=record.internal_time_ms)
        return NewMessage(raw, tuple(record.keywords), time, deleted=_first(record).deleted)

    def _is_whole(self, record: record_pb2.MessageRecord, message: message_pb2.Message) -> bool:
        """Return whether the memberships of a message from an earlier attempt should be left alone.

        Such a message was appended to one mailbox, and a single update adds all the others. If it
        was modified at all, it is either complete or has been changed by its user.
        """
        untouched = message.modseq == message.created_modseq
        return not untouched or len(message.memberships) >= len(record.memberships)

    def _keywords(
        self, record: record_pb2.MessageRecord, message: message_pb2.Message
    ) -> list[str]:
        """Return the keywords that an existing message should have after the restore."""
        as_then = self._manner.same_account and not self._is_later(record, message)
        return list(record.keywords if as_then else message.keywords)

    def _is_later(self, record: record_pb2.MessageRecord, message: message_pb2.Message) -> bool:
        """Return whether the existing message has changes that take precedence over the
        snapshot.
        """
        return self._manner.later_counts and message.modseq >= record.modseq

    def _places(
        self, record: record_pb2.MessageRecord, message: message_pb2.Message, boxes: MailboxPlan
    ) -> dict[str, bool]:
        """Return the mailbox memberships that an existing message should have after the restore."""
        now = _places(message)
        wanted = {boxes.ids.get(each.mailbox, ""): each.deleted for each in record.memberships}
        if not self._manner.keep:
            return wanted
        if self._is_later(record, message):
            return now
        if self._manner.same_account:
            return {each: flag for each, flag in now.items() if each in boxes.newer} | wanted
        return now if self._is_whole(record, message) else now | wanted

    async def _change(self, pairs: Sequence[Pair], boxes: MailboxPlan) -> int:
        """Update keywords and memberships, batching identical changes, and return the number of
        messages that changed.
        """
        keywords: dict[tuple[str, ...], list[str]] = defaultdict(list)
        moves: dict[tuple[tuple[tuple[str, bool], ...], ...], list[str]] = defaultdict(list)
        changed = set()
        for record, message in pairs:
            words = self._keywords(record, message)
            if list(message.keywords) != words:
                keywords[tuple(words)].append(message.id)
                changed.add(message.id)
            now, wanted = _places(message), self._places(record, message, boxes)
            if now != wanted:
                moves[tuple(sorted(now.items())), tuple(sorted(wanted.items()))].append(message.id)
                changed.add(message.id)
        for exactly, message_ids in keywords.items():
            for some in _cut(message_ids):
                await self._client.modify_keywords(self._target, some, replace=exactly)
        for (before, after), message_ids in moves.items():
            for some in _cut(message_ids):
                await self._move(some, dict(before), dict(after))
        return len(changed)

    async def _move(self, message_ids: Sequence[str], now: Places, wanted: Places) -> None:
        added = [each for each in wanted if each not in now]
        marks = {each: flag for each, flag in wanted.items() if now.get(each, False) != flag}
        removed = [each for each in now if each not in wanted]
        await self._client.update_memberships(
            self._target, message_ids, add=added, remove=removed, deleted=marks
        )

    async def _expunge(self, message_ids: Sequence[str]) -> None:
        for some in _cut(message_ids):
            await self._client.expunge_messages(self._target, some)


def _places(message: message_pb2.Message) -> dict[str, bool]:
    return {each.mailbox_id: each.deleted for each in message.memberships}


def _first(record: record_pb2.MessageRecord) -> record_pb2.MembershipRecord:
    return min(record.memberships, key=lambda each: each.mailbox)


def _batches(
    records: Sequence[record_pb2.MessageRecord],
) -> Iterator[list[record_pb2.MessageRecord]]:
    """Split messages into batches that each go to one mailbox and fit into one append call."""
    batch: list[record_pb2.MessageRecord] = []
    size_bytes = 0
    for record in records:
        counted = record.size_bytes if record.size_bytes <= limits.UPLOAD_ABOVE_BYTES else 0
        full = len(batch) == APPEND_MESSAGES_MAX or size_bytes + counted > APPEND_BYTES_MAX
        if batch and (full or _first(batch[0]).mailbox != _first(record).mailbox):
            yield batch
            batch, size_bytes = [], 0
        batch.append(record)
        size_bytes += counted
    if batch:
        yield batch


def _cut(ids: Sequence[str]) -> Iterator[Sequence[str]]:
    for at in range(0, len(ids), COMMAND_MESSAGES_MAX):
        yield ids[at : at + COMMAND_MESSAGES_MAX]
