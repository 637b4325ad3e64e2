"""The body of a message and its MIME parts, which are parsed and decoded on first use.

The sender controls the size and the structure of a message, so all work here has a limit.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Final

from mailraft.mime import charsets, html_text, transfer
from mailraft.mime.chunked_bytes import ChunkedBytes
from mailraft.mime.fields import HEADER_MAX_BYTES, find_body, find_header_end, split_value
from mailraft.mime.parts import MimePart, parse_parts
from mailraft.mime.transfer_streams import DECODERS, IDENTITY_ENCODINGS, decode_base64
from mailraft.sieve.errors import LimitExceededError
from mailraft.sieve.message_header import Header

Reader = Callable[[int, int], bytes]
"""A function that takes an offset and a size, and returns those bytes of a message."""

_MIB: Final = 1024 * 1024
CONTENT_MAX_BYTES: Final = 4 * _MIB  # Only this much of a body or of a part is decoded.
_CACHE_MAX_CHARS: Final = 8 * _MIB
_CHUNK_BYTES: Final = 256 * 1024
_HEADER_WINDOWS_BYTES: Final = (16 * 1024, 128 * 1024, HEADER_MAX_BYTES)

# The parser takes linear time, but that can be minutes for 100 MB of boundaries. Ordinary mail of
# that size stays far below these limits.
_PARSER_CALLS_MAX: Final = 50_000
_PARSER_COPIED_MAX_BYTES: Final = 16 * _MIB
_PARSER_LOADED_MAX_BYTES: Final = 1024 * _MIB

_KNOWN_ENCODINGS: Final = IDENTITY_ENCODINGS | DECODERS.keys()
_HTML_TYPES: Final = ("text/html", "application/xhtml+xml")
_VALID_BASE64 = re.compile(rb"[A-Za-z0-9+/\r\n]*+[=\s]*+")
# The lookbehind keeps the search linear in a long run of white space.
_TRAILING_WHITE_SPACE = re.compile(rb"[ \t](?<![ \t]{2})[ \t]*+(?=\r?\n|\Z)")
_CLOSE_DELIMITER = re.compile(rb"\A(?:\r?\n)?--.*\n?")


class MessageTooComplexError(LimitExceededError):
    """Parsing the MIME structure of the message would exceed the limits on work."""

    def __init__(self) -> None:
        super().__init__("the MIME structure of the message is too complex")


def read_header(read: Reader, size_bytes: int) -> Header:
    """Read the header at the start of a message. Fields beyond HEADER_MAX_BYTES are left out."""
    window = b""
    for window_bytes in _HEADER_WINDOWS_BYTES:
        window = read(0, min(size_bytes, window_bytes))
        if offsets := find_body(window, is_complete=len(window) == size_bytes):
            return Header(window[: offsets[0]], window[offsets[0] : offsets[1]])
    # The last field may be incomplete, and an edit must not split it.
    end = window.rfind(b"\n", 0, len(window) - 1) + 1
    while end and window[end] in b" \t":
        end = window.rfind(b"\n", 0, end - 1) + 1
    return Header(window[:end])


class Body:
    """The body of a message. All recipients and all edited versions of the message share it."""

    def __init__(self, read: Reader, size_bytes: int, header: Header) -> None:
        self.read = read
        self._size_bytes, self._header = size_bytes, header
        self._root: Part | None = None
        self._is_too_complex = False
        self._texts: dict[tuple[int, int, str], str] = {}
        self._cached_chars = 0

    def get_raw_text(self) -> str | None:
        """Return the body without any MIME decoding, or None if the message has no body."""
        start = len(self._header)
        if start == self._size_bytes and not self._header.has_empty_line:
            return None
        return self.decode(start, self._size_bytes - start, "raw", _decode_unlabelled)

    def get_root(self) -> Part:
        """Return the message as the root of its MIME tree, or raise MessageTooComplexError."""
        if self._root is None and not self._is_too_complex:
            try:
                tree = parse_parts(_MeteredBytes(self.read, self._size_bytes))
                self._root = Part(self, tree.root, self._header)
            except MessageTooComplexError:
                self._is_too_complex = True  # The other recipients must not repeat the attempt.
        if self._root is None:
            raise MessageTooComplexError
        return self._root

    def decode(
        self, offset: int, size_bytes: int, form: str, decoder: Callable[[bytes], str]
    ) -> str:
        """Decode the beginning of a byte range. The result is cached under the name `form`."""
        key = (offset, size_bytes, form)
        text = self._texts.get(key)
        if text is None:
            text = decoder(self.read(offset, min(size_bytes, CONTENT_MAX_BYTES)))
            if self._cached_chars + len(text) <= _CACHE_MAX_CHARS:
                self._texts[key] = text
                self._cached_chars += len(text)
        return text


class Part:
    """A MIME part, or the message itself. An attached message is the child of its enclosing part.

    `content_type` has the form "type/subtype" and is in lower case. It is empty if the part
    declares a type with more than one slash.
    """

    def __init__(self, body: Body, parsed: MimePart, header: Header | None = None) -> None:
        self._body, self._parsed = body, parsed
        if header is None:
            block = body.read(parsed.header_offset_bytes, parsed.header_size_bytes)
            end = find_header_end(block)
            header = Header(block[:end], block[end:])
        self.header = header
        self.content_type = f"{parsed.type}/{parsed.subtype}"
        if self.content_type == "text/plain":  # The parser also uses this type for invalid ones.
            declared = header.get_raw_values("content-type")
            if declared and split_value(declared[0])[0].count("/") > 1:
                self.content_type = ""
        self.children = [Part(body, child) for child in parsed.parts]

    @property
    def has_body(self) -> bool:
        """Whether anything follows the header, even if it is only the empty line."""
        return self.header.has_empty_line or self._parsed.body_size_bytes > 0

    @property
    def content_size_bytes(self) -> int:
        """The number of bytes that are decoded for the content of a part without children."""
        return 0 if self.children else min(self._parsed.body_size_bytes, CONTENT_MAX_BYTES)

    @property
    def is_text(self) -> bool:
        """Whether the part has readable text."""
        return self.content_type.startswith("text/") or self.content_type in _HTML_TYPES

    def walk(self) -> Iterator[Part]:
        """Yield this part and all its descendants, depth first."""
        stack = [self]
        while stack:
            part = stack.pop()
            yield part
            stack += reversed(part.children)

    def get_contents(self) -> list[str]:
        """Return the strings that `body :content` compares for this part (RFC 5173 section 5.2).

        They are the preamble and the epilogue of a multipart, the header of an attached message,
        or the decoded content of any other part.
        """
        parsed, decode = self._parsed, self._body.decode
        start, end = parsed.body_offset_bytes, parsed.body_offset_bytes + parsed.body_size_bytes
        if not parsed.parts:
            return [decode(start, end - start, "content", self._decode_content)]
        first, last = parsed.parts[0], parsed.parts[-1]
        if parsed.type != "multipart":
            return [decode(start, first.header_size_bytes, "header", _decode_header)]
        preamble = decode(start, first.header_offset_bytes - start, "preamble", _decode_preamble)
        last_end = last.body_offset_bytes + last.body_size_bytes
        epilogue = decode(last_end, end - last_end, "epilogue", _decode_epilogue)
        return [preamble, epilogue] if epilogue else [preamble]

    def get_text(self) -> str:
        """Return the first string of `get_contents`, without the markup if the part is HTML."""
        if self.content_type not in _HTML_TYPES:
            return self.get_contents()[0]
        offset, size_bytes = self._parsed.body_offset_bytes, self._parsed.body_size_bytes
        return self._body.decode(offset, size_bytes, "html", self._decode_html)

    def _decode_content(self, raw: bytes) -> str:
        if self._parsed.encoding not in _KNOWN_ENCODINGS:
            return ""  # RFC 5703 section 7 requires this, and RFC 5173 section 5.2 allows it.
        if self._parsed.encoding == "quoted-printable":
            raw = _TRAILING_WHITE_SPACE.sub(b"", raw)  # RFC 2045 section 6.7, rule 3.
        if self._parsed.encoding == "base64" and _VALID_BASE64.fullmatch(raw):
            content = decode_base64(raw, final=True)[0]
        else:  # This decoder keeps plain text around base64, such as the footer of a mailing list.
            content = transfer.decode_body(raw, self._parsed.encoding)
        charset = self._parsed.parameters.get("charset", "")
        if not charset and self.content_type in _HTML_TYPES:
            charset = charsets.find_html_charset(content)
        return charsets.decode_with_guess(content, charset)

    def _decode_html(self, raw: bytes) -> str:
        return html_text.extract_text(self._decode_content(raw)).strip()


def _decode_unlabelled(raw: bytes) -> str:
    return charsets.decode_with_guess(raw, "")


def _decode_header(raw: bytes) -> str:
    return _decode_unlabelled(raw[: find_header_end(raw)])


def _decode_preamble(raw: bytes) -> str:
    """Decode the text before the first part, without the delimiter line at its end."""
    return _decode_unlabelled(raw.removesuffix(b"\n").rpartition(b"\n")[0].removesuffix(b"\r"))


def _decode_epilogue(raw: bytes) -> str:
    return _decode_unlabelled(_CLOSE_DELIMITER.sub(b"", raw))


class _MeteredBytes(ChunkedBytes):
    """A message that raises MessageTooComplexError once the parser has done too much work on it."""

    def __init__(self, read: Reader, size_bytes: int) -> None:
        self._read = read
        self._sizes_bytes = [
            min(_CHUNK_BYTES, size_bytes - start) for start in range(0, size_bytes, _CHUNK_BYTES)
        ]
        self._calls = self._copied_bytes = self._loaded_bytes = 0
        super().__init__(self._sizes_bytes, self._load)

    def slice(self, begin: int, end: int) -> bytes:
        # Every boundary that the parser finds, and every header, costs at least one slice.
        self._calls += 1
        self._copied_bytes += end - begin
        if self._calls > _PARSER_CALLS_MAX or self._copied_bytes > _PARSER_COPIED_MAX_BYTES:
            raise MessageTooComplexError
        return super().slice(begin, end)

    def count_lines(self, begin: int, end: int) -> int:
        """Return 0, because Sieve has no use for line counts and they are expensive."""
        return 0

    def _load(self, index: int) -> bytes:
        self._loaded_bytes += self._sizes_bytes[index]
        if self._loaded_bytes > _PARSER_LOADED_MAX_BYTES:
            raise MessageTooComplexError
        return self._read(index * _CHUNK_BYTES, self._sizes_bytes[index])
