"""Finds and interprets enhanced mail system status codes (RFC 3463)."""

from __future__ import annotations

import re
from typing import Final

# The context excludes the parts of an IP address or of a version number.
_STATUS_CODE: Final = re.compile(r"(?<![\w.])[245]\.[0-7]\.[0-9]{1,3}(?!\.?[0-9])")
_REPLY_CODE: Final = re.compile(r"(?<![\w./-])([45])[0-7][0-9](?=[ ,:]|-[^0-9])")
# Each line of a reply repeats its codes, which can therefore interrupt a phrase.
_LINE_PREFIX: Final = re.compile(r"\b[45][0-9]{2}[ -][45]\.[0-7]\.[0-9]{1,3} ")
# A word within a URL, an address or a host name is no reason.
_NAME: Final = re.compile(r"https?://\S++|(?<![\w+-])[\w+-]++(?:[.@][\w+-]++)+")
_MAILBOX_FULL: Final = re.compile(
    r"\b(?:over|disk|mail)?quota(?:exceeded|\b)|\bfull (?:mail ?|in)box"
    r"|(?:box|folder|maildir|account|disk|storage)[ _]*+"
    r"(?:(?:is|was|currently|temporarily) )*full\b"
    r"|(?:not (?:have )?enough|insufficient|out of|\bno) (?:\w++ )?(?:space|storage)"
    r"|exceed\w*+ (?:\w++ ){0,2}storage|storage (?:\w++ )?(?:exceeded|reached)"
    r"|mailbox (?:size |limit |has )*(?:exceed|reached)|too many messages (?:on|in) the"
)
# Each match of that pattern has one of these words, which are much faster to find.
_MAILBOX_FULL_WORDS: Final = ("quota", "full", "space", "storage", "exceed", "reached", "many")
_SENDING_QUOTA: Final = re.compile(r"\b(?:send(?:ing|er)|relay|hourly|daily) (?:\w++ )?quota")
# Gmail reports a recipient's rate limit as 5.2.1, and a sender's as 5.4.5 or 5.7.x.
_RATE_LIMIT: Final = re.compile(
    r"\bat a rate\b|\brate[ -]?limit|\brate (?:\w++ )?exceeded|\bthrottl(?:ed|ing)\b"
    r"|\b(?:mail|messages|sending) too (?:quickly|fast)"
    r"|\btoo many (?:concurrent )?(?:messages|e?mails|connections)"
    r"|\b(?:hourly|daily|per[ -](?:minute|hour|day)) (?:\w++ ){0,2}(?:limit|quota)"
    r"|\b(?:messages|e?mails) per (?:minute|hour|day)"
)
_RATE_LIMIT_WORDS: Final = ("rate", "throttl", "too ", "limit", "quota", " per ")
_EXPIRED: Final = re.compile(
    r"retry time(?:out)? (?:exceeded|not reached)|in the queue too long"
    r"|(?:message|envelope|delivery time) (?:has )?expired|could not deliver for the last"
)
# These codes have the class 5 in practice, although the condition passes: a full mailbox, a full
# mail system, congestion, a message that has expired in a queue, and Exchange's two hourly limits.
_TRANSIENT_CONDITIONS: Final = ("5.2.2", "5.3.1", "5.4.5", "5.4.7", "5.2.121", "5.2.122")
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
# Postfix refuses a sender in its reply to RCPT.
_OTHER_CAUSE: Final = re.compile(
    r"\bsender(?:'s)? (?:address|domain|verif|rejected|denied|unknown)|\b(?:helo|ehlo) command"
    r"|client host|in reply to mail from|after mail from"
    # Some servers report every refusal of RCPT as 5.1.1, and only the text has the cause.
    r"|\b(?:unknown|invalid|bad|no such) sender|\bfrom:? (?:address|header)|\breturn[- ]path"
    r"|\b(?:size|quota|too (?:large|big|many|fast)|content(?!-)|attachments?|virus"
    r"|malware|spam|phishing|unsolicited|polic(?:y|ies)|preferences|reputation|blocked"
    r"|banned|prohibited|spf|dkim|dmarc"
    r"|(?:black|block|deny|gr[ae]y) ?list\w*+|rbl|dnsbl|ptr|reverse dns|your ip|ip address"
    r"|(?:start)?tls|(?:un)?auth(?:enticat|ori[sz])\w++|access denied|not (?:permitted|allowed to)"
    r"|relaying|relay denied|(?:to|not) relay|loops?|temporar(?:y|ily)|try (?:again )?later)\b"
)
_BLOCK_LIST: Final = re.compile(r"\b(?:spamhaus|spamcop)\b")


def is_bad_address(status_code: str, diagnostic: str) -> bool:
    """Return whether a failure says that the recipient's address accepts no mail at all."""
    lowered = _normalize(diagnostic)
    if _OTHER_CAUSE.search(_NAME.sub("", lowered)) or _BLOCK_LIST.search(lowered):
        return False
    if _has_transient_cause(diagnostic):
        return False
    # The code of the refusing server outweighs the code that the reporting server has chosen.
    if any(each not in _BAD_ADDRESS_CODES + _VAGUE_CODES for each in _list_codes(diagnostic)):
        return False
    if status_code in _VAGUE_CODES:
        return _BAD_ADDRESS.search(lowered) is not None
    return status_code in _BAD_ADDRESS_CODES


def is_permanent(status_code: str, diagnostic: str = "") -> bool:
    """Return whether the same mail would fail again later. A failure without a code would."""
    if status_code.startswith("4.") or status_code in _TRANSIENT_CONDITIONS:
        return False
    return not _has_transient_cause(diagnostic)


def select_status_code(reported: str, diagnostic: str) -> str:
    """Return the most specific status code of a failure or a delay, or "" if there is none.

    Many servers report 5.0.0 or no code at all, and leave the reason to the diagnostic text.
    """
    if reported in ("5.1.0", "5.2.0", "5.3.0") and _is_mailbox_full(diagnostic):
        return "5.2.2"
    if reported and not reported.endswith(".0.0"):
        return reported
    codes = _list_codes(diagnostic)
    for code in codes:
        if not code.endswith(".0.0"):
            return code
    reply = _REPLY_CODE.search(diagnostic)
    generic = reported or next(iter(codes), "") or (f"{reply[1]}.0.0" if reply else "")
    if _is_mailbox_full(diagnostic):
        return "5.2.2" if generic.startswith("5") else "4.2.2"
    if _EXPIRED.search(_normalize(diagnostic)):
        return "4.4.7"
    return generic


def _has_transient_cause(diagnostic: str) -> bool:
    return _is_mailbox_full(diagnostic) or _is_rate_limited(diagnostic)


def _is_rate_limited(diagnostic: str) -> bool:
    lowered = _normalize(diagnostic)
    if not any(each in lowered for each in _RATE_LIMIT_WORDS):
        return False
    text = _LINE_PREFIX.sub("", lowered)
    return _RATE_LIMIT.search(_NAME.sub("", text)) is not None


def _is_mailbox_full(diagnostic: str) -> bool:
    if ".2.2" in diagnostic and any(each.endswith(".2.2") for each in _list_codes(diagnostic)):
        return True
    lowered = _normalize(diagnostic)
    if not any(each in lowered for each in _MAILBOX_FULL_WORDS):
        return False
    words = _NAME.sub("", lowered)
    return _MAILBOX_FULL.search(words) is not None and not _SENDING_QUOTA.search(words)


def _list_codes(diagnostic: str) -> list[str]:
    return [each for each in _STATUS_CODE.findall(diagnostic) if not each.startswith("2")]


def _normalize(diagnostic: str) -> str:
    return " ".join(diagnostic.lower().split())
