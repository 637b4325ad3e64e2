"""The check that all queued mail passes before each attempt to transmit it.

Senders and local delivery accept only a CheckedMessage, so a rule in this module reaches
submissions, redirects and automatic replies alike.
"""

from __future__ import annotations

import math
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing

from mailraft.accounts.renaming.intents import read_account
from mailraft.accounts.submissions.records import RecipientRecord, SubmissionRecord
from mailraft.accounts.submissions.senders import SenderRules
from mailraft.accounts.submissions.suppressions import list_refusals
from mailraft.client import Consistency
from mailraft.gateway.outgoing.sender_check import SenderCheck
from mailraft.gateway.queue.claim import Claim


class MailExpiredError(Exception):
    """The expiry time that the sender has given to a submission has passed."""


class CheckedMessage:
    """The payload of an entry that may be sent. At most one chunk of it is kept in memory."""

    def __init__(self, claim: Claim, sender_check: SenderCheck, *, is_trusted: bool) -> None:
        self.claim = claim
        self.refusals: list[RecipientRecord] = []  # These recipients must not get the message.
        self.expiry_s = math.inf  # This is a value of time.monotonic().
        self.is_8bit = False
        self.has_utf8_header = False
        self._sender_check = sender_check
        self._is_trusted = is_trusted
        self._is_inspected = False
        self._only_chunk: bytes | None = None

    def check(self) -> None:
        """Raise ClaimLostError or MailExpiredError unless the message may be handed over now."""
        self.claim.check()
        if time.monotonic() >= self.expiry_s:
            raise MailExpiredError

    async def inspect(self) -> None:
        """Verify the message, and find the extensions that MAIL has to request for it."""
        if self._is_inspected:
            return
        # Much legacy mail has 8-bit header fields. Requesting SMTPUTF8 for such a redirect would
        # make Postfix bounce it if the next hop lacks the extension, although that hop accepts it.
        is_redirect = self.claim.entry.attributes.get("action") == "redirect"
        is_first = True
        only_chunk = None
        async for chunk in self.read_chunks():
            self.is_8bit |= not chunk.isascii()
            if is_first and not is_redirect:
                self.has_utf8_header = not chunk.partition(b"\r\n\r\n")[0].isascii()
            only_chunk = chunk if is_first else None
            is_first = False
        self._only_chunk = only_chunk
        self._is_inspected = True

    async def read_chunks(self) -> AsyncGenerator[bytes]:
        """Yield the message, or raise PermanentError before its end if it must not be sent."""
        if self._only_chunk is not None:
            yield self._only_chunk
            return
        chunks = self._sender_check.read_chunks(self.claim, is_trusted=self._is_trusted)
        async with aclosing(chunks):
            async for chunk in chunks:
                yield chunk


class TransmissionCheck:
    """Decides whether the mail of a claimed entry may be sent now.

    A gateway sets `senders` when it starts, before it processes its queue.
    """

    def __init__(self, sender_check: SenderCheck) -> None:
        self.senders: SenderRules | None = None
        self._sender_check = sender_check

    async def admit(self, claim: Claim, record: SubmissionRecord | None = None) -> CheckedMessage:
        """Return the message of an entry. `record` is None for the mail of a Sieve script.

        Raises DomainSuspendedError if the mail has to wait, and SenderNotAllowedError,
        MailExpiredError or PermanentError if it must never be sent.
        """
        account_id = claim.ref.account_id
        is_trusted = self._sender_check.is_trusted(claim.entry.attributes)
        message = CheckedMessage(claim, self._sender_check, is_trusted=is_trusted)
        if record is not None:
            assert self.senders is not None
            if record.expire_at_ms:
                message.expiry_s = await _compute_expiry_s(claim, record.expire_at_ms)
                message.check()
            account = claim.get_account() or await read_account(claim.client, account_id)
            await self.senders.check_record(account_id, record, account)
            if account is not None:
                message.refusals = await list_refusals(claim.client, account, record.list_pending())
        else:
            # The script of a disabled account still runs, and a redirect has a foreign sender.
            if self.senders is not None:
                await self.senders.check_not_suspended(account_id)
            if not is_trusted:
                await self._sender_check.check_envelope(claim)
        return message


async def _compute_expiry_s(claim: Claim, expire_at_ms: int) -> float:
    """Convert a time of the store's clock, so that a wrong clock of this gateway has no effect."""
    start_s = time.monotonic()
    _, store_ms = await claim.client.get_document_with_time(
        claim.ref.account_id, claim.ref.name, consistency=Consistency.LEASE
    )
    return start_s + (expire_at_ms - store_ms) / 1000
