r"""Flags of IMAP and keywords of the store: \Seen is $seen (RFC 8621 section 4.1.1)."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Sequence

from mailraft.gateway.imap.errors import NoError

RECENT = "\\Recent"
DELETED = "\\Deleted"
SEEN = "$seen"
SYSTEM = {
    "$answered": "\\Answered",
    "$flagged": "\\Flagged",
    "$draft": "\\Draft",
    SEEN: "\\Seen",
}
_KEYWORDS = {flag.lower(): keyword for keyword, flag in SYSTEM.items()}
# The store has them in lower case. These are registered so, and some clients compare letters.
_SPELLED = {
    each.lower(): each
    for each in (
        *("$Forwarded", "$MDNSent", "$Junk", "$NotJunk", "$Phishing", "$Important"),
        *("$SubmitPending", "$Submitted", "Junk", "NonJunk"),
    )
}


def told(keywords: Iterable[str], deleted: bool = False) -> list[str]:
    """What a client is told."""
    found = [SYSTEM.get(each) or _SPELLED.get(each, each) for each in keywords]
    return [*found, DELETED] if deleted else found


def written(keywords: Sequence[str], deleted: bool) -> bytes:
    """The same as a list of IMAP."""
    return _written(deleted, *keywords[:])


@functools.lru_cache(maxsize=256)  # most messages have the same few
def _written(deleted: bool, *keywords: str) -> bytes:
    return f"({' '.join(told(keywords, deleted))})".encode()


def read(listed: bytes) -> list[str]:
    """The flags in what was `written`."""
    return listed[1:-1].decode().split()


def own(told: Iterable[str]) -> set[str]:
    """Those that users made."""
    return {each for each in told if not each.startswith("\\")}


def kept(flags: Iterable[str]) -> tuple[list[str], bool]:
    r"""Keywords for the store, and whether \Deleted is among the flags. \Recent is nobody's."""
    keywords, deleted = [], False
    for flag in flags:
        lower = flag.lower()
        if lower == "\\deleted":
            deleted = True
        elif lower in _KEYWORDS:
            keywords.append(_KEYWORDS[lower])
        elif lower.startswith("\\"):
            if lower != "\\recent":
                raise NoError(f"There is no flag {flag}", "CANNOT")
        else:
            keywords.append(lower)
    return list(dict.fromkeys(keywords)), deleted
