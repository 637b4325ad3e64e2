"""Turns the actions of the scripts into the plan of one write.

An action that cannot be executed becomes a recorded failure, and never causes the loss of the mail.

Each mailbox gets its own message, as with IMAP COPY, so that reading one copy does not mark the
others as seen. Creating a mailbox is a separate write. It is skipped in a retry, but a delivery
that is then deferred leaves an empty mailbox.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from mailraft.accounts.queue.entries import PREFIX
from mailraft.accounts.scripts import memory
from mailraft.accounts.scripts.error_log import ERRORS_DOCUMENT, ScriptFailure, append_failure
from mailraft.accounts.submissions.limiter import SendingLimiter, SendingRefusedError
from mailraft.client import Consistency, PutDocument, errors
from mailraft.gateway.common.delivery_steps import require_uncommitted
from mailraft.gateway.common.spool import SpooledMessage
from mailraft.gateway.filtering.addresses import UserAddresses
from mailraft.gateway.filtering.evaluation import Evaluation, FilterRecipient
from mailraft.gateway.filtering.mailboxes import MailboxRef, MailboxUnavailableError
from mailraft.gateway.filtering.out_of_office import REPLY_NAME
from mailraft.gateway.filtering.plan import (
    ActionRecord,
    Copy,
    DeliveryPlan,
    ReceivedMessage,
    Rejection,
)
from mailraft.gateway.filtering.scheduler import INLINE_READ_MAX_BYTES
from mailraft.gateway.mailboxes import flags
from mailraft.gateway.outgoing.identity import digest_body, digest_header
from mailraft.gateway.outgoing.mail import IncomingMail, NotSentError, OutgoingMail, OutgoingPolicy
from mailraft.gateway.outgoing.notification import compose_notification
from mailraft.gateway.outgoing.outbox import KIND, NO_RELAY, Outbox
from mailraft.gateway.outgoing.redirect import compose_redirect
from mailraft.gateway.outgoing.rejection import compose_rejection
from mailraft.gateway.outgoing.vacation import (
    compose_vacation,
    derive_reply_key,
    list_possible_aliases,
)
from mailraft.mime.compose.header import format_field, remove_controls
from mailraft.mime.encoded_words import encode_words
from mailraft.sieve import MarkDuplicate, Notify, Redirect, Reject, Result, Store, Vacation
from mailraft.sieve.errors import quote
from mailraft.wire import limits
from mailraft.wire.submissions import is_load_test_account

INLINE_PAYLOADS_MAX_BYTES: Final = 1024 * 1024
ERROR_FIELD: Final = "X-Sieve-Error"
ERROR_FIELD_MAX_CHARS: Final = 500
REASON_MAX_CHARS: Final = 490  # The reply must fit in 512 bytes (RFC 5321 section 4.5.3.1.5).
DEFAULT_REASON: Final = "the recipient's mail filter has refused the message"
NOT_FINALIZED: Final = "the cluster needs `mailraft upgrade finalize`"
QUEUE_COLLECTION: Final = PREFIX + KIND
ERRORS_COLLECTION: Final = ERRORS_DOCUMENT.partition("/")[0]
_DISPOSITIONS: Final = ("redirect", "reject", "ereject")
# The actions are counted in this order, so that an automatic reply does not displace a redirect.
_LIMIT_FAILURES: Final = {
    "redirect": "the message was not redirected",
    "reject": "the message was not rejected",
    "notify": "the notification was not sent",
    "vacation": "the vacation reply was not sent",
}


@dataclass(slots=True)
class Obstacles:
    """What the earlier attempts of a delivery have found that the account cannot store."""

    # If this is not empty, it states why no document can be written.
    no_documents: str = ""
    full_collections: set[str] = field(default_factory=set)
    # These are the causes for which shared mailboxes have refused the message, by their targets.
    shared_refusals: dict[object, str] = field(default_factory=dict)

    def find(self, *collections: str) -> str:
        """Return the reason why one of the collections cannot be written, or ""."""
        full = (each for each in collections if each in self.full_collections)
        return self.no_documents or next((f"the account's {each} is full" for each in full), "")


def sanitize_reason(reason: str) -> str:
    """Return the reason of a rejection as one line of ASCII (RFC 5429 section 2.1.1)."""
    decomposed = unicodedata.normalize("NFKD", reason[: 4 * REASON_MAX_CHARS].replace("ß", "ss"))
    text = "".join(each for each in decomposed if not unicodedata.combining(each))
    text = " ".join(remove_controls(text).split())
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
        addresses: UserAddresses,
        limiter: SendingLimiter,
    ) -> None:
        self.plan = DeliveryPlan()
        self._message, self._recipient, self._evaluation = message, recipient, evaluation
        self._outbox, self._obstacles = outbox, obstacles
        self._client, self._account = evaluation.client, recipient.local.account
        self._copies: dict[object, Copy] = {}
        self._outgoing: list[OutgoingMail] = []
        self._limiter = limiter
        self._users_mail: list[OutgoingMail] = []
        self._vacation: Vacation | None = None
        self._needs_copy = False
        self._addresses = addresses
        self._incoming: IncomingMail | None = None
        self._redirected: memory.RedirectRecord | None = None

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
                case Notify():
                    await self._plan_notify(action)
                case Reject():
                    await self._plan_reject(action, is_delivered=is_delivered)
                case MarkDuplicate():
                    self._plan_mark(action)
        await self._apply_sending_limit()
        if self._needs_copy and not self._copies:
            self._add_copy(Copy(self._recipient.default_mailbox))
        self._remember_redirects()
        self._remember_vacation()
        await self._enqueue_outgoing()
        await self._finish()

    async def _finish(self) -> None:
        plan = self.plan
        copies = list(self._copies.values())
        plan.copies = [each for each in copies if not each.mailbox.shared]
        plan.shared_copies = [each for each in copies if each.mailbox.shared]
        for copy in copies:
            is_keep = copy.mailbox.target == self._recipient.default_mailbox.target
            plan.actions.append(ActionRecord("keep" if is_keep else "fileinto", copy.mailbox.path))
        if not copies and not any(each.action in _DISPOSITIONS for each in plan.actions):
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
        added = format_field(ERROR_FIELD, encode_words(remove_controls(text)))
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
        refusal = self._obstacles.shared_refusals.get(mailbox.target, "")
        if refusal or not mailbox.accepts_mail:
            self._fail(mailbox.describe_refusal(refusal))
            # The flags were meant for the other mailbox, and \Seen would hide the kept message.
            self._add_copy(Copy(self._recipient.default_mailbox, header=action.header))
            return
        if not action.flags:
            self._add_copy(Copy(mailbox, header=action.header))
            return
        # RFC 5232 section 5 requires that flags which cannot be stored are ignored.
        valid = [each for each in action.flags if _is_storable(each)]
        if mailbox.shared:
            valid = flags.select_permitted(valid, mailbox.shared.rights)
        del valid[limits.KEYWORDS_PER_MESSAGE_MAX :]
        keywords, deleted = flags.to_keywords(valid)
        await self._evaluation.mailboxes.register_spellings(flags.select_keywords(valid), mailbox)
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
        options = self._evaluation.options
        if not action.create and not options.mailbox_autocreate:
            self._fail(mailboxes.describe_missing(action))
            return default
        await require_uncommitted(self._client, self._account.account_id, self._message.request_id)
        try:
            subscribe = action.create or options.mailbox_autosubscribe
            return await mailboxes.create(action, subscribe=subscribe)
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

    async def _load_incoming(self) -> IncomingMail:
        if self._incoming is None:
            message, time_s = self._message, self._evaluation.time_s
            incoming = IncomingMail(message.sender, "", message.header, message.request_id, time_s)
            self._incoming = await self._addresses.complete(incoming)
        return self._incoming

    async def _compose[A: (Notify, Redirect, Reject, Vacation)](
        self, compose: Callable[[A, IncomingMail, OutgoingPolicy], OutgoingMail], action: A
    ) -> OutgoingMail:
        work = partial(compose, action, await self._load_incoming(), self._outbox.policy)
        return await self._run(work, len(self._message.header))

    async def _run[T](self, work: Callable[[], T], size_bytes: int) -> T:
        """Call a function that reads `size_bytes` of the message, in a worker if that is much."""
        if size_bytes <= INLINE_READ_MAX_BYTES:
            return work()
        return await self._evaluation.run_in_worker(work)

    def _find_sending_obstacle(self, *collections: str) -> str:
        if not self._outbox.has_relay:
            return NO_RELAY
        if is_load_test_account(self._account.account_id):
            return "the mail of a load test must not leave the cluster"
        return self._obstacles.find(QUEUE_COLLECTION, *collections)

    async def _plan_redirect(self, action: Redirect) -> None:
        try:
            if obstacle := self._find_sending_obstacle():
                raise NotSentError(obstacle)
            record = await self._read_redirect_record()
            mail = await self._compose(compose_redirect, action)
        except NotSentError as error:
            self._fail(f"the message was not redirected: {error}")
            self._needs_copy = True
            return
        if record.add(mail.recipient):
            self._add_outgoing(mail, action.script_index, *action.repeated_by)
        else:
            cause = "the message has already been redirected to this address"
            self.plan.actions.append(ActionRecord("redirect_suppressed", cause))
            # Two users who receive a message and redirect it to each other would both drop it.
            self._needs_copy = True

    def _add_outgoing(self, mail: OutgoingMail, *script_indexes: int) -> None:
        self._outgoing.append(mail)
        # A user at the limit must not be able to withdraw a copy that a global script also wants.
        if all(map(self._evaluation.is_users_script, script_indexes)):
            self._users_mail.append(mail)

    async def _apply_sending_limit(self) -> None:
        """Count the mail that the user has asked for, and withdraw what exceeds the limit.

        Each kind of action has its own key, because a retry of the delivery repeats a notification
        but omits the redirects and the reply that the account remembers.
        """
        for action in _LIMIT_FAILURES:
            mails = [each for each in self._users_mail if each.action == action]
            if mails and (cause := await self._count(action, mails)):
                self._withdraw(action, mails, cause)

    async def _count(self, action: str, mails: list[OutgoingMail]) -> str:
        """Count some mail, and return the reason why it must not be sent, or "".

        The count is a write of its own. As a precondition of the delivery, it would make concurrent
        deliveries to the account fail each other.
        """
        account = self._account
        recipients = sorted(each.recipient for each in mails)
        key = self._message.request_id + repr((action, recipients)).encode()
        try:
            await self._limiter.count(
                account.account_id, key, len(recipients), incarnation=account.incarnation
            )
        except SendingRefusedError as error:
            return str(error)
        except errors.PermissionDeniedError as error:
            # Deferring would fail in the same way until the MTA bounces the message.
            return f"the gateway cannot count it: {error}"
        return ""

    def _withdraw(self, action: str, mails: list[OutgoingMail], cause: str) -> None:
        """Drop some outgoing mail, and keep the message, of which it may be the only trace."""
        script = ""
        if action == "vacation" and self._vacation is not None:
            script = _name_source(self._vacation)
            self._vacation = None
        self._fail(f"{_LIMIT_FAILURES[action]}: {cause}", script)
        self._outgoing = [each for each in self._outgoing if each not in mails]
        # A rejection states that no copy was delivered (RFC 5429 section 2.4).
        is_rejected = self.plan.rejection or any(each.action == "reject" for each in self._outgoing)
        if action == "redirect" or not is_rejected:
            self._needs_copy = True

    async def _read_redirect_record(self) -> memory.RedirectRecord:
        if self._redirected is None:
            incoming, body = await self._load_incoming(), SpooledMessage(self._message.get_body())
            header_digest, body_digest = await self._run(
                lambda: (digest_header(incoming), digest_body(body)), len(self._message.content)
            )
            self._incoming = replace(incoming, header_digest=header_digest)
            account_id, key = self._account.account_id, header_digest + body_digest
            self._redirected = await memory.RedirectRecord.read(self._client, account_id, key)
        return self._redirected

    def _remember_redirects(self) -> None:
        # A full collection must not stop forwarding. The detection of loops still applies.
        if self._redirected is None or self._obstacles.find(memory.DUPLICATE):
            return
        if any(each.action == "redirect" for each in self._outgoing):
            self.plan.documents.append(self._redirected.build_change(self._evaluation.time_s))

    async def _plan_vacation(self, action: Vacation) -> None:
        incoming = await self._load_incoming()
        named = await self._run(partial(list_possible_aliases, incoming), len(incoming.header))
        self._incoming = await self._addresses.add_aliases(incoming, named)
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
            self._fail(f"the vacation reply was not sent: {obstacle}", _name_source(action))
        else:
            self._add_outgoing(reply, action.script_index)
            self._vacation = action

    def _remember_vacation(self) -> None:
        """Start the interval of a reply, unless the sending limit has withdrawn that reply."""
        action = self._vacation
        if action is not None and action.interval_s:
            key = derive_reply_key(action, self._message.sender)
            self._remember(memory.VACATION, key, action.interval_s)

    async def _plan_notify(self, action: Notify) -> None:
        try:
            notification = await self._compose(compose_notification, action)
        except NotSentError as error:
            self.plan.actions.append(ActionRecord("notify_suppressed", str(error)))
            return
        if obstacle := self._find_sending_obstacle():
            self._fail(f"the notification was not sent: {obstacle}")
        else:
            self._add_outgoing(notification, action.script_index)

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
                report = await self._compose(compose_rejection, action)
            except NotSentError as error:
                self.plan.actions.append(ActionRecord("reject", f"without a notification: {error}"))
            else:
                self._add_outgoing(report, action.script_index)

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
        groups = await self._outbox.group(self._client, self._outgoing)
        # The payloads that are not staged must fit into the one write of the delivery.
        may_inline = len(groups) * len(message.content) <= INLINE_PAYLOADS_MAX_BYTES
        for mail, *others in groups:
            is_redirect = mail.action == "redirect"
            entry = await self._outbox.prepare(
                account.account_id,
                account.incarnation,
                mail,
                body=message.get_body() if is_redirect else (),
                return_path=message.sender if is_redirect and not self._copies else None,
                more_recipients=[each.recipient for each in others],
                may_inline=may_inline or not is_redirect,
            )
            self.plan.queue_entries.append(entry)
            self.plan.documents += entry.changes
            record = ActionRecord(mail.action, f"queued as {entry.ref.entry_id}")
            self.plan.actions += [record] * (1 + len(others))


def _name_source(action: Vacation) -> str:
    """Return the name of the out-of-office reply for the error log, or "" for a script's reply."""
    return REPLY_NAME if action.handle.startswith(REPLY_NAME) else ""


def _is_storable(flag: str) -> bool:
    if flag.startswith("\\"):
        return flag.title() in (*flags.SYSTEM.values(), flags.DELETED)
    return len(flag) <= limits.KEYWORD_MAX_BYTES
