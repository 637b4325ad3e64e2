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
# These codes say that the mailbox or its domain does not exist, has moved or is disabled. RFC 7505
# adds 5.1.10 for a domain that accepts no mail.
_BAD_ADDRESS_CODES: Final = ("5.1.1", "5.1.2", "5.1.3", "5.1.6", "5.1.10", "5.2.1")
# Servers use these codes for an unknown recipient, but also for many other failures.
_VAGUE_CODES: Final = ("", "5.0.0", "5.1.0", "5.2.0", "5.3.0", "5.4.4", "5.5.0")
_BAD_ADDRESS: Final = re.compile(
    r"(?:user|recipient|mailbox|host) unknown|(?:unknown|invalid) (?:user|recipient|mailbox)"
    r"|no such (?:user|recipient|mailbox|address)|unroute?able address"
    r"|(?:user|recipient|mailbox|account|address) (?:does not exist|doesn't exist|not found)"
    r"|host or domain name not found|5\.4\.4 invalid domain|does not accept mail \(nullmx\)"
    r"|mailbox (?:is )?disabled|user doesn't have an? \S+ account"
)
# Postfix refuses a sender in its reply to RCPT, and Gmail uses 5.2.1 for a rate limit.
_OTHER_CAUSE: Final = re.compile(
    r"\bsender(?:'s)? (?:address|domain|verif|rejected|denied|unknown)|\b(?:helo|ehlo) command"
    r"|client host|in reply to mail from|after mail from|\bat a rate\b|rate limit"
)


def is_bad_address(status_code: str, diagnostic: str) -> bool:
    """Return whether a failure says that the recipient's address accepts no mail at all."""
    lowered = diagnostic.lower()
    if _OTHER_CAUSE.search(lowered) or _MAILBOX_FULL.search(lowered):
        return False
    if status_code in _VAGUE_CODES:
        return _BAD_ADDRESS.search(lowered) is not None
    return status_code in _BAD_ADDRESS_CODES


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
