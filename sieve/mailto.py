"""Parses the mailto URI (RFC 6068) that describes a notification (RFC 5436)."""

from __future__ import annotations

import re
from typing import Final, NamedTuple
from urllib.parse import unquote

from mailraft.sieve.addresses import normalize_outgoing_address
from mailraft.sieve.errors import ScriptError, quote
from mailraft.sieve.text import replace_invalid_octets

URI_MAX_CHARS: Final = 64 * 1024
RECIPIENTS_MAX: Final = 100
FIELDS_MAX: Final = 16
FIELD_VALUE_MAX_CHARS: Final = 2_048

# Characters other than ASCII need no escape, as in an IRI (RFC 3987).
_INVALID_CHARACTER: Final = re.compile(r'[\x00-\x20"#<>\[\\\]^`{|}\x7f]|%(?![0-9A-Fa-f]{2})')
_LIST_ITEM: Final = re.compile(r'(?>(?:[^,"]++|"(?>(?:[^"\\]++|\\.)*)"?)+)')
_FIELD_NAME: Final = re.compile(r"[!-9;-~]{1,76}")
# A URI must not forge the origin of a notification, defeat the detection of loops, or change its
# MIME structure (RFC 5436 section 2.7 and RFC 6068 section 3).
_RESERVED_FIELD_NAME: Final = re.compile(
    r"from|sender|bcc|date|message-id|received|return-path|delivered-to|auto-submitted|precedence"
    r"|importance|x-priority|x-sieve|mime-version|(?:content|resent|apparently|x-sieve)-.*"
)


class MailtoUri(NamedTuple):
    """The decoded parts of a URI. `subject` and `body` are None if it does not have them."""

    to: tuple[str, ...]
    cc: tuple[str, ...]
    subject: str | None
    body: str | None
    fields: tuple[tuple[str, str], ...]
    ignored_field_names: tuple[str, ...]


def is_mailto(uri: str) -> bool:
    """Return whether a URI has the scheme mailto."""
    return uri[:7].lower() == "mailto:"


def parse_mailto(uri: str) -> MailtoUri:
    """Parse a URI, or raise a ScriptError if it is not a valid mailto URI."""
    if not is_mailto(uri):
        raise ScriptError(f"the notification method {quote(uri)} is not supported; use mailto")
    if len(uri) > URI_MAX_CHARS:
        raise ScriptError(f"the mailto URI is longer than {URI_MAX_CHARS} characters")
    if invalid := _INVALID_CHARACTER.search(uri):
        raise ScriptError(
            f"the character {quote(invalid[0])} in {quote(uri)} must be written as "
            f"%{ord(invalid[0]):02X}"
        )
    path, _, query = replace_invalid_octets(uri[7:]).partition("?")
    recipients: dict[str, list[str]] = {"to": _split_addresses(path), "cc": []}
    fields: dict[str, tuple[str, str]] = {}
    ignored = []
    for name, value in _split_query(query):
        key = name.lower()
        if key in recipients:
            recipients[key] += _split_addresses(value)
        elif _RESERVED_FIELD_NAME.fullmatch(key) or key in fields:
            ignored.append(name)
        elif key not in ("subject", "body") and len(value) > FIELD_VALUE_MAX_CHARS:
            raise ScriptError(
                f"the field {quote(name)} is longer than {FIELD_VALUE_MAX_CHARS} characters"
            )
        else:
            fields[key] = name, unquote(value)
    if len(recipients["to"]) + len(recipients["cc"]) > RECIPIENTS_MAX:
        raise ScriptError(f"the mailto URI has more than {RECIPIENTS_MAX} recipients")
    to = dict.fromkeys(map(normalize_outgoing_address, recipients["to"]))
    cc = dict.fromkeys(map(normalize_outgoing_address, recipients["cc"]))
    subject, body = (fields.pop(key, ("", None))[1] for key in ("subject", "body"))
    return MailtoUri(
        (*to,), tuple(a for a in cc if a not in to), subject, body, (*fields.values(),), (*ignored,)
    )


def _split_addresses(text: str) -> list[str]:
    # RFC 2368, which RFC 5436 cites, encodes the commas between addresses.
    return _LIST_ITEM.findall(unquote(text))


def _split_query(query: str) -> list[tuple[str, str]]:
    """Return the decoded name and the encoded value of each field."""
    pieces = query.split("&") if query else []
    if len(pieces) > FIELDS_MAX:
        raise ScriptError(f"the mailto URI has more than {FIELDS_MAX} fields")
    fields = []
    for piece in pieces:
        name, equals, value = piece.partition("=")
        if not equals or not _FIELD_NAME.fullmatch(name := unquote(name)):
            raise ScriptError(f"{quote(piece)} in the mailto URI is not of the form field=value")
        fields.append((name, value))
    return fields
