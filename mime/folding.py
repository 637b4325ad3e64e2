"""Text as searches compare it: without case and accents, any blanks and line ends as one blank.

Both sides are folded, so that a word is found however it was typed: "Muller", "MÜLLER" and a name
decomposed by a Mac are the same. Nodes and gateways both search, and must find the same.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Iterator
from itertools import chain

# Of one call: it holds up every other thread for about 50 ns a character where text is not ASCII.
FOLDED_MAX_CHARS = 16 * 1024
_PIECE_CHARS = 4 * 1024

_ADDRESS_FIELDS = frozenset(("from", "sender", "reply-to", "to", "cc", "bcc"))

# What has no other form in Unicode, and what programs type in place of ' " and -.
_ALIKE = {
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
# ø, ł, đ and their like, which Unicode does not take apart.
_LETTER_WITH = re.compile(r"LATIN (?:SMALL|CAPITAL) LETTER ([A-Z]) WITH ")
# Where marks are accents, points or invisible. In the scripts between them (of India and Southeast
# Asia, and kana) they are letters of their own.
_MARKED = chain(
    range(0x00A1, 0x0700),
    range(0x1AB0, 0x2180),
    range(0x2C60, 0x2C80),
    range(0xA720, 0xA800),
    range(0xAB30, 0xAB70),
    range(0xFB00, 0xFE30),
    [0xFEFF],
    range(0xE0000, 0xE01F0),
)


def _plain(letter: str) -> str:
    """A letter without its marks; empty for a mark, and for what is not seen, as a soft hyphen."""
    found = ""
    for each in letter if letter in _ALIKE else unicodedata.normalize("NFKD", letter):
        if unicodedata.category(each) not in ("Mn", "Me", "Cf"):
            letter_with = _LETTER_WITH.match(unicodedata.name(each, ""))
            found += _ALIKE.get(each.casefold(), letter_with[1] if letter_with else each)
    return found


_PLAIN = {code: plain for code in _MARKED if (plain := _plain(chr(code))) != chr(code)}
# Chinese, Japanese and Korean lines end within words, and blanks there are a matter of taste.
_CJK = "\u1100-\u11ff\u2e80-\u31ff\u3400-\u9fff\uac00-\ud7ff\uf900-\ufaff"
_BLANK_IN_CJK = re.compile(rf" (?:(?<=[{_CJK}] )(?=[{_CJK}]|\Z)|(?<=\A )(?=[{_CJK}]))")


def folded(text: str) -> str:
    """Its beginning, for comparisons. A blank at either end stays: who asks for one means it."""
    text = text[:FOLDED_MAX_CHARS]
    if text.isascii():
        text = text.lower()
    else:
        text = text.translate(_PLAIN)[:FOLDED_MAX_CHARS]
        text = unicodedata.normalize("NFKC", text).casefold()
    first, last = " " * text[:1].isspace(), " " * text[-1:].isspace()
    text = f"{first}{' '.join(text.split())}{last}"
    return text if text.isascii() else _BLANK_IN_CJK.sub("", text)


def folded_pieces(text: str) -> Iterator[str]:
    """All of a long text, in pieces to be joined: other threads get their turn in between."""
    begin = 0
    while begin < len(text):
        end = begin + _PIECE_CHARS
        while end < begin + FOLDED_MAX_CHARS and any(map(str.isspace, text[end - 1 : end + 1])):
            end += 1  # blanks must be seen together to become one
        yield folded(text[begin:end])
        begin = end


def containing(value: str, field: str = "") -> Callable[[str], bool]:
    """Whether a folded text contains a value. A blank asked for may be an end of the text.

    field: the text is that `folded_field`, which has names of people without their quotes.
    """
    wanted = folded(value.replace('"', "") if field in _ADDRESS_FIELDS else value)
    begins, ends, whole = wanted.lstrip(), wanted.rstrip(), wanted.strip()
    return lambda text: (
        whole in text
        and (wanted in text or text.startswith(begins) or text.endswith(ends) or text == whole)
    )
