"""Computes the short per-message values that FETCH returns and that the mailbox index searches."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from datetime import UTC, datetime
from operator import attrgetter
from typing import TypedDict

from mailraft.client import MessageView
from mailraft.gateway.imap.grammar.output import NIL, format_string
from mailraft.gateway.imap.message.structure import format_body_structure
from mailraft.gateway.mailboxes import flags
from mailraft.gateway.mailboxes.content import MessageContent
from mailraft.mime.dates import MONTH_ABBREVIATIONS
from mailraft.mime.imap.envelope import format_envelope_paced
from mailraft.v1 import message_pb2
from mailraft.wire.derived_text import fold_field

SIZE = "RFC822.SIZE"
SEARCHED_FIELDS = ("SUBJECT", "FROM", "TO", "CC", "BCC")
# These markers replace the value of a searched field. ABSENT means that the message has no such
# field, and TRUNCATED that only the store can search all of it. Folded text is in lower case, so it
# never equals them.
ABSENT, TRUNCATED = b"ABSENT", b"CUT"

# The names of the items whose value differs after ENABLE IMAP4rev2. Indexes keep them separately.
REV2_NAMES = {"BODY": "BODY/rev2", "BODYSTRUCTURE": "BODYSTRUCTURE/rev2"}

_PREVIEW_CHARS = 200  # RFC 8970 section 3.3
_FIRST_S, _LAST_S = -62_135_596_800, 253_402_300_799  # A year must have four digits.

_RecordFormatter = Callable[[message_pb2.Message, message_pb2.Membership], bytes]


def _format_date_time(time_ms: int) -> bytes:
    """Format a time as a quoted IMAP date-time in UTC."""
    moment = datetime.fromtimestamp(min(max(time_ms // 1000, _FIRST_S), _LAST_S), UTC)
    month = MONTH_ABBREVIATIONS[moment.month - 1]
    return f'"{moment.day:02}-{month}-{moment.year:04} {moment:%H:%M:%S} +0000"'.encode()


def format_searched_field(derived: message_pb2.Derived, name: str) -> bytes:
    """Return the folded text of one of SEARCHED_FIELDS, or ABSENT or TRUNCATED."""
    if derived.truncated:
        return TRUNCATED
    folded_value = fold_field(derived, name.lower())
    return ABSENT if folded_value is None else folded_value.encode()


def _make_field_formatter(name: str) -> _RecordFormatter:
    return lambda message, _: format_searched_field(message.derived, name)


async def _format_size(content: MessageContent) -> bytes:
    return b"%d" % await content.read_size()


async def _format_envelope(content: MessageContent) -> bytes:
    return await format_envelope_paced(await content.read_header(), content.checkpoint)


RECORD_FORMATTERS: dict[str, _RecordFormatter] = {
    "UID": lambda _, membership: b"%d" % membership.uid,
    "FLAGS": lambda message, membership: flags.format_list(message.keywords, membership.deleted),
    "INTERNALDATE": lambda message, _: _format_date_time(message.internal_time_ms),
    "MODSEQ": lambda _, membership: b"(%d)" % membership.modseq,
    "EMAILID": lambda message, _: f"({message.original_id or message.id})".encode(),
    "THREADID": lambda message, _: (
        f"({message.original_thread_id or message.thread_id})".encode()
        if message.thread_id
        else NIL
    ),
    "SAVEDATE": lambda _, membership: _format_date_time(membership.saved_time_ms),
    "PREVIEW": lambda message, _: format_string(message.derived.preview[:_PREVIEW_CHARS].encode()),
    **{name: _make_field_formatter(name) for name in SEARCHED_FIELDS},
}
CONTENT_FORMATTERS: dict[str, Callable[[MessageContent], Awaitable[bytes]]] = {
    SIZE: _format_size,
    "ENVELOPE": _format_envelope,
    "BODY": lambda content: format_body_structure(content, extended=False),
    "BODYSTRUCTURE": lambda content: format_body_structure(content, extended=True),
    "BODY/rev2": lambda content: format_body_structure(content, extended=False, rev2=True),
    "BODYSTRUCTURE/rev2": lambda content: format_body_structure(content, extended=True, rev2=True),
}


# The content items that a message's IMAP summary provides, unless the value is empty.
SUMMARY_VALUES: dict[str, Callable[[message_pb2.ImapSummary], bytes]] = {
    SIZE: lambda summary: b"%d" % summary.size_bytes if summary.size_bytes else b"",
    "ENVELOPE": attrgetter("envelope"),
    "BODYSTRUCTURE": attrgetter("body_structure"),
    "BODYSTRUCTURE/rev2": attrgetter("body_structure"),
}


class SummaryArguments(TypedDict, total=False):
    """The arguments of get_messages that request IMAP summaries."""

    include_imap_summaries: bool
    compute_missing_summaries: bool


async def read_content_value(name: str, content: MessageContent) -> bytes:
    """Return an item of CONTENT_FORMATTERS, from the summary of the message if possible."""
    value = SUMMARY_VALUES[name](content.message.imap_summary) if name in SUMMARY_VALUES else b""
    return value or await CONTENT_FORMATTERS[name](content)


def choose_summaries(names: Collection[str]) -> SummaryArguments:
    """Return which summaries the named items need. Only a structure is worth parsing a message."""
    return {
        "include_imap_summaries": any(each in SUMMARY_VALUES for each in names),
        "compute_missing_summaries": any(each.startswith("BODYSTRUCTURE") for each in names),
    }


def choose_view(names: Collection[str], *, header: bool = False) -> tuple[MessageView, bool]:
    """Return the message view that provides the named items with the fewest further requests.

    `header` means that the caller also needs the raw header. The second result is true if that
    needs another request, because no view has both the header and the parsed metadata.
    """
    if any(each == "PREVIEW" or each in SEARCHED_FIELDS for each in names):
        return MessageView.FULL, header
    return MessageView.HEADER if header else MessageView.BASIC, False
