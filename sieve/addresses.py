"""The syntax of the addresses in an envelope (RFC 5321) and in a script (RFC 5228 section 2.4.2.3).

Unlike the addresses in a header, these are parsed strictly. Like Dovecot, the parser accepts dots
anywhere in a local part, because some providers have issued such addresses.
"""

from __future__ import annotations

import re
from typing import Final

import idna

from mailraft.sieve.errors import ScriptError, quote
from mailraft.sieve.message_header import Address
from mailraft.sieve.text import replace_invalid_octets

_ADDRESS_MAX_BYTES: Final = 254  # RFC 5321 section 4.5.3.1.3.
_MAILBOX_MAX_CHARS: Final = 1_024  # An address with a display name and comments.

_ATOM: Final = r"[^\x00-\x20\x7f()<>\[\]:;@\\,\".]++"
_DOT_ATOM: Final = re.compile(rf"{_ATOM}(?>(?:\.{_ATOM})*)")
_QUOTED: Final = r'"(?>(?:[^"\\\x00-\x1f\x7f]|\\[\x20-\x7e])*)"'
_LOCAL_PART: Final = rf"(?>(?:{_ATOM}|\.)+)|{_QUOTED}"
_DOMAIN: Final = rf"{_DOT_ATOM.pattern}|\[[!-Z^-~]++\]"
_PATH: Final = re.compile(
    rf"(?:@(?:{_DOMAIN})(?>(?:,@(?:{_DOMAIN}))*):)?({_LOCAL_PART})(?:@({_DOMAIN}))?"
)
_SPACE: Final = r"(?>(?:[ \t\r\n]|\([^()\\]*+\))*)"
_ADDR_SPEC: Final = rf"{_SPACE}({_LOCAL_PART}){_SPACE}@{_SPACE}({_DOMAIN}){_SPACE}"
_BARE_ADDRESS: Final = re.compile(_ADDR_SPEC)
_NAMED_ADDRESS: Final = re.compile(
    rf"(?>(?:{_SPACE}(?:{_ATOM}|{_QUOTED}|\.))*){_SPACE}<{_ADDR_SPEC}>{_SPACE}"
)
_UNSAFE_CHARACTER: Final = re.compile(r"[\x80-\x9f\u2028\u2029\ud800-\udfff]")
_QUOTED_PAIR: Final = re.compile(r"\\(.)")


def parse_envelope_address(path: str) -> Address | None:
    """Parse an SMTP path without its source route, or return None if it is invalid.

    Every part of the null path is the empty string (RFC 5228 section 5.4).
    """
    if path.startswith("<") and path.endswith(">"):
        path = path[1:-1]
    if not path:
        return Address("", "", "")
    match = _PATH.fullmatch(path)
    return None if match is None else _build_address(match[1], match[2])


def normalize_outgoing_address(text: str) -> str:
    """Return the addr-spec of a single address that mail is sent to or from, or raise an error.

    The result has no control characters, so it is safe in SMTP and in a header. An international
    domain is converted to A-labels, so that only an international local part needs SMTPUTF8.
    """
    match = None
    if len(text) <= _MAILBOX_MAX_CHARS:
        match = _BARE_ADDRESS.fullmatch(text) or _NAMED_ADDRESS.fullmatch(text)
    if match is None:
        raise ScriptError(f"{quote(text)} is not a valid address of the form user@domain")
    local_part, domain = match.groups()
    if _UNSAFE_CHARACTER.search(local_part):
        raise ScriptError(f"the address {quote(text)} has a control character or is not UTF-8")
    try:
        domain = domain if domain.isascii() else idna.encode(domain, uts46=True).decode()
    except UnicodeError:
        raise ScriptError(
            f"the address {quote(text)} has an invalid international domain"
        ) from None
    address = _build_address(local_part, domain).text
    if len(address.encode()) > _ADDRESS_MAX_BYTES:
        raise ScriptError(f"the address {quote(text)} is longer than {_ADDRESS_MAX_BYTES} bytes")
    return address


def check_author(text: str) -> str:
    """Return the argument of `:from` with its display name, or raise an error if it is invalid."""
    normalize_outgoing_address(text)
    return replace_invalid_octets(text)


def _build_address(local_part: str, domain: str | None) -> Address:
    if local_part.startswith('"'):
        local_part = _QUOTED_PAIR.sub(r"\1", local_part[1:-1])
    text = local_part
    if not _DOT_ATOM.fullmatch(text):
        text = '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
    return Address(text if domain is None else f"{text}@{domain}", local_part, domain)
