"""Parses the arguments of MAIL and RCPT, and writes the envelope into header fields."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

# A quoted local part may contain angle brackets (RFC 5321 section 4.1.2).
_PATH = re.compile(r'<((?:"(?:[^"\\]|\\.)*+"|[^<>"])*+)>', re.DOTALL)
# The MTA has already accepted the message, so rejecting a malformed path would only bounce it.
_MALFORMED_PATH = re.compile(r"<(.*?)>(?= |\Z)", re.DOTALL)
_SOURCE_ROUTE = re.compile(r"\A@[^:]*:")  # Source routes are ignored (RFC 5321 appendix C).
_SIZE = re.compile(r"(?:\A| )SIZE=(\d+)(?= |\Z)", re.IGNORECASE | re.ASCII)
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]")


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


def format_trace_fields(sender: str, recipients: Sequence[str]) -> bytes:
    """Return the Return-Path and Delivered-To header fields that are prepended to a message.

    Delivered-To is omitted if there are several recipients, because it would disclose one of them
    to the others.
    """
    fields = [f"Return-Path: <{sender}>"]
    if len(recipients) == 1:
        fields.append(f"Delivered-To: {recipients[0]}")
    text = "".join(_CONTROL.sub("?", field) + "\r\n" for field in fields)
    return text.encode(errors="surrogateescape")
