"""Normalizes ("folds") text for searching: removes case and accents, and collapses whitespace.

Both the query and the message are folded, so that "Muller", "MÜLLER" and the decomposed form that
macOS writes all match. Nodes and gateways use the same functions and so find the same messages.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator
from itertools import chain

# This limits one call, which holds the GIL for a time proportional to the length of non-ASCII text.
FOLDED_MAX_CHARS = 16 * 1024
_PIECE_CHARS = 4 * 1024

_ADDRESS_FIELDS = frozenset(("from", "sender", "reply-to", "to", "cc", "bcc"))

# These are letters without a Unicode decomposition, and typographic variants of ' " and -.
_EQUIVALENTS = {
    "æ": "ae",
    "œ": "oe",
    "þ": "th",
    "ð": "d",
    "ı": "i",
    "ـ": "",
    "´": "'",
    **dict.fromkeys("‘’‚‛′ʼ", "'"),
    **dict.fromkeys("“”„‟", '"'),
    **dict.fromkeys("‐‑‒–—―−", "-"),
}
# Unicode does not decompose letters such as ø, ł and đ, so their base letter is taken from the
# name.
_LETTER_WITH = re.compile(r"LATIN (?:SMALL|CAPITAL) LETTER ([A-Z]) WITH ")
# In these ranges, combining marks are accents, vowel points or invisible. In the scripts between
# them (those of India and Southeast Asia, and kana), marks change the letter and are kept.
_ACCENTED_RANGES = chain(
    range(0x00A1, 0x0700),
    range(0x1AB0, 0x2180),
    range(0x2C60, 0x2C80),
    range(0xA720, 0xA800),
    range(0xAB30, 0xAB70),
    range(0xFB00, 0xFE30),
    [0xFEFF],
    range(0xE0000, 0xE01F0),
)


def _strip_marks(letter: str) -> str:
    """Return a character without its accents, or "" for a combining or invisible character."""
    result = ""
    for each in letter if letter in _EQUIVALENTS else unicodedata.normalize("NFKD", letter):
        if unicodedata.category(each) not in ("Mn", "Me", "Cf"):
            letter_with = _LETTER_WITH.match(unicodedata.name(each, ""))
            result += _EQUIVALENTS.get(each.casefold(), letter_with[1] if letter_with else each)
    return result


_BASE_CHARACTERS = {
    code: plain for code in _ACCENTED_RANGES if (plain := _strip_marks(chr(code))) != chr(code)
}
# Translation is slow for each character, so it skips ASCII words. Text in other scripts is one run.
_NON_ASCII_RUN = re.compile(r"[^\0-\x7f](?s:.{0,40})[^a-z]*+")
# Chinese, Japanese and Korean text wraps within words, and spaces in it are optional.
_CJK = "\u1100-\u11ff\u2e80-\u31ff\u3400-\u9fff\uac00-\ud7ff\uf900-\ufaff"
_SPACE_IN_CJK = re.compile(rf" (?:(?<=[{_CJK}] )(?=[{_CJK}]|\Z)|(?<=\A )(?=[{_CJK}]))")


def _strip_run(run: re.Match[str]) -> str:
    return run[0].translate(_BASE_CHARACTERS)


def fold_text(text: str) -> str:
    """Normalize text for searching: remove case and accents, and collapse whitespace.

    Only the first FOLDED_MAX_CHARS are used. A leading or trailing space is kept, because it is
    significant in a query.
    """
    text = text[:FOLDED_MAX_CHARS]
    if text.isascii():
        text = text.lower()
    else:
        text = _NON_ASCII_RUN.sub(_strip_run, text)[:FOLDED_MAX_CHARS]
        text = unicodedata.normalize("NFKC", text).casefold()
    first, last = " " * text[:1].isspace(), " " * text[-1:].isspace()
    text = f"{first}{' '.join(text.split())}{last}"
    return text if text.isascii() else _SPACE_IN_CJK.sub("", text)


def fold_and_strip(text: str) -> str:
    """Normalize a text of any length for searching, without a space at either end."""
    if text.isascii() and len(text) <= FOLDED_MAX_CHARS:
        return " ".join(text.lower().split())
    return "".join(fold_in_pieces(text)).strip(" ")


def fold_in_pieces(text: str) -> Iterable[str]:
    """Normalize a text of any length for searching, and yield it in pieces for the caller to join.

    Working in pieces releases the GIL between them, so that other threads can run.
    """
    if len(text) <= _PIECE_CHARS:  # A message has dozens of short header fields.
        return (fold_text(text),)
    return map(fold_text, split_for_folding(text))


def split_for_folding(text: str) -> Iterator[str]:
    """Split a text of any length into consecutive pieces that fold_text can normalize."""
    begin = 0
    while begin < len(text):
        end = begin + _PIECE_CHARS
        while end < begin + FOLDED_MAX_CHARS and any(map(str.isspace, text[end - 1 : end + 1])):
            end += 1  # A run of whitespace must stay in one piece to be collapsed.
        yield text[begin:end]
        begin = end


def build_matcher(value: str, field: str = "") -> Callable[[str], bool]:
    """Return a predicate that tests whether an already folded text contains a search string.

    A space at either end of the search string also matches the start or end of the text. If `field`
    names an address field, double quotes in the search string are ignored, because display names
    are stored without them.
    """
    needle = fold_text(value.replace('"', "") if field in _ADDRESS_FIELDS else value)
    at_start, at_end, stripped = needle.lstrip(), needle.rstrip(), needle.strip()
    return lambda text: (
        stripped in text
        and (
            needle in text or text.startswith(at_start) or text.endswith(at_end) or text == stripped
        )
    )
