"""Turns the actions of the scripts into the plan of one write.

An action that cannot be executed becomes a recorded failure, and never causes the loss of the mail.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Final, TypeVar

from mailraft.accounts.addresses.delimiter import DEFAULT_DELIMITER
from mailraft.accounts.addresses.syntax import MailAddress
from mailraft.accounts.queue.entries import PREFIX
from mailraft.accounts.scripts import memory
from mailraft.accounts.scripts.error_log import ERRORS_DOCUMENT, ScriptFailure, append_failure
from mailraft.client import Consistency, PutDocument
from mailraft.gateway.common.delivery_steps import require_uncommitted
from mailraft.gateway.filtering.evaluation import Evaluation, FilterRecipient
from mailraft.gateway.filtering.mailboxes import MailboxRef, MailboxUnavailableError
from mailraft.gateway.filtering.plan import (
    ActionRecord,
    Copy,
    DeliveryPlan,
    ReceivedMessage,
    Rejection,
)
from mailraft.gateway.filtering.scheduler import INLINE_READ_MAX_BYTES
from mailraft.gateway.mailboxes import flags
from mailraft.gateway.outgoing import fields
from mailraft.gateway.outgoing.mail import IncomingMail, NotSentError, OutgoingMail, OutgoingPolicy
from mailraft.gateway.outgoing.outbox import KIND, NO_RELAY, Outbox
from mailraft.gateway.outgoing.redirect import compose_redirect
from mailraft.gateway.outgoing.rejection import compose_rejection
from mailraft.gateway.outgoing.vacation import compose_vacation, derive_reply_key
from mailraft.mime.encoded_words import encode_words
from mailraft.sieve import MarkDuplicate, Redirect, Reject, Result, Store, Vacation
from mailraft.sieve.errors import quote
from mailraft.wire import limits

A = TypeVar("A", Redirect, Reject, Vacation)

ERROR_FIELD: Final = "X-Sieve-Error"
ERROR_FIELD_MAX_CHARS: Final = 500
REASON_MAX_CHARS: Final = 490  # The reply must fit in 512 bytes (RFC 5321 section 4.5.3.1.5).
DEFAULT_REASON: Final = "the recipient's mail filter has refused the message"
NOT_FINALIZED: Final = "the cluster needs `mailraft upgrade finalize`"
QUEUE_COLLECTION: Final = PREFIX + KIND
ERRORS_COLLECTION: Final = ERRORS_DOCUMENT.partition("/")[0]
_DISPOSITIONS: Final = ("redirect", "reject", "ereject")


@dataclass(slots=True)
class Obstacles:
    """What the earlier attempts of a delivery have found that the account cannot store."""

    # If this is not empty, it states why no document can be written.
    no_documents: str = ""
    full_collections: set[str] = field(default_factory=set)

    def find(self, *collections: str) -> str:
        """Return the reason why one of the collections cannot be written, or ""."""
        full = (each for each in collections if each in self.full_collections)
        return self.no_documents or next((f"the account's {each} is full" for each in full), "")


def sanitize_reason(reason: str) -> str:
    """Return the reason of a rejection as one line of ASCII (RFC 5429 section 2.1.1)."""
    decomposed = unicodedata.normalize("NFKD", reason[: 4 * REASON_MAX_CHARS].replace("ß", "ss"))
    text = "".join(each for each in decomposed if not unicodedata.combining(each))
    text = " ".join(fields.remove_controls(text).split())
    line = text.encode("ascii", "replace").decode()[:REASON_MAX_CHARS]
    # Text in another alphabet would consist of question marks.
    return line if 2 * line.count("?") < len(line.replace(" ", "")) else DEFAULT_REASON


class Planner:
    """Builds the plan for one attempt of a delivery."""

    def __init__(
        self,
        message: ReceivedMessage,
        recipient: FilterRecipient,
        evaluation: Evaluation,
        outbox: Outbox,
        obstacles: Obstacles,
    ) -> None:
        self.plan = DeliveryPlan()
        self._message, self._recipient, self._evaluation = message, recipient, evaluation
        self._outbox, self._obstacles = outbox, obstacles
        self._client, self._account = evaluation.client, recipient.local.account
        self._copies: dict[object, Copy] = {}
        self._outgoing: list[OutgoingMail] = []
        self._needs_copy = False

    async def build(self, result: Result) -> None:
        """Fill in `plan`. Its queue entries must be discarded if this method raises an error."""
        if error := result.error:
            self._fail(error.cause, error.script_name, error.line, error.column)
        stores = [action for action in result.actions if isinstance(action, Store)]
        is_delivered = any(isinstance(action, Store | Redirect) for action in result.actions)
        for action in result.actions:
            match action:
                case Store():
                    await self._plan_store(action, is_only_store=len(stores) == 1)
                case Redirect():
                    await self._plan_redirect(action)
                case Vacation():
                    await self._plan_vacation(action)
                case Reject():
                    await self._plan_reject(action, is_delivered=is_delivered)
                case MarkDuplicate():
                    self._plan_mark(action)
        if self._needs_copy and not self._copies:
            self._add_copy(Copy(self._recipient.default_mailbox))
        await self._enqueue_outgoing()
        await self._finish()

    async def _finish(self) -> None:
        plan = self.plan
        plan.copies = list(self._copies.values())
        for copy in plan.copies:
            is_keep = copy.mailbox.target == self._recipient.default_mailbox.target
            plan.actions.append(ActionRecord("keep" if is_keep else "fileinto", copy.mailbox.path))
        if not plan.copies and not any(each.action in _DISPOSITIONS for each in plan.actions):
            plan.actions.append(ActionRecord("discard"))
        if plan.failures:
            plan.copies = [self._mark_failure(copy) for copy in plan.copies]
            await self._record_failures()
        if not plan.copies and self._obstacles.no_documents:
            plan.is_recorded = False

    def _fail(self, cause: str, script: str = "", line: int = 0, column: int = 0) -> None:
        user_script = self._evaluation.user_script
        self.plan.failures.append(
            ScriptFailure(
                round(self._evaluation.time_s * 1000),
                script or (user_script.name if user_script else "(global)"),
                cause,
                line,
                column,
                self._message.message_id,
            )
        )

    def _mark_failure(self, copy: Copy) -> Copy:
        """Add the first failure to the header, where users see it without any special tool."""
        failure = self.plan.failures[0]
        position = f"line {failure.line}, column {failure.column}: " if failure.line else ""
        text = f"{failure.script}: {position}{failure.message}"[:ERROR_FIELD_MAX_CHARS]
        added = fields.format_field(ERROR_FIELD, encode_words(fields.remove_controls(text)))
        header = self._message.header if copy.header is None else copy.header
        if len(self._message.replace_header(header)) + len(added) > limits.UPLOAD_MAX_BYTES:
            return copy
        trace = self._message.trace_fields if header.startswith(self._message.trace_fields) else b""
        return copy._replace(header=trace + added + header[len(trace) :])

    async def _record_failures(self) -> None:
        if self._obstacles.find(ERRORS_COLLECTION):
            return
        documents = await self._client.get_documents(
            self._account.account_id, [ERRORS_DOCUMENT], consistency=Consistency.LEASE
        )
        content = documents[ERRORS_DOCUMENT].content if documents else b""
        for failure in self.plan.failures:
            content = append_failure(content, failure)
        # With a precondition, a faulty script would make concurrent deliveries fail each other.
        self.plan.documents.append(PutDocument(ERRORS_DOCUMENT, content))

    async def _plan_store(self, action: Store, *, is_only_store: bool) -> None:
        mailbox = await self._find_mailbox(action, is_only_store=is_only_store)
        if not action.flags:
            self._add_copy(Copy(mailbox, header=action.header))
            return
        # RFC 5232 section 5 requires that flags which cannot be stored are ignored.
        valid = [each for each in action.flags if _is_storable(each)]
        del valid[limits.KEYWORDS_PER_MESSAGE_MAX :]
        keywords, deleted = flags.to_keywords(valid)
        await self._evaluation.mailboxes.register_spellings(flags.select_keywords(valid))
        self._add_copy(Copy(mailbox, tuple(keywords), deleted, action.header))

    def _add_copy(self, copy: Copy) -> None:
        """Add a copy, unless its mailbox already has one (RFC 5228 section 2.10.3)."""
        earlier = self._copies.setdefault(copy.mailbox.target, copy)
        if earlier is not copy:
            keywords = tuple(dict.fromkeys(earlier.keywords + copy.keywords))
            self._copies[copy.mailbox.target] = earlier._replace(
                keywords=keywords[: limits.KEYWORDS_PER_MESSAGE_MAX],
                deleted=earlier.deleted and copy.deleted,
            )

    async def _find_mailbox(self, action: Store, *, is_only_store: bool) -> MailboxRef:
        default, mailboxes = self._recipient.default_mailbox, self._evaluation.mailboxes
        if action.mailbox == default.path and not action.mailbox_id and not action.special_use:
            return default
        # A guess has no id, so it cannot be compared with the mailboxes of other actions.
        guess = mailboxes.guess(action) if is_only_store else None
        if mailbox := guess or await mailboxes.find(action):
            return mailbox
        if not action.create:
            self._fail(f"the mailbox {quote(action.mailbox)} does not exist")
            return default
        await require_uncommitted(self._client, self._account.account_id, self._message.request_id)
        try:
            return await mailboxes.create(action)
        except MailboxUnavailableError as error:
            self._fail(f"the mailbox {quote(action.mailbox)} cannot be created: {error}")
            return default

    def _plan_mark(self, action: MarkDuplicate) -> None:
        if obstacle := self._obstacles.find(memory.DUPLICATE):
            self._fail(f"the message cannot be remembered for the duplicate test: {obstacle}")
        elif action.lifetime_s:
            self._remember(memory.DUPLICATE, action.key, action.lifetime_s)

    def _remember(self, collection: str, key: str, lifetime_s: int) -> None:
        evaluation = self._evaluation
        change = evaluation.memory.build_change(collection, key, evaluation.time_s, lifetime_s)
        self.plan.documents.append(change)

    @cached_property
    def _incoming(self) -> IncomingMail:
        local, message = self._recipient.local, self._message
        final = MailAddress.parse(local.final_address)
        user = DEFAULT_DELIMITER.strip(final)
        addresses = (local.account.account_id, user.to_unquoted(), local.final_address)
        return IncomingMail(
            message.sender,
            # The members of a group must not answer in the name of the group.
            local.final_address if self._recipient.is_shared else local.original_address,
            message.header,
            message.request_id,
            self._evaluation.time_s,
            tuple(dict.fromkeys(each for each in addresses if MailAddress.parse(each).domain)),
        )

    async def _compose(
        self, compose: Callable[[A, IncomingMail, OutgoingPolicy], OutgoingMail], action: A
    ) -> OutgoingMail:
        work = partial(compose, action, self._incoming, self._outbox.policy)
        if len(self._message.header) <= INLINE_READ_MAX_BYTES:
            return work()
        return await self._evaluation.run_in_worker(work)

    def _find_sending_obstacle(self, *collections: str) -> str:
        if not self._outbox.has_relay:
            return NO_RELAY
        return self._obstacles.find(QUEUE_COLLECTION, *collections)

    async def _plan_redirect(self, action: Redirect) -> None:
        cause = self._find_sending_obstacle()
        if not cause:
            try:
                self._outgoing.append(await self._compose(compose_redirect, action))
            except NotSentError as error:
                cause = str(error)
        if cause:
            self._fail(f"the message was not redirected: {cause}")
            self._needs_copy = True

    async def _plan_vacation(self, action: Vacation) -> None:
        try:
            reply = await self._compose(compose_vacation, action)
        except NotSentError as error:
            self.plan.actions.append(ActionRecord("vacation_suppressed", str(error)))
            return
        key = derive_reply_key(action, self._message.sender)
        if action.interval_s and await self._evaluation.memory.contains(memory.VACATION, key):
            cause = "the sender has already received this reply"
            self.plan.actions.append(ActionRecord("vacation_suppressed", cause))
        elif obstacle := self._find_sending_obstacle(memory.VACATION):
            self._fail(f"the vacation reply was not sent: {obstacle}")
        else:
            self._outgoing.append(reply)
            if action.interval_s:
                self._remember(memory.VACATION, key, action.interval_s)

    async def _plan_reject(self, action: Reject, *, is_delivered: bool) -> None:
        """Plan a rejection. `is_delivered` means that an earlier script stores or redirects."""
        obstacle = self._find_sending_obstacle()
        # One LMTP reply covers all members of an alias, so none of them can use it for a refusal.
        # A refusal also states that no copy was delivered (RFC 5429 section 2.4).
        can_refuse = not self._recipient.is_shared and not is_delivered
        if can_refuse and (action.in_protocol or obstacle):
            self._plan_refusal(sanitize_reason(action.reason))
        elif obstacle:
            self._fail(f"the message was not rejected: {obstacle}")
            self._needs_copy = True
        else:
            try:
                self._outgoing.append(await self._compose(compose_rejection, action))
            except NotSentError as error:
                self.plan.actions.append(ActionRecord("reject", f"without a notification: {error}"))

    def _plan_refusal(self, reason: str) -> None:
        self.plan.rejection = Rejection(reason)
        self.plan.actions.append(ActionRecord("ereject"))
        if self._obstacles.find(memory.REJECTED):
            # A request id without the record would make a retry look like a delivered message.
            self.plan.is_recorded = False
        else:
            record = memory.build_rejection_record(self._message.request_id, reason)
            self.plan.documents.append(record)

    async def _enqueue_outgoing(self) -> None:
        account, message = self._account, self._message
        for mail in self._outgoing:
            is_redirect = mail.action == "redirect"
            entry = await self._outbox.prepare(
                account.account_id,
                account.incarnation,
                mail,
                body=message.get_body() if is_redirect else (),
                return_path=message.sender if is_redirect and not self._copies else None,
            )
            self.plan.queue_entries.append(entry)
            self.plan.documents += entry.changes
            self.plan.actions.append(ActionRecord(mail.action, f"queued as {entry.ref.entry_id}"))


def _is_storable(flag: str) -> bool:
    if flag.startswith("\\"):
        return flag.title() in (*flags.SYSTEM.values(), flags.DELETED)
    return len(flag) <= limits.KEYWORD_MAX_BYTES
