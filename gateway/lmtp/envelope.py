"""Parses the arguments of MAIL and RCPT."""

from __future__ import annotations

import re
from typing import NamedTuple

# A quoted local part may contain angle brackets (RFC 5321 section 4.1.2).
_PATH = re.compile(r'<((?:"(?:[^"\\]|\\.)*+"|[^<>"])*+)>', re.DOTALL)
# The MTA has already accepted the message, so rejecting a malformed path would only bounce it.
_MALFORMED_PATH = re.compile(r"<(.*?)>(?= |\Z)", re.DOTALL)
_SOURCE_ROUTE = re.compile(r"\A@[^:]*:")  # Source routes are ignored (RFC 5321 appendix C).
_SIZE = re.compile(r"(?:\A| )SIZE=(\d+)(?= |\Z)", re.IGNORECASE | re.ASCII)


class EnvelopePath(NamedTuple):
    """The argument of MAIL or RCPT: the address as it was written, and the declared message size.

    `size_bytes` is the SIZE parameter (RFC 1870), or 0 if that is absent.
    """

    address: str
    size_bytes: int


def parse_path(keyword: str, arguments: str) -> EnvelopePath | None:
    """Parse `FROM:<address> parameters` or `TO:<address> parameters`.

    `keyword` is "FROM" or "TO". Return None if the syntax is invalid.
    """
    name, _, rest = arguments.partition(":")
    rest = rest.lstrip(" ")
    match = _PATH.match(rest) or _MALFORMED_PATH.match(rest)
    if match is None or name.upper() != keyword:
        return None
    size = _SIZE.search(rest[match.end() :])
    return EnvelopePath(_SOURCE_ROUTE.sub("", match[1]), int(size[1]) if size else 0)
