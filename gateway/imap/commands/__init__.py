"""The handlers of the IMAP commands: one function per command, grouped by subject."""

from __future__ import annotations

from mailraft.gateway.imap.commands import (
    acl,
    appending,
    changing,
    copying,
    fetching,
    idling,
    listing,
    mailboxes,
    notifying,
    quota,
    searching,
    selecting,
    session,
)
from mailraft.gateway.imap.connection import Handler

HANDLERS: dict[type, Handler] = {
    **session.HANDLERS,
    **mailboxes.HANDLERS,
    **listing.HANDLERS,
    **selecting.HANDLERS,
    **appending.HANDLERS,
    **fetching.HANDLERS,
    **changing.HANDLERS,
    **copying.HANDLERS,
    **searching.HANDLERS,
    **idling.HANDLERS,
    **notifying.HANDLERS,
    **quota.HANDLERS,
    **acl.HANDLERS,
}
