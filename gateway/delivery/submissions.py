"""Delivers the submissions that need no relay, and registers the handlers of both kinds.

The kind of an entry is chosen when the mail is accepted. A gateway without a relay does not process
the kind that needs one, so it cannot fail mail that another gateway would send.
"""

from __future__ import annotations

from contextlib import aclosing
from typing import Final

from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.queue.entries import LOCAL_SUBMIT_KIND, SUBMIT_KIND
from mailraft.accounts.submissions.records import RecipientState
from mailraft.accounts.submissions.return_paths import format_return_path
from mailraft.client.ids import derive_named_id
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.spool import SpoolFullError
from mailraft.gateway.delivery.replies import UNKNOWN_USER
from mailraft.gateway.delivery.service import LocalDelivery
from mailraft.gateway.outgoing.outbox import Outbox
from mailraft.gateway.outgoing.release import SUBMISSION_POLICY, SubmissionHandler
from mailraft.gateway.outgoing.release_status import ReleaseStatus
from mailraft.gateway.outgoing.sender import RelayEnvelope, RelaySender
from mailraft.gateway.outgoing.smtp import SmtpReply
from mailraft.gateway.outgoing.transmission import CheckedMessage
from mailraft.gateway.queue.handler import TemporaryError
from mailraft.wire import limits

# This exceeds the lifetime of an entry, so a request ID changes only after a long outage.
_REQUEST_ID_LIFETIME_MS: Final = limits.REQUEST_ID_WINDOW_MS - 86_400_000


def register_submission_handlers(
    outbox: Outbox, delivery: LocalDelivery, addresses: AddressResolver, metrics: GatewayMetrics
) -> None:
    """Let the queue of a gateway process the kinds of submissions that it can release."""
    # A repeated local delivery stores no copy, so every attempt may transfer its mail at once.
    transfers_max = max(SUBMISSION_POLICY.concurrency, SUBMISSION_POLICY.concurrency_max)
    local = LocalTransport(delivery)
    handler = SubmissionHandler(local.send, outbox.check, outbox.policy, metrics, transfers_max)
    outbox.queue.register(LOCAL_SUBMIT_KIND, handler, SUBMISSION_POLICY)
    if outbox.sender is not None:
        policy = outbox.sender.scale_policy(SUBMISSION_POLICY)
        relay = RelayTransport(outbox.sender, addresses)
        handler = SubmissionHandler(
            relay.send, outbox.check, outbox.policy, metrics, policy.concurrency
        )
        outbox.queue.register(SUBMIT_KIND, handler, policy)


class RelayTransport:
    """The transport for the submissions that a gateway with a relay has accepted."""

    def __init__(self, sender: RelaySender, addresses: AddressResolver) -> None:
        self._sender = sender
        self._addresses = addresses

    async def send(self, message: CheckedMessage, status: ReleaseStatus) -> None:
        """Send a submission to its pending recipients."""
        record = status.record
        return_path = record.sender
        if self._sender.relay.verp:
            return_path = format_return_path(record, self._addresses.delimiter)
        envelope = RelayEnvelope(return_path, status.list_remaining(), record.submission_id)
        await self._sender.send(message, envelope, status)


class LocalTransport:
    """The transport for the submissions of a load test, and of a gateway without a relay."""

    def __init__(self, delivery: LocalDelivery) -> None:
        self._delivery = delivery

    async def send(self, message: CheckedMessage, status: ReleaseStatus) -> None:
        """Deliver a submission to its pending recipients. A repeated attempt stores no copy."""
        claim = status.claim
        chunks = message.read_chunks()
        with self._delivery.budget.open(claim.ref.account_id) as spool:
            try:
                async with aclosing(chunks):
                    async for chunk in chunks:
                        await spool.write(chunk)
            except SpoolFullError as error:
                raise TemporaryError("the gateway cannot buffer the message now") from error
            message.check()
            outcomes = await self._delivery.deliver_to_addresses(
                status.record.sender,
                status.list_remaining(),
                spool.get_extent_from(0),
                _derive_request_id(status),
            )
        for each in outcomes:
            code, _, text = each.reply.partition(" ")
            if each.outcome == "delivered" and each.forwarded_count and not each.accepted:
                status.add([each.address], RecipientState.RELAYED, "2.0.0", "the mail is forwarded")
            elif each.reply == UNKNOWN_USER:
                # Every other refusal concerns an address that exists, such as an alias.
                status.add_refusal(each.address, SmtpReply(int(code), text))
            else:
                status.add_reply(
                    [each.address], SmtpReply(int(code), text), RecipientState.DELIVERED
                )


def _derive_request_id(status: ReleaseStatus) -> bytes:
    """Return the same ID in every attempt, with a time that the store still accepts."""
    start_ms = status.record.release_ms
    age_ms = max(status.claim.read_clock_ms() - start_ms, 0)
    time_ms = start_ms + age_ms - age_ms % _REQUEST_ID_LIFETIME_MS
    # Two accounts can have the same submission ID, and a rename changes the account's name.
    name = f"{status.record.submission_id} {status.claim.entry.nonce}"
    return derive_named_id(time_ms.to_bytes(6), name)
