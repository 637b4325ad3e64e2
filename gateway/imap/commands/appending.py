"""APPEND (RFC 9051 section 6.3.12), of several messages at once (RFC 3502)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mailraft.client import NewMessage, errors
from mailraft.gateway.imap.commands.catenating import joined
from mailraft.gateway.imap.errors import BadError, NoError
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.mailbox import flags, folders, uids
from mailraft.gateway.imap.message.binary import without_nul
from mailraft.gateway.imap.once import once
from mailraft.gateway.imap.settings import APPENDED_MAX, APPENDED_MAX_BYTES
from mailraft.v1 import change_pb2

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Connection, Handler

_INLINE_MAX_BYTES = 3 * 1024 * 1024  # of all messages of one call; more are uploaded before


async def _append(connection: Connection, command: c.Append) -> str:
    mail, account = connection.mail, connection.account
    if len(command.messages) > APPENDED_MAX:
        raise NoError(f"{APPENDED_MAX} messages at once are enough", "LIMIT")
    target = command.mailbox
    if target != folders.INBOX:  # the store knows that one by its role
        target = (await folders.find(mail, account, target, "TRYCREATE")).id
    new: list[c.Appended] = []
    for each in command.messages:
        new.append(await joined(connection, each) if each.parts else each)
        if sum(len(one.raw) for one in new) > APPENDED_MAX_BYTES:
            raise NoError("These messages are too large together", "TOOBIG")
    for each in new:
        if len(each.raw) > connection.settings.message_max_bytes:
            raise NoError("The message is too large", "TOOBIG")
        if not each.raw:
            raise NoError("An empty message cannot be kept", "CANNOT")
    upload = sum(len(each.raw) for each in new) > _INLINE_MAX_BYTES
    messages = []
    for each in new:
        keywords, deleted = flags.kept(each.flags)
        raw = without_nul(each.raw)
        blob_id = ""
        if upload:
            blob_id, raw = await once(mail.upload, account, raw), b""
        messages.append(NewMessage(raw, keywords, each.time, deleted, blob_id))
    try:
        made = await once(mail.append, account, messages, target)
    except errors.MailboxNotFoundError:
        raise NoError("There is no such mailbox", "TRYCREATE") from None
    places = [each.memberships[0] for each in made]
    selected = connection.selected
    if selected and selected.key == (account, places[0].mailbox_id, places[0].uid_validity):
        changes = [
            change_pb2.MailboxChange(
                uid=at.uid, modseq=at.modseq, keywords=sorted(each.keywords), deleted=at.deleted
            )
            for at, each in zip(places, messages, strict=True)
        ]
        selected.made(changes)
    numbers = uids.of(each.uid for each in places)
    return f"[APPENDUID {places[0].uid_validity} {uids.written(numbers)}] Appended"


async def _replace(connection: Connection, command: c.Replace) -> str:
    """The old one goes once the new one is there: at worst both are."""
    selected = connection.writable()
    ranges = selected.find(command.numbers)
    if uids.count(ranges) != 1:
        raise BadError("One message can be replaced")
    connection.out.untagged("OK ", await _append(connection, command.by))
    selected.known = None  # there will be more news
    [uid_set] = selected.uid_sets(ranges)
    await once(connection.mail.expunge_messages, connection.account, uid_set)
    return "Replaced"


HANDLERS: dict[type, Handler] = {c.Append: _append, c.Replace: _replace}
