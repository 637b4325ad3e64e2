"""Validation and normalization of mailbox names (RFC 9051 section 5.1)."""

from __future__ import annotations

import re
import unicodedata

from mailraft.accounts import special_use
from mailraft.client import MailboxRole
from mailraft.client.paths import LEVELS_MAX, SEPARATOR
from mailraft.gateway.mailboxes.imap_errors import NoError

LEVEL_MAX_BYTES = 255
# Normalization is quadratic in the length of a run of combining characters. A level that is longer
# than this cannot become valid in practice, so it is left unchanged.
_NORMALIZED_MAX_CHARS = 2 * LEVEL_MAX_BYTES
_FORBIDDEN = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]")
# RFC 5198 forbids a leading byte order mark and unassigned code points. Only the permanently
# unassigned ones are rejected, because clients may use a newer Unicode version than Python.
_NONCHARACTERS = "".join(chr(plane << 16 | low) for plane in range(17) for low in (0xFFFE, 0xFFFF))
_NOT_NET_UNICODE = re.compile(f"\\A\ufeff|[\ufdd0-\ufdef{_NONCHARACTERS}]")


def normalize(path: str) -> str:
    """Return a mailbox name in Unicode Normalization Form C."""
    if path.isascii():
        return path
    return SEPARATOR.join(
        unicodedata.normalize("NFC", level) if len(level) <= _NORMALIZED_MAX_CHARS else level
        for level in path.split(SEPARATOR, LEVELS_MAX - 1)
    )


def is_text(path: str) -> bool:
    """Return whether a mailbox name is free of control characters and line separators."""
    return not _FORBIDDEN.search(path)


def validate(path: str) -> str:
    """Return a mailbox name in normalized form. Raises NoError if the name is not valid."""
    if not is_text(path):
        raise NoError("Mailbox name has control characters or an invalid encoding", "CANNOT")
    if _NOT_NET_UNICODE.search(path):
        raise NoError("Mailbox name has a byte order mark or a Unicode noncharacter", "CANNOT")
    if path.count(SEPARATOR) >= LEVELS_MAX:
        raise NoError(f"Mailbox name has more than {LEVELS_MAX} hierarchy levels", "LIMIT")
    path = normalize(path)
    for level in path.split(SEPARATOR):
        if not level:
            raise NoError("Mailbox name has an empty hierarchy level", "CANNOT")
        if len(level.encode()) > LEVEL_MAX_BYTES:
            raise NoError(f"Mailbox name is longer than {LEVEL_MAX_BYTES} bytes", "CANNOT")
    return path


def get_parent(path: str) -> str:
    """Return the name of the superior mailbox, which is empty at the top level."""
    return path.rpartition(SEPARATOR)[0]


def split(path: str) -> tuple[str, ...]:
    """Return the hierarchy levels of a mailbox name."""
    return tuple(path.split(SEPARATOR))


def infer_role(path: str) -> MailboxRole:
    """Return the special use that a common name such as "Sent Items" implies."""
    return special_use.infer_role(split(path))


def normalize_inbox(name: str) -> str:
    """Return a mailbox name with a leading INBOX in upper case."""
    is_inbox = re.match(r"inbox(/|\Z)", name, re.IGNORECASE | re.ASCII)
    return "INBOX" + name[5:] if is_inbox else name
