"""Restores an account snapshot into an existing account by changing only what differs.

An interrupted restore therefore resumes when it is run again, and unchanged messages keep their
UIDs. Messages are matched by content hash and internal date, never only by number, because the
number of a lost message may have been reused.
"""

from __future__ import annotations

import datetime as dt
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from mailraft.accounts.keywords import KeywordSpellings, parse_spellings
from mailraft.client import AsyncClient
from mailraft.client.options import Consistency, MailboxRole
from mailraft.client.results import NewMessage
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.restoring import mailboxes
from mailraft.cluster.backup.restoring.account import AccountSnapshot
from mailraft.cluster.backup.restoring.contents import AccountContents
from mailraft.cluster.backup.restoring.mailboxes import MailboxPlan
from mailraft.cluster.backup.restoring.uidls import restore_uidls
from mailraft.internal.v1 import record_pb2
from mailraft.v1 import message_pb2
from mailraft.wire import errors, limits, tokens

APPEND_MESSAGES_MAX, APPEND_BYTES_MAX = 100, 1024 * 1024
COMMAND_MESSAGES_MAX = 500
# How often to plan again if clients create or delete the same mailboxes concurrently.
ATTEMPTS = 5
_EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
# Maps the ID of each mailbox that holds a message to the message's Deleted flag there.
Memberships = Mapping[str, bool]
MessagePair = tuple[record_pb2.MessageRecord, message_pb2.Message]
StoredCallback = Callable[[Sequence[MessagePair]], Awaitable[None]]


@dataclass(slots=True)
class AccountRestoreResult:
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
    documents: int = 0  # Documents, such as Sieve scripts, that were written or deleted.
    requeued: int = 0  # Outgoing mails that were queued again.


@dataclass(frozen=True, slots=True)
class RestorePolicy:
    """How a restore treats the existing contents of the target account."""

    same_account: bool  # The snapshot is from the same incarnation of the target account.
    keep: bool  # Keep messages and mailboxes that are not in the snapshot.
    stay_deleted: bool = False  # Do not restore messages that users have expunged since.
    keep_later_changes: bool = False  # Keep later changes to a message's keywords and mailboxes.
    requeue: bool = False  # Send the outgoing mail that was queued in the snapshot.


@dataclass(slots=True)
class _MessagePlan:
    matched: list[MessagePair] = field(default_factory=list)
    missing: list[record_pb2.MessageRecord] = field(default_factory=list)
    surplus: list[str] = field(default_factory=list)
    deleted: int = 0


class AccountWriter:
    """Restores one account snapshot into `target`, an existing account in the client's cluster."""

    def __init__(
        self,
        client: AsyncClient,
        snapshot: AccountSnapshot,
        target: str,
        policy: RestorePolicy,
        contents: AccountContents,
        *,
        on_progress: Callable[[int], None] = lambda _: None,
        on_stored: StoredCallback | None = None,
    ) -> None:
        """Create the writer. `contents` provides the message hashes of the target account.

        `on_stored` is awaited with the messages that already exist, and after each append.
        """
        self._on_stored = on_stored
        self._client, self._snapshot, self._target = client, snapshot, target
        self._policy, self._contents, self._on_progress = policy, contents, on_progress

    async def write(self, *, dry_run: bool = False) -> AccountRestoreResult:
        """Restore the account and return what changed. Raises MailraftError."""
        for attempts_left in reversed(range(ATTEMPTS)):
            try:
                return await self._write(dry_run=dry_run)
            except (
                errors.MailboxExistsError,
                errors.MailboxRoleExistsError,
                errors.MailboxNotFoundError,
            ):
                if not attempts_left:
                    raise
        raise AssertionError("unreachable code: the last attempt must return or raise")

    async def _write(self, *, dry_run: bool) -> AccountRestoreResult:
        snapshot, keep = self._snapshot, self._policy.keep
        await self._contents.read()
        current = await self._client.list_mailboxes(
            self._target, consistency=Consistency.LINEARIZABLE
        )
        mailbox_plan = mailboxes.plan(
            snapshot.mailboxes, current, same_account=self._policy.same_account, keep=keep
        )
        existing = await self._list_messages([each.id for each in current])
        plan = await self._plan_messages(existing)
        result = AccountRestoreResult(
            self._target,
            mailboxes=mailbox_plan.changes,
            messages=len(snapshot.messages),
            appended=len(plan.missing),
            expunged=0 if keep else len(plan.surplus),
            kept=len(plan.surplus) if keep else 0,
            deleted=plan.deleted,
            new_bytes=sum(each.size_bytes for each in plan.missing),
            notes=mailbox_plan.notes,
        )
        if dry_run:
            result.changed = sum(
                self._choose_memberships(record, message, mailbox_plan) != _get_memberships(message)
                or self._choose_keywords(record, message) != list(message.keywords)
                for record, message in plan.matched
            )
            return result
        suffix = f"{snapshot.shard.clock_ms:x}"
        await mailboxes.apply_plan(
            self._client, self._target, mailbox_plan, snapshot.mailboxes, suffix
        )
        if keep:
            await self._merge_keyword_spellings()
        if self._on_stored is not None:
            await self._on_stored(plan.matched)
        appended = await self._append(plan.missing, mailbox_plan.ids, result)
        result.changed = await self._update_messages(plan.matched, mailbox_plan)
        await self._update_messages(appended, mailbox_plan)
        if self._target == snapshot.account_id:
            pairs, same_account = [*plan.matched, *appended], self._policy.same_account
            if note := await restore_uidls(
                self._client, snapshot, pairs, same_account=same_account
            ):
                result.notes.append(note)
        if not keep:
            await self._expunge(plan.surplus)
            result.left = await mailboxes.remove_surplus(self._client, self._target, mailbox_plan)
        return result

    # ---- planning --------------------------------------------------------------------------------

    async def _list_messages(self, mailbox_ids: Sequence[str]) -> dict[str, message_pb2.Message]:
        messages: dict[str, message_pb2.Message] = {}
        for mailbox_id in mailbox_ids:
            async for each in self._client.iter_messages(
                self._target,
                mailbox_id,
                consistency=Consistency.LINEARIZABLE,
                page_size=limits.PAGE_SIZE_MAX,
            ):
                messages[each.id] = each
        return messages

    async def _plan_messages(self, existing: dict[str, message_pb2.Message]) -> _MessagePlan:
        """Match each message of the snapshot with an existing one: by number if possible, otherwise
        by content.
        """
        plan, rest = _MessagePlan(), dict(existing)
        unknown: list[record_pb2.MessageRecord] = []
        for record in self._snapshot.messages:
            same_number = existing.get(tokens.format_message_id(record.message))
            if (
                self._policy.same_account
                and same_number
                and await self._contents.is_same_message(same_number, record)
            ):
                plan.matched.append((record, rest.pop(same_number.id)))
            else:
                unknown.append(record)
        candidates_by_key: dict[tuple[int, int], list[message_pb2.Message]] = defaultdict(list)
        for message in rest.values():
            candidates_by_key[message.size_bytes, message.internal_time_ms].append(message)
        deleted = Counter(self._contents.expunged if self._policy.stay_deleted else ())
        for record in unknown:
            match = await self._find(
                record, candidates_by_key[record.size_bytes, record.internal_time_ms]
            )
            key = record.sha256, record.internal_time_ms
            if match is not None:
                plan.matched.append((record, rest.pop(match.id)))
            elif deleted[key]:
                deleted[key] -= 1
                plan.deleted += 1
            else:
                plan.missing.append(record)
        plan.surplus = list(rest)
        return plan

    async def _find(
        self, record: record_pb2.MessageRecord, candidates: list[message_pb2.Message]
    ) -> message_pb2.Message | None:
        for number, each in enumerate(candidates):
            if await self._contents.is_same_message(each, record):
                return candidates.pop(number)
        return None

    # ---- writing ---------------------------------------------------------------------------------

    async def _merge_keyword_spellings(self) -> None:
        """Add the snapshot's keyword spellings to an INBOX whose own attributes were kept."""
        for record in self._snapshot.mailboxes:
            if int(record.role) == MailboxRole.INBOX:
                spellings = parse_spellings({each.key: each.value for each in record.attributes})
                await KeywordSpellings(self._client, self._target).register(spellings.values())

    async def _append(
        self,
        missing: Sequence[record_pb2.MessageRecord],
        ids: Mapping[int, str],
        result: AccountRestoreResult,
    ) -> Sequence[MessagePair]:
        """Append the missing messages in UID order, each to the first of its mailboxes.

        Messages that are damaged in the backup are skipped and reported.
        """
        appended: list[MessagePair] = []
        order = sorted(
            missing,
            key=lambda each: (_get_first_membership(each).mailbox, _get_first_membership(each).uid),
        )
        for batch in _split_for_append(order):
            new = [
                (record, new_message)
                for record in batch
                if (new_message := self._build_new_message(record, result))
            ]
            if not new:
                continue
            mailbox_id = ids[_get_first_membership(batch[0]).mailbox]
            responses = await self._client.append(
                self._target, [new_message for _, new_message in new], mailbox_id
            )
            for (record, new_message), response in zip(new, responses, strict=True):
                membership = message_pb2.Membership(
                    mailbox_id=mailbox_id, deleted=new_message.deleted
                )
                message = message_pb2.Message(
                    id=response.message_id, keywords=record.keywords, memberships=[membership]
                )
                appended.append((record, message))
                self._on_progress(record.size_bytes)
            if self._on_stored is not None:
                await self._on_stored(appended[-len(new) :])
        return appended

    def _build_new_message(
        self, record: record_pb2.MessageRecord, result: AccountRestoreResult
    ) -> NewMessage | None:
        try:
            raw = self._snapshot.read_raw(record)
        except DamagedBackupError as error:
            result.damaged.append(f"{self._target}, message {record.message}: {error}")
            result.appended -= 1
            return None
        time = _EPOCH + dt.timedelta(milliseconds=record.internal_time_ms)
        return NewMessage(
            raw, tuple(record.keywords), time, deleted=_get_first_membership(record).deleted
        )

    def _is_complete(self, record: record_pb2.MessageRecord, message: message_pb2.Message) -> bool:
        """Return whether the memberships of a message from an earlier attempt should stay as is.

        Such a message was appended to one mailbox, and a single update adds all the others. If it
        was modified at all, it is either complete or has been changed by its user.
        """
        untouched = message.modseq == message.created_modseq
        return not untouched or len(message.memberships) >= len(record.memberships)

    def _choose_keywords(
        self, record: record_pb2.MessageRecord, message: message_pb2.Message
    ) -> list[str]:
        """Return the keywords that an existing message should have after the restore."""
        use_snapshot = self._policy.same_account and not self._is_later(record, message)
        return list(record.keywords if use_snapshot else message.keywords)

    def _is_later(self, record: record_pb2.MessageRecord, message: message_pb2.Message) -> bool:
        """Return whether the existing message has changes that take precedence over the
        snapshot.
        """
        return self._policy.keep_later_changes and message.modseq >= record.modseq

    def _choose_memberships(
        self,
        record: record_pb2.MessageRecord,
        message: message_pb2.Message,
        mailbox_plan: MailboxPlan,
    ) -> dict[str, bool]:
        """Return the mailbox memberships that an existing message should have after the restore."""
        current = _get_memberships(message)
        desired = {
            mailbox_plan.ids.get(each.mailbox, ""): each.deleted for each in record.memberships
        }
        if not self._policy.keep:
            return desired
        if self._is_later(record, message):
            return current
        if self._policy.same_account:
            return {
                each: flag for each, flag in current.items() if each in mailbox_plan.newer
            } | desired
        return current if self._is_complete(record, message) else current | desired

    async def _update_messages(
        self, pairs: Sequence[MessagePair], mailbox_plan: MailboxPlan
    ) -> int:
        """Update keywords and memberships, batching identical changes, and return the number of
        messages that changed.
        """
        keywords: dict[tuple[str, ...], list[str]] = defaultdict(list)
        moves: dict[tuple[tuple[tuple[str, bool], ...], ...], list[str]] = defaultdict(list)
        changed = set()
        for record, message in pairs:
            wanted_keywords = self._choose_keywords(record, message)
            if list(message.keywords) != wanted_keywords:
                keywords[tuple(wanted_keywords)].append(message.id)
                changed.add(message.id)
            current, desired = (
                _get_memberships(message),
                self._choose_memberships(record, message, mailbox_plan),
            )
            if current != desired:
                moves[tuple(sorted(current.items())), tuple(sorted(desired.items()))].append(
                    message.id
                )
                changed.add(message.id)
        for replacement, message_ids in keywords.items():
            for batch in _split_ids(message_ids):
                await self._client.modify_keywords(self._target, batch, replace=replacement)
        for (before, after), message_ids in moves.items():
            for batch in _split_ids(message_ids):
                await self._move(batch, dict(before), dict(after))
        return len(changed)

    async def _move(
        self, message_ids: Sequence[str], current: Memberships, desired: Memberships
    ) -> None:
        added = [each for each in desired if each not in current]
        marks = {each: flag for each, flag in desired.items() if current.get(each, False) != flag}
        removed = [each for each in current if each not in desired]
        await self._client.update_memberships(
            self._target, message_ids, add=added, remove=removed, deleted=marks
        )

    async def _expunge(self, message_ids: Sequence[str]) -> None:
        for batch in _split_ids(message_ids):
            await self._client.expunge_messages(self._target, batch)


def _get_memberships(message: message_pb2.Message) -> dict[str, bool]:
    return {each.mailbox_id: each.deleted for each in message.memberships}


def _get_first_membership(record: record_pb2.MessageRecord) -> record_pb2.MembershipRecord:
    return min(record.memberships, key=lambda each: each.mailbox)


def _split_for_append(
    records: Sequence[record_pb2.MessageRecord],
) -> Iterator[list[record_pb2.MessageRecord]]:
    """Split messages into batches that each go to one mailbox and fit into one append call."""
    batch: list[record_pb2.MessageRecord] = []
    size_bytes = 0
    for record in records:
        counted = record.size_bytes if record.size_bytes <= limits.UPLOAD_ABOVE_BYTES else 0
        full = len(batch) == APPEND_MESSAGES_MAX or size_bytes + counted > APPEND_BYTES_MAX
        if batch and (
            full or _get_first_membership(batch[0]).mailbox != _get_first_membership(record).mailbox
        ):
            yield batch
            batch, size_bytes = [], 0
        batch.append(record)
        size_bytes += counted
    if batch:
        yield batch


def _split_ids(ids: Sequence[str]) -> Iterator[Sequence[str]]:
    for start in range(0, len(ids), COMMAND_MESSAGES_MAX):
        yield ids[start : start + COMMAND_MESSAGES_MAX]
