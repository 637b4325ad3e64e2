"""Parses message IDs in header fields (RFC 5322 section 3.6.4), including nonstandard forms."""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import unquote

from mailraft.mime.encoded_words import decode_words

ID_MAX_CHARS: Final = 512

_ID = re.compile(r"<([^<>]{1,512})>")
_FIRST = re.compile(r"(?:\s*<[^<>]*>[\s,]*)+")
# This matches an ID that follows a comment or a phrase such as "your message".
_INTRODUCED_ID = re.compile(
    r"\s*(?:\([^()]*\)|(?:(?:your|in) )?(?:message|article)(?:-id)?:?)\s*(<[^<>]*>)", re.IGNORECASE
)
_DIGIT = re.compile(r"\d")
_COMMENT = re.compile(r"\([^()]*\)")


def parse_ids(value: str) -> list[str]:
    """Return the IDs in a Message-ID or References field, without their angle brackets.

    An ID without angle brackets is accepted only if it is the entire value.
    """
    value = _decode_field(value)
    if "<" not in value:
        bare_id = value.strip()
        return [bare_id[:ID_MAX_CHARS]] if bare_id and not re.search(r"\s", bare_id) else []
    # An ID that folding split in two is rejoined. A phrase in angle brackets is not an ID.
    split_ids = map(str.split, _ID.findall(value))
    return ["".join(each) for each in split_ids if len(each) == 1 or "@" in "".join(each)]


def parse_in_reply_to(value: str) -> list[str]:
    """Return the message IDs in an In-Reply-To field, without their angle brackets.

    The field may also contain a phrase (RFC 822 section 4.6.2) with the address of the original
    author. That address is omitted, because as an ID it would put all replies to one person in one
    thread.
    """
    value = _decode_field(value)
    if first := _FIRST.match(value):
        if not value.startswith("'s ", first.end()):
            return parse_ids(first[0])
    elif introduced := _INTRODUCED_ID.match(value):
        return parse_ids(introduced[1])
    before, bracket, last = value.rpartition("<")
    candidate, _, trailer = last.partition(">")
    # The ID comes last. Unlike an address, it contains a digit or follows a date.
    if _COMMENT.sub("", trailer).strip(' ."') or not _DIGIT.search(
        before + candidate.partition("@")[0]
    ):
        return []
    return parse_ids(f"<{candidate}>" if bracket else value)


def _decode_field(value: str) -> str:
    """Undo the RFC 2047, URL or HTML encoding that some senders apply to a message ID field."""
    value = decode_words(value)
    return value if "<" in value else unquote(value.replace("&lt;", "<").replace("&gt;", ">"))
