"""The IDLE command, which sends mailbox changes as they occur (RFC 9051 section 6.3.13)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mailraft.gateway.imap.errors import BadError
from mailraft.gateway.imap.grammar import commands as c

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Connection, Handler

_LINE_MAX_BYTES = 1000


async def _idle(connection: Connection, _: c.Idle) -> str:
    connection.out.line("+ Idling")
    connection.changed.set()
    line = await connection.send_updates_until(connection.reader.line(_LINE_MAX_BYTES), idling=True)
    if line.strip().upper() != b"DONE":
        raise BadError("Expected DONE to end IDLE")
    return "IDLE completed"


HANDLERS: dict[type, Handler] = {c.Idle: _idle}
