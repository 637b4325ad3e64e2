"""Formats values for people. Templates use these functions as filters."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Final
from urllib.parse import urlencode

from mailraft.accounts.shares import names
from mailraft.accounts.shares.grants import RIGHTS_BY_LEVEL
from mailraft.accounts.shares.reports import GrantDescription
from mailraft.common.sizes import format_size, parse_size
from mailraft.wire.addresses import unicode_domain

# A local part is matched together with its @, and is left as it is.
_WORD: Final = re.compile(r"[\w+=-]+(?:\.[\w+=-]+)*@?")
_UNITS_MS: Final = {"day": 86_400_000, "hour": 3_600_000, "minute": 60_000, "second": 1000}
_ACCESS_LEVELS: Final = {
    frozenset(): "No access to mail",
    frozenset(RIGHTS_BY_LEVEL["read"]): "Read",
    frozenset(RIGHTS_BY_LEVEL["read"] + "s"): "Read and mark as read",
    frozenset(RIGHTS_BY_LEVEL["write"]): "Read and write",
    frozenset(RIGHTS_BY_LEVEL["full"]): "Full access",
}


def build_url(path: str, /, **query: str) -> str:
    """Return a path with those query parameters that are not empty."""
    encoded = urlencode({name: value for name, value in query.items() if value})
    return f"{path}?{encoded}" if encoded else path


def format_unicode(text: str) -> str:
    """Return a name or a sentence with its international domains in Unicode."""
    if "xn--" not in text.lower():
        return text
    converted = _WORD.sub(lambda word: word[0] if "@" in word[0] else unicode_domain(word[0]), text)
    return type(text)(converted)  # The result of a macro must not be escaped a second time.


def format_number(number: int, noun: str = "", plural: str = "") -> str:
    """Format a number with separators and an optional noun, for example "1,024 shards"."""
    if noun and number != 1:
        noun = plural or f"{noun}s"
    return f"{number:,} {noun}".rstrip()


def format_short_size(size_bytes: int) -> str:
    """Format a size without a fraction of zero, for example "5 GiB"."""
    return format_size(size_bytes).replace(".0 ", " ")


def format_exact_size(size_bytes: int | None) -> str:
    """Format a limit for a field, so that saving the form does not round it. No limit is ""."""
    if not size_bytes:
        return ""
    text = format_short_size(size_bytes)
    return text if parse_size(text) == size_bytes else f"{size_bytes} bytes"


def format_period(period_ms: int) -> str:
    """Format a period in its largest unit, rounded down, for example "3 days"."""
    unit = next((unit for unit, unit_ms in _UNITS_MS.items() if period_ms >= unit_ms), "second")
    return format_number(period_ms // _UNITS_MS[unit], unit)


def format_relative_time(time_ms: int) -> str:
    """Format a time as its distance from now, for example "3 days ago"."""
    age_ms = time.time_ns() // 1_000_000 - time_ms
    if age_ms <= -_UNITS_MS["second"]:
        return f"in {format_period(-age_ms)}"
    return "just now" if age_ms < _UNITS_MS["minute"] else f"{format_period(age_ms)} ago"


def format_timestamp(time_ms: int) -> str:
    """Format a time in UTC as HTML's `datetime` attribute requires."""
    return f"{datetime.fromtimestamp(time_ms / 1000, UTC):%Y-%m-%d %H:%M:%SZ}"


def format_sentence(message: str) -> str:
    """Turn a message into a sentence. An address at its beginning keeps its spelling."""
    if message.partition(" ")[0].isalpha():
        message = message[0].upper() + message[1:]
    return format_unicode(message).removesuffix(".") + "."


def format_notice(confirmation: str, warnings: Sequence[str]) -> str:
    """Append the first warnings to the confirmation of a change, which must fit into a cookie."""
    return " ".join([confirmation, *map(format_sentence, warnings[:2])])


def format_rights(rights: str) -> str:
    """Describe the letters of RFC 4314 in words."""
    return _ACCESS_LEVELS.get(frozenset(rights), f"Custom rights ({rights})")


def format_access(grant: GrantDescription) -> str:
    """Describe the rights of a grant in words."""
    level = format_rights(grant.rights)
    return f"{level}, can send from the address" if grant.send_as else level


def format_grantee(identifier: str) -> str:
    """Describe a user, a group or `anyone` in words."""
    return "Everyone in the domain" if identifier == names.ANYONE else format_unicode(identifier)


FILTERS: Final[dict[str, Callable[..., str]]] = {
    "access": format_access,
    "grantee": format_grantee,
    "number": format_number,
    "period": format_period,
    "relative_time": format_relative_time,
    "size": format_short_size,
    "timestamp": format_timestamp,
    "unicode": format_unicode,
    "url": build_url,
    "sentence": format_sentence,
}
