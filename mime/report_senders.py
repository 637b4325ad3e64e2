"""Decides from its header whether a message may be a report about sent mail.

Every delivery asks this question, so the answer takes only a few searches in the header. The text
of a bounce proves nothing, because people quote and forward bounces. A message without the media
type of a report must therefore come from a mail system.
"""

from __future__ import annotations

import enum
import re
from typing import Final

_VALUE_MAX_BYTES: Final = 512
_FIELD_VALUE: Final = re.compile(rb".*+(?:\n[ \t].*+)*+")
_DAEMON: Final = re.compile(
    rb"<>|(?<![\w.+-])(?:m(?:ail(?:er)?[-_.]?)?daemon|mail[-_.]delivery[-_.](?:sub)?system)"
    rb"(?:@|>|\s*+\Z)"
)
_POSTMASTER: Final = re.compile(rb"(?<![\w.+-])post[-_]?master(?:@|>|\s*+\Z)")
# Mail clients translate "Re:" and "Fwd:", but keep them short.
_REPLY_PREFIX: Final = re.compile(rb"\s*+(?:=\?[\w-]++\?q\?)?\[?[a-z]{1,3}(?::|=3a)")
_BOUNCE_SUBJECT: Final = re.compile(
    rb"\s*+(?:=\?[\w-]++\?q\?)?(?:undeliver(?:able|ed)(?::|=3a|[\s_]++(?:mail|message))"
    rb"|(?:(?:mail|message)[\s_]++)?delivery[\s_]++(?:fail|(?:status[\s_]++)?notification)"
    rb"|non-?delivery|returned[\s_]++mail|failure[\s_]++notice"
    rb"|(?:mail|message) (?:could not be|not) delivered)"
)
_COMPLAINT_SUBJECT: Final = re.compile(rb"\s*+complaint\s++about\s++message\s++from\s")


class ReportSender(enum.Enum):
    """What the header of a possible report says about its origin."""

    # The message has the media type of a report, or names a mail system as its author.
    MAIL_SYSTEM = enum.auto()
    # The message has the null sender, which automatic replies have as well (RFC 3834 section 3.3).
    AUTOMATIC = enum.auto()
    # The message has the subject of a bounce, but a person may have written it.
    PRESUMED_MAIL_SYSTEM = enum.auto()
    # The message has the subject of Hotmail's complaints, which predate RFC 5965.
    FEEDBACK_LOOP = enum.auto()


def is_null_sender(address: str) -> bool:
    """Return whether an envelope sender is null, or is what some servers put in its place."""
    return not address or address.partition("@")[0].lower() == "mailer-daemon"


def classify_sender(header: bytes, *, has_null_sender: bool) -> ReportSender | None:
    """Return the origin of a possible report, or None if the message is no report.

    `header` is in lower case, and has a line feed before its first field.
    """
    if b"multipart/report" in _find_value(header, b"\ncontent-type:"):
        return ReportSender.MAIL_SYSTEM
    author = _find_value(header, b"\nfrom:")
    if _DAEMON.search(author) or b"\nx-failed-recipients:" in header:
        return ReportSender.MAIL_SYSTEM
    subject = _find_value(header, b"\nsubject:")
    if _COMPLAINT_SUBJECT.match(subject):
        return ReportSender.FEEDBACK_LOOP
    # A person can write from this address too.
    is_postmaster = _POSTMASTER.search(author) is not None
    if not (has_null_sender or is_postmaster) or _REPLY_PREFIX.match(subject):
        return None
    if is_postmaster and (has_null_sender or _is_auto_submitted(header)):
        return ReportSender.MAIL_SYSTEM
    # An automatic reply can repeat the subject of the message that it answers.
    is_reply = b"\nin-reply-to:" in header or b"\nreferences:" in header
    may_be_automatic_reply = not is_postmaster and (is_reply or _is_auto_submitted(header))
    is_from_mail_client = b"\nuser-agent:" in header
    if _BOUNCE_SUBJECT.match(subject) and not may_be_automatic_reply and not is_from_mail_client:
        return ReportSender.PRESUMED_MAIL_SYSTEM
    return ReportSender.AUTOMATIC if has_null_sender else None


def _is_auto_submitted(header: bytes) -> bool:
    return b"auto-" in _find_value(header, b"\nauto-submitted:")


def _find_value(header: bytes, start: bytes) -> bytes:
    offset = header.find(start)
    if offset < 0:
        return b""
    offset += len(start)
    match = _FIELD_VALUE.match(header, offset, offset + _VALUE_MAX_BYTES)
    return match[0] if match else b""
