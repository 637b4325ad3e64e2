"""Hands all outgoing mail of a gateway to the relay: submissions, redirects and automatic replies.

The recipients of a message share one SMTP transaction, unless the relay takes only some of them.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from typing import Final, NamedTuple

from mailraft.accounts.submissions.records import RecipientState
from mailraft.gateway.outgoing.results import AttemptResults
from mailraft.gateway.outgoing.session_cache import SessionCache
from mailraft.gateway.outgoing.smtp import (
    DEFAULT_CONCURRENCY,
    RelayBusyError,
    SessionLostError,
    SmtpRelay,
    SmtpReply,
    SmtpSession,
)
from mailraft.gateway.outgoing.throttle import RelayThrottle
from mailraft.gateway.outgoing.transmission import CheckedMessage
from mailraft.gateway.queue.handler import QueuePolicy

# Postfix slows a session down after 10 errors, and ends it after 20. The accepted recipients would
# then never get the mail, so the remaining ones get a session of their own.
REFUSALS_PER_TRANSACTION_MAX: Final = 10
REFUSALS_BEFORE_REUSE_MAX: Final = 5
# Mail that waits for the rate is claimed and cannot be cancelled, so little of it should wait.
_CLAIMED_AHEAD_S: Final = 10.0
_TOO_MANY_RECIPIENTS: Final = (452, 552)  # RFC 5321 section 4.5.3.1.10 explains the second code.
_MAILBOX_STATUS: Final = ("4.2.", "5.2.")  # A full mailbox has the same reply codes.
_NO_SMTPUTF8: Final = "the address needs SMTPUTF8, which the relay does not offer"


class RelayEnvelope(NamedTuple):
    """Addresses in the form of `to_smtp_address`, and the ID that delivery reports return."""

    sender: str
    recipients: Sequence[str]
    envelope_id: str = ""


class RelaySender:
    """The only path from the queue of a gateway to its relay."""

    def __init__(self, relay: SmtpRelay, hostname: str) -> None:
        self.relay = relay
        self.throttle = RelayThrottle(relay.concurrency, relay.messages_per_s)
        self._hostname = hostname
        self._idle = SessionCache()

    def scale_policy(self, policy: QueuePolicy) -> QueuePolicy:
        """Return the policy of a kind of entry, with its share of the relay's concurrency."""
        workers = policy.concurrency * self.relay.concurrency / DEFAULT_CONCURRENCY
        if self.relay.messages_per_s:
            workers = min(workers, self.relay.messages_per_s * _CLAIMED_AHEAD_S)
        return replace(policy, concurrency=math.ceil(workers))

    async def send(
        self, message: CheckedMessage, envelope: RelayEnvelope, status: AttemptResults
    ) -> None:
        """Add a result for each recipient to `status`, which the caller has to store.

        If TemporaryError or PermanentError is raised, it applies to those without a result.
        """
        await message.inspect()
        while True:
            async with self.throttle.hold(message.check):
                await self._run_transaction(message, envelope, status)
            remaining = [each for each in envelope.recipients if each not in status.results]
            if not remaining:
                return
            envelope = envelope._replace(recipients=remaining)
            await status.store_sent()

    def close(self) -> None:
        """End the idle sessions. Call this after the queue has stopped."""
        self._idle.close()

    async def _run_transaction(
        self, message: CheckedMessage, envelope: RelayEnvelope, status: AttemptResults
    ) -> None:
        """Send the message to as many addresses as the relay takes. At least one gets a result."""
        session, reply = await self._begin(message, envelope)
        is_reusable = False
        try:
            addresses = _select_addresses(session, envelope)
            if unsupported := set(envelope.recipients).difference(addresses):
                status.add(unsupported, RecipientState.FAILED, "5.6.7", _NO_SMTPUTF8)
            if not reply.is_positive:
                status.add_reply(addresses, reply)
            elif accepted := await _add_recipients(session, addresses, status):
                async with aclosing(message.read_chunks()) as chunks:
                    reply = await session.send_data(chunks, message.check)
                status.add_reply(accepted, reply)
            is_reusable = (
                session.transactions < self.relay.messages_per_connection
                and session.refusals <= REFUSALS_BEFORE_REUSE_MAX
            )
        finally:
            if is_reusable:
                self._idle.put(session)
            else:
                session.close()

    async def _begin(
        self, message: CheckedMessage, envelope: RelayEnvelope
    ) -> tuple[SmtpSession, SmtpReply]:
        """Start a transaction, and return its session with the reply to MAIL."""
        if session := self._idle.take():
            # The relay may have ended the session, or may allow it no further mail, and does not
            # always say so with 421. It has received nothing of this message, so a new session can
            # neither lose nor duplicate it.
            with suppress(SessionLostError, RelayBusyError):
                reply = await _send_mail_command(session, message, envelope)
                if reply.is_positive:
                    return session, reply
                session.close()
        session = await self.relay.open(self._hostname)
        return session, await _send_mail_command(session, message, envelope)


async def _send_mail_command(
    session: SmtpSession, message: CheckedMessage, envelope: RelayEnvelope
) -> SmtpReply:
    """Return the reply to MAIL, or close the session and raise an exception."""
    addresses = (envelope.sender, *_select_addresses(session, envelope))
    try:
        return await session.begin(
            envelope.sender,
            message.claim.entry.size_bytes,
            is_8bit=message.is_8bit,
            needs_smtputf8=message.has_utf8_header or not all(map(str.isascii, addresses)),
            envelope_id=envelope.envelope_id,
        )
    except BaseException:
        session.close()
        raise


def _select_addresses(session: SmtpSession, envelope: RelayEnvelope) -> list[str]:
    """Return the recipients whose addresses the relay can take."""
    has_smtputf8 = session.supports("smtputf8")
    return [each for each in envelope.recipients if has_smtputf8 or each.isascii()]


async def _add_recipients(
    session: SmtpSession, addresses: list[str], status: AttemptResults
) -> list[str]:
    """Return the addresses that the relay accepts, and add the refusals to `status`."""
    accepted: list[str] = []
    refusals = 0
    for address in addresses:
        reply = await session.add_recipient(address)
        if reply.is_positive:
            accepted.append(address)
        elif accepted and _is_recipient_limit(reply):
            break
        else:
            status.add_refusal(address, reply)
            refusals += 1
            if refusals == REFUSALS_PER_TRANSACTION_MAX:
                break
    return accepted


def _is_recipient_limit(reply: SmtpReply) -> bool:
    return reply.code in _TOO_MANY_RECIPIENTS and not reply.status_code.startswith(_MAILBOX_STATUS)
