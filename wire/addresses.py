"""Parses, compares and formats mail addresses (RFC 5321 section 4.1.2, RFC 6531)."""

from __future__ import annotations

import re
import unicodedata
from fnmatch import fnmatchcase
from typing import Final, NamedTuple
from urllib.parse import quote

import idna

from mailraft.wire import limits

DOMAIN_MAX_LENGTH: Final = 255

_ATOM = r"[A-Za-z0-9!#$%&'*+/=?^_`{|}~\x80-\U0010ffff-]+"
_DOT_STRING = re.compile(rf"{_ATOM}(?:\.{_ATOM})*")
_QUOTED_STRING = re.compile(r'"((?:[^"\\]|\\.)*)"')
_ASCII_DOMAIN = re.compile(r"[a-z0-9_-]+(?:\.[a-z0-9_-]+)*|\[[a-z0-9:.]+\]")
_CONTROL_OR_SURROGATE = re.compile(r"[\x00-\x1f\x7f\ud800-\udfff]")
_LIST_SEPARATOR = re.compile(r"[\x00-\x20\x7f,%]")


class MailAddress(NamedTuple):
    """A mail address, split into its unquoted local part and its domain.

    A bare account name has an empty domain, and a catch-all address has an empty local part.
    """

    local_part: str
    domain: str = ""

    @classmethod
    def parse(cls, text: str) -> MailAddress:
        """Parse an address whose local part may or may not be quoted."""
        local_part, at, domain = text.rpartition("@")
        if not at or not domain or _QUOTED_STRING.fullmatch(text):
            local_part, domain = text, ""
        if quoted_match := _QUOTED_STRING.fullmatch(local_part):
            local_part = re.sub(r"\\(.)", r"\1", quoted_match[1])
        return cls(local_part, domain)

    def to_unquoted(self) -> str:
        """Return the address without quoting, as it appears in an account id or an alias name."""
        return f"{self.local_part}@{self.domain}" if self.domain else self.local_part

    def with_ascii_domain(self) -> MailAddress:
        """Return the address with an international domain as A-labels, which need no SMTPUTF8."""
        return self if self.domain.isascii() else self._replace(domain=ascii_domain(self.domain))

    def to_quoted(self) -> str:
        """Return the address with its local part quoted where necessary, as SMTP requires.

        Raises ValueError if no quoting can make it a single valid address.
        """
        local_part = self.local_part
        if not local_part or has_control_characters(local_part):
            raise ValueError("the local part is empty or contains a control character")
        if self.domain and not is_valid_domain(self.domain):
            raise ValueError("the domain is not valid")
        if not _DOT_STRING.fullmatch(local_part):
            local_part = '"' + re.sub(r'["\\]', r"\\\g<0>", local_part) + '"'
        return MailAddress(local_part, self.domain).to_unquoted()


def has_control_characters(text: str) -> bool:
    """Return whether the text has control characters, or bytes that were not valid UTF-8."""
    return _CONTROL_OR_SURROGATE.search(text) is not None


def ascii_domain(domain: str) -> str:
    """Return the domain in lower case, converted to A-labels (RFC 5890) if that is possible."""
    if domain.isascii() or len(domain) > DOMAIN_MAX_LENGTH:
        return domain.lower()
    try:
        return idna.encode(domain, uts46=True).decode()
    except UnicodeError:
        return domain.lower()


def unicode_domain(domain: str) -> str:
    """Return the domain with its A-labels converted to U-labels (RFC 5890), if they are valid."""
    if "xn--" not in domain.lower() or len(domain) > DOMAIN_MAX_LENGTH:
        return domain
    try:
        decoded = idna.decode(domain)
    except UnicodeError:
        return domain
    # People copy what they see, so the result must name the same domain.
    return decoded if ascii_domain(decoded) == ascii_domain(domain) else domain


def display_name(name: str) -> str:
    """Return an address, or the name of an account, alias or group, with its domain in Unicode."""
    local_part, at, domain = name.rpartition("@")
    return f"{local_part}@{unicode_domain(domain)}" if at else name


def have_same_domain(account_id: str, other_id: str) -> bool:
    """Return whether two account ids have the same domain in any spelling, or both have none."""
    return _get_domain_key(account_id) == _get_domain_key(other_id)


def _get_domain_key(account_id: str) -> bytes | None:
    _, at, domain = account_id.rpartition("@")
    if not at:
        return None
    # The id of a service can end in text that is no domain, and thus has no other spellings.
    if not domain.isascii() and is_valid_domain(domain):
        domain = ascii_domain(domain)
    return domain.encode().lower()


def list_domain_spellings(name: str) -> list[str]:
    """Return a name, and also its forms with A-labels and U-labels if it has such a domain."""
    local_part, at, domain = name.rpartition("@")
    if not (at and _is_international(domain) and is_valid_domain(domain)):
        return [name]
    encoded = f"{local_part}@{ascii_domain(domain)}"
    return list(dict.fromkeys([name, encoded, display_name(encoded)]))


def matches_pattern(name: str, pattern: str) -> bool:
    """Return whether a name matches a shell pattern, with its domain in either encoding."""
    # A pattern such as `*@x*` must not select a name because of an encoding that it does not have.
    if not _is_international(pattern.rpartition("@")[2]):
        return fnmatchcase(name, pattern)
    return any(fnmatchcase(each, pattern) for each in list_domain_spellings(name))


def _is_international(domain: str) -> bool:
    return not domain.isascii() or "xn--" in domain.lower()


def is_valid_domain(domain: str) -> bool:
    """Return whether the text is an ASCII or international domain name, or an address literal."""
    return len(domain) <= DOMAIN_MAX_LENGTH and bool(_ASCII_DOMAIN.fullmatch(ascii_domain(domain)))


def fold(name: str) -> str:
    """Return the canonical ("folded") form of an address or account name, for comparisons.

    Names that differ only in letter case, Unicode normalization, quoting or the encoding of an
    international domain have the same canonical form.
    """
    if name.isascii() and '"' not in name:
        return name.lower()
    local_part, domain = MailAddress.parse(name)
    local_part = unicodedata.normalize("NFC", local_part.casefold())
    return MailAddress(local_part, ascii_domain(domain)).to_unquoted()


def get_base_name(folded: str) -> str:
    """Return the name whose shard stores the pointers to the spellings of a folded name.

    That is the local part, so that one shard knows both `hugo` and `hugo@example.org`. Stored
    pointers depend on this function and on `fold`, so their results must not change.
    """
    base = MailAddress.parse(folded).local_part or folded or "@"
    # Folding can lengthen a name.
    return base.encode()[: limits.ACCOUNT_ID_MAX_BYTES].decode(errors="ignore")


def needs_pointer(name: str) -> bool:
    """Return whether the shard of its base name stores a pointer to an account or alias."""
    return fold(name) != name or get_base_name(name) != name


def sasl_username(account_id: str) -> str:
    """Return the SASL user name under which Postfix knows an authenticated account.

    Postfix splits the list of owners of a sender address at commas and white space, and has no
    quoting, so these characters are percent-encoded.
    """
    return _LIST_SEPARATOR.sub(lambda match: quote(match[0], safe=""), account_id)
