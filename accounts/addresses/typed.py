"""Reads addresses and domains as people type them, or paste them from other programs."""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import unquote

from mailraft.wire.addresses import ascii_domain

_TEXT_MAX_LENGTH: Final = 2048
_HOST_NAME_MAX_LENGTH: Final = 253
_LABEL_MAX_LENGTH: Final = 63
# Address books and chat programs put invisible marks around the text that is copied from them.
_PADDING: Final = " \t\xa0\u3000\u200b\u200e\u200f\u202a\u202b\u202c\u202d\u2066\u2068\u2069\ufeff"
# A display name with an unquoted @ may be a second address, which must not be dropped.
_NAME_AND_ADDRESS: Final = re.compile(r'(?:"[^"\r\n]*"|[^"<>@\r\n])*<([^<>]+)>')
_REPEATED_ADDRESS: Final = re.compile(r"([^\s<>]+) *<(?:mailto:)?\1>")
_ADDRESS_AND_COMMENT: Final = re.compile(r"([^\s()]+) +\([^()@\r\n]*\)")
_QUOTED_ADDRESS: Final = re.compile('["\'\u2018\u201c\u201e]([^"@]+@[^"@]+)["\'\u2019\u201c\u201d]')
_LIST_ITEM: Final = re.compile(r'(?:"[^"\r\n]{0,255}"|[^\r\n,;])+')
_PLAIN_ADDRESS: Final = re.compile(r'[^"<>()@]+@[^"<>()@]+')


def extract_address(text: str) -> str:
    """Return the address in a text such as `Anna <anna@example.org>` or a mailto URI.

    `*@example.org` becomes the catch-all `@example.org`. This does not validate: a text that is
    not understood is returned, so that the caller's check can name the cause.
    """
    if len(text) > _TEXT_MAX_LENGTH:
        return text
    address = text.strip(_PADDING).rstrip(",;").replace("\uff20", "@")
    for pattern in (_NAME_AND_ADDRESS, _REPEATED_ADDRESS, _ADDRESS_AND_COMMENT, _QUOTED_ADDRESS):
        if match := pattern.fullmatch(address):
            address = match[1].strip(_PADDING)
    scheme, _, rest = address.partition(":")
    if rest and scheme.lower() == "mailto":
        address = unquote(rest.partition("?")[0]).strip(_PADDING)
    elif rest and scheme.lower() == "smtp":  # Exchange lists the addresses of a user in this form.
        address = rest
    if "@" not in address:
        return text.strip(_PADDING)
    if address.startswith("*@"):
        address = address.removeprefix("*")
    return address.removesuffix(".")


def split_list(text: str) -> list[str]:
    """Split a list at line breaks, commas and semicolons, and at spaces between plain addresses."""
    items = []
    for item in _LIST_ITEM.findall(text):
        words = item.split()
        if all(map(_PLAIN_ADDRESS.fullmatch, words)):
            items += words
        else:
            items.append(item.strip())
    return items


def parse_domain(text: str) -> str:
    """Return the ASCII form of a domain, which may be typed as `@Example.org.` or as a URL.

    Raises ValueError with the cause.
    """
    domain = text.strip(_PADDING)
    domain = re.sub(r"(?i)^(https?://|\*?@)", "", domain)
    domain = domain.removesuffix("/").removesuffix(".")
    if "@" in domain:
        raise ValueError(f"{text!r} is an address; give only the part after the @")
    if domain.startswith(("*.", ".")):
        raise ValueError(f"{text!r} stands for subdomains; name each of them separately")
    if problem := find_host_name_problem(domain):
        raise ValueError(f"{text!r} is not a valid domain: {problem}")
    return ascii_domain(domain)


def find_host_name_problem(domain: str) -> str:
    """Return why Postfix would not accept a domain as a host name (RFC 1123), or ""."""
    name = ascii_domain(domain)
    if not 0 < len(name) <= _HOST_NAME_MAX_LENGTH:
        return f"it must have 1 to {_HOST_NAME_MAX_LENGTH} characters"
    if forbidden := re.search(r"[^a-z0-9._\x80-\U0010ffff-]", name):
        return f"it must not contain the character {forbidden[0]!r}"
    labels = name.split(".")
    if labels[-1].isdecimal():
        return "its last part must not be a number"
    return next(filter(None, map(_find_label_problem, labels)), "")


def _find_label_problem(label: str) -> str:
    if not label:
        return "each dot needs a character on both sides"
    if len(label) > _LABEL_MAX_LENGTH:
        return f"each part between the dots can have at most {_LABEL_MAX_LENGTH} characters"
    if label.startswith("-") or label.endswith("-"):
        return "no part can begin or end with a hyphen"
    if not label.isascii():
        return "it is not a permitted international name (IDNA 2008)"
    return ""
