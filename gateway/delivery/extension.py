"""Finds the mailbox that an address extension selects, such as `lists` for `alice+lists`."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from mailraft.accounts.special_use import infer_role
from mailraft.client import AsyncClient, Consistency, MailboxRole, errors, paths
from mailraft.gateway.filtering.mailboxes import INBOX, MailboxRef
from mailraft.v1 import mailbox_pb2

# These are the roles of the mailboxes that an address extension may select. Anyone can choose an
# extension, and mail in the other special-use mailboxes would look like the user's own or be
# deleted unread. Junk is allowed because spam filters add an extension to reach it.
EXTENSION_ROLES: Final = frozenset(
    {MailboxRole.NONE, MailboxRole.INBOX, MailboxRole.JUNK, MailboxRole.ARCHIVE}
)


async def find_extension_mailbox(mail: AsyncClient, account: str, extension: str) -> MailboxRef:
    """Return the mailbox that an address extension names, or the INBOX."""
    if not extension:
        return INBOX
    mailboxes = await mail.list_mailboxes(account, consistency=Consistency.LEASE)
    return await asyncio.to_thread(_choose_mailbox, mailboxes, extension)


def _choose_mailbox(mailboxes: Sequence[mailbox_pb2.Mailbox], extension: str) -> MailboxRef:
    try:
        target = paths.find(mailboxes, extension)
    except errors.NotFoundError, errors.BadFieldError:
        return INBOX
    by_id = {mailbox.id: mailbox for mailbox in mailboxes}
    lineage = [target]
    while parent := by_id.pop(lineage[0].parent_id, None):
        lineage.insert(0, parent)
    names = tuple(mailbox.name for mailbox in lineage)
    # A client may treat "Sent Items" as special even if another mailbox has the role.
    roles = {infer_role(names[:depth]) for depth in (1, 2)} | {int(each.role) for each in lineage}
    if int(target.role) == MailboxRole.INBOX or not roles <= EXTENSION_ROLES:
        return INBOX
    return MailboxRef(paths.SEPARATOR.join(names), target.id)
