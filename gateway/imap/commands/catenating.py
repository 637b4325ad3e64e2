"""CATENATE (RFC 4469), which builds a message from text and from IMAP URLs (RFC 5092)."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import unquote

from mailraft.client import Consistency, errors
from mailraft.gateway.common.pacing import paced
from mailraft.gateway.common.spool import Spool, SpooledMessage
from mailraft.gateway.imap.errors import ImapError, NoError
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar.fetch import Section, section_of
from mailraft.gateway.imap.grammar.scanner import Piece, Scanner, normalize_inbox
from mailraft.gateway.imap.mailbox import folders
from mailraft.gateway.imap.message.content import Content, chosen_fields
from mailraft.v1 import common_pb2, mailbox_pb2

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Connection

# A URL without a mailbox name refers to the selected mailbox.
_URL = re.compile(
    r"(?:/(?P<mailbox>[^;]+?)(?:;uidvalidity=(?P<validity>\d{1,10}))?/)?"
    r";uid=(?P<uid>\d{1,10})(?:/;section=(?P<section>[^;/]+))?"
    r"(?:/;partial=(?P<start>\d{1,10})(?:\.(?P<count>[1-9]\d{0,9}))?)?",
    re.IGNORECASE | re.ASCII,
)
_HEADER_MAX_BYTES = 2 * 1024 * 1024
# Such a URL can be echoed between the quotes of a response code.
_SAFE_URL = re.compile(r"[ !#-\[^-~]{1,1000}")


async def assemble(
    connection: Connection, message: c.Appended, spool: Spool, max_bytes: int
) -> SpooledMessage:
    """Join the text and the URL parts of an appended message into its content.

    The data that each URL refers to is copied to the spool. Raises NoError if a URL cannot be
    resolved, or if the message would exceed max_bytes.
    """
    segments: list[Piece] = []
    left = max_bytes
    async for part in paced(message.parts):
        if isinstance(part, str):
            start = len(spool)
            await _copy_url(connection, part, spool, left)
            segments.append(spool.extent_from(start))
        else:
            segments.append(part)
        check_size(len(segments[-1]), left)
        left -= len(segments[-1])
    return SpooledMessage(segments)


def check_size(size_bytes: int, max_bytes: int) -> None:
    """Raise NoError with the code TOOBIG if a message exceeds max_bytes (RFC 4469, RFC 7889)."""
    if size_bytes > max_bytes:
        raise NoError("Message is too large", "TOOBIG")


async def _copy_url(connection: Connection, url: str, spool: Spool, max_bytes: int) -> None:
    found = _URL.fullmatch(url)
    with suppress(errors.MessageNotFoundError, errors.MailboxNotFoundError):
        source = await _resolve(connection, found) if found else None
        if found and source and await _copy_section(*source, found, spool, max_bytes):
            return
    shown = url if _SAFE_URL.fullmatch(url) else ""
    raise NoError("URL does not refer to an existing message or message part", f'BADURL "{shown}"')


async def _resolve(connection: Connection, url: re.Match[str]) -> tuple[Content, Section] | None:
    mail, account = connection.mail, connection.account
    try:
        mailbox = await _find_mailbox(connection, url["mailbox"])
        words = Scanner([f"{unquote(url['section'] or '')}]".encode()])
        section = section_of(words)
        words.expect(b"]")
        words.end()
    except ImapError:
        return None
    if url["validity"] and int(url["validity"]) != mailbox.uid_validity:
        return None
    if not 0 < int(url["uid"]) < mailbox.uid_next:
        return None
    uid_set = common_pb2.UidSet(
        mailbox_id=mailbox.id, uid_validity=mailbox.uid_validity, ranges=[int(url["uid"])] * 2
    )
    page = await mail.get_messages(account, uid_set, consistency=Consistency.SESSION)
    return (Content(mail, account, page.messages[0]), section) if page.messages else None


async def _find_mailbox(connection: Connection, encoded: str | None) -> mailbox_pb2.Mailbox:
    mail, account = connection.mail, connection.account
    if encoded is not None:
        return await folders.find(mail, account, normalize_inbox(unquote(encoded)))
    _, mailbox_id, _ = connection.mailbox().key
    return await mail.get_mailbox(account, mailbox_id, consistency=Consistency.LINEARIZABLE)


async def _copy_section(
    content: Content, section: Section, url: re.Match[str], spool: Spool, max_bytes: int
) -> bool:
    """Copy the message section that a URL refers to into the spool.

    Return False if the message has no such section.
    """
    place = await content.place(section)
    if place is None:
        return False
    skipped = int(url["start"] or 0)
    end = skipped + int(url["count"]) if url["count"] else None
    if section.fields:
        header = await content.read(place[0], min(place[1], _HEADER_MAX_BYTES))
        others = section.text.endswith("NOT")
        fields = await asyncio.to_thread(chosen_fields, header, section.fields, others)
        await spool.write(fields[skipped:end])
        return True
    offset, size = place
    wanted = range(size)[skipped:end]
    check_size(len(wanted), max_bytes)
    if wanted:
        async for chunk in content.chunks(offset + wanted.start, len(wanted)):
            await spool.write(chunk)
    return True
