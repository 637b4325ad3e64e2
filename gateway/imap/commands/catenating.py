"""CATENATE (RFC 4469), which builds a message from text and from IMAP URLs (RFC 5092)."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import unquote

from mailraft.client import Consistency, errors
from mailraft.common.pacing import iterate_paced
from mailraft.gateway.common.spool import Spool, SpooledMessage
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar.fetch import parse_section
from mailraft.gateway.imap.grammar.scanner import CommandScanner, Piece
from mailraft.gateway.imap.mailbox.context import AccountContext
from mailraft.gateway.mailboxes.content import MessageContent, select_named_fields
from mailraft.gateway.mailboxes.imap_errors import ImapError, NoError
from mailraft.gateway.mailboxes.names import normalize_inbox
from mailraft.gateway.mailboxes.section_spec import SectionSpec
from mailraft.v1 import common_pb2, mailbox_pb2

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import ImapConnection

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
    connection: ImapConnection, message: c.AppendData, spool: Spool, max_bytes: int
) -> SpooledMessage:
    """Join the text and the URL parts of an appended message into its content.

    The data that each URL refers to is copied to the spool. Raises NoError if a URL cannot be
    resolved, or if the message would exceed max_bytes.
    """
    segments: list[Piece] = []
    remaining_bytes = max_bytes
    async for part in iterate_paced(message.parts):
        if isinstance(part, str):
            start = len(spool)
            await _copy_url(connection, part, spool, remaining_bytes)
            segments.append(spool.get_extent_from(start))
        else:
            segments.append(part)
        check_size(len(segments[-1]), remaining_bytes)
        remaining_bytes -= len(segments[-1])
    return SpooledMessage(segments)


def check_size(size_bytes: int, max_bytes: int) -> None:
    """Raise NoError with the code TOOBIG if a message exceeds max_bytes (RFC 4469, RFC 7889)."""
    if size_bytes > max_bytes:
        raise NoError("Message is too large", "TOOBIG")


async def _copy_url(connection: ImapConnection, url: str, spool: Spool, max_bytes: int) -> None:
    url_match = _URL.fullmatch(url)
    with suppress(errors.MessageNotFoundError, errors.MailboxNotFoundError):
        source = await _resolve(connection, url_match) if url_match else None
        if url_match and source and await _copy_section(*source, url_match, spool, max_bytes):
            return
    echoed_url = url if _SAFE_URL.fullmatch(url) else ""
    raise NoError(
        "URL does not refer to an existing message or message part", f'BADURL "{echoed_url}"'
    )


async def _resolve(
    connection: ImapConnection, url: re.Match[str]
) -> tuple[MessageContent, SectionSpec] | None:
    try:
        owner, mailbox = await _find_mailbox(connection, url["mailbox"])
        scanner = CommandScanner([f"{unquote(url['section'] or '')}]".encode()])
        section = parse_section(scanner)
        scanner.expect(b"]")
        scanner.expect_end()
    except ImapError:
        return None
    if url["validity"] and int(url["validity"]) != mailbox.uid_validity:
        return None
    if not 0 < int(url["uid"]) < mailbox.uid_next:
        return None
    uid_set = common_pb2.UidSet(
        mailbox_id=mailbox.id, uid_validity=mailbox.uid_validity, ranges=[int(url["uid"])] * 2
    )
    mail, account = owner.mail, owner.account
    page = await mail.get_messages(account, uid_set, consistency=Consistency.SESSION)
    return (MessageContent(mail, account, page.messages[0]), section) if page.messages else None


async def _find_mailbox(
    connection: ImapConnection, encoded: str | None
) -> tuple[AccountContext, mailbox_pb2.Mailbox]:
    if encoded is not None:
        return await connection.namespaces.find(normalize_inbox(unquote(encoded)), "r")
    selected = connection.require_selected()
    if selected.owner.is_shared:  # APPEND does not begin with this check.
        await selected.read_rights()
    return selected.owner, await selected.mail.get_mailbox(
        selected.account, selected.mailbox_id, consistency=Consistency.LEASE
    )


async def _copy_section(
    content: MessageContent, section: SectionSpec, url: re.Match[str], spool: Spool, max_bytes: int
) -> bool:
    """Copy the message section that a URL refers to into the spool.

    Return False if the message has no such section.
    """
    byte_range = await content.locate_section(section)
    if byte_range is None:
        return False
    skipped = int(url["start"] or 0)
    end = skipped + int(url["count"]) if url["count"] else None
    if section.fields:
        header = await content.read(byte_range[0], min(byte_range[1], _HEADER_MAX_BYTES))
        negate = section.text.endswith("NOT")
        fields = await asyncio.to_thread(select_named_fields, header, section.fields, negate)
        await spool.write(fields[skipped:end])
        return True
    offset, size = byte_range
    offsets = range(size)[skipped:end]
    check_size(len(offsets), max_bytes)
    if offsets:
        async for chunk in content.iter_chunks(offset + offsets.start, len(offsets)):
            await spool.write(chunk)
    return True
