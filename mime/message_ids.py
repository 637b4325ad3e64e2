"""Message ids in header fields (RFC 5322 section 3.6.4), as mail programs have written them."""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import unquote

from mailraft.mime.encoded_words import decoded

ID_MAX_CHARS: Final = 512

_ID = re.compile(r"<([^<>]{1,512})>")
_FIRST = re.compile(r"(?:\s*<[^<>]*>[\s,]*)+")
# Behind a comment, or behind words that say what it is.
_TOLD = re.compile(
    r"\s*(?:\([^()]*\)|(?:(?:your|in) )?(?:message|article)(?:-id)?:?)\s*(<[^<>]*>)", re.IGNORECASE
)
_DIGIT = re.compile(r"\d")
_COMMENT = re.compile(r"\([^()]*\)")


def ids_of(value: str) -> list[str]:
    """Without < and >. One that stands without them is taken if it stands alone."""
    value = _plain(value)
    if "<" not in value:
        alone = value.strip()
        return [alone[:ID_MAX_CHARS]] if alone and not re.search(r"\s", alone) else []
    # One that was broken in two by a fold is whole again; a phrase is no id.
    found = map(str.split, _ID.findall(value))
    return ["".join(each) for each in found if len(each) == 1 or "@" in "".join(each)]


def answered(value: str) -> list[str]:
    """The ids of an In-Reply-To. It may tell in words what is answered (RFC 822 section 4.6.2), and
    the address of who wrote that: taken for an id, it would join all answers to one person.
    """
    value = _plain(value)
    if first := _FIRST.match(value):
        if not value.startswith("'s ", first.end()):
            return ids_of(first[0])
    elif told := _TOLD.match(value):
        return ids_of(told[1])
    before, begins, last = value.rpartition("<")
    found, _, behind = last.partition(">")
    # The id comes last. It has a digit, or a date before it; a name has neither.
    if _COMMENT.sub("", behind).strip(' ."') or not _DIGIT.search(before + found.partition("@")[0]):
        return []
    return ids_of(f"<{found}>" if begins else value)


def _plain(value: str) -> str:
    """Of a field that was encoded as if it were text, or part of a link or a page."""
    value = decoded(value)
    return value if "<" in value else unquote(value.replace("&lt;", "<").replace("&gt;", ">"))
