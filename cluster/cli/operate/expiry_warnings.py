"""Shows the mailboxes that an operator may not expect a cluster-wide age to empty."""

from __future__ import annotations

from mailraft.accounts.expiring_roles import find_unusual_mailboxes
from mailraft.cluster.cli.output import print_warnings
from mailraft.cluster.cli.session import CommandSession
from mailraft.v1 import admin_pb2
from mailraft.wire import errors, expiry


async def warn_of_unusual_mailboxes(session: CommandSession, requested: admin_pb2.Settings) -> None:
    """Name each mailbox to which a requested age applies under a name other than Trash or Junk."""
    roles = [role for role, field in expiry.SETTINGS.items() if getattr(requested, field)]
    if not roles:
        return
    try:
        found = await find_unusual_mailboxes(session.client, roles)
    except errors.MailraftError as error:
        print_warnings([f"cannot list the mailboxes to which the age applies: {error.message}"])
        return
    warnings = [
        f"{each.account}: {each.mailbox!r} with {each.messages} messages expires as {each.role}"
        for each in found
    ]
    if warnings:
        warnings.append(
            "to keep their mail, run: mailraft mailbox set-expiry ACCOUNT MAILBOX never"
        )
    print_warnings(warnings)
