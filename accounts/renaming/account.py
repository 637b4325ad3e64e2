"""Renames an account by copying all its data to a new account and deleting the old one.

A copy is necessary because an account ID is immutable and determines the account's shard. The old
account stays online, and its changes are applied to the copy. It is deleted only if it has not
changed since the last catch-up, so no mail is lost, whenever it arrives and wherever the rename is
interrupted.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
from collections.abc import Awaitable, Callable, Sequence

from mailraft.accounts.aliases.references import AliasChange
from mailraft.accounts.copy.rename_documents import DocumentCopy
from mailraft.accounts.copy.rename_uidls import UidlCopy
from mailraft.client import AsyncClient, Consistency, MailboxRole, NewMessage
from mailraft.client.calls import INBOX_ID
from mailraft.common.errors import ClusterError
from mailraft.common.progress import ProgressBar
from mailraft.v1 import account_pb2, common_pb2, mailbox_pb2, message_pb2
from mailraft.wire import errors
from mailraft.wire.limits import PAGE_SIZE_MAX

BATCH_MESSAGES_MAX, BATCH_MAX_BYTES = 50, 1024 * 1024
# The maximum number of catch-up rounds for an account that keeps changing.
CATCH_UP_ROUNDS_MAX = 1_000
SENDING_POLL_S = 0.5  # The pause between rounds while a gateway sends a queued mail.
UID_VALIDITY_LEAD_MAX = 1_000_000
_MAILBOX, _MESSAGE = common_pb2.OBJECT_TYPE_MAILBOX, common_pb2.OBJECT_TYPE_MESSAGE
_EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)


class BusyAccountError(ClusterError):
    """The account changes faster than the rename can copy the changes."""

    reason = "ACCOUNT_BUSY"


class AccountRename:
    """One account rename.

    Messages and mailboxes get new IDs and UIDs, and expunged messages are dropped. POP3 UIDLs stay
    the same.

    `operator` is a client that may export passwords. `plan_aliases` returns the changes that point
    the aliases at the new account.
    """

    def __init__(
        self,
        client: AsyncClient,
        old: str,
        new: str,
        bar: ProgressBar,
        operator: AsyncClient,
        plan_aliases: Callable[[], Awaitable[Sequence[AliasChange]]],
    ) -> None:
        self._client, self._old, self._new, self._bar = client, old, new, bar
        self._operator, self._plan_aliases = operator, plan_aliases
        self._mailboxes: dict[str, str] = {}  # Maps old mailbox IDs to new ones.
        self._messages: dict[str, str] = {}
        self._blobs: dict[str, str] = {}
        self._hashes: dict[str, str] = {}
        self._documents: DocumentCopy | None = None
        self._uidls = UidlCopy(old, new)
        self._created = self._deleting = self._disabled = False
        self.alias_changes: list[AliasChange] = []
        self.notes: list[str] = []

    def describe_interruption(self) -> str:
        """Return what a failed run has left behind, or "" if it has changed nothing."""
        if not self._created:
            return ""
        if self._deleting:
            text = (
                f"{self._new} is a complete copy, but {self._old} may still exist: "
                f"do not delete {self._new}, and check its quota"
            )
            if self._documents is not None and (count := self._documents.queued_mails):
                text += (
                    f"; its {count} queued mails are sent within an hour, and are duplicates if "
                    f"{self._old} exists"
                )
            return text
        text = f"{self._old} is unchanged, and {self._new} is an unfinished copy"
        if names := ", ".join(each.holder.name for each in self.alias_changes):
            text += f"; these aliases deliver to the copy, so keep its new mail: {names}"
        return text

    async def run(self) -> int:
        """Rename the account and return the number of messages copied.

        Raises AccountExistsError, BusyAccountError or another MailraftError.
        """
        account = await self._client.get_account(self._old, consistency=Consistency.LINEARIZABLE)
        self._client = self._client.for_incarnation(self._old, account.incarnation)
        self._operator = self._operator.for_incarnation(self._old, account.incarnation)
        created = await self._client.create_account(
            self._new,
            max_bytes=0,  # The default quota could be too small for the copy.
            attributes=account.attributes,
            undelete_window_ms=account.undelete_window_ms,
        )
        self._created = True
        await self._copy_disabled(account)
        first_page = await self._client.list_messages(
            self._old, page_size=1, consistency=Consistency.LINEARIZABLE
        )
        state = first_page.state
        # The scripts come first, because mail for the new name may arrive from now on.
        documents = self._documents = DocumentCopy(self._client, self._old, created, state)
        await documents.catch_up()
        await self._copy_mailboxes()
        for mailbox_id in list(self._mailboxes):
            # The mailbox was deleted in the meantime.
            with contextlib.suppress(errors.MailboxNotFoundError):
                await self._copy_all(mailbox_id)
        state = await self._catch_up(state)
        await documents.catch_up()
        # The aliases move while both accounts exist, so that their mail never bounces.
        for change in await self._plan_aliases():
            self.alias_changes.append(change)
            await change.apply(self._client)
        for _ in range(CATCH_UP_ROUNDS_MAX):
            state = await self._catch_up(state)
            await documents.catch_up()
            if documents.is_sending():
                await asyncio.sleep(SENDING_POLL_S)
                continue
            await documents.transfer_lessons(self._blobs)
            account = await self._client.get_account(self._old)
            # A login or a new password does not advance the state, so these are copied last.
            await self._copy_disabled(account)
            if account.last_login_time_ms:
                await self._client.record_login(self._new, account.last_login_time_ms)
            await self._copy_passwords()
            self._deleting = True
            await documents.schedule_fallback()
            try:
                await self._client.delete_account(self._old, force=True, if_in_state=state)
            except errors.StateMismatchError:
                await documents.cancel_fallback()
                self._deleting = False
                continue
            await documents.release()
            if count := documents.untransferred_lessons:
                self.notes.append(
                    f"{count} pending spam lessons for expunged messages were dropped"
                )
            if self._uidls.problem:
                self.notes.append(self._uidls.problem)
            # The quota comes last, because the old account may have exceeded it.
            await self._client.update_account(
                self._new,
                max_bytes=account.quota.max_bytes,
                max_messages=account.quota.max_messages,
                attributes=account.attributes,
                undelete_window_ms=account.undelete_window_ms,
            )
            # That update also restored forwarding addresses that name the old account.
            for change in self.alias_changes:
                if change.holder.name == self._new:
                    await change.apply(self._client)
            return len(self._messages)
        raise BusyAccountError(
            f"{self._old} keeps changing during the rename", "stop the clients that write to it"
        )

    async def _copy_disabled(self, account: account_pb2.Account) -> None:
        """Disable or enable the copy, so that it is in the same state as the old account."""
        if account.disabled != self._disabled:
            client = self._client
            await (client.disable_account if account.disabled else client.enable_account)(self._new)
            self._disabled = account.disabled

    async def _copy_passwords(self) -> None:
        """Make the passwords of the copy equal to those of the old account."""
        hashes = {}
        if await self._client.list_passwords(self._old, consistency=Consistency.LINEARIZABLE):
            hashes = await self._operator.export_passwords(
                self._old, consistency=Consistency.LINEARIZABLE
            )
        for name in self._hashes.keys() - hashes.keys():
            await self._client.delete_password(self._new, name)
        for name, stored in hashes.items() - self._hashes.items():
            await self._client.set_password(self._new, stored, name=name)
        self._hashes = hashes

    # ---- mailboxes

    async def _raise_uid_validity(self, mailboxes: Sequence[mailbox_pb2.Mailbox]) -> None:
        """Keep the UIDVALIDITY values of the copy above those of the old account.

        Both derive from the clock in seconds, and run ahead of it when mailboxes are created
        quickly. With an equal value, a client would apply its cache to different UIDs.
        """
        if self._mailboxes:
            return
        inbox = await self._client.get_mailbox(self._new, MailboxRole.INBOX)
        # A value far in the future came from another server, and the copy will not reach it.
        horizon = inbox.uid_validity + UID_VALIDITY_LEAD_MAX
        highest = max(
            (mailbox.uid_validity for mailbox in mailboxes if mailbox.uid_validity < horizon),
            default=0,
        )
        if highest >= inbox.uid_validity:
            # The store numbers all later mailboxes from this value. It rejects the change below
            # feature level 3, and once mail for the new name has arrived.
            with contextlib.suppress(errors.FeatureNotEnabledError, errors.MailboxNotEmptyError):
                await self._client.update_mailbox(self._new, inbox.id, uid_validity=highest + 1)

    async def _copy_mailboxes(self) -> None:
        """Create, update and delete mailboxes of the copy to match those of the old account."""
        originals = await self._client.list_mailboxes(
            self._old, consistency=Consistency.LINEARIZABLE
        )
        await self._raise_uid_validity(originals)
        for each in _sort_parents_first(originals):
            is_inbox = each.role == common_pb2.MAILBOX_ROLE_INBOX
            parent_id = self._mailboxes[each.parent_id] if each.parent_id else ""
            if is_inbox:
                self._mailboxes[each.id] = INBOX_ID
            elif each.id not in self._mailboxes:
                created = await self._client.create_mailbox(
                    self._new, each.name, parent_id=parent_id
                )
                self._mailboxes[each.id] = created.id
            await self._client.update_mailbox(
                self._new,
                self._mailboxes[each.id],
                name=each.name,
                parent_id=parent_id,
                role=None if is_inbox else MailboxRole(each.role),
                subscribed=each.subscribed,
                sort_order=each.sort_order,
                retention=each.retention,
                attributes=each.attributes,
            )
        deleted_ids = self._mailboxes.keys() - {each.id for each in originals}
        copies = await self._client.list_mailboxes(self._new) if deleted_ids else []
        for each in reversed(_sort_parents_first(copies)):
            if each.id in {self._mailboxes[item] for item in deleted_ids}:
                await self._client.delete_mailbox(self._new, each.id, force=True)
        for item in deleted_ids:
            del self._mailboxes[item]

    # ---- messages

    async def _copy_all(self, mailbox_id: str) -> None:
        batch: list[message_pb2.Message] = []
        size_bytes = 0
        async for each in self._client.iter_messages(
            self._old, mailbox_id, page_size=PAGE_SIZE_MAX
        ):
            if each.id in self._messages:  # It was already copied from another mailbox.
                continue
            if len(batch) == BATCH_MESSAGES_MAX or size_bytes + each.size_bytes > BATCH_MAX_BYTES:
                await self._copy(batch, mailbox_id)
                batch, size_bytes = [], 0
            batch.append(each)
            size_bytes += each.size_bytes
        await self._copy(batch, mailbox_id)

    async def _copy(self, messages: Sequence[message_pb2.Message], mailbox_id: str) -> None:
        """Append new messages to the copy of `mailbox_id`, and then add them to their other
        mailboxes.
        """
        if mailbox_id not in self._mailboxes:
            await self._copy_mailboxes()
        # The mailbox was deleted, which the next catch-up will handle.
        if mailbox_id not in self._mailboxes:
            return
        raws = await asyncio.gather(*(self._fetch_body(each) for each in messages))
        # Skip the messages that were expunged in the meantime; the next catch-up will handle them.
        new = [(each, raw) for each, raw in zip(messages, raws, strict=True) if raw is not None]
        if not new:
            return
        created = await self._client.append(
            self._new,
            [
                NewMessage(raw, each.keywords, _to_datetime(each.internal_time_ms))
                for each, raw in new
            ],
            self._mailboxes[mailbox_id],
        )
        for (each, _), appended in zip(new, created, strict=True):
            self._messages[each.id] = appended.message_id
            self._blobs[each.blob_id] = appended.blob_id
            self._uidls.record(each)
            memberships = {
                self._mailboxes.get(item.mailbox_id): item.deleted for item in each.memberships
            }
            if memberships != {self._mailboxes[mailbox_id]: False}:
                await self._sync_memberships(each)
            self._bar.advance(1)

    async def _fetch_body(self, message: message_pb2.Message) -> bytes | None:
        try:
            return await self._client.fetch_body(self._old, message.id)
        except errors.MessageNotFoundError:
            return None

    async def _sync_memberships(self, message: message_pb2.Message) -> None:
        """Make the mailbox memberships of a copied message match those of the original.

        If the original is no longer in any mailbox, the next catch-up expunges the copy.
        """
        if any(each.mailbox_id not in self._mailboxes for each in message.memberships):
            await self._copy_mailboxes()
        copy_id = self._messages[message.id]
        desired = {
            self._mailboxes[each.mailbox_id]: each.deleted
            for each in message.memberships
            if each.mailbox_id in self._mailboxes
        }
        copy = await self._client.get_message(self._new, copy_id)
        current = [each.mailbox_id for each in copy.memberships]
        if desired:
            await self._client.update_memberships(
                self._new,
                [copy_id],
                add=[each for each in desired if each not in current],
                remove=[each for each in current if each not in desired],
                deleted=desired,
            )

    # ---- catching up -----------------------------------------------------------------------------

    async def _catch_up(self, state: str) -> str:
        """Apply the old account's changes since `state` to the copy, and return the new state."""
        more = True
        while more:
            reply = await self._client.list_changes(self._old, state, page_size=PAGE_SIZE_MAX)
            # Mailboxes sort before messages.
            for each in sorted(reply.changes, key=lambda change: change.type):
                renamed = each.updated and not each.only_counts
                if each.type == _MAILBOX and (each.created or each.destroyed or renamed):
                    await self._copy_mailboxes()
                if each.type == _MESSAGE:
                    await self._sync_messages([*each.created, *each.updated])
                    copied_ids = [item for item in each.destroyed if item in self._messages]
                    if deleted_ids := [self._messages.pop(item) for item in copied_ids]:
                        await self._client.expunge_messages(self._new, deleted_ids)
            state, more = reply.new_state, reply.more
        await self._uidls.save(self._client, self._messages)
        return state

    async def _sync_messages(self, ids: Sequence[str]) -> None:
        page_token = ""
        while ids:
            page = await self._client.get_messages(self._old, ids, page_token=page_token)
            for each in page.messages:
                if each.id in self._messages:
                    await self._client.modify_keywords(
                        self._new, [self._messages[each.id]], replace=each.keywords
                    )
                    await self._sync_memberships(each)
                    self._uidls.record(each)
                elif each.memberships:
                    await self._copy([each], each.memberships[0].mailbox_id)
            page_token = page.next_page_token
            if not page_token:
                return


def _to_datetime(ms: int) -> dt.datetime:
    return _EPOCH + dt.timedelta(milliseconds=ms)


def _sort_parents_first(mailboxes: Sequence[mailbox_pb2.Mailbox]) -> list[mailbox_pb2.Mailbox]:
    """Sort mailboxes so that parents precede their children. All ancestors must be in the list."""
    ordered = [each for each in mailboxes if not each.parent_id]
    for parent in ordered:  # The list grows during the iteration.
        ordered += [each for each in mailboxes if each.parent_id == parent.id]
    return ordered
