"""Finds and interprets enhanced mail system status codes (RFC 3463)."""

from __future__ import annotations

import re
from typing import Final

# The context excludes the parts of an IP address or of a version number.
_STATUS_CODE: Final = re.compile(r"(?<![\w.])[245]\.[0-7]\.[0-9]{1,3}(?!\.?[0-9])")
_REPLY_CODE: Final = re.compile(r"(?<![\w./-])([45])[0-7][0-9](?=[ ,:]|-[^0-9])")
_MAILBOX_FULL: Final = re.compile(
    r"mail ?(?:box|folder) (?:is )?full|over ?quota|quota exceeded|exceeded (?:\w+ )?quota"
)
_EXPIRED: Final = re.compile(
    r"retry time(?:out)? (?:exceeded|not reached)|in the queue too long"
    r"|(?:message|envelope|delivery time) (?:has )?expired|could not deliver for the last"
)
# These codes have the class 5 in practice, although the condition passes: a full mailbox, a full
# mail system, congestion, and a message that has expired in a queue.
_TRANSIENT_CONDITIONS: Final = ("5.2.2", "5.3.1", "5.4.5", "5.4.7")


def is_permanent(status_code: str) -> bool:
    """Return whether the same mail would fail again later. A failure without a code would."""
    return not status_code.startswith("4.") and status_code not in _TRANSIENT_CONDITIONS


def select_status_code(reported: str, diagnostic: str) -> str:
    """Return the most specific status code of a failure or a delay, or "" if there is none.

    Many servers report 5.0.0 or no code at all, and leave the reason to the diagnostic text.
    """
    if reported and not reported.endswith(".0.0"):
        return reported
    codes = [each for each in _STATUS_CODE.findall(diagnostic) if not each.startswith("2")]
    for code in codes:
        if not code.endswith(".0.0"):
            return str(code)
    reply = _REPLY_CODE.search(diagnostic)
    generic = reported or next(iter(codes), "") or (f"{reply[1]}.0.0" if reply else "")
    lowered = diagnostic.lower()
    if _MAILBOX_FULL.search(lowered):
        return "5.2.2" if generic.startswith("5") else "4.2.2"
    if _EXPIRED.search(lowered):
        return "4.4.7"
    return generic
