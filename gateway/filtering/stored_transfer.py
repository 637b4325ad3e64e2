"""Copies stored messages into shared mailboxes, so that a repeated run adds no second copy."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta

from mailraft.accounts.keywords import KeywordSpellings
from mailraft.accounts.retry import write_once
from mailraft.client import AsyncClient, ChangeCause, Consistency, NewMessage, errors
from mailraft.gateway.filtering.mailboxes import MailboxRef, MailboxUnavailableError
from mailraft.gateway.filtering.shared_delivery import convert_refusals
from mailraft.gateway.filtering.shared_mailboxes import SharedMailbox
from mailraft.gateway.filtering.stored_changes import StoredCopyIndex
from mailraft.gateway.mailboxes import flags
from mailraft.v1.message_pb2 import Message


class StoredMailTransfer:
    """The copies that one run makes in other accounts. With `dry_run`, nothing is written."""

    def __init__(self, client: AsyncClient, account_id: str, *, dry_run: bool) -> None:
        self._client = client
        self._account_id = account_id
        self._dry_run = dry_run
        self._spellings = KeywordSpellings(client, account_id)
        self._indexes: dict[str, StoredCopyIndex] = {}

    def close(self) -> None:
        """Delete the indexes of the shared mailboxes."""
        for index in self._indexes.values():
            index.close()

    async def ensure_copy(
        self,
        message: Message,
        mailbox: SharedMailbox,
        added_keywords: Sequence[str],
        cause: ChangeCause,
    ) -> bool:
        """Copy a message unless the mailbox has it, and return whether the copy is new.

        Raises MailboxUnavailableError if there is no copy, so that the original has to stay.
        """
        try:
            raw = await self._client.fetch_body(self._account_id, message.id)
        except (errors.MessageNotFoundError, errors.BlobCorruptError) as error:
            raise MailboxUnavailableError(f"the message cannot be read: {error}") from None
        with convert_refusals():
            if await self._has_copy(message, raw, mailbox):
                return False
            if not self._dry_run:
                await self._append(message, raw, mailbox, added_keywords, cause)
        return True

    async def _has_copy(self, message: Message, raw: bytes, mailbox: SharedMailbox) -> bool:
        owner = mailbox.owner
        client = owner.unrestricted  # The user may have the right to insert, but not to read.
        if owner.id_prefix not in self._indexes:
            self._indexes[owner.id_prefix] = StoredCopyIndex(
                client, owner.account_id, is_other_account=True
            )
        index = self._indexes[owner.id_prefix]
        if (found := await index.find(MailboxRef("", mailbox.mailbox_id), message)) is None:
            return False
        # The original may be expunged, so the index, which may be out of date, is not enough.
        with suppress(errors.MessageNotFoundError, errors.BlobCorruptError):
            copy = await client.get_message(
                owner.account_id, found[0], consistency=Consistency.LINEARIZABLE
            )
            mailbox_ids = {each.mailbox_id for each in copy.memberships if not each.deleted}
            if mailbox.mailbox_id in mailbox_ids:
                return await client.fetch_body(owner.account_id, copy.id) == raw
        return False

    async def _append(
        self,
        message: Message,
        raw: bytes,
        mailbox: SharedMailbox,
        added_keywords: Sequence[str],
        cause: ChangeCause,
    ) -> None:
        owner = mailbox.owner
        keywords = flags.select_permitted([*message.keywords, *added_keywords], mailbox.rights)
        names = flags.to_flag_names(keywords)
        await self._spellings.load(names)
        owner_spellings = KeywordSpellings(owner.unrestricted, owner.account_id)
        await owner_spellings.register(self._spellings.restore_case(names))
        received = None
        with suppress(OverflowError):  # The API accepts times outside the years 1 to 9999.
            received = datetime.fromtimestamp(0, UTC) + timedelta(
                milliseconds=message.internal_time_ms
            )
        copy = NewMessage(raw, keywords, received)
        await write_once(
            owner.client.append,
            owner.account_id,
            [copy],
            mailbox.mailbox_id,
            cause=cause,
        )
