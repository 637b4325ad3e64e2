"""The rules of SearchNames that nodes and their callers share: order, domains and hidden names."""

from __future__ import annotations

import contextlib
import functools
import unicodedata
from typing import Final

import idna

from mailraft.wire import limits, reserved_attributes
from mailraft.wire.addresses import MailAddress, ascii_domain

GROUP_ACCOUNT_PREFIX: Final = "$group:"
_ANYONE_ACCOUNT: Final = f"{GROUP_ACCOUNT_PREFIX}anyone"
WEB_ACCOUNT: Final = "$web"  # This account holds the tokens and links of the web process.
# The account `alice` receives the mail for alice@example.org. If a back end assigns that address to
# somebody else, the user `alice` gets an account in this domain, which has no mail (RFC 6761).
SUBSTITUTE_DOMAIN: Final = "login.invalid"
TEAM_ATTRIBUTE: Final = reserved_attributes.TEAM
FORWARD_ATTRIBUTE: Final = reserved_attributes.FORWARD
FORWARD_TIME_ATTRIBUTE: Final = reserved_attributes.FORWARD_TIME
# The targets of the alias with this local part are `@old` and `@new`, in this order.
DOMAIN_INTENT_USER: Final = "mailraft.rename"
DOMAINS_MAX: Final = 1_000
TEXT_MAX_BYTES: Final = 1_024
FULLNESS_PER_PERCENT: Final = 10_000
USAGE_VALUE_MAX: Final = 2**64 - 1


def is_internal_account(account_id: str) -> bool:
    """Return whether an account has no mail, no address and no login, and is not listed."""
    return account_id == WEB_ACCOUNT or account_id.startswith(GROUP_ACCOUNT_PREFIX)


def is_hidden(name: str) -> bool:
    """Return whether an account or an alias holds records of mailraft instead of receiving mail."""
    return is_internal_account(name) or name.startswith(f"{DOMAIN_INTENT_USER}@")


def is_group(account_id: str) -> bool:
    """Return whether an account stands for a group of users, other than `anyone`."""
    local_part = account_id.partition("@")[0]
    return local_part.startswith(GROUP_ACCOUNT_PREFIX) and local_part != _ANYONE_ACCOUNT


def compute_fullness(used_bytes: int, max_bytes: int, messages: int, max_messages: int) -> int:
    """Return the used millionths of the quota that is nearer to its limit, or 0 without one."""
    quotas = ((used_bytes, max_bytes), (messages, max_messages))
    shares = [100 * FULLNESS_PER_PERCENT * used // limit for used, limit in quotas if limit]
    return min(max(shares, default=0), USAGE_VALUE_MAX)


def get_usage_sort_key(value: int, name: str) -> tuple[int, str, str]:
    """Return the key that orders accounts by descending usage, and then by name."""
    return -value, *get_sort_key(name)


def fold_text(text: str) -> str:
    """Return the form in which a search compares text."""
    return text.lower() if text.isascii() else unicodedata.normalize("NFC", text.casefold())


def get_sort_key(name: str) -> tuple[str, str]:
    """Return the key that orders names alphabetically, regardless of letter case."""
    return fold_text(name), name


def get_domain(name: str) -> str:
    """Return the domain of a name in lower-case ASCII, or "" if it has none."""
    _, at, domain = name.rpartition("@")
    if not at or '"' in name:  # Parsing every name would slow down the index of names.
        domain = MailAddress.parse(name).domain
    return _convert_domain(domain)[0]


def get_searched_text(name: str) -> str:
    """Return the folded name, with a line for each other encoding of an international domain."""
    name = name.removeprefix(GROUP_ACCOUNT_PREFIX)
    folded = fold_text(name)
    if folded.isascii() and "xn--" not in folded:
        return folded
    local_part, domain = MailAddress.parse(name)
    others = (MailAddress(local_part, each).to_unquoted() for each in _convert_domain(domain))
    return "\n".join(dict.fromkeys((folded, *map(fold_text, others))))


def _convert_domain(domain: str) -> tuple[str, str]:
    """Return a domain as A-labels and as U-labels (RFC 5890)."""
    # The scope of a certificate is checked before the length of an account ID.
    is_short = len(domain) <= limits.ACCOUNT_ID_MAX_BYTES
    return _encode_short_domain(domain) if is_short else _encode_domain(domain)


def _encode_domain(domain: str) -> tuple[str, str]:
    encoded = decoded = ascii_domain(domain)
    if "xn--" in encoded:
        with contextlib.suppress(UnicodeError):
            decoded = idna.decode(encoded)
    return encoded, decoded


_encode_short_domain = functools.lru_cache(maxsize=1024)(_encode_domain)
