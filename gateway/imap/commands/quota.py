"""The commands GETQUOTA and GETQUOTAROOT (RFC 9208).

An account has a single quota root, which covers all of its mailboxes. A shared mailbox reports
no root, because the usage of its owner includes hidden mailboxes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from mailraft.client import Consistency
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar import output
from mailraft.gateway.mailboxes import names
from mailraft.gateway.mailboxes.imap_errors import NoError

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Handler, ImapConnection


async def _handle_get_quota(connection: ImapConnection, command: c.GetQuotaCommand) -> str:
    mail, account = connection.personal.mail, connection.account
    if command.root is None:
        # The mailbox need not exist (RFC 9208 section 4.2.2), but its name is echoed.
        names.validate(command.mailbox)
        name = output.format_mailbox_name(command.mailbox, connection.utf8)
        owner, _ = await connection.namespaces.locate(command.mailbox)
        if owner is not connection.personal:
            connection.out.write_untagged("QUOTAROOT ", name)
            return "Getquotaroot completed"
        connection.out.write_untagged("QUOTAROOT ", name, ' ""')
    elif command.root:
        raise NoError("Quota root does not exist", "NONEXISTENT")
    account_state = await mail.get_account(account, consistency=Consistency.LEASE)
    parts = []
    if account_state.quota.max_bytes:
        used, limit = account_state.usage.bytes, account_state.quota.max_bytes
        parts.append(f"STORAGE {-(-used // 1024)} {limit // 1024}")
    if account_state.quota.max_messages:
        parts.append(f"MESSAGE {account_state.usage.messages} {account_state.quota.max_messages}")
    connection.out.write_untagged(f'QUOTA "" ({" ".join(parts)})')
    return "Getquotaroot completed" if command.root is None else "Getquota completed"


HANDLERS: dict[type, Handler] = {c.GetQuotaCommand: _handle_get_quota}
