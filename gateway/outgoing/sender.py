"""Hands all outgoing mail of a gateway to the relay: submissions, redirects and automatic replies.

The recipients of a message share as few SMTP transactions as the limits of the relay allow. Those
who have the mail are stored before the next transaction, so a later attempt omits them.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from mailraft.accounts.submissions.records import RecipientState
from mailraft.gateway.outgoing.relay_health import RelayHealth
from mailraft.gateway.outgoing.relay_limits import names_recipient_limit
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
from mailraft.gateway.queue.handler import QueuePolicy, ServiceAccessError, ServiceDownError

# Postfix slows a session down after 10 errors, and ends it after 20. The accepted recipients would
# then never get the mail, so the remaining ones get a session of their own.
REFUSALS_PER_TRANSACTION_MAX: Final = 10
REFUSALS_BEFORE_REUSE_MAX: Final = 5
# A throttled transaction is repeated after these delays, before its mail returns to the queue.
RETRY_DELAYS_S: Final = (0.5, 1.0, 2.0, 4.0)
# The timeout of the attempt could interrupt a later transaction after the relay has accepted it.
LAST_TRANSACTION_AFTER_S: Final = 240.0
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


@dataclass(slots=True)
class _RelayAttempt:
    """The state that the transactions of one message share."""

    message: CheckedMessage
    envelope: RelayEnvelope
    status: AttemptResults
    recipients_max: int

    def list_remaining(self) -> list[str]:
        """Return the recipients that have no result yet."""
        return [each for each in self.envelope.recipients if each not in self.status.results]

    def select_recipients(self, session: SmtpSession) -> list[str]:
        """Return the recipients of the next transaction in a session."""
        return session.select_recipients(self.list_remaining(), self.recipients_max)


class RelaySender:
    """The only path from the queue of a gateway to its relay."""

    def __init__(self, relay: SmtpRelay, hostname: str) -> None:
        self.relay = relay
        self.throttle = RelayThrottle(relay.concurrency, relay.messages_per_s)
        self.health = RelayHealth()
        self._hostname = hostname
        self._idle = SessionCache(has_login=bool(relay.username))

    def scale_policy(self, policy: QueuePolicy) -> QueuePolicy:
        """Return the policy of a kind of entry, with its share of the relay's concurrency."""
        return replace(
            policy,
            concurrency=self._scale_concurrency(policy.concurrency),
            concurrency_max=self._scale_concurrency(policy.concurrency_max),
        )

    def _scale_concurrency(self, default: int) -> int:
        attempts = default * self.relay.concurrency / DEFAULT_CONCURRENCY
        if self.relay.messages_per_s:
            attempts = min(attempts, self.relay.messages_per_s * _CLAIMED_AHEAD_S)
        return math.ceil(attempts)

    async def send(
        self, message: CheckedMessage, envelope: RelayEnvelope, status: AttemptResults
    ) -> None:
        """Add a result for each recipient to `status`, which the caller has to store.

        If TemporaryError or PermanentError is raised, it applies to those without a result.
        """
        await message.inspect()
        attempt = _RelayAttempt(message, envelope, status, self.relay.recipients_per_message)
        entry_id = message.claim.ref.entry_id
        try:
            await self._run_transactions(attempt)
        except ServiceAccessError as error:
            self.health.observe_access_error(entry_id, str(error))
            raise
        self.health.observe_results(entry_id, status)

    async def _run_transactions(self, attempt: _RelayAttempt) -> None:
        end_s = time.monotonic() + LAST_TRANSACTION_AFTER_S
        delays_s = list(RETRY_DELAYS_S)
        while True:
            try:
                async with self.throttle.hold(attempt.message.check):
                    await self._run_transaction(attempt)
                delays_s = list(RETRY_DELAYS_S)
            except RelayBusyError:
                if not delays_s or not self.throttle.is_mail_flowing:
                    raise
                await asyncio.sleep(delays_s.pop(0) * random.uniform(0.75, 1.25))
            if not attempt.list_remaining():
                return
            await attempt.status.store_sent()
            if time.monotonic() >= end_s:
                raise ServiceDownError("the relay is too slow for all recipients in one attempt")

    def close(self) -> None:
        """End the idle sessions. Call this after the queue has stopped."""
        self._idle.close()

    async def _run_transaction(self, attempt: _RelayAttempt) -> None:
        """Add a result for at least one recipient, or lower the attempt's limit on recipients."""
        session, reply = await self._begin(attempt)
        is_reusable = False
        try:
            remaining = attempt.list_remaining()
            if unsupported := [each for each in remaining if not session.can_address(each)]:
                attempt.status.add(unsupported, RecipientState.FAILED, "5.6.7", _NO_SMTPUTF8)
            if reply.is_positive:
                await _complete_transaction(session, attempt)
            else:
                attempt.status.add_reply(attempt.list_remaining(), reply)
            is_reusable = (
                session.transactions < self.relay.messages_per_connection
                and session.refusals <= REFUSALS_BEFORE_REUSE_MAX
                and not session.is_exhausted
            )
        finally:
            if is_reusable:
                self._idle.put(session)
            else:
                session.close()

    async def _begin(self, attempt: _RelayAttempt) -> tuple[SmtpSession, SmtpReply]:
        """Start a transaction, and return its session with the reply to MAIL."""
        if session := self._idle.take():
            # The relay may have ended the session or its login, or may allow it no further mail,
            # and does not always say so with 421. It has received nothing of this message, so a new
            # session can neither lose nor duplicate it.
            try:
                reply = await _send_mail_command(session, attempt)
            except SessionLostError, ServiceAccessError:
                pass
            except RelayBusyError as error:
                if error.throttling:
                    raise
            else:
                if reply.is_positive:
                    return session, reply
                session.close()
        self.throttle.check_not_paused()
        session = await self.relay.open(self._hostname)
        return session, await _send_mail_command(session, attempt)


async def _send_mail_command(session: SmtpSession, attempt: _RelayAttempt) -> SmtpReply:
    """Return the reply to MAIL, or close the session and raise an exception."""
    message = attempt.message
    envelope = attempt.envelope
    addresses = (envelope.sender, *attempt.select_recipients(session))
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


async def _complete_transaction(session: SmtpSession, attempt: _RelayAttempt) -> None:
    """Send the recipients and the data of a transaction that has begun."""
    accepted, throttled = await _add_recipients(session, attempt)
    # Without the data, a relay that throttles after some recipients would never get the mail.
    if accepted:
        async with aclosing(attempt.message.read_chunks()) as chunks:
            reply = await session.send_data(chunks, attempt.message.check)
        if len(accepted) > 1 and not reply.is_positive and names_recipient_limit(reply.text):
            attempt.recipients_max = len(accepted) // 2
        else:
            attempt.status.add_reply(accepted, reply)
    if throttled is not None:
        await attempt.status.store_sent()
        throttled.check_not_throttled()


async def _add_recipients(
    session: SmtpSession, attempt: _RelayAttempt
) -> tuple[list[str], SmtpReply | None]:
    """Return the accepted addresses and any throttling reply, and note the other refusals."""
    accepted: list[str] = []
    refusals = 0
    for address in attempt.select_recipients(session):
        reply = await session.add_recipient(address)
        if reply.is_positive:
            accepted.append(address)
        elif reply.throttling:
            return accepted, reply
        elif (accepted or refusals) and names_recipient_limit(reply.text):
            break  # A relay can count the refused recipients too.
        elif accepted and _has_code_of_recipient_limit(reply):
            break
        else:
            attempt.status.add_refusal(address, reply)
            refusals += 1
            if refusals == REFUSALS_PER_TRANSACTION_MAX:
                break
    return accepted, None


def _has_code_of_recipient_limit(reply: SmtpReply) -> bool:
    return reply.code in _TOO_MANY_RECIPIENTS and not reply.status_code.startswith(_MAILBOX_STATUS)
