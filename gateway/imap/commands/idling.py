"""The IDLE command, which sends mailbox changes as they occur (RFC 9051 section 6.3.13)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.mailboxes.imap_errors import BadError

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Handler, ImapConnection

_LINE_MAX_BYTES = 1000


async def _handle_idle(connection: ImapConnection, _: c.IdleCommand) -> str:
    connection.out.write_line("+ Idling")
    connection.changed.set()
    line = await connection.send_updates_until(
        connection.reader.read_line(_LINE_MAX_BYTES), idling=True
    )
    if line.strip().upper() != b"DONE":
        raise BadError("Expected DONE to end IDLE")
    return "Idle completed"


HANDLERS: dict[type, Handler] = {c.IdleCommand: _handle_idle}
