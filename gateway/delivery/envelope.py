"""Parses the arguments of MAIL and RCPT."""

from __future__ import annotations

import re
from typing import NamedTuple

from mailraft.mime.delivery_reports import unescape_utf8_address
from mailraft.wire.addresses import has_control_characters

# A quoted local part may contain angle brackets (RFC 5321 section 4.1.2).
_PATH = re.compile(r'<((?:"(?:[^"\\]|\\.)*+"|[^<>"])*+)>', re.DOTALL)
# The MTA has already accepted the message, so rejecting a malformed path would only bounce it.
_MALFORMED_PATH = re.compile(r"<(.*?)>(?= |\Z)", re.DOTALL)
_SOURCE_ROUTE = re.compile(r"\A@[^:]*:")  # Source routes are ignored (RFC 5321 appendix C).
_XTEXT_ESCAPE = re.compile(rb"\+([0-9A-Fa-f]{2})")  # RFC 3461 section 4
_ENVELOPE_ID = re.compile(r"[ -~]{1,100}")
_ORIGINAL_RECIPIENT_MAX_CHARS = 500


class EnvelopePath(NamedTuple):
    """The argument of MAIL or RCPT: the address as it was written, and its parameters.

    `size_bytes` is the SIZE parameter (RFC 1870), or 0 if that is absent. The other fields are the
    decoded parameters ENVID, ORCPT and NOTIFY (RFC 3461). A malformed parameter counts as absent.
    """

    address: str
    size_bytes: int
    envelope_id: str = ""
    original_recipient: str = ""
    notify_success: bool = False


def parse_path(keyword: str, arguments: str) -> EnvelopePath | None:
    """Parse `FROM:<address> parameters` or `TO:<address> parameters`.

    `keyword` is "FROM" or "TO". Return None if the syntax is invalid.
    """
    name, _, rest = arguments.partition(":")
    rest = rest.lstrip(" ")
    match = _PATH.match(rest) or _MALFORMED_PATH.match(rest)
    if match is None or name.upper() != keyword:
        return None
    pairs = (each.partition("=") for each in rest[match.end() :].split(" "))
    parameters = {key.upper(): value for key, _, value in pairs}
    size, envelope_id = parameters.get("SIZE", ""), _decode_xtext(parameters.get("ENVID", ""))
    return EnvelopePath(
        _SOURCE_ROUTE.sub("", match[1]),
        int(size) if size.isascii() and size.isdecimal() else 0,
        envelope_id if _ENVELOPE_ID.fullmatch(envelope_id) else "",
        _parse_original_recipient(parameters.get("ORCPT", "")),
        "SUCCESS" in parameters.get("NOTIFY", "").upper().split(","),
    )


def _decode_xtext(text: str) -> str:
    encoded = text.encode(errors="surrogateescape")
    decoded = _XTEXT_ESCAPE.sub(lambda match: bytes([int(match[1], 16)]), encoded)
    return decoded.decode(errors="surrogateescape")


def _parse_original_recipient(value: str) -> str:
    address_type, _, address = _decode_xtext(value).partition(";")
    if address_type.lower() == "utf-8":
        address = unescape_utf8_address(address)
    elif address_type.lower() != "rfc822":
        return ""
    if len(address) > _ORIGINAL_RECIPIENT_MAX_CHARS or has_control_characters(address):
        return ""
    return address
