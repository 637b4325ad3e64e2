"""The LMTP server (RFC 2033), which sends a separate reply for each recipient of a message.

A failure that may be temporary gets a 4xx reply, so that the MTA retries.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from typing import Final, NoReturn

from mailraft.accounts.addresses.resolver import (
    AddressResolver,
    DeliveryTarget,
    ExternalTargetError,
    LocalRecipient,
)
from mailraft.client import AsyncClient
from mailraft.common.pacing import Pacer
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.quota_grace import NO_GRACE, QuotaGrace
from mailraft.gateway.common.spool import Spool, SpoolBudget, SpoolFullError
from mailraft.gateway.common.stream import (
    ConnectionClosedError,
    IdleTimeoutError,
    LineTooLongError,
    ProtocolStream,
)
from mailraft.gateway.common.trace_fields import format_trace_fields
from mailraft.gateway.filtering.plan import Disposition, ReceivedMessage, Rejection
from mailraft.gateway.filtering.service import MailFilter
from mailraft.gateway.lmtp.call_groups import CallGroups
from mailraft.gateway.lmtp.delivery import Deliverer, DeliveryResult, identify_message
from mailraft.gateway.lmtp.envelope import EnvelopePath, parse_path
from mailraft.gateway.lmtp.header import QUEUE_ID_PATTERN, ReceivedHeader
from mailraft.gateway.lmtp.notifications import SuccessNotifier
from mailraft.gateway.lmtp.replies import (
    DELIVERED,
    REPLY_MAX_BYTES,
    TOO_LARGE,
    UNKNOWN_USER,
    append_id,
    classify_reply,
    error_to_reply,
)
from mailraft.gateway.mailboxes.defaults import DefaultMailboxes
from mailraft.gateway.maillog.writer import LoggedMessage, MailLog
from mailraft.gateway.quota.warning_mail import QuotaWarnings
from mailraft.wire import errors, limits

LINE_MAX_BYTES: Final = 4_096  # The limit for one command line.
IDLE_TIMEOUT_S: Final = 300.0  # RFC 5321 section 4.5.3.2.7
RECIPIENTS_MAX: Final = limits.RECIPIENTS_PER_DELIVERY_MAX
BAD_COMMANDS_MAX: Final = 20

_BDAT = re.compile(r"(\d+)( LAST)?", re.IGNORECASE | re.ASCII)
_UNPRINTABLE = re.compile(r"[^ -~]")
_INVALID_UTF8 = re.compile(r"[\udc80-\udcff]")
_XFORWARD_IDENT = re.compile(
    rf"(?:\A| )IDENT=({QUEUE_ID_PATTERN})(?: |\Z)", re.IGNORECASE | re.ASCII
)


@dataclass(slots=True)
class _MailTransaction:
    """One LMTP mail transaction: the envelope of a message, and the data received so far."""

    message: LoggedMessage
    spool: Spool
    envelope_id: str = ""
    recipients: list[tuple[EnvelopePath, Mapping[DeliveryTarget, LocalRecipient]]] = field(
        default_factory=list
    )
    chunking: bool = False  # Whether BDAT has been used.
    rejection: str = ""  # The reply for all recipients once the data has been rejected.
    header: ReceivedHeader | None = None  # This outlives the spool of rejected data, for the log.

    async def receive(self, chunks: AsyncIterator[bytes]) -> None:
        """Append message data to the spool. After a rejection, the remaining data is discarded."""
        async for chunk in chunks:
            if self.rejection:
                continue
            if len(self.spool) + len(chunk) > limits.UPLOAD_MAX_BYTES:
                self._reject(TOO_LARGE)
                continue
            try:
                await self.spool.write(chunk)
            except SpoolFullError as error:
                self._reject(f"452 4.3.1 {error}: try again later")

    def _reject(self, reply: str) -> None:
        self.rejection, self.header = reply, ReceivedHeader(self.spool.get_extent_from(0))
        self.spool.close()


class Lmtp:
    """The LMTP server, which delivers the messages that an MTA sends to the recipients'
    accounts.
    """

    def __init__(
        self,
        mail: AsyncClient,
        addresses: AddressResolver,
        name: str,
        budget: SpoolBudget,
        metrics: GatewayMetrics | None = None,
        *,
        quota_warnings: QuotaWarnings | None = None,
        mail_filter: MailFilter | None = None,
        mail_log: MailLog | None = None,
        default_mailboxes: DefaultMailboxes | None = None,
        notifier: SuccessNotifier | None = None,
        quota_grace: QuotaGrace = NO_GRACE,
    ) -> None:
        self.addresses, self.name = addresses, name
        self.budget = budget
        self.busy_sessions: set[_LmtpSession] = set()  # These have an open transaction.
        self.lookups = CallGroups(self.busy_sessions)
        self._deliverer = Deliverer(
            mail,
            addresses,
            budget,
            mail_filter,
            default_mailboxes,
            quota_grace,
            CallGroups(self.busy_sessions),
        )
        self._notifier = notifier
        self._metrics = metrics or GatewayMetrics()
        self._quota_warnings = quota_warnings
        self._mail_log = mail_log or MailLog()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one LMTP connection until either side closes it."""
        session = _LmtpSession(self, ProtocolStream(reader, writer, IDLE_TIMEOUT_S))
        with suppress(ConnectionClosedError):
            try:
                await session.run()
            except IdleTimeoutError:
                writer.write(b"421 4.4.2 timeout exceeded\r\n")
            finally:
                session.end_transaction()

    def refuse(self, message: LoggedMessage, address: str, reply: str) -> str:
        """Log and count the failure of a recipient that no account was asked to store."""
        self._mail_log.record_delivery(message, address, classify_reply(reply), reply=reply)
        return self._finalize_reply(message, reply)

    async def deliver(self, transaction: _MailTransaction) -> Sequence[str]:
        """Store the message of a transaction, and return the LMTP reply for each recipient."""
        sender, recipients = transaction.message.sender, transaction.recipients
        data = transaction.spool.get_extent_from(0)
        header = transaction.header or ReceivedHeader(data)
        queue_id = transaction.message.queue_id or header.find_queue_id()
        message = LoggedMessage(
            transaction.message.id, sender, queue_id, header.message_id, len(data)
        )
        fields = format_trace_fields(sender, [path.address for path, _ in recipients])
        if transaction.rejection or len(fields) + len(data) > limits.UPLOAD_MAX_BYTES:
            reply = transaction.rejection or TOO_LARGE
            return [self.refuse(message, path.address, reply) for path, _ in recipients]
        # If a name was reused between two RCPT commands, the first incarnation defers both.
        local = dict(
            each for _, destinations in reversed(recipients) for each in destinations.items()
        )
        shared = {each for _, group in recipients if len(group) > 1 for each in group}
        originals = {
            each: path.original_recipient for path, group in reversed(recipients) for each in group
        }
        time_s, extensions = header.find_stable_time_s(), (each.mailbox for each in local)
        messages = {
            extension: ReceivedMessage(sender, fields, data, request_id, queue_id)
            for extension, request_id in await identify_message(sender, data, time_s, extensions)
        }
        results = await self._deliverer.deliver(messages, local, shared, originals)
        replies, pacer = [], Pacer()
        for path, destinations in recipients:
            failures = []
            for each in destinations:
                reply = self._report(message, path.address, each.account_id, results[each])
                # One member of an alias cannot reject the message for the others.
                if reply and (len(destinations) == 1 or not isinstance(results[each], Rejection)):
                    failures.append(reply)
                await pacer.checkpoint()
            if path.notify_success and sender and not failures and self._notifier is not None:
                # Every attempt must choose the same account, which remembers the request id.
                first = min(destinations)
                try:
                    await self._notifier.notify(
                        messages[first.mailbox], transaction.envelope_id, path, local[first]
                    )
                except errors.MailraftError as error:
                    failures.append(error_to_reply(error))
            # A temporary failure takes precedence over a permanent one, because the retry skips
            # the accounts that succeeded.
            replies.append(self._finalize_reply(message, min(failures, default=DELIVERED)))
        if self._quota_warnings is not None:
            delivered = [
                each for key, each in local.items() if isinstance(results[key], Disposition)
            ]
            await self._quota_warnings.check(delivered, len(fields) + len(data))
        return replies

    def _report(
        self, message: LoggedMessage, address: str, account_id: str, result: DeliveryResult
    ) -> str:
        """Log the result for one account. Return the reply for a failure, or else ""."""
        record, reply = self._mail_log.record_delivery, ""
        if isinstance(result, Disposition):
            record(message, address, result.outcome, account=account_id, mailboxes=result.mailboxes)
        elif isinstance(result, Rejection):
            reply = f"550 5.7.1 {result.reason}"
            # The reason is the user's own text, which does not belong in the log.
            record(message, address, "rejected", account=account_id)
        else:
            reply = error_to_reply(result)
            record(message, address, classify_reply(reply), account=account_id, reply=reply)
        return reply

    def _finalize_reply(self, message: LoggedMessage, reply: str) -> str:
        self._metrics.recipients.labels(classify_reply(reply)).inc()
        return append_id(reply, message.id)


class _LmtpSession:
    """The protocol state and the command handlers of one LMTP connection."""

    def __init__(self, lmtp: Lmtp, stream: ProtocolStream) -> None:
        self._lmtp, self._stream = lmtp, stream
        self._greeted = False
        self._transaction: _MailTransaction | None = None
        self._queue_id = ""  # XFORWARD sets this for the next transaction.
        self._error_count = 0

    async def run(self) -> None:
        """Send the greeting, and execute LMTP commands until ConnectionClosedError is raised."""
        await self._reply(f"220 {self._lmtp.name} LMTP mailraft")
        pacer = Pacer()
        while True:
            await pacer.checkpoint()
            try:
                line = await self._stream.read_line(LINE_MAX_BYTES)
            except LineTooLongError:
                await self._reject("500 5.5.2 the line is too long")
                continue
            # Postfix passes on senders in any 8-bit encoding.
            verb, _, arguments = line.decode(errors="surrogateescape").partition(" ")
            if command := _COMMANDS.get(verb.upper()):
                await command(self, arguments.strip(" \t"))
            elif _INVALID_UTF8.search(verb):
                await self._reject("500 5.5.2 the command is not UTF-8")
            elif verb.upper() in {"HELO", "EHLO"}:
                await self._reject("500 5.5.1 this is LMTP: use LHLO")
            else:
                await self._reject("500 5.5.1 unknown command")

    def end_transaction(self) -> None:
        """Discard the envelope and the data of the current mail transaction, if there is one."""
        self._queue_id = ""
        if self._transaction is not None:
            self._lmtp.busy_sessions.discard(self)
            self._transaction.spool.close()
            self._transaction = None

    async def _reply(self, *lines: str) -> None:
        # Some replies quote an address or an alias, which must not end the line.
        safe = (_UNPRINTABLE.sub("?", line)[:REPLY_MAX_BYTES] for line in lines)
        await self._stream.write("".join(f"{line}\r\n" for line in safe).encode())

    async def _reject(self, reply: str) -> None:
        self._error_count += 1
        await self._reply(reply)
        if self._error_count >= BAD_COMMANDS_MAX:
            await self._disconnect("421 4.7.0 too many errors")

    async def _disconnect(self, reply: str) -> NoReturn:
        await self._reply(reply)
        raise ConnectionClosedError

    async def _handle_lhlo(self, name: str) -> None:
        if not name:
            await self._reject("501 5.5.4 syntax: LHLO hostname")
            return
        self._greeted = True
        self.end_transaction()
        extensions = ("PIPELINING", "ENHANCEDSTATUSCODES", "8BITMIME", "SMTPUTF8", "CHUNKING")
        lines = (f"250-{each}" for each in (self._lmtp.name, *extensions, "DSN", "XFORWARD IDENT"))
        await self._reply(*lines, f"250 SIZE {limits.UPLOAD_MAX_BYTES}")

    async def _handle_xforward(self, arguments: str) -> None:
        """Accept Postfix's queue id, which is then known even if every recipient is refused."""
        if not self._greeted or self._transaction is not None:
            await self._reject("503 5.5.1 XFORWARD must follow LHLO and precede MAIL")
            return
        if ident := _XFORWARD_IDENT.search(arguments):
            self._queue_id = ident[1]
        await self._reply("250 2.0.0 ok")

    async def _handle_mail(self, arguments: str) -> None:
        path = parse_path("FROM", arguments)
        if not self._greeted:
            await self._reject("503 5.5.1 send LHLO first")
        elif self._transaction is not None:
            await self._reject("503 5.5.1 nested MAIL command")
        elif path is None:
            await self._reject("501 5.5.4 syntax: MAIL FROM:<address>")
        else:
            message = LoggedMessage(secrets.token_hex(6), path.address, self._queue_id)
            self._queue_id = ""
            if path.size_bytes > limits.UPLOAD_MAX_BYTES:
                await self._reply(self._lmtp.refuse(message, "", TOO_LARGE))
                return
            self._transaction = _MailTransaction(
                message, self._lmtp.budget.open(), path.envelope_id
            )
            self._lmtp.busy_sessions.add(self)
            # The replies to pipelined commands share a packet (RFC 2920 section 3.2).
            self._stream.write_later(b"250 2.1.0 ok\r\n")

    async def _handle_rcpt(self, arguments: str) -> None:
        path, transaction = parse_path("TO", arguments), self._transaction
        if transaction is None:
            # With PIPELINING, RCPT commands follow a rejected MAIL, so they do not count as errors.
            await self._reply("503 5.5.1 send MAIL first")
        elif transaction.chunking:
            await self._reject("503 5.5.1 RCPT is not allowed after BDAT")
        elif path is None:
            await self._reject("501 5.5.4 syntax: RCPT TO:<address>")
        elif len(transaction.recipients) >= RECIPIENTS_MAX:
            await self._reply("452 4.5.3 too many recipients")
        elif rejection := await self._add_recipient(transaction, path):
            await self._reply(self._lmtp.refuse(transaction.message, path.address, rejection))
        elif len(transaction.recipients) == 1:
            self._stream.write_later(b"250 2.1.5 ok\r\n")
        else:  # The MTA would time out if it had to wait for many slow lookups.
            await self._reply("250 2.1.5 ok")

    async def _add_recipient(self, transaction: _MailTransaction, path: EnvelopePath) -> str:
        """Add a recipient to the transaction.

        Return the rejection reply, or "" if it is accepted.
        """
        if _INVALID_UTF8.search(path.address):
            return UNKNOWN_USER
        try:
            # The waits would add up for a message with many recipients.
            async with nullcontext() if transaction.recipients else self._lmtp.lookups.join():
                destinations = await self._lmtp.addresses.resolve(path.address)
        except ExternalTargetError as error:
            return f"451 4.3.5 the MTA has to expand this alias: {error}"
        except errors.MailraftError as error:
            return error_to_reply(error)
        if not destinations:
            return UNKNOWN_USER
        transaction.recipients.append((path, destinations))
        return ""

    async def _handle_data(self, _: str) -> None:
        transaction = self._transaction
        if transaction is None or not transaction.recipients:
            # A pipelining MTA sends DATA before it knows that all recipients were rejected.
            await self._reply("503 5.5.1 no valid recipients")
        elif transaction.chunking:
            await self._reject("503 5.5.1 DATA is not allowed after BDAT")
        else:
            await self._reply("354 end data with <CR><LF>.<CR><LF>")
            await transaction.receive(self._stream.read_dot_terminated())
            await self._finish(transaction)

    async def _handle_bdat(self, arguments: str) -> None:
        match, transaction = _BDAT.fullmatch(arguments), self._transaction
        if match is None:
            # Without a size, the data cannot be distinguished from commands.
            await self._disconnect("501 5.5.4 syntax: BDAT size [LAST]")
        size_bytes = int(match[1])
        # The data is too large to be worth discarding.
        if size_bytes > 2 * limits.UPLOAD_MAX_BYTES:
            await self._disconnect(TOO_LARGE)
        if transaction is None or not transaction.recipients:
            async for _ in self._stream.read_chunks(size_bytes):
                pass
            await self._reply("503 5.5.1 no valid recipients")
            return
        transaction.chunking = True
        await transaction.receive(self._stream.read_chunks(size_bytes))
        if match[2]:
            await self._finish(transaction)
        else:
            await self._reply(transaction.rejection or f"250 2.0.0 {size_bytes} bytes")

    async def _finish(self, transaction: _MailTransaction) -> None:
        replies = await self._lmtp.deliver(transaction)
        self.end_transaction()
        self._error_count = 0
        await self._reply(*replies)

    async def _handle_rset(self, _: str) -> None:
        self.end_transaction()
        await self._reply("250 2.0.0 ok")

    async def _handle_noop(self, _: str) -> None:
        await self._reply("250 2.0.0 ok")

    async def _handle_vrfy(self, _: str) -> None:
        await self._reply("252 2.5.0 cannot verify the user; use RCPT")

    async def _handle_quit(self, _: str) -> None:
        await self._disconnect("221 2.0.0 bye")


_COMMANDS: Mapping[str, Callable[[_LmtpSession, str], Awaitable[None]]] = {
    "LHLO": _LmtpSession._handle_lhlo,
    "XFORWARD": _LmtpSession._handle_xforward,
    "MAIL": _LmtpSession._handle_mail,
    "RCPT": _LmtpSession._handle_rcpt,
    "DATA": _LmtpSession._handle_data,
    "BDAT": _LmtpSession._handle_bdat,
    "RSET": _LmtpSession._handle_rset,
    "NOOP": _LmtpSession._handle_noop,
    "VRFY": _LmtpSession._handle_vrfy,
    "QUIT": _LmtpSession._handle_quit,
}
