"""Decodes and encodes RFC 2047 encoded words, which carry non-ASCII text in header fields.

Decoding is lenient, has fixed limits and never raises an exception.
"""

from __future__ import annotations

import binascii
import re
from base64 import b64encode

from mailraft.mime.charsets import decode, find_codec

# Senders put illegal characters into the encoded text: spaces, and question marks that do not end
# the word ("?=3D" does not end it if more of the word follows). The text may not contain "=?",
# which starts the next word. Otherwise a long run of words would be rescanned from each of them.
WORD = (
    r"=\?[!-<>@-~]{1,60}\?[BbQq]\?"
    r"[^?]*(?:(?:(?<!=)\?(?!=)|\?=(?=[0-9A-Fa-f]{2}[^?\s]*\?=))[^?]*){0,100}\?="
)
_WORD = re.compile(WORD)
_NOT_BASE64 = re.compile(rb"[^A-Za-z0-9+/]+")
_BETWEEN_WORDS = re.compile(r"(\?=)\s+(?==\?)")

_CHARS_PER_WORD = 11  # Even at four bytes each, they fit into an encoded word of 75 characters.
_REMOVED = "\0\r\n\ufeff"  # An encoded word can contain characters that a header must not.


def decode_words(text: str) -> str:
    """Decode the RFC 2047 encoded words in a header value. Words in unknown charsets are kept."""
    if "=?" not in text:
        return text
    if text.find("?=") < text.rfind("=?"):  # Otherwise there is at most one encoded word.
        text = _BETWEEN_WORDS.sub(r"\1", text)
    parts: list[str] = []
    end = 0
    run: list[tuple[str, str]] = []  # Adjacent words with the same charset.
    codec = ""
    for match in _WORD.finditer(text):
        _, charset, encoding, content = match[0][:-2].split("?", 3)
        word_codec, gap = find_codec(charset), text[end : match.start()]
        # For example us-ascii or unknown-8bit.
        if word_codec == "utf-8" and "utf" not in charset.lower():
            word_codec = _guess_codec(_decode_payload(encoding, content, word_codec))
        if gap or word_codec != codec:
            parts += (_decode_run(run, codec), gap)
            run = []
        codec, end = word_codec, match.end()
        if codec:
            run.append((encoding, content))
        else:
            parts.append(match[0])
    parts += (_decode_run(run, codec), text[end:])
    result = "".join(parts)
    for each in _REMOVED:  # This is faster than str.translate.
        result = result.replace(each, "")
    return result


def is_plain_ascii(text: str) -> bool:
    """Return whether the text can appear in a header field without being encoded."""
    return text.isascii() and text.replace("\t", " ").isprintable()


def encode_words(text: str) -> str:
    """Return the text as UTF-8 encoded words, or unchanged if it is printable ASCII."""
    return text if is_plain_ascii(text) else encode_all_as_words(text)


def encode_all_as_words(text: str) -> str:
    """Return the text as UTF-8 encoded words that are separated by spaces, even if it is ASCII."""
    starts = range(0, len(text), _CHARS_PER_WORD)
    pieces = (text[start : start + _CHARS_PER_WORD].encode() for start in starts)
    return " ".join(f"=?utf-8?b?{b64encode(piece).decode()}?=" for piece in pieces)


def _guess_codec(content: bytes) -> str:
    return "cp1252" if "\ufffd" in content.decode("utf-8", "replace") else "utf-8"


def _decode_run(run: list[tuple[str, str]], codec: str) -> str:
    """Decode a run of adjacent encoded words that have the same charset.

    The words are decoded together, because senders split multibyte characters and base64 quanta
    across words.
    """
    if not run:
        return ""
    content = b"".join(_decode_payload(*word, codec) for word in run)
    try:
        return decode(content, codec, "strict")
    except UnicodeError:
        if len(run) > 1 and all(encoding in "Bb" for encoding, _ in run):
            joined = decode_base64_leniently(
                "".join(text for _, text in run).encode("utf-8", "replace")
            )
            try:
                return decode(joined, codec, "strict")
            except UnicodeError:
                pass
    return decode(content, codec)


def _decode_payload(encoding: str, text: str, codec: str) -> bytes:
    # Keep unencoded characters.
    content = text.encode("ascii" if text.isascii() else codec, "replace")
    return (
        binascii.a2b_qp(content, header=True)
        if encoding in "Qq"
        else decode_base64_leniently(content)
    )


def decode_base64_leniently(content: bytes) -> bytes:
    """Decode base64 leniently, tolerating truncation, missing padding and invalid characters."""
    try:
        return binascii.a2b_base64(content + b"===")
    except binascii.Error:  # One character is left over after the last complete quantum.
        return binascii.a2b_base64(_NOT_BASE64.sub(b"", content)[:-1] + b"===")
