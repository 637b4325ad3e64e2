"""Recognizes the limits of a relay in its EHLO response (RFC 9422) and in its refusals.

The codes alone do not identify throttling. Google uses 450 4.2.1 both for its own limit and for a
busy recipient, and both Google and Microsoft 365 report a daily quota with a permanent code.
"""

from __future__ import annotations

import re
import sys
from enum import Enum, auto
from typing import Final, NamedTuple, Self

_LIMIT: Final = re.compile(r"(?<!\S)([A-Z]+)=([1-9][0-9]{0,5})(?!\S)")
# Postfix names the address that a restriction refuses, and can quote another server after it.
_ADDRESS_RESTRICTION: Final = re.compile(r"(recipient|sender) address rejected")
_SENDER_QUOTA: Final = re.compile(
    r"relay (sending )?limit exceeded for user"  # Google
    # Microsoft 365 keeps a copy in Sent Items, so this "mailbox full" is not about a recipient.
    r"|storedrv\.submission\.exception: ?quotaexceeded"
)
_QUOTA: Final = re.compile(
    r"daily message quota exceeded"  # Amazon SES
    r"|submissionquotaexceeded|sender throttled|^5\.1\.90 |^5\.7\.23[236] "  # Microsoft 365
    r"|daily (user sending|sending|smtp relay( sending)?) (limit|quota) exceeded"  # Google
    r"|too many login attempts"  # Google
)
# Postfix uses 5.1.8 for an unknown domain of one sender, so that code needs its wording.
_BLOCKED_ACCOUNT: Final = re.compile(
    r"sending (paused|suspended) for |is not authorized to perform .?ses:"  # Amazon SES
    r"|storedrv\.submission\.exception: ?outboundspamexception"  # Microsoft 365
    r"|bad outbound sender|^5\.7\.(50[1-3]|705|708|750) "  # Microsoft 365
    r"|mail relay denied|invalid credentials for relay"  # Google
)
_RATE: Final = re.compile(
    r"throttling failure|maximum sending rate"  # Amazon SES
    r"|sender thread limit|concurrent connections|submission rate"  # Microsoft 365
    r"|peak smtp relay"  # Google
    r"|too many (concurrent |simultaneous )?(smtp )?connections|too much mail from"
)
# These signs count only in a temporary refusal that is not about a recipient.
_CONGESTION: Final = re.compile(
    r"^4\.(3\.[12]|4\.5|7\.28|7\.[5-8][0-9][0-9]) |throttl|rate.?limit|server busy"
    r"|too many (requests|messages)(?!.*(session|connection))"
)
_ABOUT_RECIPIENT: Final = re.compile(r"^4\.[12]\.|recipient|mailbox|receiving|greylist|@")
_TOO_MANY_RECIPIENTS: Final = re.compile(
    r"^[45]\.5\.3 |too many recipients|recipient count exceeds|maximum of [0-9]+ recipients"
)


class Throttling(Enum):
    """The kinds of limits with which a relay refuses mail that it will accept later."""

    RATE = auto()  # The gateway sends too fast, or over too many connections.
    QUOTA = auto()  # The gateway has used up its mail or its logins for minutes or hours.
    SENDER_QUOTA = auto()  # Only one envelope sender has used up its mail.


class AnnouncedLimits(NamedTuple):
    """The values of the extension LIMITS. Only `recipients` applies to each transaction."""

    transactions: int
    recipients: int
    domains: int

    @classmethod
    def parse(cls, parameters: str) -> Self:
        """Read the text after the EHLO keyword, and ignore unknown or malformed limits."""
        values = dict(_LIMIT.findall(parameters.upper()))
        names = ("MAILMAX", "RCPTMAX", "RCPTDOMAINMAX")
        return cls(*(int(values.get(each, sys.maxsize)) for each in names))


def find_throttling(code: int, text: str) -> Throttling | None:
    """Return the kind of limit that a refusal names, or None if it has another cause."""
    text = _normalize(text)
    if _ADDRESS_RESTRICTION.search(text):
        return None
    if _SENDER_QUOTA.search(text):
        return Throttling.SENDER_QUOTA
    if _QUOTA.search(text):
        return Throttling.QUOTA
    if _RATE.search(text):
        return Throttling.RATE
    is_temporary = str(code).startswith("4")
    if is_temporary and _CONGESTION.search(text) and not _ABOUT_RECIPIENT.search(text):
        return Throttling.RATE
    return None


def names_blocked_account(text: str) -> bool:
    """Return whether a refusal concerns the gateway's account at the relay, and not the mail."""
    text = _normalize(text)
    return bool(_BLOCKED_ACCOUNT.search(text)) and not _ADDRESS_RESTRICTION.search(text)


def names_recipient_limit(text: str) -> bool:
    """Return whether a refusal says that its transaction has too many recipients."""
    return bool(_TOO_MANY_RECIPIENTS.search(_normalize(text)))


def _normalize(text: str) -> str:
    """Join the lines of a reply, each of which repeats the enhanced status code."""
    return re.sub(r"\n([245]\.[0-9.]+ +)?", " ", text.lower()) + " "
