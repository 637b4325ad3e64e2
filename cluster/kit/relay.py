"""The relay of the test kit, which stands for Postfix and for all other mail servers.

It keeps each message for the test, delivers it to the recipients that exist in the cluster, and
imitates a failure for those in four domains that RFC 2606 reserves for tests. Special local parts
were rejected, because a service may have a real address such as bounce@example.org.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Final

from mailraft.accounts.queue import admin
from mailraft.accounts.queue.entries import SMTP_KIND, SUBMISSION_KINDS
from mailraft.client import AsyncClient, errors
from mailraft.client.ids import RequestIdGenerator, derive_named_id
from mailraft.cluster.errors import ClusterError
from mailraft.cluster.kit import reports
from mailraft.cluster.kit.smtp_sink import OK, SinkMessage
from mailraft.v1 import address_delivery_pb2
from mailraft.wire.addresses import fold

REJECT_DOMAIN: Final = "reject.test"
DEFER_DOMAIN: Final = "defer.test"
BOUNCE_DOMAIN: Final = "bounce.test"
COMPLAINT_DOMAIN: Final = "complaint.test"
MESSAGES_MAX: Final = 10_000
TOTAL_MAX_BYTES: Final = 256 * 1024 * 1024
RETRY_S: Final = 0.02
# The cluster gives these codes for an address that belongs to another server.
_NOT_LOCAL: Final = ("5.1.1", "5.1.6")
# A full or suspended mailbox stays so until the test changes it, unlike an outage.
_MAILBOX_PROBLEM: Final = "4.2."

_request_ids = RequestIdGenerator()


@dataclass(frozen=True, slots=True)
class _Delivery:
    """The work for one recipient of an accepted message. Its ID makes each retry idempotent."""

    message: SinkMessage
    recipient: str
    request_id: bytes = field(default_factory=_request_ids.next)

    @property
    def domain(self) -> str:
        return _get_domain(self.recipient)


class CapturingRelay:
    """Decides the outcome for each recipient, and keeps the accepted messages in `messages`."""

    def __init__(self) -> None:
        self.messages: list[SinkMessage] = []
        self.is_deferring = True
        self.last_error = ""  # This is why a pending delivery has to be retried.
        self._size_bytes = 0
        self._failure = ""
        self._pending: dict[bytes, _Delivery] = {}
        self._has_pending = asyncio.Event()

    @property
    def is_idle(self) -> bool:
        """Whether all local deliveries, bounces and complaints have reached the cluster."""
        return not self._has_pending.is_set()

    def check_recipient(self, address: str) -> str:
        """Return the reply to RCPT."""
        domain = _get_domain(address)
        if domain == REJECT_DOMAIN:
            return "550 5.1.1 User unknown"
        if domain == DEFER_DOMAIN and self.is_deferring:
            return "450 4.2.0 Mailbox temporarily unavailable"
        return OK

    def accept(self, message: SinkMessage) -> str:
        """Keep a message, and return the reply to its data."""
        size_bytes = self._size_bytes + len(message.content)
        if len(self.messages) >= MESSAGES_MAX or size_bytes > TOTAL_MAX_BYTES:
            self._failure = (
                f"the relay has refused mail, because it keeps at most {MESSAGES_MAX} messages "
                f"and {TOTAL_MAX_BYTES} bytes"
            )
            return "554 5.3.1 The test kit is full"
        self._size_bytes = size_bytes
        self.messages.append(message)
        for recipient in message.recipients:
            delivery = _Delivery(message, recipient)
            self._pending[delivery.request_id] = delivery
        self._has_pending.set()
        return OK

    def check_complete(self) -> None:
        """Raise ClusterError if mail was lost, because a test would draw a wrong conclusion."""
        if self._failure:
            raise ClusterError(self._failure, "reset the kit")

    def discard_pending(self) -> None:
        """Give up the deliveries that have not begun."""
        self._pending.clear()

    def clear(self) -> None:
        """Forget the accepted messages."""
        self.messages.clear()
        self._size_bytes = 0
        self._failure = ""

    async def run(self, client: AsyncClient) -> None:
        """Deliver the accepted mail and its reports to the cluster, until this is cancelled."""
        while await self._has_pending.wait():
            try:
                await self._deliver_pending(client)
            except errors.MailraftError as error:
                self.last_error = str(error)
            if self._pending:
                await asyncio.sleep(RETRY_S)
            else:
                self.last_error = ""
                self._has_pending.clear()

    async def _deliver_pending(self, client: AsyncClient) -> None:
        deliveries = list(self._pending.values())
        transmitting: set[str] = set()
        # A test should find the events RELAYED and COMPLAINT in the same order in each run.
        if any(each.domain == COMPLAINT_DOMAIN for each in deliveries):
            transmitting = {
                each.ref.entry_id for each in await list_queue(client) if each.is_active
            }
        for delivery in deliveries:
            is_early = delivery.message.envelope_id in transmitting
            if is_early or delivery.request_id not in self._pending:
                continue
            try:
                await _deliver(client, delivery)
            except Exception as error:
                if _is_temporary(error):
                    raise
                self._failure = f"the relay cannot deliver to {delivery.recipient}: {error!r}"
            self._pending.pop(delivery.request_id, None)


async def list_queue(client: AsyncClient) -> list[admin.ListedEntry]:
    """Return the outgoing mail that the cluster still has to hand to the relay."""
    async with aclosing(admin.list_entries(client, (SMTP_KIND, *SUBMISSION_KINDS))) as entries:
        return [each async for each in entries]


async def _deliver(client: AsyncClient, delivery: _Delivery) -> None:
    message = delivery.message
    recipient = delivery.recipient
    report_sender = ""
    if delivery.domain == DEFER_DOMAIN:
        return
    if delivery.domain == BOUNCE_DOMAIN:
        report = reports.compose_bounce(message, recipient, "5.1.1", "User unknown")
    elif delivery.domain == COMPLAINT_DOMAIN:
        report = reports.compose_complaint(message, recipient)
        report_sender = reports.FEEDBACK_SENDER
    else:
        result = await _submit(
            client, message.content, message.sender, recipient, delivery.request_id
        )
        is_delivered = result.status == address_delivery_pb2.ADDRESS_STATUS_DELIVERED
        if is_delivered or result.status_code in _NOT_LOCAL:
            return
        # Postfix would retry a full mailbox for days, and would then return it in the same way.
        status_code = "5" + result.status_code[1:]
        report = reports.compose_bounce(message, recipient, status_code, result.detail)
    if message.sender:  # Mail from the null sender gets no report (RFC 5321 section 6.1).
        request_id = derive_named_id(delivery.request_id, "report")
        await _submit(client, report, report_sender, message.sender, request_id)


async def _submit(
    client: AsyncClient, content: bytes, sender: str, recipient: str, request_id: bytes
) -> address_delivery_pb2.AddressResult:
    """Deliver to one address. Raises UnavailableError if the cluster asks for a retry."""
    [result] = await client.deliver_to_addresses(
        content, recipient, sender=sender, request_id=request_id
    )
    is_deferred = result.status == address_delivery_pb2.ADDRESS_STATUS_DEFERRED
    if is_deferred and not result.status_code.startswith(_MAILBOX_PROBLEM):
        raise errors.UnavailableError(f"{recipient}: {result.status_code} {result.detail}")
    return result


def _is_temporary(error: Exception) -> bool:
    if isinstance(error, errors.TimedOutError):
        return True
    return isinstance(error, errors.MailraftError) and error.retryable


def _get_domain(address: str) -> str:
    return fold(address).rpartition("@")[2]
