"""RFC 2047: text of other charsets in header fields. Best effort, bounded, never raises."""

from __future__ import annotations

import binascii
import re
from base64 import b64encode

from mailraft.mime.charsets import codec_of, decode

# The text may hold what it must not: blanks, and some ? that do not end the word ("?=3D" does not
# if more of the word is behind it). It never holds "=?", with which the next one begins, or an
# endless row of words would be read again from each of them.
WORD = (
    r"=\?[!-<>@-~]{1,60}\?[BbQq]\?"
    r"[^?]*(?:(?:(?<!=)\?(?!=)|\?=(?=[0-9A-Fa-f]{2}[^?\s]*\?=))[^?]*){0,100}\?="
)
_WORD = re.compile(WORD)
_NO_LETTER = re.compile(rb"[^A-Za-z0-9+/]+")
_BETWEEN_WORDS = re.compile(r"(\?=)\s+(?==\?)")

_CHARS_PER_WORD = 11  # Even at four bytes each, they fit into an encoded word of 75 characters.
_REMOVED = "\0\r\n\ufeff"  # an encoded word may hold what a header must not


def decoded(text: str) -> str:
    """The text with its encoded words decoded. Those of a charset not known stay as they are."""
    if "=?" not in text:
        return text
    if text.find("?=") < text.rfind("=?"):  # else there are no two
        text = _BETWEEN_WORDS.sub(r"\1", text)
    parts: list[str] = []
    end = 0
    run: list[tuple[str, str]] = []  # words that touch and have the same charset
    codec = ""
    for match in _WORD.finditer(text):
        _, charset, encoding, content = match[0][:-2].split("?", 3)
        found, gap = codec_of(charset), text[end : match.start()]
        if found == "utf-8" and "utf" not in charset.lower():  # us-ascii, unknown-8bit
            found = _utf_8_or_latin(_bytes_of(encoding, content, found))
        if gap or found != codec:
            parts += (_text_of(run, codec), gap)
            run = []
        codec, end = found, match.end()
        if codec:
            run.append((encoding, content))
        else:
            parts.append(match[0])
    parts += (_text_of(run, codec), text[end:])
    whole = "".join(parts)
    for each in _REMOVED:  # a third of what str.translate takes
        whole = whole.replace(each, "")
    return whole


def is_plain_ascii(text: str) -> bool:
    """Return whether the text can appear in a header field without being encoded."""
    return text.isascii() and text.replace("\t", " ").isprintable()


def encode_words(text: str) -> str:
    """Return the text as UTF-8 encoded words, or unchanged if it is printable ASCII."""
    if is_plain_ascii(text):
        return text
    starts = range(0, len(text), _CHARS_PER_WORD)
    pieces = (text[start : start + _CHARS_PER_WORD].encode() for start in starts)
    return " ".join(f"=?utf-8?b?{b64encode(piece).decode()}?=" for piece in pieces)


def _utf_8_or_latin(content: bytes) -> str:
    return "cp1252" if "\ufffd" in content.decode("utf-8", "replace") else "utf-8"


def _text_of(run: list[tuple[str, str]], codec: str) -> str:
    """Words may share a character between them, and four letters of base64 too."""
    if not run:
        return ""
    content = b"".join(_bytes_of(*word, codec) for word in run)
    try:
        return decode(content, codec, "strict")
    except UnicodeError:
        if len(run) > 1 and all(encoding in "Bb" for encoding, _ in run):
            joined = bytes_of_base64("".join(text for _, text in run).encode("utf-8", "replace"))
            try:
                return decode(joined, codec, "strict")
            except UnicodeError:
                pass
    return decode(content, codec)


def _bytes_of(encoding: str, text: str, codec: str) -> bytes:
    content = text.encode("ascii" if text.isascii() else codec, "replace")  # raw letters stay
    return binascii.a2b_qp(content, header=True) if encoding in "Qq" else bytes_of_base64(content)


def bytes_of_base64(content: bytes) -> bytes:
    """Whatever is cut off, left out or in between."""
    try:
        return binascii.a2b_base64(content + b"===")
    except binascii.Error:  # a letter too many
        return binascii.a2b_base64(_NO_LETTER.sub(b"", content)[:-1] + b"===")
