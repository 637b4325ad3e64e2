"""Stores the copy that a delivery files into a shared mailbox.

No write spans two accounts. The copy is therefore written before the recipient's own write, which
completes the delivery, so a crash between the two cannot lose it. Its request id depends on the
message and on the mailbox. A retry, or another user who files the same message, adds no copy.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from mailraft.accounts.retry import write_once
from mailraft.client import ChangeCause, NewMessage, errors
from mailraft.client.ids import derive_named_id
from mailraft.gateway.common.delivery_steps import DEADLINE_S, require_uncommitted, upload_message
from mailraft.gateway.common.spool import SpoolBudget
from mailraft.gateway.filtering.mailboxes import MailboxUnavailableError
from mailraft.gateway.filtering.plan import Copy, ReceivedMessage
from mailraft.gateway.filtering.shared_mailboxes import SharedMailbox
from mailraft.wire import limits


@contextmanager
def convert_refusals() -> Iterator[None]:
    """Raise MailboxUnavailableError if a shared mailbox has definitely not taken a message."""
    try:
        yield
    except errors.OverQuotaError:
        # Deferring would eventually bounce the user's mail because of somebody else's quota.
        raise MailboxUnavailableError("its owner is over quota") from None
    except errors.MailboxNotFoundError, errors.RightsMissingError:
        raise MailboxUnavailableError("it has been deleted, or the rights have changed") from None
    except (errors.LimitReachedError, errors.MessageTooLargeError) as error:
        raise MailboxUnavailableError(error.message) from None


class SharedDelivery:
    """The writes of one recipient's delivery to the accounts of other owners."""

    def __init__(self, message: ReceivedMessage, user_id: str, budget: SpoolBudget) -> None:
        self._message = message
        self._user_id = user_id
        self._budget = budget

    async def store(self, copy: Copy, mailbox: SharedMailbox) -> None:
        """Store a copy once. Raises MailboxUnavailableError, or MailraftError to defer."""
        # A copy that one user has altered or deleted must not take the place of another's.
        author = self._user_id if copy.header is not None or copy.deleted else ""
        request_id = derive_named_id(self._message.request_id, f"{mailbox.qualified_id} {author}")
        with convert_refusals(), suppress(errors.RequestIdReusedError):
            try:
                await self._append(copy, mailbox, request_id)
            except errors.RequestIdTooOldError as error:
                if "floor_ms" not in error.metadata:
                    raise
                # The clock of the owner's shard was rewound, so every retry would fail too.
                floor = int(error.metadata["floor_ms"]).to_bytes(6)
                await self._append(copy, mailbox, floor + request_id[6:])

    async def _append(self, copy: Copy, mailbox: SharedMailbox, request_id: bytes) -> None:
        owner = mailbox.owner
        content = self._message.replace_header(copy.header)
        blob_id = ""
        if len(content) > limits.UPLOAD_ABOVE_BYTES:
            await require_uncommitted(owner.unrestricted, owner.account_id, request_id)
            # Only the user who has begun an upload may resume it.
            upload_id = derive_named_id(request_id, self._user_id)
            prefix = copy.header or self._message.trace_fields
            async with self._budget.slots.hold_upload(owner.account_id):
                blob_id = await upload_message(
                    owner.client, owner.account_id, upload_id, content, prefix
                )
        async with self._budget.slots.hold_write(owner.account_id):
            raw = b"" if blob_id else bytes(content)
            await write_once(
                owner.client.append,
                owner.account_id,
                [NewMessage(raw, copy.keywords, None, copy.deleted, blob_id)],
                mailbox.mailbox_id,
                cause=ChangeCause.DELIVERED,
                request_id=request_id,
                deadline_s=DEADLINE_S,
            )
