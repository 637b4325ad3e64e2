"""Executes the actions for one recipient as a single write under the request id of the delivery.

The store applies a request id once, whichever RPC carries it. A retry therefore has no second
effect on any gateway, even if the scripts have changed and now produce another write.

One copy of the unchanged message, with any keywords, shares a DeliverMessages call with the other
recipients. Anything else uses AppendMessages, or WriteDocuments if no copy is stored. A discard and
a refusal are writes too, because a retry could otherwise be stored after a change of the script. A
refusal also writes `sieve/rejected/ID`, from which a retry gets the same reply.

Copies for shared mailboxes precede that write, as `shared_delivery` describes.

The memory of `vacation`, `duplicate` and redirects is written conditionally. Of two concurrent
deliveries, one fails its precondition and runs its scripts again, so no lock is needed.

One write per action, with derived request ids, would be idempotent only while the script is
unchanged.
"""

from __future__ import annotations

import logging
from typing import Final

from mailraft.accounts.retry import write_once
from mailraft.accounts.submissions.limiter import SendingLimiter
from mailraft.client import ChangeCause, NewMessage, Recipient, RecipientReceipt, errors
from mailraft.gateway.common.delivery_steps import (
    DEADLINE_S,
    is_replay,
    require_uncommitted,
    upload_message,
)
from mailraft.gateway.common.quota_grace import QuotaGrace
from mailraft.gateway.common.spool import SpoolBudget
from mailraft.gateway.filtering.action_log import ActionLog
from mailraft.gateway.filtering.addresses import UserAddresses
from mailraft.gateway.filtering.evaluation import Evaluation, FilterRecipient
from mailraft.gateway.filtering.mailboxes import MailboxUnavailableError
from mailraft.gateway.filtering.plan import (
    DUPLICATE,
    DeliveryPlan,
    Disposition,
    ReceivedMessage,
    Rejection,
)
from mailraft.gateway.filtering.planning import NOT_FINALIZED, Obstacles, Planner
from mailraft.gateway.filtering.shared_delivery import SharedDelivery
from mailraft.gateway.outgoing.outbox import Outbox
from mailraft.sieve import Result, ScriptError, Store
from mailraft.wire import limits

log = logging.getLogger(__name__)

ATTEMPTS_MAX: Final = 8
# The store rejects such a write because of what it contains, and would reject every retry.
_PERMANENT_ERRORS: Final = (
    errors.BadFieldError,
    errors.LimitReachedError,
    errors.MessageTooLargeError,
)


class FilteredDelivery:
    """The delivery of one message to one account that has global or personal scripts.

    Call `prepare` and then `complete`. Both raise MailraftError if the delivery has to be deferred,
    and RequestIdReusedError if an earlier attempt has committed it.
    """

    def __init__(
        self,
        message: ReceivedMessage,
        recipient: FilterRecipient,
        evaluation: Evaluation,
        outbox: Outbox,
        budget: SpoolBudget,
        action_log: ActionLog,
        addresses: UserAddresses,
        grace: QuotaGrace,
        limiter: SendingLimiter,
    ) -> None:
        self._limiter = limiter
        self._addresses, self._grace = addresses, grace
        self._grace_bytes = 0  # This is requested only once the message has not fitted.
        self._message, self._recipient, self._evaluation = message, recipient, evaluation
        self._outbox, self._budget, self._action_log = outbox, budget, action_log
        self._client, self._account = evaluation.client, recipient.local.account
        self._plan, self._obstacles = DeliveryPlan(), Obstacles()
        self._fallback_cause = ""  # If this is set, the message is kept whatever the scripts say.
        self._attempts = 0
        self._shared_targets: set[object] = set()  # These shared mailboxes have their copy.
        self._blob_ids: dict[bytes | None, str] = {}

    async def prepare(self) -> Recipient | None:
        """Run the scripts, and return a Recipient if DeliverMessages can execute their actions.

        That RPC is the fastest, and stores a message once for all recipients in a shard.
        """
        await self._build_plan()
        plan, account = self._plan, self._account
        if len(plan.copies) != 1 or plan.documents or plan.shared_copies:
            return None
        mailbox, keywords, deleted, header = plan.copies[0]
        if deleted or header is not None or len(self._message.content) > limits.UPLOAD_ABOVE_BYTES:
            return None
        return Recipient(
            account.account_id, (mailbox.target,), keywords, incarnation=account.incarnation
        )

    async def complete(self, receipt: RecipientReceipt | None = None) -> Disposition | Rejection:
        """Finish the delivery, given the receipt for the Recipient that `prepare` returned."""
        while True:
            try:
                if self._plan.shared_copies:
                    await self._write_shared_copies()
                modseq = await self._write() if receipt is None else _get_modseq(receipt)
            except errors.MailraftError as error:
                await self._recover(error)
            else:
                self._publish(modseq)
                if is_replay(modseq, self._account):
                    return DUPLICATE
                return self._plan.rejection or self._plan.summarize()
            receipt = None
            await self._build_plan()

    def _publish(self, modseq: int) -> None:
        """Inform the cache, the queue and the log of the committed plan."""
        self._evaluation.mailboxes.record_delivery(modseq)
        for entry in self._plan.queue_entries:
            self._outbox.queue.notify(entry.ref)
        has_script = self._evaluation.user_script is not None
        self._action_log.record(self._account.account_id, self._message, self._plan, has_script)

    async def _build_plan(self) -> None:
        while True:
            planner = Planner(
                self._message,
                self._recipient,
                self._evaluation,
                self._outbox,
                self._obstacles,
                self._addresses,
                self._limiter,
            )
            self._plan = planner.plan
            try:
                return await planner.build(await self._evaluate())
            except errors.MailraftError as error:
                await self._recover(error)
            except Exception:
                if self._fallback_cause:
                    raise
                # Deferring would fail in the same way until the MTA bounces the message.
                log.exception("filtering has failed, so the message is kept")
                await self._discard_queue_entries()
                self._fallback_cause = "internal error; see the log of the gateway"

    async def _evaluate(self) -> Result:
        if self._fallback_cause:
            keep = Store(self._recipient.default_mailbox.path)
            return Result((keep,), ScriptError(self._fallback_cause))
        return await self._evaluation.run()

    async def _recover(self, error: errors.MailraftError) -> None:
        """Arrange for the next plan to avoid the error, or raise the error."""
        await self._discard_queue_entries()
        self._attempts += 1
        # A wrong clock is no fault of the script, so it must not divert the message to INBOX.
        is_clock_wrong = "request_id" in error.fields
        if is_clock_wrong or self._attempts >= ATTEMPTS_MAX:
            raise error
        obstacles, collection = self._obstacles, error.metadata.get("collection", "")
        if isinstance(error, errors.EtagMismatchError):
            self._evaluation.memory.forget()
        elif isinstance(error, errors.MailboxNotFoundError):
            await self._evaluation.mailboxes.reload()
        elif isinstance(error, errors.OverQuotaError) and not self._grace_bytes:
            self._grace_bytes = self._grace.grant(self._account, len(self._message.content))
            if not self._grace_bytes:
                raise error
        elif isinstance(error, errors.FeatureNotEnabledError):
            obstacles.no_documents = NOT_FINALIZED
        elif not isinstance(error, _PERMANENT_ERRORS):
            raise error
        elif collection and collection not in obstacles.full_collections:
            obstacles.full_collections.add(collection)
        elif not self._fallback_cause:
            self._fallback_cause = f"the store has rejected the actions: {error}"
        elif not obstacles.no_documents:
            obstacles.no_documents = str(error)
        else:
            raise error

    async def _discard_queue_entries(self) -> None:
        for entry in self._plan.queue_entries:
            await self._outbox.queue.discard(entry)

    async def _write_shared_copies(self) -> None:
        """Write the copies for other owners, and plan again without each one that is refused."""
        account_id = self._account.account_id
        # The scripts or the rights may have changed since an attempt that was completed.
        await require_uncommitted(self._client, account_id, self._message.request_id)
        self._check_own_quota()
        delivery = SharedDelivery(self._message, account_id, self._budget)
        while pending := [
            each
            for each in self._plan.shared_copies
            if each.mailbox.target not in self._shared_targets
        ]:
            mailbox = pending[0].mailbox
            assert mailbox.shared is not None
            try:
                await delivery.store(pending[0], mailbox.shared)
            except MailboxUnavailableError as error:
                self._obstacles.shared_refusals[mailbox.target] = str(error)
                await self._discard_queue_entries()
                await self._build_plan()
            else:
                self._shared_targets.add(mailbox.target)

    def _check_own_quota(self) -> None:
        """Raise OverQuotaError early, so that no other owner receives a message that may bounce."""
        if not (count := len(self._plan.copies)):
            return
        quota = self._account.quota
        usage = self._account.usage
        needed_bytes = usage.bytes + count * len(self._message.content) - self._grace_bytes
        if 0 < quota.max_bytes < needed_bytes or 0 < quota.max_messages < usage.messages + count:
            raise errors.OverQuotaError("the recipient's own copy does not fit into the quota")

    async def _write(self) -> int:
        """Commit the plan, and return the MODSEQ of its messages, or 0 if it stores none."""
        client, account_id, plan = self._client, self._account.account_id, self._plan
        request_id = self._message.request_id
        if not plan.is_recorded:
            await require_uncommitted(client, account_id, request_id)
            return 0
        options = {"request_id": request_id, "deadline_s": DEADLINE_S}
        if not plan.copies:
            async with self._budget.slots.hold_write(account_id):
                await write_once(client.write_documents, account_id, plan.documents, **options)
            return 0
        size_bytes = sum(len(self._message.replace_header(each.header)) for each in plan.copies)
        if size_bytes > limits.UPLOAD_ABOVE_BYTES:
            await self._upload()
        async with self._budget.slots.hold_write(account_id):
            stored = await write_once(
                client.append,
                account_id,
                self._build_messages(),
                documents=plan.documents,
                quota_grace_bytes=self._grace_bytes,
                cause=ChangeCause.DELIVERED,
                **options,
            )
        return stored[0].memberships[0].modseq if stored and stored[0].memberships else 0

    def _build_messages(self) -> list[NewMessage]:
        """Return one message per copy, so that each has its own flags, as after an IMAP COPY."""
        messages = []
        for mailbox, keywords, deleted, header in self._plan.copies:
            blob_id = self._blob_ids.get(header, "")
            raw = b"" if blob_id else bytes(self._message.replace_header(header))
            messages.append(
                NewMessage(raw, keywords, None, deleted, blob_id, mailboxes=(mailbox.target,))
            )
        return messages

    async def _upload(self) -> None:
        account_id, message = self._account.account_id, self._message
        await require_uncommitted(self._client, account_id, message.request_id)
        for header in {copy.header for copy in self._plan.copies} - self._blob_ids.keys():
            content, prefix = message.replace_header(header), header or message.trace_fields
            async with self._budget.slots.hold_upload(account_id):
                self._blob_ids[header] = await upload_message(
                    self._client,
                    account_id,
                    message.request_id,
                    content,
                    prefix,
                    ignore_quota=self._grace_bytes > 0,
                )


def _get_modseq(receipt: RecipientReceipt) -> int:
    if receipt.error is not None:
        raise receipt.error
    return receipt.memberships[0].modseq if receipt.memberships else 0
