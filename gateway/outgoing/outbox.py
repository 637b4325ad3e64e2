"""Puts outgoing mail into the durable queue, and submits the queued mail to the SMTP relay."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from typing import Final

from mailraft.accounts.queue.entries import CHUNK_BYTES, SMTP_KIND, QueueEntry, holds_only_copy
from mailraft.accounts.retry import write_once
from mailraft.accounts.submissions.records import RecipientState
from mailraft.client import AsyncClient, ChangeCause, DocumentChange, NewMessage
from mailraft.gateway.common.spool import SpoolBudget, SpooledMessage, SpoolExtent
from mailraft.gateway.common.trace_fields import format_trace_fields
from mailraft.gateway.outgoing.mail import NotSentError, OutgoingMail, OutgoingPolicy
from mailraft.gateway.outgoing.results import AttemptResults
from mailraft.gateway.outgoing.sender import RelayEnvelope, RelaySender
from mailraft.gateway.outgoing.sender_check import SenderCheck
from mailraft.gateway.outgoing.smtp import SmtpRelay
from mailraft.gateway.outgoing.transmission import CheckedMessage, TransmissionCheck
from mailraft.gateway.queue.claim import Claim
from mailraft.gateway.queue.handler import (
    Completion,
    PermanentError,
    QueuePolicy,
    ServiceDownError,
    TemporaryError,
)
from mailraft.gateway.queue.service import PreparedEntry, WorkQueue
from mailraft.mime.compose.header import format_field, remove_controls
from mailraft.mime.encoded_words import encode_words
from mailraft.wire import feature_levels
from mailraft.wire.addresses import MailAddress

KIND: Final = SMTP_KIND
FAILURE_FIELD: Final = "X-Sieve-Redirect-Failed"
NO_RELAY: Final = "no SMTP relay is configured (the gateway setting smtp_relay)"
# Above this number, the redirects of a message share an entry, so that it is stored only once.
SEPARATE_REDIRECTS_MAX: Final = 8
_FAILURES_MAX_CHARS: Final = 2_000

# A listener receives the claim and a sentence for the user. It must not raise an exception.
FailureListener = Callable[[Claim, str], Awaitable[None]]


class Outbox:
    """The outgoing mail of one gateway. It registers itself as the handler of its queue entries.

    `on_failure` is called for mail that could not be sent, so that the user can be informed.
    """

    def __init__(
        self,
        queue: WorkQueue,
        spools: SpoolBudget,
        policy: OutgoingPolicy,
        relay: SmtpRelay | None,
        queue_policy: QueuePolicy = QueuePolicy(),  # noqa: B008
    ) -> None:
        self.queue, self.policy = queue, policy
        self.on_failure: FailureListener | None = None
        self.sender_check = SenderCheck()
        self.check = TransmissionCheck(self.sender_check)
        self.sender = None if relay is None else RelaySender(relay, policy.hostname)
        self._spools = spools
        if self.sender is not None:
            queue.register(KIND, self, self.sender.scale_policy(queue_policy))

    @property
    def has_relay(self) -> bool:
        """Whether this gateway can send mail."""
        return self.sender is not None

    def close(self) -> None:
        """End the idle sessions with the relay. Call this after the queue has stopped."""
        if self.sender is not None:
            self.sender.close()

    async def group(
        self, client: AsyncClient, mails: Sequence[OutgoingMail]
    ) -> list[list[OutgoingMail]]:
        """Divide the outgoing mail of a delivery into the groups that share a queue entry."""
        if (
            sum(each.action == "redirect" for each in mails) <= SEPARATE_REDIRECTS_MAX
            or (await client.cluster_map(policy_only=True)).feature_level
            < feature_levels.SHARED_REDIRECTS
        ):
            return [[each] for each in mails]
        groups: dict[OutgoingMail, list[OutgoingMail]] = {}
        for each in mails:
            key = replace(each, recipient="") if each.action == "redirect" else each
            groups.setdefault(key, []).append(each)
        return list(groups.values())

    async def prepare(
        self,
        account_id: str,
        incarnation: str,
        mail: OutgoingMail,
        *,
        body: Iterable[bytes | SpoolExtent] = (),
        return_path: str | None = None,
        more_recipients: Sequence[str] = (),
        may_inline: bool = True,
    ) -> PreparedEntry:
        """Return the queue entry for a message, which the caller commits as WorkQueue describes.

        `body` is the body of a redirected message. If the delivery stores no copy of that message,
        the caller must pass its envelope sender as `return_path`, and the message is then stored in
        the INBOX if it cannot be sent. `more_recipients` also receive the message, each in an SMTP
        transaction of its own. Raises NotSentError if there is no relay.
        """
        if self.sender is None:
            raise NotSentError(NO_RELAY)
        payload = SpooledMessage([mail.content, *body])
        attributes = {
            "action": mail.action,
            "sender": mail.sender,
            "recipient": mail.recipient,
            "message_id": mail.message_id,
        }
        if more_recipients:
            # Without the attribute `recipient`, a gateway of version 0.5.0 defers the entry instead
            # of sending it to one address and removing it.
            attributes["recipients"] = "\n".join([attributes.pop("recipient"), *more_recipients])
        # Only the gateways of version 0.7.0 and earlier read these two attributes.
        if await _has_8bit_data(payload):
            attributes["8bit"] = "yes"
        if _needs_smtputf8(replace(mail, recipient="") if more_recipients else mail):
            attributes["smtputf8"] = "yes"
        if mail.fallback_sender:
            attributes["fallback_sender"] = mail.fallback_sender
        if return_path is not None:
            attributes["return_path"] = return_path
        await self.sender_check.sign(attributes, payload)
        return await self.queue.prepare(
            account_id, incarnation, KIND, attributes, payload, may_inline=may_inline
        )

    def describe(self, entry: QueueEntry) -> str:
        """Return the action of an entry and the domain of its recipient, for the log."""
        domain = MailAddress.parse(next(iter(list_recipients(entry)), "")).domain
        return f"action={entry.attributes.get('action')}, domain={domain}"

    async def handle(self, claim: Claim) -> Completion:
        """Submit a queued message to the relay."""
        attributes = claim.entry.attributes
        message = await self.check.admit(claim)
        if "recipients" in attributes:
            return await self._submit_to_each(message)
        return Completion(await self._submit(message, attributes["recipient"]))

    async def _submit_to_each(self, message: CheckedMessage) -> Completion:
        """Submit a shared entry to its remaining recipients, and store the progress after each."""
        claim = message.claim
        attributes, deferral, reply = claim.entry.attributes, None, ""
        for recipient in list_recipients(claim.entry):
            remaining = [each for each in list_recipients(claim.entry) if each != recipient]
            try:
                reply = await self._submit(message, recipient)
            except ServiceDownError:
                raise
            except TemporaryError as error:
                # An attempt that times out must not begin with the same slow recipients again.
                deferral, remaining = error, [*remaining, recipient]
            except PermanentError as error:
                failures = f"{attributes.get('failures', '')}<{recipient}>: {error}; "
                attributes["failures"] = failures[:_FAILURES_MAX_CHARS]
            attributes["recipients"] = "\n".join(remaining)
            await claim.renew()
        if deferral is not None:
            raise deferral
        if "failures" in attributes:
            raise PermanentError("the relay has refused some recipients")
        return Completion(reply)

    async def _submit(self, message: CheckedMessage, recipient: str) -> str:
        """Return the reply that accepts a message, or raise TemporaryError or PermanentError."""
        attributes = message.claim.entry.attributes
        status = await self._send(message, attributes["sender"], recipient)
        reply = status.replies.get(recipient)
        is_sender_refused = reply is not None and reply.is_permanent and reply.step == "MAIL"
        if is_sender_refused and (fallback := attributes.get("fallback_sender")):
            # Amazon SES refuses the null sender, which RFC 3834 section 3.3 does not require.
            status = await self._send(message, fallback, recipient)
        result = status.results[recipient]
        if result.state is RecipientState.RELAYED:
            return result.detail
        reply = status.replies.get(recipient)
        reason = result.detail if reply is None else reply.describe()
        raise TemporaryError(reason) if result.state.is_pending else PermanentError(reason)

    async def _send(self, message: CheckedMessage, sender: str, recipient: str) -> AttemptResults:
        assert self.sender is not None
        status = AttemptResults()
        await self.sender.send(message, RelayEnvelope(sender, [recipient]), status)
        return status

    async def abandon(self, claim: Claim, reason: str) -> str:
        """Store a redirected message in the INBOX if the queue holds its only copy."""
        attributes = claim.entry.attributes
        action, failures = attributes.get("action"), attributes.get("failures", "")
        pending = ", ".join(f"<{each}>" for each in list_recipients(claim.entry))
        pending = pending[:_FAILURES_MAX_CHARS]
        if holds_only_copy(claim.entry):
            await self._store_in_inbox(
                claim, failures + (f"{pending}: {reason}" if pending else reason)
            )
            result = "the message was stored in the INBOX"
        elif action == "redirect":
            result = "the account has its own copy of the message"
        else:
            result = f"the {'notification' if action == 'notify' else 'reply'} was discarded"
        if self.on_failure is not None:
            subject = f"{action} to {pending}" if pending else action
            await self.on_failure(claim, f"{subject} failed: {reason}; {failures}{result}")
        return result

    async def _store_in_inbox(self, claim: Claim, failure: str) -> None:
        client, account_id = claim.client, claim.ref.account_id
        added = format_trace_fields(claim.entry.attributes["return_path"], ())
        added += format_field(FAILURE_FIELD, encode_words(remove_controls(failure)))
        with self._spools.open() as spool:
            async for chunk in claim.read_chunks():
                await spool.write(chunk)
            message = SpooledMessage([added, spool.get_extent_from(0)])
            async with self._spools.slots.hold_upload(account_id):
                blob_id = await client.upload(account_id, message.open(), for_delivery=True)

        async def append(removal: Sequence[DocumentChange]) -> None:
            messages = [NewMessage(blob_id=blob_id)]
            await write_once(
                client.append, account_id, messages, documents=removal, cause=ChangeCause.DELIVERED
            )

        await claim.remove(append)


def list_recipients(entry: QueueEntry) -> list[str]:
    """Return the addresses to which an entry has not been sent yet."""
    text = entry.attributes.get("recipients", entry.attributes.get("recipient", ""))
    return [each for each in text.split("\n") if each]


async def _has_8bit_data(payload: SpooledMessage) -> bool:
    for offset in range(0, len(payload), CHUNK_BYTES):
        if offset:
            await asyncio.sleep(0)
        if not payload.read(offset, CHUNK_BYTES).isascii():
            return True
    return False


def _needs_smtputf8(mail: OutgoingMail) -> bool:
    header = b"" if mail.action == "redirect" else mail.content.partition(b"\r\n\r\n")[0]
    return not (header.isascii() and mail.sender.isascii() and mail.recipient.isascii())
