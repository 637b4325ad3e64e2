"""The LMTP server (RFC 2033), which sends a separate reply for each recipient of a message.

A failure that may be temporary gets a 4xx reply, so that the MTA retries.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import dataclass, field
from typing import Final, NoReturn

from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.client import AsyncClient
from mailraft.common.pacing import Pacer
from mailraft.gateway.common.account_memory import AccountMemory
from mailraft.gateway.common.admission import (
    MTA_BUDGET_S,
    AdmissionRefusedError,
    GatewayAdmission,
    derive_queue_name,
)
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.quota_grace import NO_GRACE, QuotaGrace
from mailraft.gateway.common.spool import Spool, SpoolBudget, SpoolFullError
from mailraft.gateway.common.stream import (
    ConnectionClosedError,
    IdleTimeoutError,
    LineTooLongError,
    ProtocolStream,
)
from mailraft.gateway.delivery.call_groups import CallGroups
from mailraft.gateway.delivery.envelope import EnvelopePath, parse_path
from mailraft.gateway.delivery.header import QUEUE_ID_PATTERN, ReceivedHeader
from mailraft.gateway.delivery.notifications import SuccessNotifier
from mailraft.gateway.delivery.recipients import ResolvedRecipient
from mailraft.gateway.delivery.replies import REPLY_MAX_BYTES, TOO_LARGE, UNKNOWN_USER, append_id
from mailraft.gateway.delivery.service import DeliveryEnvelope, LocalDelivery
from mailraft.gateway.filtering.service import MailFilter
from mailraft.gateway.mailboxes.defaults import DefaultMailboxes
from mailraft.gateway.maillog.writer import LoggedMessage, MailLog
from mailraft.gateway.quota.warning_mail import QuotaWarnings
from mailraft.wire import errors, limits
from mailraft.wire.memory import KIB, MIB, process_budget

LINE_MAX_BYTES: Final = 4_096  # The limit for one command line.
IDLE_TIMEOUT_S: Final = 300.0  # RFC 5321 section 4.5.3.2.7
RECIPIENTS_MAX: Final = limits.RECIPIENTS_PER_DELIVERY_MAX
BAD_COMMANDS_MAX: Final = 20
# This bounds the lookups that can follow the data. Postfix sends up to 50 recipients by default.
CACHED_RECIPIENTS_MAX: Final = 64

_PIPELINED_DATA = re.compile(
    rb"(?:RCPT [^\n]{0,%d}+\n){0,%d}+(?:DATA\r?\n|BDAT )"
    % (LINE_MAX_BYTES, CACHED_RECIPIENTS_MAX - 1),
    re.IGNORECASE,
)
# These are the local parts of the default senders of address probes in Exim and Postfix.
_PROBE_SENDERS: Final = frozenset({"", "double-bounce"})
_BDAT = re.compile(r"(\d+)( LAST)?", re.IGNORECASE | re.ASCII)
_UNPRINTABLE = re.compile(r"[^ -~]")
_INVALID_UTF8 = re.compile(r"[\udc80-\udcff]")
_XFORWARD_IDENT = re.compile(
    rf"(?:\A| )IDENT=({QUEUE_ID_PATTERN})(?: |\Z)", re.IGNORECASE | re.ASCII
)
_BUSY: Final = "451 4.3.2 too much mail is waiting for this recipient: try again later"
_NO_MEMORY: Final = "452 4.3.1 insufficient memory: try again later"
# Besides its spool, a transaction holds its envelope.
_TRANSACTION_BYTES = 32 * KIB
_TRANSACTION_MEMORY = process_budget.get_pool("lmtp_transactions", 16 * MIB)
# Only a larger message fills the buffers of its connection.
_SMALL_MESSAGE_MAX_BYTES: Final = 32 * KIB
_BUFFER_BYTES = 480 * KIB
_BUFFER_MEMORY = AccountMemory("lmtp_buffers", 15 * MIB)


@dataclass(slots=True)
class _MailTransaction:
    """One LMTP mail transaction: the envelope of a message, and the data received so far."""

    message: LoggedMessage
    spool: Spool
    envelope_id: str = ""
    recipients: list[ResolvedRecipient] = field(default_factory=list)
    chunking: bool = False  # Whether BDAT has been used.
    rejection: str = ""  # The reply for all recipients once the data has been rejected.
    header: ReceivedHeader | None = None  # This outlives the spool of rejected data, for the log.
    # The first recipient's account, against which the message is queued and counted.
    account_id: str = ""
    buffer_memory: ExitStack | None = None

    async def receive(self, chunks: AsyncIterator[bytes]) -> None:
        """Append message data to the spool. After a rejection, the remaining data is discarded."""
        async for chunk in chunks:
            if self.rejection:
                continue
            if len(self.spool) + len(chunk) > limits.UPLOAD_MAX_BYTES:
                self.reject(TOO_LARGE)
                continue
            try:
                self._reserve_buffers(len(self.spool) + len(chunk))
                await self.spool.write(chunk)
            except errors.OverloadedError:
                self.reject(_NO_MEMORY)
            except SpoolFullError as error:
                self.reject(f"452 4.3.1 {error}: try again later")

    def reject(self, reply: str) -> None:
        """Discard the data, and give all recipients this reply."""
        self.rejection = reply
        self.header = ReceivedHeader(self.spool.get_extent_from(0))
        self.close()

    def close(self) -> None:
        """Release the spool and the memory of the data."""
        self.spool.close()
        if self.buffer_memory is not None:
            self.buffer_memory.close()

    def _reserve_buffers(self, received_bytes: int) -> None:
        if received_bytes > _SMALL_MESSAGE_MAX_BYTES and self.buffer_memory is None:
            self.buffer_memory = ExitStack()
            self.buffer_memory.enter_context(_BUFFER_MEMORY.hold(self.account_id, _BUFFER_BYTES))


class Lmtp:
    """The LMTP server, which passes the messages of an MTA to the delivery agent.

    Without `delivery`, it creates an agent of its own from the other arguments.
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
        delivery: LocalDelivery | None = None,
        admission: GatewayAdmission | None = None,
    ) -> None:
        self.admission = admission or GatewayAdmission()
        self.addresses = addresses
        self.name = name
        self.budget = budget
        self._delivery = delivery or LocalDelivery(
            mail,
            addresses,
            budget,
            metrics,
            quota_warnings=quota_warnings,
            mail_filter=mail_filter,
            mail_log=mail_log,
            default_mailboxes=default_mailboxes,
            notifier=notifier,
            quota_grace=quota_grace,
        )
        self.busy_sessions = self._delivery.transactions
        self.lookups = CallGroups(self.busy_sessions)
        self.recipients = self._delivery.lookups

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
        self._delivery.refuse(message, address, reply)
        return append_id(reply, message.id)

    async def deliver(self, transaction: _MailTransaction) -> Sequence[str]:
        """Store the message of a transaction, and return the LMTP reply for each recipient."""
        message = transaction.message
        recipients = transaction.recipients
        envelope = DeliveryEnvelope(
            message.sender, recipients, message.id, message.queue_id, transaction.envelope_id
        )
        if reply := transaction.rejection:
            assert transaction.header is not None
            logged = envelope.describe(transaction.header, 0)
            return [self.refuse(logged, each.path.address, reply) for each in recipients]
        outcomes = await self._delivery.deliver(envelope, transaction.spool.get_extent_from(0))
        return [append_id(each.reply, message.id) for each in outcomes]


class _LmtpSession:
    """The protocol state and the command handlers of one LMTP connection."""

    def __init__(self, lmtp: Lmtp, stream: ProtocolStream) -> None:
        self._lmtp, self._stream = lmtp, stream
        self._seat = lmtp.admission.create_seat("lmtp", MTA_BUDGET_S)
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
            _TRANSACTION_MEMORY.release(_TRANSACTION_BYTES)
            self._transaction.close()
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
            try:
                _TRANSACTION_MEMORY.reserve(_TRANSACTION_BYTES)
            except errors.OverloadedError:
                await self._reply(self._lmtp.refuse(message, "", _NO_MEMORY))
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
        recipient = None
        if self._may_use_cache(transaction):
            recipient = await self._lmtp.recipients.guess(path)
        if recipient is None:
            recipient = await self._resolve(transaction, path)
        if recipient.refusal:
            return recipient.refusal
        if not transaction.recipients:
            transaction.account_id = next(iter(recipient.destinations)).account_id
            transaction.spool = self._lmtp.budget.open_for_recipient(transaction.account_id)
        transaction.recipients.append(recipient)
        return ""

    def _may_use_cache(self, transaction: _MailTransaction) -> bool:
        """Return whether a refusal after the data has the same effect as one at RCPT.

        That is so if the MTA has already asked to send the data, because it then has the message in
        its queue. An MTA that waits for the reply to RCPT may be verifying the address. After a
        wrong answer, it would accept mail that it can only bounce (backscatter).
        """
        return (
            len(transaction.recipients) < CACHED_RECIPIENTS_MAX
            and self._stream.has_pending(_PIPELINED_DATA)
            # Postfix's probes include DATA with `lmtp_address_verify_target = data`.
            and transaction.message.sender.partition("@")[0] not in _PROBE_SENDERS
        )

    async def _resolve(
        self, transaction: _MailTransaction, path: EnvelopePath
    ) -> ResolvedRecipient:
        try:
            with self._seat:
                await self._take_seat(derive_queue_name(self._lmtp.addresses, path.address), "RCPT")
                # The waits would add up for a message with many recipients.
                async with nullcontext() if transaction.recipients else self._lmtp.lookups.join():
                    return await self._lmtp.recipients.resolve(path)
        except AdmissionRefusedError:
            return ResolvedRecipient(path, {}, refusal=_BUSY)

    async def _take_seat(self, account_id: str, kind: str, size_bytes: int = 0) -> None:
        # A transaction in the queue makes no call, so it is no reason for others to wait in groups.
        self._lmtp.busy_sessions.discard(self)
        try:
            await self._seat.take(account_id, kind, size_bytes)
        finally:
            self._lmtp.busy_sessions.add(self)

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
        with self._seat:
            if not transaction.rejection:
                size_bytes = len(transaction.spool)
                kind = "large DATA" if size_bytes > limits.UPLOAD_ABOVE_BYTES else "DATA"
                try:
                    await self._take_seat(transaction.account_id, kind, size_bytes)
                except AdmissionRefusedError:
                    transaction.reject(_BUSY)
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
