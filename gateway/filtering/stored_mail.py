"""Applies a script to the messages that a mailbox already holds, as Dovecot's sieve-filter does.

No mail is sent, and no message is rewritten. A message leaves the mailbox only if the script has
run without an error and has stored it elsewhere, or has discarded it and that was requested.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import closing
from typing import Final

from mailraft.accounts.addresses.resolver import LocalRecipient
from mailraft.accounts.domains.table import DomainTable
from mailraft.client import AsyncClient, ChangeCause, Consistency, MessageView, errors, paths
from mailraft.client.calls import INBOX_ID
from mailraft.gateway.filtering.dry_run import guess_envelope
from mailraft.gateway.filtering.evaluation import Evaluation, FilterRecipient, FilterResources
from mailraft.gateway.filtering.mailboxes import (
    INBOX,
    AccountMailboxes,
    MailboxRef,
    MailboxUnavailableError,
)
from mailraft.gateway.filtering.options import FilterOptions
from mailraft.gateway.filtering.scheduler import MessageViews
from mailraft.gateway.filtering.stored_changes import (
    MailboxDestination,
    MessageChange,
    StoredCopyIndex,
    apply_changes,
)
from mailraft.gateway.filtering.stored_transfer import StoredMailTransfer
from mailraft.gateway.mailboxes import flags, folders
from mailraft.sieve import MarkDuplicate, Redirect, Reject, Result, Script, Store
from mailraft.sieve.errors import quote
from mailraft.v1 import account_pb2, mailbox_pb2, message_pb2
from mailraft.wire import limits

PAGE_SIZE: Final = 100
CONCURRENT_READS_MAX: Final = 8
# Most scripts need only the header, so the rest of a message is read on demand.
START_BYTES: Final = 128 * 1024
_LEVEL: Final = Consistency.LINEARIZABLE


class _BodyNeededError(Exception):
    """A script has read beyond the part of a message that was fetched."""


class StoredMailFilter:
    """One run of a script over one mailbox.

    Without `allows_discard`, a discarded message stays. With `dry_run`, nothing is written.
    """

    def __init__(
        self,
        client: AsyncClient,
        account: account_pb2.Account,
        mailboxes: Sequence[mailbox_pb2.Mailbox],
        mailbox: str,
        script: Script,
        options: FilterOptions | None = None,
        *,
        allows_discard: bool = False,
        dry_run: bool = False,
        table: DomainTable | None = None,
    ) -> None:
        """Find the mailbox by its path, id or role, or raise MailboxNotFoundError."""
        self._client = client.for_incarnation(account.account_id, account.incarnation)
        self._account, self._script = account, script
        self._allows_discard, self._dry_run = allows_discard, dry_run
        self.source = paths.find(mailboxes, mailbox)
        path = paths.build_paths(mailboxes)[self.source.id]
        self._source = INBOX if folders.is_inbox(self.source) else MailboxRef(path, self.source.id)
        self._resources = FilterResources(options or FilterOptions())
        self._table = table or DomainTable()
        self._mailboxes = AccountMailboxes(
            self._client, self._resources.mailboxes, account, self._table
        )
        self._transfer = StoredMailTransfer(self._client, account.account_id, dry_run=dry_run)

    async def run(self) -> AsyncGenerator[list[MessageChange]]:
        r"""Filter the messages in UID order, and yield the changes of each page once they are made.

        Messages that arrive during the run, and those with the flag \Deleted, are skipped.
        """
        account_id, token = self._account.account_id, ""
        with (
            closing(self._resources.scheduler),
            closing(self._transfer),
            closing(StoredCopyIndex(self._client, account_id)) as index,
        ):
            while True:
                page = await self._client.list_messages(
                    account_id,
                    self.source.id,
                    page_token=token,
                    page_size=PAGE_SIZE,
                    view=MessageView.ENVELOPE,
                    consistency=_LEVEL,
                )
                old = [each for each in page.messages if self._get_uid(each) < self.source.uid_next]
                live = [each for each in old if not self._get_membership(each).deleted]
                changes = await self._plan_page(live, index)
                if not self._dry_run:
                    await apply_changes(self._client, account_id, self.source, changes)
                yield changes
                if not (token := page.next_page_token) or len(old) < len(page.messages):
                    return

    def _get_membership(self, message: message_pb2.Message) -> message_pb2.Membership:
        return next(each for each in message.memberships if each.mailbox_id == self.source.id)

    def _get_uid(self, message: message_pb2.Message) -> int:
        return self._get_membership(message).uid

    async def _plan_page(
        self, messages: Sequence[message_pb2.Message], index: StoredCopyIndex
    ) -> list[MessageChange]:
        changes = []
        for offset in range(0, len(messages), CONCURRENT_READS_MAX):
            batch = messages[offset : offset + CONCURRENT_READS_MAX]
            reads = (self._read(each, START_BYTES) for each in batch)
            starts = await asyncio.gather(*reads, return_exceptions=True)
            for message, start in zip(batch, starts, strict=True):
                subject = message.derived.envelope.subject
                change = MessageChange(self._get_uid(message), subject)
                try:
                    if isinstance(start, BaseException):
                        raise start
                    result = await self._evaluate(message, start)
                except errors.MessageNotFoundError:
                    continue  # It was expunged after the page was listed.
                except errors.BlobCorruptError as error:
                    change.errors.append(f"the message cannot be read: {error}")
                else:
                    await self._plan(change, message, result, index)
                changes.append(change)
        return changes

    async def _read(self, message: message_pb2.Message, max_bytes: int) -> bytes:
        length = max_bytes if message.size_bytes > max_bytes else None
        return await self._client.fetch_body(self._account.account_id, message.id, length=length)

    async def _evaluate(self, message: message_pb2.Message, raw: bytes) -> Result:
        def read(offset: int, count: int) -> bytes:
            if min(offset + count, message.size_bytes) > len(raw) and len(raw) == START_BYTES:
                raise _BodyNeededError
            return raw[offset : offset + count]

        sender, recipient = guess_envelope(raw)
        address = recipient or self._account.account_id
        evaluation = Evaluation(
            self._client,
            self._resources,
            MessageViews(message.size_bytes, read),
            sender,
            FilterRecipient(LocalRecipient(self._account, address, address), self._source),
            stored_flags=tuple(flags.to_flag_names(message.keywords)),
            table=self._table,
        )
        try:
            return await evaluation.run(self._script)
        except _BodyNeededError:
            return await self._evaluate(message, await self._read(message, message.size_bytes))

    async def _plan(
        self,
        change: MessageChange,
        message: message_pb2.Message,
        result: Result,
        index: StoredCopyIndex,
    ) -> None:
        if result.error is not None:
            change.errors.append(str(result.error))
            return
        stores = [action for action in result.actions if isinstance(action, Store)]
        change.ignored_actions = [
            type(action).__name__.lower()
            for action in result.actions
            if not isinstance(action, Store | MarkDuplicate)
        ]
        if not stores:
            # A message that the script would have sent on has no other copy.
            if not any(isinstance(action, Redirect | Reject) for action in result.actions):
                change.is_discarded = self._allows_discard
                change.ignored_actions += [] if self._allows_discard else ["discard"]
            return
        destinations: dict[object, MailboxDestination] = {}
        for action in stores:
            if (mailbox := await self._find_mailbox(action, change)) is not None:
                keywords = await self._select_keywords(action, message, change)
                destinations.setdefault(mailbox.target, MailboxDestination(mailbox, keywords))
        await self._plan_destinations(change, message, destinations, index)

    async def _plan_destinations(
        self,
        change: MessageChange,
        message: message_pb2.Message,
        destinations: dict[object, MailboxDestination],
        index: StoredCopyIndex,
    ) -> None:
        shared = [each for each in destinations.values() if each.mailbox.shared]
        for each in shared:
            del destinations[each.mailbox.target]
            is_move = not change.errors and not destinations
            cause = ChangeCause.MOVED if is_move else ChangeCause.COPIED
            await self._copy_to_shared(change, message, each, cause)
        if kept := destinations.pop(self._source.target, None):
            change.keywords = kept.keywords
        elif not change.errors and not destinations:
            change.move_to = shared[-1].mailbox
            change.is_already_copied = True
            change.copies = [each for each in change.copies if each is not shared[-1]]
        elif not change.errors:
            change.move_to, change.keywords = destinations.popitem()[1]
            await self._reuse_copy(change, message, change.move_to, index)
        for destination in destinations.values():
            is_new = destination.mailbox.target == _get_placeholder(destination.mailbox.path)
            existing = None if is_new else await index.find(destination.mailbox, message)
            if existing is None:
                change.copies.append(destination)
            elif missing := tuple(each for each in destination.keywords if each not in existing[1]):
                capacity = limits.KEYWORDS_PER_MESSAGE_MAX - len(existing[1])
                change.copy_keywords |= {existing[0]: missing[:capacity]} if capacity else {}

    async def _copy_to_shared(
        self,
        change: MessageChange,
        message: message_pb2.Message,
        destination: MailboxDestination,
        cause: ChangeCause,
    ) -> None:
        """Make the copy at once, because its outcome decides whether the original may leave."""
        mailbox, keywords = destination
        assert mailbox.shared is not None
        if not mailbox.accepts_mail:
            change.errors.append(mailbox.describe_refusal())
            return
        try:
            if await self._transfer.ensure_copy(message, mailbox.shared, keywords, cause):
                change.copies.append(destination)
        except MailboxUnavailableError as error:
            change.errors.append(mailbox.describe_refusal(str(error)))

    async def _reuse_copy(
        self,
        change: MessageChange,
        message: message_pb2.Message,
        mailbox: MailboxRef,
        index: StoredCopyIndex,
    ) -> None:
        """Complete a move with the copy that its destination already holds, if there is one."""
        is_new = mailbox.target == _get_placeholder(mailbox.path)
        if is_new or (existing := await index.find(mailbox, message)) is None:
            return
        # The original will be expunged, so the index, which may be out of date, is not enough.
        page = await self._client.get_messages(
            self._account.account_id, [existing[0]], view=MessageView.ENVELOPE, consistency=_LEVEL
        )
        mailbox_id = INBOX_ID if mailbox == INBOX else mailbox.target
        for copy in page.messages:
            mailbox_ids = {each.mailbox_id for each in copy.memberships if not each.deleted}
            missing = sorted({*message.keywords, *change.keywords}.difference(copy.keywords))
            if (
                mailbox_id in mailbox_ids
                and self.source.id not in mailbox_ids
                and len(copy.keywords) + len(missing) <= limits.KEYWORDS_PER_MESSAGE_MAX
                and await self._has_same_content(message, copy)
            ):
                change.is_already_copied, change.keywords = True, ()
                change.copy_keywords |= {copy.id: tuple(missing)} if missing else {}

    async def _has_same_content(
        self, message: message_pb2.Message, copy: message_pb2.Message
    ) -> bool:
        if message.blob_id == copy.blob_id:
            return True
        try:
            raw = await self._read(message, message.size_bytes)
            return raw == await self._read(copy, copy.size_bytes)
        except errors.MessageNotFoundError, errors.BlobCorruptError:
            return False

    async def _find_mailbox(self, action: Store, change: MessageChange) -> MailboxRef | None:
        """Return the mailbox of an action, or record why there is none."""
        if action.mailbox == self._source.path and not action.mailbox_id and not action.special_use:
            return self._source
        if mailbox := await self._mailboxes.find(action):
            return mailbox
        options = self._resources.options
        if not action.create and not options.mailbox_autocreate:
            change.errors.append(self._mailboxes.describe_missing(action))
            return None
        try:
            if self._dry_run:
                await self._mailboxes.check_creation(action)
                return MailboxRef(action.mailbox, _get_placeholder(action.mailbox))
            subscribe = action.create or options.mailbox_autosubscribe
            return await self._mailboxes.create(action, subscribe=subscribe)
        except MailboxUnavailableError as error:
            change.errors.append(f"the mailbox {quote(action.mailbox)} cannot be created: {error}")
            return None

    async def _select_keywords(
        self, action: Store, message: message_pb2.Message, change: MessageChange
    ) -> tuple[str, ...]:
        r"""Return the keywords that an action adds to a message.

        None is removed, because a script for new mail uses `setflag` without meaning to mark a
        message as unread. \Deleted is not added, because a client would then expunge the message.
        """
        storable = [each for each in action.flags if len(each) <= limits.KEYWORD_MAX_BYTES]
        keywords, is_deleted = flags.to_keywords(storable)
        change.ignored_actions += [flags.DELETED] * is_deleted + ["editheader"] * bool(
            action.header
        )
        added = [each for each in keywords if each not in message.keywords]
        del added[limits.KEYWORDS_PER_MESSAGE_MAX - len(message.keywords) :]
        if added and not self._dry_run:
            spellings = (each for each in flags.select_keywords(storable) if each.lower() in added)
            await self._mailboxes.register_spellings(spellings)
        return tuple(added)


def _get_placeholder(path: str) -> str:
    """Return the target of a mailbox that a dry run does not create. No id looks like it."""
    return f"new {path}"
