"""The POP3 commands of the TRANSACTION state (RFC 1939 sections 5 and 7).

The dispatcher has checked that each message number refers to a message that is not deleted.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from itertools import islice
from typing import Final

from mailraft.client import errors
from mailraft.common.pacing import Pacer
from mailraft.gateway.common.command_errors import (
    CommandFailedError,
)
from mailraft.gateway.mailboxes.content import MessageContent
from mailraft.gateway.pop3.connection import Pop3Connection
from mailraft.gateway.pop3.responses import SYS_TEMP, format_ok
from mailraft.gateway.pop3.transfer import MessageEncoder

LINES_PER_WRITE: Final = 500


async def handle_stat(connection: Pop3Connection) -> None:
    """Run STAT."""
    maildrop = connection.maildrop
    await connection.write(format_ok(f"{maildrop.count} {maildrop.total_bytes}"))


async def handle_list(connection: Pop3Connection, number: int | None = None) -> None:
    """Run LIST."""
    await _send_listing(connection, number, lambda each: b"%d" % connection.maildrop.get_size(each))


async def handle_uidl(connection: Pop3Connection, number: int | None = None) -> None:
    """Run UIDL."""
    await _send_listing(connection, number, connection.maildrop.get_uidl)


async def _send_listing(
    connection: Pop3Connection, number: int | None, get_value: Callable[[int], bytes]
) -> None:
    if number is not None:
        await connection.write(b"+OK %d %b\r\n" % (number, get_value(number)))
        return
    output = format_ok(f"{connection.maildrop.count} messages")
    numbers = connection.maildrop.iter_numbers()
    pacer = Pacer()
    while True:
        batch = list(islice(numbers, LINES_PER_WRITE))
        output += b"".join([b"%d %b\r\n" % (each, get_value(each)) for each in batch])
        if len(batch) < LINES_PER_WRITE:
            await connection.write(output + b".\r\n")
            return
        await connection.write(output, more=True)
        output = b""
        await pacer.checkpoint()  # A write does not yield to the event loop unless it must wait.


async def handle_retr(connection: Pop3Connection, number: int) -> None:
    """Run RETR."""
    status = format_ok(f"{connection.maildrop.get_size(number)} octets")
    content = await _send_message(connection, number, status, MessageEncoder())
    connection.maildrop.mark_retrieved(number, content)
    connection.shared.metrics.pop3_messages.labels("retrieved").inc()


async def handle_top(connection: Pop3Connection, number: int, body_lines: int) -> None:
    """Run TOP."""
    await _send_message(
        connection, number, format_ok(), MessageEncoder(body_lines), header_only=not body_lines
    )


async def _send_message(
    connection: Pop3Connection,
    number: int,
    status: bytes,
    encoder: MessageEncoder,
    *,
    header_only: bool = False,
) -> MessageContent:
    """Stream a message. The status line waits for the first chunk, so that it can be an error."""
    maildrop, output, sent_bytes = connection.maildrop, status, 0
    try:
        content = await maildrop.open_message(number, with_header=header_only)
        size_bytes = content.message.size_bytes
        async for chunk in _iter_stored_chunks(content):
            output += encoder.encode(chunk)
            sent_bytes += len(chunk)
            if encoder.is_complete or sent_bytes == size_bytes:
                break
            await connection.write(output, more=True)
            output = b""
    except errors.MessageNotFoundError:
        raise CommandFailedError(f"Message {number} was expunged by another session") from None
    except errors.MailraftError:
        maildrop.set_unreadable(number, True)
        raise
    if not header_only:  # The header is available even while the body is not.
        maildrop.set_unreadable(number, False)
    await connection.write(output + encoder.finish())
    return content


async def _iter_stored_chunks(content: MessageContent) -> AsyncIterator[bytes]:
    """Yield a message, beginning with the header in its record, which needs no cold body."""
    header, size_bytes = content.message.header, content.message.size_bytes
    if header:
        yield header
    async for chunk in content.iter_stored_chunks(len(header), size_bytes - len(header)):
        yield chunk


async def handle_dele(connection: Pop3Connection, number: int) -> None:
    """Run DELE."""
    # A client that pipelines RETR and DELE would otherwise lose a message that it never received.
    if connection.maildrop.is_unreadable(number):
        raise CommandFailedError(f"Message {number} could not be retrieved and is kept", SYS_TEMP)
    connection.maildrop.mark_deleted(number)
    await connection.write(format_ok("Marked as deleted"))


async def handle_rset(connection: Pop3Connection) -> None:
    """Run RSET."""
    connection.maildrop.reset()
    await connection.write(format_ok())


async def handle_noop(connection: Pop3Connection) -> None:
    """Run NOOP."""
    await connection.write(format_ok())
