"""Computes the short per-message values that FETCH returns and that the mailbox index searches."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from datetime import UTC, datetime

from mailraft.client import MessageView
from mailraft.gateway.imap.grammar.output import NIL, string
from mailraft.gateway.imap.mailbox import flags
from mailraft.gateway.imap.message.content import Content
from mailraft.gateway.imap.message.envelope import paced_envelope
from mailraft.gateway.imap.message.structure import body_structure
from mailraft.mime.dates import MONTH_ABBREVIATIONS
from mailraft.v1 import message_pb2
from mailraft.wire.derived_text import folded_field

SIZE = "RFC822.SIZE"
SEARCHED = ("SUBJECT", "FROM", "TO", "CC", "BCC")
# These markers replace the value of a searched field. ABSENT means that the message has no such
# field, and TRUNCATED that only the store can search all of it. Folded text is in lower case, so it
# never equals them.
ABSENT, CUT = b"ABSENT", b"CUT"

# The names of the items whose value differs after ENABLE IMAP4rev2. Indexes keep them separately.
REV2_NAMES = {"BODY": "BODY/rev2", "BODYSTRUCTURE": "BODYSTRUCTURE/rev2"}

_PREVIEW_CHARS = 200  # RFC 8970 section 3.3
_FIRST_S, _LAST_S = -62_135_596_800, 253_402_300_799  # A year must have four digits.

_OfRecord = Callable[[message_pb2.Message, message_pb2.Membership], bytes]


def _date_time(time_ms: int) -> bytes:
    """Format a time as a quoted IMAP date-time in UTC."""
    at = datetime.fromtimestamp(min(max(time_ms // 1000, _FIRST_S), _LAST_S), UTC)
    month = MONTH_ABBREVIATIONS[at.month - 1]
    return f'"{at.day:02}-{month}-{at.year:04} {at:%H:%M:%S} +0000"'.encode()


def _searched(name: str) -> _OfRecord:
    def text(message: message_pb2.Message, _: message_pb2.Membership) -> bytes:
        derived = message.derived
        if derived.truncated:
            return CUT
        found = folded_field(derived, name)
        return ABSENT if found is None else found.encode()

    return text


async def _size(content: Content) -> bytes:
    return b"%d" % await content.size()


async def _envelope(content: Content) -> bytes:
    return await paced_envelope(await content.header(), content.checkpoint)


OF_RECORD: dict[str, _OfRecord] = {
    "UID": lambda _, place: b"%d" % place.uid,
    "FLAGS": lambda message, place: flags.written(message.keywords, place.deleted),
    "INTERNALDATE": lambda message, _: _date_time(message.internal_time_ms),
    "MODSEQ": lambda _, place: b"(%d)" % place.modseq,
    "EMAILID": lambda message, _: f"({message.original_id or message.id})".encode(),
    "THREADID": lambda message, _: f"({message.thread_id})".encode() if message.thread_id else NIL,
    "SAVEDATE": lambda _, place: _date_time(place.saved_time_ms),
    "PREVIEW": lambda message, _: string(message.derived.preview[:_PREVIEW_CHARS].encode()),
    **{name: _searched(name.lower()) for name in SEARCHED},
}
OF_CONTENT: dict[str, Callable[[Content], Awaitable[bytes]]] = {
    SIZE: _size,
    "ENVELOPE": _envelope,
    "BODY": lambda content: body_structure(content, extended=False),
    "BODYSTRUCTURE": lambda content: body_structure(content, extended=True),
    "BODY/rev2": lambda content: body_structure(content, extended=False, rev2=True),
    "BODYSTRUCTURE/rev2": lambda content: body_structure(content, extended=True, rev2=True),
}


def view_for(names: Collection[str], *, header: bool = False) -> MessageView:
    """Return the message view that provides the named items with the fewest further requests.

    `header` means that the caller also needs the raw header.
    """
    if any(each == "PREVIEW" or each in SEARCHED for each in names):
        return MessageView.FULL
    header = header or "ENVELOPE" in names or SIZE in names
    return MessageView.HEADER if header else MessageView.BASIC
