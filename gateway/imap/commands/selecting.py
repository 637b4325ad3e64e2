"""Opening and closing a mailbox: SELECT, EXAMINE, CLOSE, UNSELECT."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mailraft.client import MailraftError
from mailraft.client.paths import SEPARATOR
from mailraft.gateway.imap.commands.changing import expunge_deleted
from mailraft.gateway.imap.errors import BadError
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar import output
from mailraft.gateway.imap.mailbox import folders, opening, uids
from mailraft.gateway.imap.mailbox.selected import Selected

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Connection, Handler


async def _select(connection: Connection, command: c.Select) -> str:
    mail, account, out = connection.mail, connection.account, connection.out
    if command.resync is not None and "QRESYNC" not in connection.enabled:
        raise BadError("ENABLE QRESYNC first")
    connection.updates.clear()
    if connection.selected is not None:
        connection.selected = None
        out.untagged("OK [CLOSED] The other mailbox is closed")
    if command.condstore:
        connection.enabled.add("CONDSTORE")
    mailbox = await folders.find(mail, account, command.mailbox)
    index = connection.shared.indexes.of(account, mailbox)
    selected = Selected(account, mailbox, index, command.read_only)
    ranges, first_unseen = await opening.read(mail, selected, mailbox)
    selected.map = uids.UidMap(ranges)
    selected.met_keywords = connection.shared.keywords.setdefault(
        (connection.incarnation, selected.key), set()
    )
    selected.meet(selected.keywords)
    selected.keywords |= selected.met_keywords
    connection.selected = selected
    out.untagged(f"{len(selected.map)} EXISTS")
    if "IMAP4REV2" in connection.enabled:
        out.untagged("LIST () ", f'"{SEPARATOR}" ', output.mailbox(command.mailbox, True))
    else:
        # Where nobody was before, nothing is recent.
        first = connection.recent.first(selected.key, selected.uid_next)
        connection.tell_recent([(first, selected.uid_next)])
        if number := selected.map.number(first_unseen):
            out.untagged(f"OK [UNSEEN {number}] The first that is not seen")
    connection.tell_all_flags()
    out.untagged(f"OK [UIDVALIDITY {selected.uid_validity}] UIDs are valid")
    out.untagged(f"OK [UIDNEXT {selected.uid_next}] The next UID")
    out.untagged(f"OK [HIGHESTMODSEQ {selected.modseq}] The last change")
    out.untagged(f"OK [MAILBOXID ({selected.mailbox_id})] Its name for ever")
    if command.resync is not None and command.resync.uid_validity == selected.uid_validity:
        try:
            await _tell_since(connection, command.resync)
        except MailraftError:
            connection.selected = None  # as the client takes it after NO
            raise
    return f"[READ-{'ONLY' if command.read_only else 'WRITE'}] Selected"


async def _tell_since(connection: Connection, resync: c.Resync) -> None:
    """What went and what changed while the client was away."""
    known = resync.known.ranges if resync.known else ()
    selected = connection.mailbox()
    gone, changed = await selected.changes_since(connection.mail, resync.modseq, known)
    if gone:
        connection.out.untagged("VANISHED (EARLIER) ", uids.written(gone))
    for change in changed:
        told = selected.flags_of(change.uid, change.keywords, change.deleted)
        connection.tell_flags(selected.map.number(change.uid), change.uid, told, change.modseq)
        await connection.out.room()


async def _close(connection: Connection, command: c.Close) -> str:
    selected = connection.mailbox()
    if command.expunge and not selected.read_only:
        await expunge_deleted(connection, selected.map.ranges)
    connection.selected = None
    return "Closed"


HANDLERS: dict[type, Handler] = {c.Select: _select, c.Close: _close}
