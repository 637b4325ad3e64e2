"""Delivers a message to addresses. LMTP, the API and local submissions all use this code."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, cast

from mailraft.accounts.addresses.resolver import (
    AddressResolver,
    DeliveryTarget,
    ExternalForward,
    LocalRecipient,
)
from mailraft.client import AsyncClient
from mailraft.client.ids import derive_named_id
from mailraft.common.pacing import Pacer
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.quota_grace import NO_GRACE, QuotaGrace
from mailraft.gateway.common.spool import SpoolBudget, SpoolExtent
from mailraft.gateway.common.trace_fields import format_trace_fields
from mailraft.gateway.delivery.bounces import BounceMatcher
from mailraft.gateway.delivery.call_groups import CallGroups
from mailraft.gateway.delivery.copy_fields import CopyFields
from mailraft.gateway.delivery.envelope import EnvelopePath
from mailraft.gateway.delivery.forwarding import AliasForwarder
from mailraft.gateway.delivery.header import ReceivedHeader
from mailraft.gateway.delivery.lookups import RecipientLookups, have_common_account
from mailraft.gateway.delivery.notifications import SuccessNotifier
from mailraft.gateway.delivery.recipients import ResolvedRecipient, resolve_recipients
from mailraft.gateway.delivery.replies import DELIVERED, TOO_LARGE, classify_reply, error_to_reply
from mailraft.gateway.delivery.storing import (
    Deliverer,
    DeliveryResult,
    UnconfirmedRecipientError,
    identify_message,
)
from mailraft.gateway.filtering.plan import Disposition, ReceivedMessage, Rejection
from mailraft.gateway.filtering.service import MailFilter
from mailraft.gateway.mailboxes.defaults import DefaultMailboxes
from mailraft.gateway.maillog.writer import LoggedMessage, MailLog
from mailraft.gateway.outgoing.outbox import Outbox
from mailraft.gateway.quota.warning_mail import QuotaWarnings
from mailraft.mime.report_senders import is_null_sender
from mailraft.wire import errors, limits
from mailraft.wire.server.account_scope import ALL, AccountScope


class DeliveryEnvelope(NamedTuple):
    """The envelope of a message whose recipients have been resolved.

    `log_id` identifies the delivery in the mail log, and `queue_id` in the log of the MTA. Without
    a `request_id`, a retry is recognized by the bytes of the message.
    """

    sender: str
    recipients: Sequence[ResolvedRecipient]
    log_id: str
    queue_id: str = ""
    envelope_id: str = ""
    request_id: bytes | None = None

    @property
    def has_null_sender(self) -> bool:
        """Whether an MTA has passed the null sender, which a caller of the API may merely omit."""
        return is_null_sender(self.sender) and self.request_id is None

    def describe(self, header: ReceivedHeader, size_bytes: int) -> LoggedMessage:
        """Return the fields that identify the message in the mail log."""
        queue_id = self.queue_id or header.find_queue_id()
        return LoggedMessage(self.log_id, self.sender, queue_id, header.message_id, size_bytes)


@dataclass(slots=True)
class AddressOutcome:
    """What became of a message for one recipient address.

    `reply` is an SMTP reply with an enhanced status code. Even after a failure, some members of an
    alias may have the message: `accepted` lists those, and `forwarded_count` counts the external
    addresses for which it has been queued.
    """

    address: str
    reply: str = DELIVERED
    accepted: dict[DeliveryTarget, Disposition] = field(default_factory=dict)
    forwarded_count: int = 0

    @property
    def outcome(self) -> str:
        """One of "delivered", "deferred" and "refused"."""
        return classify_reply(self.reply)

    def record_failure(self, reply: str) -> None:
        """Record a failure. A temporary one takes precedence, so that the sender retries."""
        self.reply = reply if self.reply == DELIVERED else min(self.reply, reply)


class LocalDelivery:
    """The delivery agent of one gateway. It logs and counts every recipient.

    A protocol may add its open mail transactions to `transactions`. When there are many, their
    writes are grouped.
    """

    def __init__(
        self,
        client: AsyncClient,
        addresses: AddressResolver,
        budget: SpoolBudget,
        metrics: GatewayMetrics | None = None,
        *,
        quota_warnings: QuotaWarnings | None = None,
        mail_filter: MailFilter | None = None,
        mail_log: MailLog | None = None,
        default_mailboxes: DefaultMailboxes | None = None,
        notifier: SuccessNotifier | None = None,
        quota_grace: QuotaGrace = NO_GRACE,
        outbox: Outbox | None = None,
    ) -> None:
        self.budget = budget
        self.transactions: set[object] = set()
        self._addresses = addresses
        commits = CallGroups(self.transactions)
        self._deliverer = Deliverer(
            client, addresses, budget, mail_filter, default_mailboxes, quota_grace, commits
        )
        self._forwarder = AliasForwarder(client, addresses, outbox)
        self._notifier = notifier
        self._metrics = metrics or GatewayMetrics()
        self.lookups = RecipientLookups(client, addresses, mail_filter, self._metrics)
        self._bounces = BounceMatcher(client, addresses, self._metrics)
        self._quota_warnings = quota_warnings
        self._mail_log = mail_log or MailLog()

    async def deliver_to_addresses(
        self,
        sender: str,
        addresses: Sequence[str],
        data: SpoolExtent,
        request_id: bytes,
        *,
        scope: AccountScope = ALL,
    ) -> list[AddressOutcome]:
        """Deliver a message that no MTA has handled, and return the outcome for each address.

        A call with the same request id stores and forwards nothing twice, even with other
        recipients or other bytes. Errors of the store are returned as outcomes.
        """
        paths = [EnvelopePath(each, 0) for each in addresses]
        recipients = await resolve_recipients(self._addresses, paths, scope)
        log_id = request_id[-6:].hex()
        envelope = DeliveryEnvelope(sender, recipients, log_id, request_id=request_id)
        return await self.deliver(envelope, data)

    def refuse(self, message: LoggedMessage, address: str, reply: str) -> AddressOutcome:
        """Log and count the failure of a recipient that no account was asked to store."""
        refusal = AddressOutcome(address, reply)
        self._mail_log.record_delivery(message, address, refusal.outcome, reply=reply)
        self._metrics.recipients.labels(refusal.outcome).inc()
        return refusal

    async def deliver(self, envelope: DeliveryEnvelope, data: SpoolExtent) -> list[AddressOutcome]:
        """Deliver a message to resolved recipients, and return the outcome for each of them."""
        header = ReceivedHeader(data)
        is_report = header.may_be_report(has_null_sender=envelope.has_null_sender)
        recipients = envelope.recipients
        # A report changes a submission before its own write can check a precondition.
        if is_report or have_common_account(recipients):
            recipients = await self.lookups.resolve_cached(recipients)
            envelope = envelope._replace(recipients=recipients)
        outcomes = await self._attempt(envelope, header, data, is_report=is_report)
        if unconfirmed := [index for index, each in enumerate(outcomes) if each is None]:
            resolved = await self.lookups.resolve_cached([recipients[each] for each in unconfirmed])
            envelope = envelope._replace(recipients=resolved)
            repeated = await self._attempt(envelope, header, data, is_report=is_report)
            for index, outcome in zip(unconfirmed, repeated, strict=True):
                outcomes[index] = outcome
        assert None not in outcomes, "only a cached recipient can be left without an outcome"
        return cast("list[AddressOutcome]", outcomes)

    async def _attempt(
        self,
        envelope: DeliveryEnvelope,
        header: ReceivedHeader,
        data: SpoolExtent,
        *,
        is_report: bool,
    ) -> list[AddressOutcome | None]:
        """Return the outcome for each recipient, or None for a cached one that is not confirmed."""
        recipients = envelope.recipients
        logged = envelope.describe(header, len(data))
        addresses = [each.path.address for each in recipients if not each.refusal]
        # Notifications get these fields, and each stored copy and forward gets its own.
        fields = format_trace_fields(envelope.sender, addresses)
        size_bytes = len(fields) + len(data)
        if size_bytes > limits.UPLOAD_MAX_BYTES:
            return [self.refuse(logged, each.path.address, TOO_LARGE) for each in recipients]
        messages = {
            extension: ReceivedMessage(envelope.sender, fields, data, request_id, logged.queue_id)
            for extension, request_id in await _derive_request_ids(envelope, header, data)
        }
        local: dict[DeliveryTarget, LocalRecipient] = {}
        originals: dict[DeliveryTarget, str] = {}
        # If a name was reused between two lookups, the first incarnation defers both recipients.
        for each in reversed(recipients):
            local.update(each.destinations)
            originals.update(dict.fromkeys(each.destinations, each.path.original_recipient))
        shared = {target for each in recipients if each.is_list for target in each.destinations}
        # The status changes first, so that it is current when a service learns of the report.
        report_failure = ""
        discarded: list[DeliveryTarget] = []
        if is_report:
            report_failure, discarded = await self._apply_report(envelope, data)
        for target in discarded:
            local.pop(target, None)
        copy_fields = CopyFields(envelope.sender, header, self._addresses.table, len(addresses))
        copies = _build_copies(messages, recipients, copy_fields)
        results = await self._deliverer.deliver(copies, local, shared, originals)
        results.update(dict.fromkeys(discarded, Disposition("discarded")))
        outcomes: list[AddressOutcome | None] = []
        pacer = Pacer()
        for each in recipients:
            if each.refusal:
                outcomes.append(self.refuse(logged, each.path.address, each.refusal))
                continue
            if each.is_cached and not self._check_confirmation(each, results):
                outcomes.append(None)
                continue
            outcome = AddressOutcome(each.path.address)
            for target in each.destinations:
                self._record(logged, outcome, target, results[target], is_list=each.is_list)
                await pacer.checkpoint()
            if report_failure:
                outcome.record_failure(report_failure)
            for forward in each.forwards:
                # A forward that fails can return to the INBOX, so it needs the fields of a copy.
                own_fields = copy_fields.format(each.path, forward.account.account_id)
                forwarded = messages[""].replace_trace_fields(own_fields)
                await self._forward(logged, outcome, forwarded, forward)
            if each.path.notify_success and outcome.reply == DELIVERED:
                await self._notify(envelope, outcome, messages, each)
            self._metrics.recipients.labels(outcome.outcome).inc()
            outcomes.append(outcome)
        await self._warn_of_quotas(local, results, size_bytes)
        return outcomes

    async def _warn_of_quotas(
        self,
        local: Mapping[DeliveryTarget, LocalRecipient],
        results: Mapping[DeliveryTarget, DeliveryResult],
        size_bytes: int,
    ) -> None:
        if self._quota_warnings is not None:
            delivered = [local[each] for each in local if isinstance(results[each], Disposition)]
            await self._quota_warnings.check(delivered, size_bytes)

    def _check_confirmation(
        self, recipient: ResolvedRecipient, results: Mapping[DeliveryTarget, DeliveryResult]
    ) -> bool:
        """Return whether the write for a cached recipient has succeeded, and record the result."""
        [target] = recipient.destinations
        result = results[target]
        if isinstance(result, Disposition):
            self.lookups.record_confirmation()
            return True
        if isinstance(result, UnconfirmedRecipientError):
            self.lookups.record_failure(result.failure)
        return False

    async def _apply_report(
        self, envelope: DeliveryEnvelope, data: SpoolExtent
    ) -> tuple[str, list[DeliveryTarget]]:
        """Update the submission that a report concerns.

        Return a reply if that must be retried, and the destinations that do not need the report.
        Bounces would otherwise fill the quota of an account that sends without Sent copies.
        """
        try:
            match = await self._bounces.apply(
                data, envelope.recipients, has_null_sender=envelope.has_null_sender
            )
        except errors.MailraftError as error:
            return error_to_reply(error), []
        if match is None or match.is_wanted:
            return "", []
        targets = (target for each in envelope.recipients for target in each.destinations)
        return "", [each for each in targets if each.account_id == match.account_id]

    def _record(
        self,
        logged: LoggedMessage,
        outcome: AddressOutcome,
        target: DeliveryTarget,
        result: DeliveryResult,
        *,
        is_list: bool,
    ) -> None:
        """Log the result for one account, and add it to the outcome of the address."""
        record = self._mail_log.record_delivery
        address = outcome.address
        account_id = target.account_id
        if isinstance(result, Disposition):
            record(logged, address, result.outcome, account=account_id, mailboxes=result.mailboxes)
            outcome.accepted[target] = result
        elif isinstance(result, Rejection):
            # The reason is the user's own text, which does not belong in the log.
            record(logged, address, "rejected", account=account_id)
            if not is_list:  # One member of an alias cannot reject the message for the others.
                outcome.record_failure(f"550 5.7.1 {result.reason}")
        else:
            reply = error_to_reply(result)
            record(logged, address, classify_reply(reply), account=account_id, reply=reply)
            outcome.record_failure(reply)

    async def _forward(
        self,
        logged: LoggedMessage,
        outcome: AddressOutcome,
        message: ReceivedMessage,
        forward: ExternalForward,
    ) -> None:
        failure = await self._forwarder.forward(message, forward)
        if failure:
            outcome.record_failure(failure)
        else:
            outcome.forwarded_count += len(forward.targets)
        self._mail_log.record_delivery(
            logged,
            outcome.address,
            classify_reply(failure) if failure else "redirected",
            account=forward.account.account_id,
            reply=failure,
        )

    async def _notify(
        self,
        envelope: DeliveryEnvelope,
        outcome: AddressOutcome,
        messages: Mapping[str, ReceivedMessage],
        recipient: ResolvedRecipient,
    ) -> None:
        if self._notifier is None or not envelope.sender:
            return
        # Every attempt must choose the same account, which remembers the request id.
        first = min(recipient.destinations)
        message = messages[first.mailbox]
        local = recipient.destinations[first]
        try:
            await self._notifier.notify(message, envelope.envelope_id, recipient.path, local)
        except errors.MailraftError as error:
            outcome.record_failure(error_to_reply(error))


def _build_copies(
    messages: Mapping[str, ReceivedMessage],
    recipients: Sequence[ResolvedRecipient],
    copy_fields: CopyFields,
) -> dict[DeliveryTarget, ReceivedMessage]:
    """Return the message for each destination, which names the first recipient that leads to it.

    `messages` holds the message under the request id of each address extension. Destinations with
    the same extension and the same fields get the same object.
    """
    variants: dict[tuple[str, bytes], ReceivedMessage] = {}
    copies: dict[DeliveryTarget, ReceivedMessage] = {}
    for recipient in recipients:
        for target in recipient.destinations:
            if target in copies:
                continue
            fields = copy_fields.format(recipient.path, target.account_id)
            key = (target.mailbox, fields)
            if key not in variants:
                common = messages[target.mailbox]
                variant = common.replace_trace_fields(fields)
                # These fields are no reason to refuse a message that is within the limit.
                variants[key] = (
                    variant if len(variant.content) <= limits.UPLOAD_MAX_BYTES else common
                )
            copies[target] = variants[key]
    return copies


async def _derive_request_ids(
    envelope: DeliveryEnvelope, header: ReceivedHeader, data: SpoolExtent
) -> list[tuple[str, bytes]]:
    """Return each address extension with the request id under which its copies are stored."""
    extensions = {target.mailbox for each in envelope.recipients for target in each.destinations}
    extensions.add("")  # Forwards derive their ids from this one.
    if envelope.request_id is None:
        time_s = header.find_stable_time_s()
        return await identify_message(envelope.sender, data, time_s, extensions)
    # The caller may have used the id itself in a recipient's account, such as for a Sent copy.
    return [(each, derive_named_id(envelope.request_id, f"deliver {each}")) for each in extensions]
