"""Builds the preview text of a message and detects whether it has attachments.

Only the beginning of the first text part and the headers of the following parts are read. That
is much cheaper than parsing a message for display, but the same functions choose the body of
related parts and join flowed lines.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from mailraft.mime import charsets, html_text, signed, transfer
from mailraft.mime.body_selection import find_related_root
from mailraft.mime.display_text import unwrap_text
from mailraft.mime.fields import (
    decode_value,
    find_boundary,
    parse_parameters,
    read_header,
    split_value,
)
from mailraft.mime.multipart import split_multipart

PREVIEW_MAX_CHARS: Final = 256  # RFC 8621 section 4.1.4
PARTS_MAX: Final = 100  # The maximum number of parts to examine.
DELIMITERS_MAX: Final = 1_000  # Boundary occurrences examined per multipart.
LEVELS_MAX: Final = 16

FIELDS: Final = ("content-type", "content-transfer-encoding", "content-disposition", "content-id")
_Fields = dict[str, list[str]]
_Range = tuple[int, int]  # These are the offsets at which a part starts and ends.

# These are the sizes of encoded text to read. The larger size is used if the text starts with
# quotes, styles or scripts.
_TEXT_BYTES: Final = (2 * 1024, 16 * 1024)
_HTML_BYTES: Final = (8 * 1024, 64 * 1024)
_TOKENS_MAX: Final = 5_000  # The maximum number of HTML tokens to read.
_ENOUGH_CHARS: Final = PREVIEW_MAX_CHARS * 3 // 2  # Measured before collapsing whitespace.
_ENOUGH_BEFORE_QUOTE_CHARS: Final = 20  # This much text before the first quote is sufficient.

# These types provide a preview. A multipart does so if its boundary never occurs.
_PREVIEW_TYPES: Final = frozenset(
    (
        "text/plain",
        "text/html",
        "text/enriched",
        "multipart/mixed",
        "multipart/alternative",
        "multipart/related",
    )
)

# Signatures and the control information of encrypted content do not count as attachments.
_NON_ATTACHMENT_TYPES: Final = frozenset(
    f"application/{kind}"
    for bare in ("pgp-signature", "pgp-encrypted", "pkcs7-signature")
    for kind in (bare, f"x-{bare}")
)
_NON_ATTACHMENT_MULTIPARTS: Final = frozenset(("encrypted", "report"))
# This matches the header of a text part without a file name, which is the common case after the
# first part.
_BARE_TEXT = re.compile(
    rb"(?:content-type:\s*text/(?:plain|(html))(?:;\s*(?:charset|format)=[^\s;]+)*[ \t;]*\r?\n"
    rb"|content-transfer-encoding:[^\n]*\n)+\r?\n",
    re.IGNORECASE,
)
_NAME = re.compile(r";\s*(?:file)?name[\d*]*\s*=", re.IGNORECASE)
_CHARSET = re.compile(r"\bcharset\s*=\s*\"?([^\s;\"]+)", re.IGNORECASE)
_DIGIT = re.compile(r"\d")

_TO_TAG_END = r'[^<>"]*(?:"[^"<]*"[^<>"]*)*[^<>]*>?'  # A ">" in a quoted value does not end a tag.
# An HTML token is the start of invisible content, a blockquote tag, an inline tag, any other tag,
# or text.
_TOKEN = re.compile(
    r"<(?:(!--|(?:style|script|title|xml)(?=[\s>])(?!\s?/))|(/?blockquote\b)[^<>]*>?"
    r"|(/?(?:a|abbr|b|bd[io]|big|cite|code|del|em|font|i|ins|kbd|mark|nobr|q|s|samp|small|span|strike"
    rf"|strong|su[bp]|tt|u|var|wbr|o:p)\b){_TO_TAG_END}|[/!?a-z]{_TO_TAG_END}\s*)|([^<]+|<)",
    re.IGNORECASE,
)
_INVISIBLE, _QUOTE, _INLINE, _TEXT = 1, 2, 3, 4  # The capture groups of _TOKEN.
_END_OF_INVISIBLE: Final = {
    "!--": re.compile("-->"),
    **{
        name: re.compile(f"</{name}[^<>]*>?", re.IGNORECASE)
        for name in ("style", "script", "title", "xml")
    },
}
# Newsletters pad their first lines with soft hyphens and zero-width characters.
_ZERO_WIDTH: Final = dict.fromkeys((0xAD, 0x34F, 0x200B, 0x200C, 0x200D, 0x2060, 0xFEFF))
_PADDING: Final = "".join([*filter(str.isspace, map(chr, range(0x3001))), *map(chr, _ZERO_WIDTH)])


class LeafPart(NamedTuple):
    """A MIME part that has no parts inside it."""

    kind: str  # The media type, such as text/plain.
    rest: str  # The unparsed parameters of the media type.
    fields: _Fields
    parent_subtype: str  # The subtype of the enclosing multipart, or empty for the message itself.
    start: int  # The offset of the body.
    end: int


class BodySummary(NamedTuple):
    preview: str
    has_attachment: bool
    charset: str  # The first charset that the message declares.


def summarize_body(raw: bytes, fields: _Fields, body: int) -> BodySummary:
    """Return the preview text, attachment flag and first declared charset of a message.

    `fields` holds the MIME fields (FIELDS) of the message's header, and `body` is the offset at
    which its body starts.
    """
    scanner = _BodyScanner(raw)
    scanner.visit_part(fields, body, len(raw), "", 0)
    return BodySummary(scanner.preview, scanner.attached, scanner.charset)


class _BodyScanner:
    """Visits the parts of a message in order until the preview and attachment flag are known."""

    __slots__ = ("attached", "charset", "is_html", "preview", "raw", "seen_text")

    def __init__(self, raw: bytes) -> None:
        self.raw, self.preview, self.charset = raw, "", ""
        self.attached = self.seen_text = self.is_html = False

    def visit_part(
        self, fields: _Fields, start: int, end: int, parent_subtype: str, level: int
    ) -> None:
        kind, rest = "text/plain", ""
        if "content-type" in fields:
            kind, rest = split_value(fields["content-type"][0])
        if kind.startswith("multipart/") and level < LEVELS_MAX:
            ranges: Iterable[_Range]
            ranges = split_multipart(self.raw, find_boundary(rest), start, end, DELIMITERS_MAX)
            if kind == "multipart/related":
                ranges = self._put_root_first(list(ranges), rest)
            if self._visit_children(kind[10:], ranges, level):
                return
        elif "/" not in kind:
            kind = "text/plain"
        visit_part = LeafPart(kind, rest, fields, parent_subtype, start, end)
        if kind in signed.CMS_TYPES and not self.seen_text and _is_protected_message(visit_part):
            if not level:
                self._visit_signed_content(visit_part)
            return
        if _is_attachment(visit_part, first=not self.seen_text, is_html=self.is_html):
            self.attached = True
            if kind != "multipart/mixed":
                return
        if kind in _PREVIEW_TYPES:
            self.seen_text = True
            self.is_html |= kind == "text/html"
            charset = _find_charset(rest)
            self.charset = self.charset or charset
            self.preview = self.preview or _build_preview(self.raw, visit_part, charset)

    def _visit_signed_content(self, root: LeafPart) -> None:
        encoding, _ = split_value(root.fields.get("content-transfer-encoding", [""])[0])
        data = transfer.decode_body(self.raw[root.start : root.end], encoding)
        if content := signed.extract_signed_content(data):
            self.raw = content
            header, body = read_header(content, 0, len(content), FIELDS)
            self.visit_part(header.fields, body, len(content), "", 1)

    def _put_root_first(self, ranges: list[_Range], parameter_text: str) -> list[_Range]:
        if ranges:
            root = find_related_root(parse_parameters(parameter_text), map(self._identify, ranges))
            ranges.insert(0, ranges.pop(root))
        return ranges

    def _identify(self, offsets: _Range) -> tuple[str, str]:
        """Return the media type and the Content-ID of a part."""
        fields = read_header(self.raw, *offsets, FIELDS)[0].fields
        kind, _ = split_value(fields.get("content-type", [""])[0])
        content_id = decode_value(fields.get("content-id", [""])[0]).strip("<> \t")
        return kind if "/" in kind else "text/plain", content_id

    def _visit_children(self, parent_subtype: str, ranges: Iterable[_Range], level: int) -> bool:
        """Visit the parts of a multipart body, and return whether it has any."""
        has_parts = False
        for first, last in ranges:
            has_parts = True
            if self.preview and (bare := _BARE_TEXT.match(self.raw, first, last)) is not None:
                self.is_html |= bare[1] is not None
                continue
            header, body = read_header(self.raw, first, last, FIELDS)
            if parent_subtype == "digest":
                header.fields.setdefault("content-type", ["message/rfc822"])
            self.visit_part(header.fields, body, last, parent_subtype, level + 1)
            if self.preview and (self.attached or parent_subtype in _NON_ATTACHMENT_MULTIPARTS):
                break
        return has_parts


def _is_protected_message(part: LeafPart) -> bool:
    _, disposition_parameters = split_value(part.fields.get("content-disposition", [""])[0])
    names = parse_parameters(part.rest) | parse_parameters(disposition_parameters)
    return signed.is_protected_message(part.kind, names.get("filename") or names.get("name", ""))


def _is_attachment(part: LeafPart, *, first: bool, is_html: bool) -> bool:
    """Return whether a user would regard a MIME part as an attached file.

    Inline images, signatures and mailing list footers are not attachments. `first` means that no
    text part came before this part. `is_html` means that an HTML part, which can embed images, came
    before it.
    """
    kind, main = part.kind, part.kind.partition("/")[0]
    disposition = disposition_parameters = ""
    if "content-disposition" in part.fields:
        disposition, disposition_parameters = split_value(part.fields["content-disposition"][0])
    attached = disposition == "attachment"
    has_id = "content-id" in part.fields
    if kind in _NON_ATTACHMENT_TYPES or part.parent_subtype in _NON_ATTACHMENT_MULTIPARTS:
        return False
    if part.parent_subtype == "related" and main in ("image", "text", "font"):
        return attached and not has_id
    match main:
        case "multipart":  # Its parts are missing, so only the declared type can decide.
            return kind == "multipart/mixed"
        case "text" if kind in ("text/plain", "text/html"):
            if first or part.parent_subtype == "alternative":
                return attached
            return attached or _NAME.search(part.rest + disposition_parameters) is not None
        case "text" | "message":
            is_file = (
                not part.parent_subtype
                and _NAME.search(part.rest + disposition_parameters) is not None
            )
            return attached or is_file or part.parent_subtype not in ("", "alternative", "digest")
        case "image" if disposition == "inline" and has_id:
            return not is_html
        case _:
            return True


def _build_preview(raw: bytes, part: LeafPart, charset: str) -> str:
    is_html = part.kind in ("text/html", "text/enriched")
    text = unquoted = ""
    for size in _HTML_BYTES if is_html else _TEXT_BYTES:
        content = raw[part.start : min(part.end, part.start + size)]
        if "content-transfer-encoding" in part.fields:
            encoding = split_value(part.fields["content-transfer-encoding"][0])[0]
            content = transfer.decode_body(content, encoding)
        text = charsets.decode_with_guess(
            content, charset or (charsets.find_html_charset(content) if is_html else "")
        )
        if is_html:
            text = _html_to_text(text)
        elif "delsp" in part.rest.lower():  # Any other soft line break becomes a space anyway.
            text = unwrap_text(text.replace("\r\n", "\n"), parse_parameters(part.rest))
        unquoted, enough = _strip_quotes(text)
        if enough or part.start + size >= part.end:
            break
    return _shorten(unquoted or text.replace(">", " "))  # The text may be only a quote.


def _find_charset(rest: str) -> str:
    match = _CHARSET.search(rest) if rest else None
    return match[1] if match is not None else ""


def _shorten(text: str) -> str:
    if not text.isascii():
        text = text.translate(_ZERO_WIDTH)
    return " ".join(text.replace("\0", "").split())[:PREVIEW_MAX_CHARS]


def _strip_quotes(text: str) -> tuple[str, bool]:
    """Return the unquoted text of a body, and whether that is enough text for a preview.

    Quoted lines and their attribution line are removed, and so is everything below a separator such
    as "-----Original Message-----".
    """
    kept: list[str] = []
    size = 0
    in_quote = enough = False
    for line in text.split("\n") if "\n" in text else text.split("\r"):
        if line.startswith(">"):
            if not in_quote:
                _drop_attribution(kept)
                if kept and size > _ENOUGH_BEFORE_QUOTE_CHARS:
                    enough = True
                    break
            in_quote = True
        elif line.startswith(("-----", "_____")):
            if size:
                enough = True
                break
        elif line := line.strip(_PADDING):
            in_quote = False
            kept.append(line)
            size += len(line)
            if size > _ENOUGH_CHARS:
                enough = True
                break
    return " ".join(kept), enough


def _drop_attribution(kept: list[str]) -> None:
    """Remove a trailing attribution such as "On 2 March 2010 Ann wrote:" from a list of lines.

    The attribution may span one or two lines and be in any language.
    """
    if kept and kept[-1].endswith(":"):
        if _DIGIT.search(kept[-1]):
            kept.pop()
        elif len(kept) > 1 and _DIGIT.search(kept[-2]):
            del kept[-2:]


def _html_to_text(markup: str) -> str:
    """Convert the beginning of an HTML document to plain text, without styles, scripts or comments.

    Lines inside a blockquote start with ">", as quoted lines in plain text do.
    """
    parts: list[str] = []
    size = depth = 0  # `depth` is the nesting depth of blockquotes.
    line_end = "\n"
    offset = max(markup.find("<body"), markup.find("<BODY"), 0)
    for _ in range(_TOKENS_MAX):
        match = _TOKEN.match(markup, offset)
        if match is None or size > _ENOUGH_CHARS:
            break
        offset, kind = match.end(), match.lastindex
        if kind is None:
            parts.append(line_end)
        elif kind == _TEXT:
            parts.append(match[0].replace("\n", " "))
            if not depth:
                size += len(html_text.unescape_references(match[0]).strip(_PADDING))
        elif kind == _QUOTE:
            depth = max(0, depth + (-1 if match[_QUOTE].startswith("/") else 1))
            line_end = "\n>" if depth else "\n"
            parts.append(line_end)
        elif kind == _INVISIBLE:
            end = _END_OF_INVISIBLE[match[_INVISIBLE].lower()].search(markup, offset)
            offset = len(markup) if end is None else end.end()
    return html_text.unescape_references("".join(parts))
