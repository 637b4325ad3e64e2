"""The commands GETQUOTA and GETQUOTAROOT (RFC 9208).

An account has a single quota root, which covers all of its mailboxes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from mailraft.client import Consistency
from mailraft.gateway.imap.errors import NoError
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar import output
from mailraft.gateway.imap.mailbox import names

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Connection, Handler


async def _quota(connection: Connection, command: c.GetQuota) -> str:
    mail, account = connection.mail, connection.account
    if command.root is None:
        # The mailbox need not exist (RFC 9208 section 4.2.2), but its name is echoed.
        names.validate(command.mailbox)
        name = output.mailbox(command.mailbox, connection.utf8)
        connection.out.untagged("QUOTAROOT ", name, ' ""')
    elif command.root:
        raise NoError("Quota root does not exist", "NONEXISTENT")
    found = await mail.get_account(account, consistency=Consistency.LINEARIZABLE)
    parts = []
    if found.quota.max_bytes:
        used, limit = found.usage.bytes, found.quota.max_bytes
        parts.append(f"STORAGE {-(-used // 1024)} {limit // 1024}")
    if found.quota.max_messages:
        parts.append(f"MESSAGE {found.usage.messages} {found.quota.max_messages}")
    connection.out.untagged(f'QUOTA "" ({" ".join(parts)})')
    return "GETQUOTAROOT completed" if command.root is None else "GETQUOTA completed"


HANDLERS: dict[type, Handler] = {c.GetQuota: _quota}
