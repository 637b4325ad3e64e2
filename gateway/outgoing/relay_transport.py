"""Sends a submission to the relay, in one SMTP transaction unless that has too many recipients."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.submissions.records import RecipientState
from mailraft.accounts.submissions.return_paths import format_return_path
from mailraft.gateway.outgoing.release_status import ReleaseStatus
from mailraft.gateway.outgoing.sender_check import SenderCheck
from mailraft.gateway.outgoing.smtp import SmtpRelay, SmtpReply, SmtpSession
from mailraft.gateway.queue.claim import Claim

# Postfix slows a session down after 10 errors, and ends it after 20. The accepted recipients would
# then never get the mail, so the remaining ones get a session of their own.
REFUSALS_PER_SESSION_MAX: Final = 10
_TOO_MANY_RECIPIENTS: Final = (452, 552)  # RFC 5321 section 4.5.3.1.10 explains the second code.
_MAILBOX_STATUS: Final = ("4.2.", "5.2.")  # A full mailbox has the same reply codes.
_NO_SMTPUTF8: Final = "the address needs SMTPUTF8, which the relay does not offer"


class _QueuedMessage:
    """The payload of an entry, of which at most one chunk is kept in memory."""

    def __init__(self, claim: Claim, sender_check: SenderCheck) -> None:
        self.is_8bit = False
        self.has_8bit_header = False
        self._claim = claim
        self._sender_check = sender_check
        self._only_chunk: bytes | None = None

    async def inspect(self) -> None:
        """Verify the message, and find the extensions that MAIL has to request for it."""
        is_first = True
        async for chunk in self.read_chunks():
            self.is_8bit |= not chunk.isascii()
            if is_first:
                self.has_8bit_header = not chunk.partition(b"\r\n\r\n")[0].isascii()
            self._only_chunk = chunk if is_first else None
            is_first = False

    async def read_chunks(self) -> AsyncGenerator[bytes, None]:
        """Yield the message, or raise PermanentError before its end if it must not be sent."""
        if self._only_chunk is not None:
            yield self._only_chunk
            return
        is_trusted = self._sender_check.is_trusted(self._claim.entry.attributes)
        chunks = self._sender_check.read_chunks(self._claim, is_trusted=is_trusted)
        async with aclosing(chunks):
            async for chunk in chunks:
                yield chunk


class RelayTransport:
    """The transport for the submissions that a gateway with a relay has accepted."""

    def __init__(
        self, relay: SmtpRelay, hostname: str, sender_check: SenderCheck, addresses: AddressResolver
    ) -> None:
        self._relay = relay
        self._hostname = hostname
        self._sender_check = sender_check
        self._addresses = addresses

    async def send(self, status: ReleaseStatus) -> None:
        """Send a submission to its pending recipients."""
        message = _QueuedMessage(status.claim, self._sender_check)
        await message.inspect()
        sender = status.record.sender
        if self._relay.verp:
            sender = format_return_path(status.record, self._addresses.delimiter)
        pending = status.record.list_pending()
        while remaining := [each for each in pending if each not in status.results]:
            async with self._relay.connect(self._hostname) as session:
                await _run_transaction(session, message, sender, remaining, status)
            await status.store_sent()


async def _run_transaction(
    session: SmtpSession,
    message: _QueuedMessage,
    sender: str,
    addresses: list[str],
    status: ReleaseStatus,
) -> None:
    """Send the message to as many addresses as the relay takes. At least one gets a result."""
    if not session.supports("smtputf8"):
        international = [each for each in addresses if not each.isascii()]
        status.add(international, RecipientState.FAILED, "5.6.7", _NO_SMTPUTF8)
        addresses = [each for each in addresses if each.isascii()]
    has_ascii_envelope = all(each.isascii() for each in (sender, *addresses))
    reply = await session.begin(
        sender,
        status.claim.entry.size_bytes,
        is_8bit=message.is_8bit,
        needs_smtputf8=message.has_8bit_header or not has_ascii_envelope,
        envelope_id=status.record.submission_id,
    )
    if not reply.is_positive:
        status.add_reply(addresses, reply)
        return
    accepted: list[str] = []
    refusals = 0
    for address in addresses:
        reply = await session.add_recipient(address)
        if reply.is_positive:
            accepted.append(address)
        elif accepted and _is_recipient_limit(reply):
            break
        else:
            status.add_reply([address], reply)
            refusals += 1
            if refusals == REFUSALS_PER_SESSION_MAX:
                break
    if accepted:
        async with aclosing(message.read_chunks()) as chunks:
            status.add_reply(accepted, await session.send_data(chunks, status.claim.check))


def _is_recipient_limit(reply: SmtpReply) -> bool:
    return reply.code in _TOO_MANY_RECIPIENTS and not reply.status_code.startswith(_MAILBOX_STATUS)
