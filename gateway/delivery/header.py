"""Reads the header fields that identify a received message, without parsing the whole header."""

from __future__ import annotations

import re
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import Final

from mailraft.gateway.common.spool import SpooledMessage, SpoolExtent
from mailraft.mime.report_senders import classify_sender

HEADER_MAX_BYTES: Final = 64 * 1024
QUEUE_ID_PATTERN: Final = r"[0-9A-Za-z.-]{1,40}"

_HEADER_END: Final = re.compile(rb"\n\r?\n")
_FIELD_VALUE: Final = re.compile(rb".*+(?:\n[ \t].*+)*+")
_BY_CLAUSE: Final = re.compile(rb"(?:\A|\s)by\s")
_ID_CLAUSE: Final = re.compile(rb"\sid\s+(%b)" % QUEUE_ID_PATTERN.encode())


class ReceivedHeader:
    """The first HEADER_MAX_BYTES of the header of a message."""

    def __init__(self, data: SpoolExtent) -> None:
        # With this line feed, the first field begins like every other.
        head = b"\n" + SpooledMessage([data]).read(0, HEADER_MAX_BYTES)
        end = _HEADER_END.search(head)
        self._text = head[: end.end()] if end else head
        self._is_truncated = end is None and len(data) > HEADER_MAX_BYTES
        self._folded = self._text.lower()
        self._received = self._find_field(b"\nreceived:")
        self.message_id = self._find_field(b"\nmessage-id:").decode(errors="replace")

    def may_be_report(self, *, has_null_sender: bool) -> bool:
        """Return whether the message has to be parsed to rule out a bounce or a complaint."""
        return classify_sender(self._folded, has_null_sender=has_null_sender) is not None

    def may_have_field(self, name: bytes) -> bool:
        """Return False if the header certainly has no field with a name, given in lower case."""
        # Parsers disagree on bare carriage returns, and on white space before the colon.
        return self._is_truncated or b"\n" + name in self._folded or b"\r" + name in self._folded

    def find_queue_id(self) -> str:
        """Return the MTA's queue id from the topmost Received field, or "" if it has none."""
        # The sending client chooses the text before the BY clause (RFC 5321 section 4.4).
        by_clause = _BY_CLAUSE.search(self._received)
        match = _ID_CLAUSE.search(self._received, by_clause.end()) if by_clause else None
        return match[1].decode() if match else ""

    def find_stable_time_s(self) -> float | None:
        """Return a timestamp for use in the delivery's request id.

        The timestamp is the same in every retry. Return None if the header has no valid date, or
        has neither a Received field nor a Message-ID. Without those fields, identical bytes may be
        a second message, which has to be stored.
        """
        if self._received:
            date = self._received.rpartition(b";")[2]
        elif self.message_id:
            date = self._find_field(b"\ndate:")
        else:
            return None
        try:
            parsed = parsedate_to_datetime(date.decode("ascii"))
            # The local time zone may differ between gateways.
            return (parsed if parsed.tzinfo else parsed.replace(tzinfo=UTC)).timestamp()
        except ValueError, OverflowError:
            return None

    def _find_field(self, start: bytes) -> bytes:
        offset = self._folded.find(start)
        match = _FIELD_VALUE.match(self._text, offset + len(start)) if offset >= 0 else None
        return match[0].strip() if match else b""
