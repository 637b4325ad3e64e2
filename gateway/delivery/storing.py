"""Stores a message in the account of each recipient, exactly once.

An MTA that has lost the reply sends the message again, possibly to another gateway and with fewer
recipients. The request id therefore depends only on the sender, the received bytes and the address
extension. It does not depend on the recipients or on the trace fields that name them.
"""

from __future__ import annotations

import asyncio
import copy
import hashlib
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Container, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from mailraft.accounts.addresses.resolver import AddressResolver, DeliveryTarget, LocalRecipient
from mailraft.accounts.scripts.memory import find_rejection
from mailraft.client import AsyncClient, ChangeCause, NewMessage, Recipient, RecipientReceipt
from mailraft.client.ids import derive_id_from_digest
from mailraft.common.pacing import Pacer
from mailraft.gateway.auth.accounts import provide_account
from mailraft.gateway.common.delivery_steps import (
    DEADLINE_S,
    is_replay,
    require_uncommitted,
    upload_message,
)
from mailraft.gateway.common.quota_grace import QuotaGrace
from mailraft.gateway.common.spool import SpoolBudget, SpooledMessage, SpoolExtent
from mailraft.gateway.delivery.call_groups import CallGroups
from mailraft.gateway.delivery.extension import find_extension_mailbox
from mailraft.gateway.filtering.addresses import RecipientAddresses, UserAddresses
from mailraft.gateway.filtering.evaluation import FilterRecipient
from mailraft.gateway.filtering.execution import FilteredDelivery
from mailraft.gateway.filtering.mailboxes import INBOX, MailboxRef
from mailraft.gateway.filtering.plan import DUPLICATE, Disposition, ReceivedMessage, Rejection
from mailraft.gateway.filtering.service import MailFilter
from mailraft.gateway.mailboxes.defaults import DefaultMailboxes
from mailraft.wire import errors, limits

CONCURRENT_RECIPIENTS_MAX: Final = 8
# During an outage, each recipient of a long list would otherwise wait for its own deadline.
START_DEADLINE_S: Final = 240.0
# No lookup has shown that the shard of a cached recipient is available, and a write that waits for
# it holds a slot that the mail of other shards needs.
CACHED_DEADLINE_S: Final = 3.0

DeliveryResult = Disposition | Rejection | errors.MailraftError


class UnconfirmedRecipientError(errors.AbortedError):
    """The delivery to a cached recipient has not succeeded, so its address must be resolved.

    `failure` is the error of the write, or None if no write was attempted.
    """

    def __init__(self, failure: errors.MailraftError | None = None) -> None:
        super().__init__("the cached recipient has not been confirmed")
        self.failure = failure


class Deliverer:
    """Stores the messages of one gateway. Without a filter, no Sieve script runs."""

    def __init__(
        self,
        client: AsyncClient,
        resolver: AddressResolver,
        budget: SpoolBudget,
        mail_filter: MailFilter | None,
        default_mailboxes: DefaultMailboxes | None,
        grace: QuotaGrace,
        commits: CallGroups | None = None,
    ) -> None:
        self.grace, self.commits = grace, commits or CallGroups()
        self.client, self.budget, self.mail_filter = client, budget, mail_filter
        self._resolver, self.default_mailboxes = resolver, default_mailboxes

    async def deliver(
        self,
        messages: Mapping[DeliveryTarget, ReceivedMessage],
        recipients: Mapping[DeliveryTarget, LocalRecipient],
        shared: Container[DeliveryTarget],
        originals: Mapping[DeliveryTarget, str],
    ) -> dict[DeliveryTarget, DeliveryResult]:
        """Deliver a message, and return the result for each destination.

        `messages` holds the copy of each destination, under the request id of its address
        extension. Each account must still have the incarnation that `recipients` records. `shared`
        holds the destinations whose reply also covers other destinations, and `originals` their
        ORCPT parameters.
        """
        by_extension: defaultdict[str, dict[str, LocalRecipient]] = defaultdict(dict)
        for destination, recipient in recipients.items():
            by_extension[destination.mailbox][destination.account_id] = recipient
        addresses = RecipientAddresses(self._resolver, originals)
        results: dict[DeliveryTarget, DeliveryResult] = {}
        for extension, accounts in by_extension.items():
            copies = {each: messages[DeliveryTarget(each, extension)] for each in accounts}
            delivery = _Delivery(self, copies, extension, accounts, shared, addresses)
            outcomes = dict(await delivery.run())
            floors = await self._group_by_floor(copies, outcomes)
            for floor_ms, account_ids in floors.items():
                # The MTA would retry with the same id until it bounces the message. A possible
                # duplicate is better, and this id is again the same in every retry.
                redated = {each: _redate(each, floor_ms) for each in set(copies.values())}
                retried = {each: redated[copies[each]] for each in account_ids}
                rejected = {each: accounts[each] for each in account_ids}
                retry = _Delivery(self, retried, extension, rejected, shared, addresses)
                outcomes.update(await retry.run())
            for account_id, result in outcomes.items():
                results[DeliveryTarget(account_id, extension)] = result
        return results

    async def _group_by_floor(
        self, messages: Mapping[str, ReceivedMessage], results: Mapping[str, DeliveryResult]
    ) -> dict[int, list[str]]:
        """Group the accounts of rewound shards by the earliest request time that these accept."""
        groups: dict[int, list[str]] = {}
        for account_id, result in results.items():
            if not isinstance(result, errors.RequestIdTooOldError):
                continue
            try:  # The result of a recipient has no metadata, but the error of this call has.
                await require_uncommitted(self.client, account_id, messages[account_id].request_id)
            except errors.MailraftError as error:
                if "floor_ms" in error.metadata:
                    groups.setdefault(int(error.metadata["floor_ms"]), []).append(account_id)
        return groups


def _redate(message: ReceivedMessage, time_ms: int) -> ReceivedMessage:
    """Return a message whose request id has another time."""
    redated = copy.copy(message)
    redated.request_id = time_ms.to_bytes(6) + message.request_id[6:]
    return redated


async def identify_message(
    sender: str, data: SpoolExtent, time_s: float | None, extensions: Iterable[str]
) -> list[tuple[str, bytes]]:
    """Return each address extension with the request id under which the message is stored for it.

    `time_s` is a timestamp that is the same in every retry, if the message has one.
    """
    # Version 0.4.0 derives its ids from the same bytes, so a retry can span an upgrade.
    return_path = b"Return-Path: <%b>\r\n" % sender.encode(errors="surrogateescape")
    identity = SpooledMessage([return_path, data])
    if len(identity) > limits.CHUNK_BYTES:
        digest = await asyncio.to_thread(_sha256, identity)
    else:
        digest = _sha256(identity)
    return [(each, derive_id_from_digest(digest, time_s, each)) for each in set(extensions)]


def _sha256(message: SpooledMessage) -> bytes:
    digest = hashlib.sha256()
    for offset in range(0, len(message), limits.CHUNK_BYTES):
        digest.update(message.read(offset, limits.CHUNK_BYTES))
    return digest.digest()


class _Delivery:
    """The delivery of one message under one request id, to the accounts in `recipients`.

    `messages` holds the copy of each account. Accounts that have the same object can share a call.
    """

    def __init__(
        self,
        deliverer: Deliverer,
        messages: Mapping[str, ReceivedMessage],
        extension: str,
        recipients: dict[str, LocalRecipient],
        shared: Container[DeliveryTarget],
        addresses: RecipientAddresses,
    ) -> None:
        self._addresses, self._default_mailboxes = addresses, deliverer.default_mailboxes
        self._grace, self._commits = deliverer.grace, deliverer.commits
        self._client, self._budget = deliverer.client, deliverer.budget
        self._filter = deliverer.mail_filter
        self._messages = messages
        self._extension, self._recipients, self._shared = extension, recipients, shared
        # These recipients share calls. Those that are filtered then complete with their receipt.
        self._inline: list[Recipient] = []
        self._filtered: dict[str, FilteredDelivery] = {}
        self._receipts: dict[str, RecipientReceipt] = {}
        self._mailboxes: dict[str, MailboxRef] = {}  # These are for recipients without scripts.
        self._results: dict[str, DeliveryResult] = {}
        self._start_deadline_s = time.monotonic() + START_DEADLINE_S

    async def run(self) -> Mapping[str, DeliveryResult]:
        """Deliver the message, and return the results by account id."""
        await self._for_each(self._recipients, self._start)
        calls = self._group_inline()
        await self._for_each(calls, lambda first_id: self._commit_inline(calls[first_id]))
        await self._for_each(self._filtered, self._complete_filtered)
        full = [
            account_id
            for account_id in self._mailboxes
            if isinstance(self._results[account_id], errors.OverQuotaError)
        ]
        await self._for_each(full, self._append_with_grace)
        # The store remembers only requests that succeeded. An account that knows the request id has
        # therefore processed the message, with other trace fields or with other actions.
        retried = [
            account_id
            for account_id, result in self._results.items()
            if isinstance(result, errors.RequestIdReusedError)
        ]
        await self._for_each(retried, self._repeat_outcome)
        return self._results

    def _group_inline(self) -> dict[str, list[Recipient]]:
        """Return the recipients of each call, under the account id of the first one."""
        by_message: dict[ReceivedMessage, list[Recipient]] = {}
        for each in self._inline:
            by_message.setdefault(self._messages[each.account_id], []).append(each)
        step = limits.RECIPIENTS_PER_DELIVERY_MAX  # Aliases may exceed the limit of one call.
        return {
            recipients[start].account_id: recipients[start : start + step]
            for recipients in by_message.values()
            for start in range(0, len(recipients), step)
        }

    async def _for_each(
        self, account_ids: Collection[str], step: Callable[[str], Awaitable[None]]
    ) -> None:
        """Run a step for several accounts concurrently, and record the errors of the store."""
        if not account_ids:
            return
        pending, pacer = iter(account_ids), Pacer()

        async def work() -> None:
            for account_id in pending:
                try:
                    await step(account_id)
                except errors.MailraftError as error:
                    self._results[account_id] = error
                if len(account_ids) > 1:
                    await pacer.checkpoint()

        if len(account_ids) == 1:
            await work()
            return
        async with asyncio.TaskGroup() as group:
            for _ in range(min(len(account_ids), CONCURRENT_RECIPIENTS_MAX)):
                group.create_task(work())

    def _check_start_deadline(self) -> None:
        if time.monotonic() > self._start_deadline_s:
            raise errors.DeadlineExceededError("the other recipients have taken too long")

    async def _start(self, account_id: str) -> None:
        self._check_start_deadline()
        message = self._messages[account_id]
        local = self._recipients[account_id]
        if not local.account.incarnation:  # Only a login back end knows this user so far.
            account = await provide_account(self._client, account_id, self._addresses.table)
            local = self._recipients[account_id] = local._replace(account=account)
        is_filtered = self._filter is not None and self._filter.applies_to(local.account, message)
        is_small = len(message.content) <= limits.UPLOAD_ABOVE_BYTES
        # Scripts and uploads have effects before the write that checks the precondition.
        if local.precondition is not None and (is_filtered or not is_small):
            raise UnconfirmedRecipientError
        if self._default_mailboxes is not None and (is_filtered or self._extension):
            await self._default_mailboxes.provide(local.account)
        mailbox = await find_extension_mailbox(self._client, account_id, self._extension)
        if self._filter is not None and is_filtered:
            target = DeliveryTarget(account_id, self._extension)
            local = await self._addresses.apply_original(target, local)
            filtered = self._filter.begin(
                message,
                FilterRecipient(local, mailbox, target in self._shared),
                UserAddresses(self._addresses, local, self._extension),
                self._grace,
            )
            if recipient := await filtered.prepare():
                self._inline.append(recipient)
                self._filtered[account_id] = filtered
            else:
                self._results[account_id] = await filtered.complete()
            return
        self._mailboxes[account_id] = mailbox
        targets = () if mailbox is INBOX else (mailbox.target,)
        recipient = Recipient(
            account_id,
            targets,
            incarnation=local.account.incarnation,
            precondition=local.precondition,
        )
        if is_small:
            self._inline.append(recipient)
        else:
            await self._upload_and_commit(recipient)

    async def _upload_and_commit(self, recipient: Recipient) -> None:
        account_id = recipient.account_id
        message = self._messages[account_id]
        client = self._client.for_incarnation(account_id, recipient.incarnation)
        await require_uncommitted(client, account_id, message.request_id)
        async with self._budget.slots.hold_upload(account_id):
            blob_id = await upload_message(
                client, account_id, message.request_id, message.content, message.trace_fields
            )
        await self._commit(b"", [replace(recipient, blob_id=blob_id)])

    async def _append_with_grace(self, account_id: str) -> None:
        """Store a message that did not fit. The faster DeliverMessages RPC grants no grace."""
        account = self._recipients[account_id].account
        message = self._messages[account_id]
        grace_bytes = self._grace.grant(account, len(message.content))
        if not grace_bytes:
            return
        client, blob_id = self._client.for_incarnation(account_id, account.incarnation), ""
        if len(message.content) > limits.UPLOAD_ABOVE_BYTES:
            async with self._budget.slots.hold_upload(account_id):
                blob_id = await upload_message(
                    client,
                    account_id,
                    message.request_id,
                    message.content,
                    message.trace_fields,
                    ignore_quota=True,
                )
        mailbox = self._mailboxes[account_id]
        async with self._budget.slots.hold_write(account_id):
            raw = b"" if blob_id else bytes(message.content)
            await client.append(
                account_id,
                [NewMessage(raw, blob_id=blob_id, mailboxes=(mailbox.target,))],
                quota_grace_bytes=grace_bytes,
                cause=ChangeCause.DELIVERED,
                request_id=message.request_id,
                deadline_s=DEADLINE_S,
            )
        self._results[account_id] = Disposition("delivered", (mailbox.path,))

    async def _commit_inline(self, recipients: Sequence[Recipient]) -> None:
        first_id = recipients[0].account_id
        try:
            if first_id != self._inline[0].account_id:  # Every attempt makes at least one call.
                self._check_start_deadline()
            async with self._commits.join(), self._budget.slots.hold_write(first_id):
                await self._commit(bytes(self._messages[first_id].content), recipients)
        except errors.MailraftError as error:
            self._record_receipts([RecipientReceipt(each.account_id, error) for each in recipients])

    async def _commit(self, raw: bytes, recipients: Sequence[Recipient]) -> None:
        is_cached = all(each.precondition is not None for each in recipients)
        deadline_s = CACHED_DEADLINE_S if is_cached else DEADLINE_S
        request_id = self._messages[recipients[0].account_id].request_id
        try:
            receipt = await self._client.deliver(
                raw, recipients, request_id=request_id, deadline_s=deadline_s
            )
            receipts = receipt.recipients
        except errors.MailraftError as error:
            receipts = tuple(RecipientReceipt(each.account_id, error) for each in recipients)
        self._record_receipts(receipts)

    def _record_receipts(self, receipts: Iterable[RecipientReceipt]) -> None:
        for each in receipts:
            local = self._recipients[each.account_id]
            if each.counters_before is not None:
                # The detection of retries and the quota warnings need the current values.
                local.account.highest_modseq = each.counters_before.highest_modseq
                local.account.usage.CopyFrom(each.counters_before.usage)
            if each.account_id in self._filtered:
                self._receipts[each.account_id] = each
            elif each.error is not None and local.precondition is not None:
                self._results[each.account_id] = UnconfirmedRecipientError(each.error)
            elif each.error is not None:
                self._results[each.account_id] = each.error
            elif each.memberships and is_replay(each.memberships[0].modseq, local.account):
                self._results[each.account_id] = DUPLICATE
            else:
                path = self._mailboxes[each.account_id].path
                self._results[each.account_id] = Disposition("delivered", (path,))

    async def _complete_filtered(self, account_id: str) -> None:
        receipt = self._receipts[account_id]
        self._results[account_id] = await self._filtered[account_id].complete(receipt)

    async def _repeat_outcome(self, account_id: str) -> None:
        request_id = self._messages[account_id].request_id
        reason = await find_rejection(self._client, account_id, request_id)
        self._results[account_id] = DUPLICATE if reason is None else Rejection(reason)
