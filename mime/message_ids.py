"""Parses message IDs in header fields (RFC 5322 section 3.6.4), including nonstandard forms."""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import unquote

from mailraft.mime.encoded_words import decoded

ID_MAX_CHARS: Final = 512

_ID = re.compile(r"<([^<>]{1,512})>")
_FIRST = re.compile(r"(?:\s*<[^<>]*>[\s,]*)+")
# This matches an ID that follows a comment or a phrase such as "your message".
_TOLD = re.compile(
    r"\s*(?:\([^()]*\)|(?:(?:your|in) )?(?:message|article)(?:-id)?:?)\s*(<[^<>]*>)", re.IGNORECASE
)
_DIGIT = re.compile(r"\d")
_COMMENT = re.compile(r"\([^()]*\)")


def ids_of(value: str) -> list[str]:
    """Return the IDs in a Message-ID or References field, without their angle brackets.

    An ID without angle brackets is accepted only if it is the entire value.
    """
    value = _plain(value)
    if "<" not in value:
        alone = value.strip()
        return [alone[:ID_MAX_CHARS]] if alone and not re.search(r"\s", alone) else []
    # An ID that folding split in two is rejoined. A phrase in angle brackets is not an ID.
    found = map(str.split, _ID.findall(value))
    return ["".join(each) for each in found if len(each) == 1 or "@" in "".join(each)]


def answered(value: str) -> list[str]:
    """Return the message IDs in an In-Reply-To field, without their angle brackets.

    The field may also contain a phrase (RFC 822 section 4.6.2) with the address of the original
    author. That address is omitted, because as an ID it would put all replies to one person in one
    thread.
    """
    value = _plain(value)
    if first := _FIRST.match(value):
        if not value.startswith("'s ", first.end()):
            return ids_of(first[0])
    elif told := _TOLD.match(value):
        return ids_of(told[1])
    before, begins, last = value.rpartition("<")
    found, _, behind = last.partition(">")
    # The ID comes last. Unlike an address, it contains a digit or follows a date.
    if _COMMENT.sub("", behind).strip(' ."') or not _DIGIT.search(before + found.partition("@")[0]):
        return []
    return ids_of(f"<{found}>" if begins else value)


def _plain(value: str) -> str:
    """Undo the RFC 2047, URL or HTML encoding that some senders apply to a message ID field."""
    value = decoded(value)
    return value if "<" in value else unquote(value.replace("&lt;", "<").replace("&gt;", ">"))
