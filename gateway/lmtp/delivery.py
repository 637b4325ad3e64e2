"""Stores a message that arrived over LMTP in the account of each recipient, exactly once.

An MTA that has lost the reply sends the message again, possibly to another gateway and with fewer
recipients. The request id therefore depends only on the sender, the received bytes and the address
extension. It does not depend on the recipients or on the Delivered-To field.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
import zlib
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import Final

from mailraft.client import AsyncClient, Consistency, MailboxRole, Recipient, paths
from mailraft.client.ids import derive_id_from_digest, derive_step_id
from mailraft.gateway.common.addresses import DeliveryTarget, LocalRecipient
from mailraft.gateway.common.special_use import infer_role
from mailraft.gateway.common.spool import SpoolBudget, SpooledMessage, SpoolExtent
from mailraft.v1 import mailbox_pb2
from mailraft.wire import errors, limits

DEADLINE_S: Final = 55.0  # An MTA waits longer than this for the reply to a message.
HEADER_MAX_BYTES: Final = 64 * 1024
# These are the roles of the mailboxes that an address extension may select. Anyone can choose an
# extension, and mail in the other special-use mailboxes would look like the user's own or be
# deleted unread. Junk is allowed because spam filters add an extension to reach it.
EXTENSION_ROLES: Final = frozenset(
    {MailboxRole.NONE, MailboxRole.INBOX, MailboxRole.JUNK, MailboxRole.ARCHIVE}
)
_HEADER_END = re.compile(rb"(?:\A|\n)\r?\n")

DeliveryFailures = dict[DeliveryTarget, errors.MailraftError]


async def deliver(
    mail: AsyncClient,
    budget: SpoolBudget,
    sender: str,
    trace_fields: bytes,
    data: SpoolExtent,
    recipients: Mapping[DeliveryTarget, LocalRecipient],
) -> DeliveryFailures:
    """Deliver a message, which consists of `trace_fields` and `data`, to each destination.

    Each account must still have the incarnation that `recipients` records. Return the error for
    each destination that did not receive the message.
    """
    accounts: defaultdict[str, dict[str, str]] = defaultdict(dict)
    for destination, recipient in recipients.items():
        accounts[destination.mailbox][destination.account_id] = recipient.account.incarnation
    # These are the bytes from which version 0.4.0 derives its ids, so a retry can span an upgrade.
    return_path = b"Return-Path: <%b>\r\n" % sender.encode(errors="surrogateescape")
    identity = SpooledMessage([return_path, data])
    if len(identity) > limits.CHUNK_BYTES:
        digest = await asyncio.to_thread(_sha256, identity)
    else:
        digest = _sha256(identity)
    time_s = _stable_time_s(SpooledMessage([data]).read(0, HEADER_MAX_BYTES))
    failures: DeliveryFailures = {}
    for mailbox_name, names in accounts.items():
        request_id = derive_id_from_digest(digest, time_s, mailbox_name)
        failed = await _Delivery(mail, budget, trace_fields, data, request_id).run(
            names, mailbox_name
        )
        failures |= {
            DeliveryTarget(account, mailbox_name): error for account, error in failed.items()
        }
    return failures


def _sha256(message: SpooledMessage) -> bytes:
    digest = hashlib.sha256()
    for offset in range(0, len(message), limits.CHUNK_BYTES):
        digest.update(message.read(offset, limits.CHUNK_BYTES))
    return digest.digest()


def _stable_time_s(head: bytes) -> float | None:
    """Return a timestamp from the message header for use in the delivery's request id.

    The timestamp is the same in every retry. Return None if the header has no valid date, or has
    neither a Received field nor a Message-ID. Without those fields, identical bytes may be a second
    message, which has to be stored.
    """
    end = _HEADER_END.search(head)
    header = head[: end.end()] if end else head
    if received := _find_header_field(header, b"Received"):
        date = received.rpartition(b";")[2]
    elif _find_header_field(header, b"Message-ID"):
        date = _find_header_field(header, b"Date")
    else:
        return None
    try:
        time = parsedate_to_datetime(date.decode("ascii"))
        # The local time zone may differ between gateways.
        return (time if time.tzinfo else time.replace(tzinfo=UTC)).timestamp()
    except (ValueError, OverflowError):
        return None


def _find_header_field(header: bytes, name: bytes) -> bytes:
    match = re.search(rb"(?im)^%b:(.*+(?:\n[ \t].*+)*+)" % name, header)
    return match[1].strip() if match else b""


class _Delivery:
    """The delivery of one message under one request id."""

    def __init__(
        self,
        mail: AsyncClient,
        budget: SpoolBudget,
        trace_fields: bytes,
        data: SpoolExtent,
        request_id: bytes,
    ) -> None:
        self._client, self._budget, self._request_id = mail, budget, request_id
        self._message = SpooledMessage([trace_fields, data])
        # An upload is resumed by its id, which must therefore change with the trace fields.
        self._upload_id = derive_step_id(request_id, zlib.crc32(trace_fields) or 1)
        self._failed: dict[str, errors.MailraftError] = {}

    async def run(
        self, accounts: Mapping[str, str], mailbox_name: str
    ) -> Mapping[str, errors.MailraftError]:
        """Deliver the message to the named mailbox of each account, and return the errors by
        account.

        `accounts` maps each account id to the incarnation that the account must still have.
        """
        inline: list[Recipient] = []
        for account, incarnation in accounts.items():
            try:
                mailboxes = await _find_mailbox(self._client, account, mailbox_name)
                recipient = Recipient(account, mailboxes, incarnation=incarnation)
                if len(self._message) <= limits.UPLOAD_ABOVE_BYTES:
                    inline.append(recipient)
                else:
                    await self._upload_and_commit(recipient)
            except errors.MailraftError as error:
                self._failed[account] = error
        step = limits.RECIPIENTS_PER_DELIVERY_MAX  # Aliases may exceed the limit of one call.
        for start in range(0, len(inline), step):
            async with self._budget.writes:
                await self._commit(bytes(self._message), inline[start : start + step])
        return self._failed

    async def _upload_and_commit(self, recipient: Recipient) -> None:
        account = recipient.account_id
        mail = self._client.for_incarnation(account, recipient.incarnation)
        # An account that already has the message may not have the quota to upload it again.
        if await mail.wait_committed(account, self._request_id, deadline_s=DEADLINE_S):
            return
        async with self._budget.uploads:
            blob_id = await mail.upload(account, self._message.open(), request_id=self._upload_id)
        await self._commit(b"", [replace(recipient, blob_id=blob_id)])

    async def _commit(self, raw: bytes, recipients: Sequence[Recipient]) -> None:
        try:
            receipt = await self._client.deliver(
                raw, recipients, request_id=self._request_id, deadline_s=DEADLINE_S
            )
            failed = receipt.failed
        except errors.MailraftError as error:
            failed = {recipient.account_id: error for recipient in recipients}
        # The store remembers only requests that succeeded. An account that knows the request id
        # therefore has the message, with a different Delivered-To field or in a different mailbox.
        self._failed |= {
            account: error
            for account, error in failed.items()
            if not isinstance(error, errors.RequestIdReusedError)
        }


async def _find_mailbox(mail: AsyncClient, account: str, mailbox_name: str) -> Sequence[str]:
    """Return the id of the mailbox that an address extension names, as a one-element sequence.

    The result is empty if the message has to go to the INBOX.
    """
    if not mailbox_name:
        return ()
    mailboxes = await mail.list_mailboxes(account, consistency=Consistency.LEASE)
    return await asyncio.to_thread(_choose_mailbox, mailboxes, mailbox_name)


def _choose_mailbox(mailboxes: Sequence[mailbox_pb2.Mailbox], mailbox_name: str) -> Sequence[str]:
    try:
        target = paths.find(mailboxes, mailbox_name)
    except (errors.NotFoundError, errors.BadFieldError):
        return ()
    by_id = {mailbox.id: mailbox for mailbox in mailboxes}
    lineage = [target]
    while parent := by_id.pop(lineage[0].parent_id, None):
        lineage.insert(0, parent)
    names = tuple(mailbox.name for mailbox in lineage)
    # A client may treat "Sent Items" as special even if another mailbox has the role.
    roles = {infer_role(names[:depth]) for depth in (1, 2)} | {int(each.role) for each in lineage}
    return (target.id,) if roles <= EXTENSION_ROLES else ()
