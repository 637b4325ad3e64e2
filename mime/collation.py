"""Sort keys for text, based on the i;unicode-casemap collation (RFC 5051, RFC 5256 section 7)."""

from __future__ import annotations

import functools
import unicodedata
from typing import Final

# The sender chooses the length of a subject or name, and one key per message is held in memory.
KEY_MAX_BYTES: Final = 1_000


def collation_key(text: str) -> bytes:
    """Return a key whose bytes compare as the text does under i;unicode-casemap (RFC 5051).

    IMAP SORT and THREAD use this key. It is truncated to KEY_MAX_BYTES.
    """
    return canonicalize_text(text[:KEY_MAX_BYTES]).encode()[:KEY_MAX_BYTES]


def canonicalize_text(text: str) -> str:
    """Return the titlecased canonical form by which i;unicode-casemap compares text (RFC 5051)."""
    return text.upper() if text.isascii() else "".join(map(_canonicalize, text))


def casefold_key(text: str) -> str:
    """Return the text decomposed and in lower case, the form by which SearchMessages sorts.

    It orders letters as `collation_key` does, except that "ß" counts as "ss" and that punctuation
    such as "_" precedes them. Page tokens contain this form, so it must not change.
    """
    return unicodedata.normalize("NFKD", text).casefold()


@functools.lru_cache(maxsize=8_192)
def _canonicalize(character: str) -> str:
    # The RFC uses the simple title case mapping, which never expands a character as "ß" to "Ss".
    title = character.title()
    return unicodedata.normalize("NFKD", title if len(title) == 1 else character)
